// SPDX-License-Identifier: Apache-2.0
//! Culvert's GatewayPolicy: what an ingress gateway does for a Gateway, a listener or a route beyond routing.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::defect::Defect;
use crate::istio::PolicyStatus;
use crate::open_enum::open_enum;
use crate::schema::with_schema;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayPolicy {
    pub metadata: ObjectMeta,
    pub spec: GatewayPolicySpec,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<PolicyStatus>,
    #[serde(rename = "x-defects", skip_serializing_if = "Vec::is_empty")]
    pub defects: Vec<Defect>,
}

open_enum! {
    CompressionAlgorithm {
        Brotli = "Brotli",
        Gzip = "Gzip",
    }
}

open_enum! {
    /// Whose error responses a page replaces.
    ErrorPageSource {
        Gateway = "Gateway",
        Any = "Any",
    }
}

with_schema! {
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GatewayPolicySpec {
    pub target_refs: Vec<PolicyTarget>,
    pub client_addresses: Option<ClientAddresses>,
    pub client_certificates: Option<ClientCertificates>,
    pub compression: Option<Compression>,
    pub error_pages: Vec<ErrorPage>,
    pub request_body: Option<RequestBody>,
    pub request_id: Option<RequestId>,
}

/// An object of the policy's namespace.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PolicyTarget {
    pub group: String,
    pub kind: String,
    pub name: String,
    /// A listener or a rule.
    pub section_name: Option<String>,
}

/// Addresses and CIDR blocks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientAddresses {
    pub allow: Option<Vec<String>>,
    pub deny: Option<Vec<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClientCertificates {
    /// The Secrets whose `ca.crl` has revocation lists.
    pub crl_secrets: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Compression {
    /// The preferred one first. An empty list turns compression off.
    pub algorithms: Option<Vec<CompressionAlgorithm>>,
    /// A number of bytes, or a quantity.
    pub min_size: Option<Value>,
    pub content_types: Option<Vec<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ErrorPage {
    /// Numbers, `4xx` and `5xx`.
    pub status_codes: Vec<Value>,
    pub source: Option<ErrorPageSource>,
    pub content_type: Option<String>,
    pub body: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RequestBody {
    /// A number of bytes, or a quantity.
    pub max_size: Option<Value>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestId {
    /// Whether a client's `X-Request-Id` is passed on.
    pub keep: bool,
}
}
