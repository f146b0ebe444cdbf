// SPDX-License-Identifier: Apache-2.0
//! Per-thread buffer pool with a few size classes. A tunnel holds a buffer only while it has data in it.
//!
//! Buffers are zeroed only on allocation. The number of spares is bounded, so memory is freed after a burst.

use std::cell::RefCell;

use bytes::Bytes;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Each class's buffer size and maximum number of spares per thread.
const SIZE_CLASSES: [(usize, usize); 4] = [
    (4 * 1024, 32),
    (32 * 1024, 16),
    (128 * 1024, 4),
    (640 * 1024, 8),
];

thread_local! {
    static SPARE: RefCell<[Vec<Vec<u8>>; SIZE_CLASSES.len()]> = const { RefCell::new([const { Vec::new() }; SIZE_CLASSES.len()]) };
}

/// Returns a fully initialized buffer of at least `size` bytes.
pub(super) fn acquire(size: usize) -> Vec<u8> {
    let Some(class) = SIZE_CLASSES
        .iter()
        .position(|(class_size, _)| size <= *class_size)
    else {
        return vec![0; size];
    };
    SPARE
        .with_borrow_mut(|spare| spare[class].pop())
        .unwrap_or_else(|| vec![0; SIZE_CLASSES[class].0])
}

/// Returns a buffer to the pool without clearing it. The next user can read the old contents but never sends them.
pub(super) fn release(buffer: Vec<u8>) {
    let Some(class) = SIZE_CLASSES
        .iter()
        .position(|(size, _)| buffer.len() == *size)
    else {
        return;
    };
    SPARE.with_borrow_mut(|spare| {
        if spare[class].len() < SIZE_CLASSES[class].1 {
            spare[class].push(buffer);
        }
    });
}

/// A stream that is not read keeps a whole shared buffer, however little of it is its own. So only this many are shared at a time.
static SHARED_BUFFERS: Semaphore = Semaphore::const_new(16);

/// Returns to the pool with the last reference to it.
struct SharedBuffer {
    buffer: Vec<u8>,
    _permit: SemaphorePermit<'static>,
}

impl AsRef<[u8]> for SharedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl Drop for SharedBuffer {
    fn drop(&mut self) {
        release(std::mem::take(&mut self.buffer));
    }
}

/// Takes a buffer, so that parts of it can be kept without a copy. Leaves it in place if too many are shared.
pub(super) fn share(buffer: &mut Vec<u8>) -> Option<Bytes> {
    Some(Bytes::from_owner(SharedBuffer {
        _permit: SHARED_BUFFERS.try_acquire().ok()?,
        buffer: std::mem::take(buffer),
    }))
}

/// Frees this thread's spare buffers. Call it periodically; a busy thread reallocates at once.
pub fn free_spare_buffers() {
    SPARE.take();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_reused_and_their_number_is_bounded() {
        let buffer = acquire(5000);
        assert_eq!(buffer.len(), 32 * 1024);
        let address = buffer.as_ptr();
        release(buffer);
        let reused = acquire(32 * 1024);
        assert_eq!(reused.as_ptr(), address);
        for _ in 0..10 {
            release(vec![0; 640 * 1024]);
        }
        SPARE.with_borrow(|spare| assert_eq!(spare[3].len(), 8));
        assert_eq!(acquire(1 << 20).len(), 1 << 20);
        release(vec![0; 1 << 20]);
        release(Vec::new());
        free_spare_buffers();
        SPARE.with_borrow(|spare| assert!(spare.iter().all(Vec::is_empty)));
    }
}
