// SPDX-License-Identifier: Apache-2.0
//! CiliumNetworkPolicy, and CiliumCIDRGroup, which an AuthorizationPolicy can refer to as well. Cilium's other kinds are in `ipam-core`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::defect::Defect;
use crate::kubernetes::ObjectMeta;

/// A named list of CIDRs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CiliumCIDRGroup {
    pub metadata: ObjectMeta,
    pub spec: CIDRGroupSpec,
    #[serde(rename = "x-defects", skip_serializing_if = "Vec::is_empty")]
    pub defects: Vec<Defect>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CIDRGroupSpec {
    #[serde(rename = "externalCIDRs")]
    pub external_cidrs: Vec<String>,
}

/// Its specs stay JSON until they are translated, so that a part that cannot be read affects only its own rule.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CiliumNetworkPolicy {
    pub metadata: ObjectMeta,
    #[serde(skip_serializing_if = "Value::is_null")]
    pub spec: Value,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub specs: Vec<Value>,
}
