// SPDX-License-Identifier: Apache-2.0
//! Interning of values that many connections share.
//!
//! Thousands of connections between two pods differ only in their source port. The rest of their state is looked up in
//! a small cache of recent values, which needs no lock and no cleanup. A miss costs only the memory of a duplicate.

use std::cell::RefCell;
use std::hash::{BuildHasher as _, Hash};
use std::sync::{Arc, Weak};

use foldhash::quality::RandomState;

/// Number of buckets; each holds two values.
const BUCKETS: usize = 64;

/// A per-thread interner. Holds only weak references.
pub(crate) struct Interner<T> {
    buckets: RefCell<Box<[[Weak<T>; 2]]>>,
    hasher: RandomState,
}

impl<T> Default for Interner<T> {
    fn default() -> Self {
        Self {
            buckets: RefCell::new((0..BUCKETS).map(|_| Default::default()).collect()),
            hasher: RandomState::default(),
        }
    }
}

impl<T: Eq + Hash> Interner<T> {
    /// Returns the cached `Arc` of an equal value if there is one, otherwise caches and returns a new one.
    pub(crate) fn intern(&self, value: T) -> Arc<T> {
        let index = self.hasher.hash_one(&value) as usize % BUCKETS;
        let bucket = &mut self.buckets.borrow_mut()[index];
        if let Some(cached) = bucket
            .iter()
            .filter_map(Weak::upgrade)
            .find(|cached| **cached == value)
        {
            return cached;
        }
        let value = Arc::new(value);
        let less_used = usize::from(bucket[1].strong_count() < bucket[0].strong_count());
        bucket[less_used] = Arc::downgrade(&value);
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn widely_shared_value_survives_churn() {
        let interner = Interner::default();
        let shared = [interner.intern(0), interner.intern(0)];
        let others: Vec<_> = (1..1000).map(|value| interner.intern(value)).collect();
        assert!(others.iter().map(|other| **other).eq(1..1000));
        assert!(Arc::ptr_eq(&shared[0], &interner.intern(0)));
        assert_eq!(
            Arc::strong_count(&shared[1]),
            2,
            "the interner holds no strong reference"
        );
    }
}
