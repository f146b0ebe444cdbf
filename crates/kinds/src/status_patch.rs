// SPDX-License-Identifier: Apache-2.0
//! The status and annotations that a controller writes to an object.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

/// One field manager's annotations and status for one object.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StatusPatch {
    pub annotations: BTreeMap<String, String>,
    /// Merged by top-level key, except that `conditions` are merged by their `type`, `parents` and `ancestors` by
    /// their `controllerName`.
    pub status: Map<String, Value>,
    /// Other controllers' entries, as last read, of the list that is written: `parents` of a route, `ancestors` of a
    /// policy, otherwise `conditions`. Status files are merged, but the API server may treat the list as atomic.
    pub foreign_entries: Vec<Value>,
    /// The resource version at which `foreign_entries` were read. The API server rejects the write if the object has
    /// changed since, so that concurrent updates are not lost. Empty for an unconditional write.
    pub resource_version: String,
}
