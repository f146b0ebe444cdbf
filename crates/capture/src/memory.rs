// SPDX-License-Identifier: Apache-2.0
//! Gives back to the kernel what allocators keep of a peak.

/// Has mimalloc give back the pages of the calling thread that nothing lies on any more, and the C library, which the
/// cryptography allocates from, all such pages. Both keep them otherwise for as long as nothing else happens. Takes
/// microseconds, and some milliseconds where much was freed.
#[expect(unsafe_code, reason = "neither allocator has another way in")]
pub fn give_back() {
    // SAFETY: mi_collect takes no pointer and may be called at any time, on any thread.
    unsafe { libmimalloc_sys::mi_collect(true) };
    #[cfg(target_env = "gnu")]
    // SAFETY: malloc_trim(3) takes no pointer, may be called at any time, and is safe with other threads allocating.
    unsafe {
        libc::malloc_trim(0);
    }
}
