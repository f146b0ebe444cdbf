// SPDX-License-Identifier: Apache-2.0
//! Parts of an Istio resource that its typed form does not hold as they were written.

use serde::{Deserialize, Serialize};

/// One such part. The parser fills these in; a manifest cannot set them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Defect {
    /// As in `spec.targetRefs[0].nmae`.
    pub field: String,
    /// What is wrong, to be read after the field.
    pub reason: String,
    pub loss: Loss,
}

/// What the typed form lacks because of a defect.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Loss {
    /// Nothing of the spec: a value of the metadata or status was converted or left out.
    Nothing,
    /// This key and its value.
    Field {
        key: String,
        value: serde_json::Value,
    },
    /// The whole spec. The object is a placeholder for a security resource that has no valid earlier form.
    Spec,
}
