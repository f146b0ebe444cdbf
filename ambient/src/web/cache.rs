// SPDX-License-Identifier: Apache-2.0
//! A cache for one slow result.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

pub(super) struct Cached<T>(Mutex<Option<(Instant, T)>>);

impl<T> Default for Cached<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Clone> Cached<T> {
    /// Returns the value if it is younger than `max_age`, or else reads a new one. Concurrent callers wait for that
    /// read, so only one runs at a time.
    pub(super) fn get(&self, max_age: Duration, read: impl FnOnce() -> T) -> T {
        let mut slot = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((at, value)) = &*slot
            && at.elapsed() < max_age
        {
            return value.clone();
        }
        let value = read();
        *slot = Some((Instant::now(), value.clone()));
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_read_again_only_when_it_is_too_old() {
        let cached = Cached::default();
        assert_eq!(cached.get(Duration::MAX, || 1), 1);
        assert_eq!(cached.get(Duration::MAX, || 2), 1);
        assert_eq!(cached.get(Duration::ZERO, || 3), 3);
    }
}
