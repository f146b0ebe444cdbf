// SPDX-License-Identifier: Apache-2.0
//! BackendTLSPolicy of the Gateway API: TLS origination to the backends of a Service.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::defect::UnknownFields;
use crate::open_enum::open_enum;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendTLSPolicy {
    pub metadata: ObjectMeta,
    pub spec: BackendTLSPolicySpec,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<BackendTLSPolicyStatus>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BackendTLSPolicySpec {
    pub target_refs: Vec<PolicyTarget>,
    pub validation: BackendTLSValidation,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
    #[serde(flatten, skip_serializing_if = "BTreeMap::is_empty")]
    pub unknown_fields: UnknownFields,
}

/// The target of a policy, in the policy's namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PolicyTarget {
    pub group: String,
    pub kind: String,
    pub name: String,
    /// A port name; all ports when absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub section_name: Option<String>,
}

/// The names that the backend's certificate must have, and the CAs to trust.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BackendTLSValidation {
    pub ca_certificate_refs: Vec<LocalReference>,
    #[serde(
        rename = "wellKnownCACertificates",
        skip_serializing_if = "Option::is_none"
    )]
    pub well_known: Option<String>,
    pub hostname: String,
    pub subject_alt_names: Vec<SubjectAltName>,
    #[serde(flatten, skip_serializing_if = "BTreeMap::is_empty")]
    pub unknown_fields: UnknownFields,
}

/// A reference to an object in the same namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LocalReference {
    pub group: String,
    pub kind: String,
    pub name: String,
}

open_enum! {
    /// The type of a required subject alternative name.
    SubjectAltNameType {
        Hostname = "Hostname",
        Uri = "URI",
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SubjectAltName {
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub type_: Option<SubjectAltNameType>,
    pub hostname: String,
    pub uri: String,
}

/// The policy's status per controller and ancestor.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendTLSPolicyStatus {
    /// Raw JSON, so that other controllers' entries are preserved.
    pub ancestors: Vec<Value>,
}
