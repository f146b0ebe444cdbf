// SPDX-License-Identifier: Apache-2.0
//! The parts of a policy that only waypoints enforce.

use std::any::Any;
use std::sync::OnceLock;

use xxhash_rust::xxh64::xxh64;

/// The rules of a policy that have HTTP conditions.
///
/// ztunnel has such DENY rules without those conditions, and lacks such ALLOW rules, so it denies more. A waypoint enforces them whole, and names the version
/// that it has in each CONNECT request. ztunnel skips them if that is its own version.
#[derive(Debug, PartialEq, Eq)]
pub struct RequestRules {
    /// Their indexes in [`super::Policy::rules`].
    pub(crate) indexes: Box<[u32]>,
    pub(crate) digest: RulesDigest,
    pub whole: WaypointRules,
}

/// Identifies the versions of all [`RequestRules`] of a workload. Releases must agree on how it is computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RulesDigest(pub u64);

impl RequestRules {
    pub(crate) fn new(indexes: Box<[u32]>, encoded: Box<[u8]>) -> Self {
        Self {
            indexes,
            digest: RulesDigest(xxh64(&encoded, 0)),
            whole: WaypointRules::new(encoded),
        }
    }
}

/// Encoded rules. The waypoint, which knows their type, compiles them on first use.
#[derive(Debug)]
pub struct WaypointRules {
    encoded: Box<[u8]>,
    compiled: OnceLock<Box<dyn Any + Send + Sync>>,
}

impl WaypointRules {
    pub(crate) fn new(encoded: Box<[u8]>) -> Self {
        let compiled = OnceLock::new();
        Self { encoded, compiled }
    }

    /// The result of the first call's `compile`. `None` if that had another type.
    pub fn compiled<T: Any + Send + Sync>(&self, compile: impl FnOnce(&[u8]) -> T) -> Option<&T> {
        let compile = || Box::new(compile(&self.encoded)) as Box<_>;
        self.compiled.get_or_init(compile).downcast_ref()
    }
}

impl PartialEq for WaypointRules {
    fn eq(&self, other: &Self) -> bool {
        self.encoded == other.encoded
    }
}

impl Eq for WaypointRules {}
