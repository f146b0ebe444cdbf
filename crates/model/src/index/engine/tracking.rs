// SPDX-License-Identifier: Apache-2.0
//! Records which parts of the state a derivation reads.
//!
//! A part is known by a hash. If two parts have the same hash, a derivation runs once too often, which changes no
//! result. The reads go to a thread-local list, so no read can bypass it and a query outside a derivation costs nothing.

use std::cell::RefCell;
use std::hash::{BuildHasher, Hash};

use foldhash::quality::RandomState;

use super::Work;

/// Identifies one part of one collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Token(u32);

thread_local! {
    /// The reads of the derivation that runs on this thread, if one does.
    static READS: RefCell<Option<Vec<Token>>> = const { RefCell::new(None) };
}

/// Runs `derive`, and returns its result and its reads in sorted order.
pub(crate) fn record<T>(derive: impl FnOnce() -> T) -> (T, Box<[Token]>) {
    READS.set(Some(Vec::with_capacity(64)));
    let result = derive();

    let mut reads = READS.take().unwrap_or_default();
    reads.sort_unstable();
    reads.dedup();
    (result, reads.as_slice().into())
}

/// Connects the reads and writes of one collection. A part is any value that both sides hash alike.
///
/// Each tracker has a random seed, so that no user can choose names that collide with a part that all pods read.
#[derive(Debug, Default)]
pub(crate) struct Tracker(RandomState);

impl Tracker {
    pub(crate) fn token(&self, part: impl Hash) -> Token {
        Token(self.0.hash_one(part) as u32)
    }

    /// Records that the running derivation depends on a part.
    pub(crate) fn read(&self, part: impl Hash) {
        READS.with_borrow_mut(|reads| {
            if let Some(reads) = reads {
                reads.push(self.token(part));
            }
        });
    }

    /// Records that a part has changed.
    pub(crate) fn write(&self, part: impl Hash, work: &mut Work) {
        work.written.push(self.token(part));
    }
}

/// The parts that several collections have.
#[derive(Hash)]
pub(crate) enum Part<K> {
    /// The value of one key.
    Key(K),
    /// Whether a key has any value.
    Presence(K),
    /// All keys with a common namespace or prefix.
    Group(K),
}

/// The whole collection.
pub(crate) const ALL: Part<()> = Part::Group(());
