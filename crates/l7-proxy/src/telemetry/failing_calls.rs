// SPDX-License-Identifier: Apache-2.0
//! Remembers which requests have failed at their backend and not succeeded since, because no configuration predicts that.

use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicU64, Ordering};

const SLOTS: usize = 1024;
const STATUS_BITS: u64 = u16::MAX as u64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackendFailure {
    NoResponse,
    Status(u16),
}

/// The hashes of hosts and paths, each with a status. One that has the slot of another replaces it.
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
        (&self.slots[hash as usize % SLOTS], hash & !STATUS_BITS)
    }

    /// Each forwarded request calls it, so a success writes only if it must.
    pub(super) fn record(&self, host: &str, target: &str, failure: Option<BackendFailure>) {
        let (slot, key) = self.slot(host, target);
        match failure {
            Some(BackendFailure::NoResponse) => slot.store(key, Ordering::Relaxed),
            Some(BackendFailure::Status(status)) => {
                slot.store(key | u64::from(status), Ordering::Relaxed)
            }
            None if slot.load(Ordering::Relaxed) & !STATUS_BITS == key => {
                slot.store(0, Ordering::Relaxed)
            }
            None => {}
        }
    }

    pub fn get(&self, host: &str, target: &str) -> Option<BackendFailure> {
        let (slot, key) = self.slot(host, target);
        match u16::try_from(slot.load(Ordering::Relaxed) ^ key).ok()? {
            0 => Some(BackendFailure::NoResponse),
            status => Some(BackendFailure::Status(status)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_fails_until_the_same_path_succeeds() {
        let calls = FailingCalls::default();
        for failure in [BackendFailure::NoResponse, BackendFailure::Status(404)] {
            calls.record("web", "/a?1", Some(failure));
            calls.record("web", "/b", None);
            assert_eq!(
                [calls.get("web", "/a"), calls.get("db", "/a")],
                [Some(failure), None]
            );
            calls.record("web", "/a?2", None);
            assert_eq!(calls.get("web", "/a"), None);
        }
    }
}
