// SPDX-License-Identifier: Apache-2.0
//! Returns freed heap memory to the kernel.

/// Releases the calling thread's unused mimalloc pages, and all unused pages of libc's allocator, which the crypto
/// library uses. An idle process would otherwise keep both. Takes microseconds, or a few milliseconds if much was
/// freed.
pub fn trim() {
    mimalloc::collect(true);

    #[cfg(target_env = "gnu")]
    #[expect(unsafe_code, reason = "libc's allocator has no safe API for this")]
    // SAFETY: malloc_trim(3) takes no pointer, may be called at any time, and is safe with other threads allocating.
    unsafe {
        libc::malloc_trim(0);
    }
}
