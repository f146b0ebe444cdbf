// SPDX-License-Identifier: Apache-2.0
//! Returns freed heap memory to the kernel.

/// Releases the unused pages of libc's allocator, which the crypto library uses. An idle process would otherwise keep
/// them. Takes microseconds, or a few milliseconds if much was freed.
///
/// The proxies trim mimalloc themselves: every program that links it pays for its initialization at start.
pub fn trim_libc() {
    #[cfg(target_env = "gnu")]
    #[expect(unsafe_code, reason = "libc's allocator has no safe API for this")]
    // SAFETY: malloc_trim(3) takes no pointer, may be called at any time, and is safe with other threads allocating.
    unsafe {
        libc::malloc_trim(0);
    }
}
