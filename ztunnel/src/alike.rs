// SPDX-License-Identifier: Apache-2.0
//! One copy of what many connections have in common.
//!
//! Thousands of connections between two pods differ in their source port alone. What else is known of them is looked for
//! among the latest few values, without a lock and with nothing to clean up; one that is not found costs its memory only.

use std::cell::RefCell;
use std::hash::{BuildHasher as _, Hash};
use std::sync::{Arc, Weak};

use foldhash::quality::RandomState;

/// Values that are remembered, in so many rows of two.
const ROWS: usize = 64;

/// Of one thread. It keeps no value alive.
pub struct Alike<T> {
    rows: RefCell<Box<[[Weak<T>; 2]]>>,
    hasher: RandomState,
}

impl<T> Default for Alike<T> {
    fn default() -> Self {
        Self {
            rows: RefCell::new((0..ROWS).map(|_| Default::default()).collect()),
            hasher: RandomState::default(),
        }
    }
}

impl<T: Eq + Hash> Alike<T> {
    /// The value, in the memory of an equal one where one is at hand.
    pub fn share(&self, value: T) -> Arc<T> {
        let row = self.hasher.hash_one(&value) as usize % ROWS;
        let row = &mut self.rows.borrow_mut()[row];
        if let Some(known) = row
            .iter()
            .filter_map(Weak::upgrade)
            .find(|known| **known == value)
        {
            return known;
        }
        let value = Arc::new(value);
        let less_used = usize::from(row[1].strong_count() < row[0].strong_count());
        row[less_used] = Arc::downgrade(&value);
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_many_have_is_one_copy_whatever_passes_meanwhile() {
        let alike = Alike::default();
        let many = [alike.share(0), alike.share(0)];
        let others: Vec<_> = (1..1000).map(|value| alike.share(value)).collect();
        assert!(others.iter().map(|other| **other).eq(1..1000));
        assert!(Arc::ptr_eq(&many[0], &alike.share(0)));
        assert_eq!(Arc::strong_count(&many[1]), 2, "nothing is kept alive");
    }
}
