// SPDX-License-Identifier: Apache-2.0
//! The part of a policy that only waypoints read.

use std::any::Any;
use std::sync::OnceLock;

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
