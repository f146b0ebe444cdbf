// SPDX-License-Identifier: Apache-2.0
//! ServiceProfile, of `linkerd.io`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::resource;

resource!(
    /// The routes of the service whose host name is the object's name.
    ServiceProfile,
    ServiceProfileSpec
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ServiceProfileSpec {
    pub routes: Vec<ProfileRoute>,
    pub retry_budget: Option<RetryBudget>,
    pub dst_overrides: Vec<DestinationOverride>,
    pub opaque_ports: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ProfileRoute {
    pub name: String,
    pub condition: Option<RequestMatch>,
    pub response_classes: Vec<ResponseClass>,
    pub is_retryable: bool,
    pub timeout: Option<String>,
}

/// All specified conditions must match.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RequestMatch {
    pub path_regex: Option<String>,
    pub method: Option<String>,
    pub all: Option<Vec<Self>>,
    pub any: Option<Vec<Self>>,
    pub not: Option<Box<Self>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ResponseClass {
    pub condition: Option<ResponseMatch>,
    pub is_failure: bool,
}

/// All specified conditions must match.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ResponseMatch {
    pub status: Option<StatusRange>,
    pub all: Option<Vec<Self>>,
    pub any: Option<Vec<Self>>,
    pub not: Option<Box<Self>>,
}

/// Both bounds are inclusive.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StatusRange {
    pub min: Option<i64>,
    pub max: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RetryBudget {
    pub retry_ratio: f64,
    pub min_retries_per_second: i64,
    pub ttl: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DestinationOverride {
    pub authority: String,
    /// A Kubernetes quantity: a number, or a string such as `500m`.
    pub weight: Value,
}
