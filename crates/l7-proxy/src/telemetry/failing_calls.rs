// SPDX-License-Identifier: Apache-2.0
//! Remembers which requests have failed at their backend and not succeeded since, because no configuration predicts that.

use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicU64, Ordering};

const SLOTS: usize = 1024;

/// The hashes of hosts and paths. One that has the slot of another replaces it.
pub struct FailingCalls {
    slots: Box<[AtomicU64; SLOTS]>,
    hasher: foldhash::quality::RandomState,
}

impl Default for FailingCalls {
    fn default() -> Self {
        Self {
            slots: Box::new([const { AtomicU64::new(0) }; SLOTS]),
            hasher: Default::default(),
        }
    }
}

impl FailingCalls {
    fn slot(&self, host: &str, target: &str) -> (&AtomicU64, u64) {
        let hash = self.hasher.hash_one((host, target.split('?').next()));
        (&self.slots[hash as usize % SLOTS], hash)
    }

    pub(super) fn insert(&self, host: &str, target: &str) {
        let (slot, hash) = self.slot(host, target);
        slot.store(hash, Ordering::Relaxed);
    }

    /// Each successful request calls it, so it writes only if it must.
    pub(super) fn remove(&self, host: &str, target: &str) {
        let (slot, hash) = self.slot(host, target);
        if slot.load(Ordering::Relaxed) == hash {
            slot.store(0, Ordering::Relaxed);
        }
    }

    pub fn contains(&self, host: &str, target: &str) -> bool {
        let (slot, hash) = self.slot(host, target);
        slot.load(Ordering::Relaxed) == hash
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_fails_until_the_same_path_succeeds() {
        let calls = FailingCalls::default();
        calls.insert("web", "/a?1");
        calls.remove("web", "/b");
        assert!(calls.contains("web", "/a") && !calls.contains("db", "/a"));
        calls.remove("web", "/a?2");
        assert!(!calls.contains("web", "/a"));
    }
}
