// SPDX-License-Identifier: Apache-2.0
//! CiliumCIDRGroup, which an AuthorizationPolicy can refer to. Cilium's other kinds are in `ipam-core`.

use serde::{Deserialize, Serialize};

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
