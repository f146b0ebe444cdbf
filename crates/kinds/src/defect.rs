// SPDX-License-Identifier: Apache-2.0
//! Unknown fields and defects: the parts of an object that its type cannot represent.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Fields that this version doesn't know, as written.
pub type UnknownFields = BTreeMap<String, serde_json::Value>;

/// One dropped or converted field. Set by the parser; a manifest cannot set it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Defect {
    /// As in `spec.targetRefs[0].nmae`.
    pub field: String,
    /// The cause, phrased to follow the field path.
    pub reason: String,
    pub loss: Loss,
}

/// What the typed object lacks because of a defect.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Loss {
    /// The spec is intact: a value in the metadata or status was converted or dropped.
    Nothing,
    /// This key and its value.
    Field {
        key: String,
        value: serde_json::Value,
    },
    /// The whole spec. The object is a placeholder for a security resource with no previous valid version.
    /// That of a plugin, a Linkerd policy, a route or a DestinationRule lacks only the fields that have such a defect.
    Spec,
}
