// SPDX-License-Identifier: Apache-2.0
//! A copy-on-write value: reads are lock-free, and the rare writes replace the whole value.

use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;

#[derive(Default)]
pub(super) struct Snapshot<T> {
    current: ArcSwap<T>,
    /// Serializes writers.
    write_lock: Mutex<()>,
}

impl<T> Snapshot<T> {
    /// Returns the current value, which a writer may replace at any time.
    pub(super) fn read(&self) -> Guard<Arc<T>> {
        self.current.load()
    }

    /// Returns the current value, first replacing it with the result of `rebuild` if it is not fresh.
    pub(super) fn get_or_rebuild(
        &self,
        is_fresh: impl Fn(&T) -> bool,
        rebuild: impl FnOnce(&T) -> T,
    ) -> Guard<Arc<T>> {
        let current = self.read();
        if is_fresh(&current) {
            return current;
        }
        let _guard = self.write_lock.lock();
        // Another thread may have rebuilt it meanwhile.
        let current = self.read();
        if is_fresh(&current) {
            return current;
        }
        self.current.store(Arc::new(rebuild(&current)));
        self.read()
    }

    /// Modifies a copy and publishes it.
    pub(super) fn update<R>(&self, update: impl FnOnce(&mut T) -> R) -> R
    where
        T: Clone,
    {
        let _guard = self.write_lock.lock();
        let mut next = T::clone(&self.read());
        let result = update(&mut next);
        self.current.store(Arc::new(next));
        result
    }
}
