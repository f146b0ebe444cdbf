// SPDX-License-Identifier: Apache-2.0
//! `/debug/config_dump`: the xDS resources of waypoints and gateways, as far as the dashboard shows them.
//!
//! The control plane renders resources by protobuf reflection, so these types are only read. A test in `istiod-lite`
//! reads its rendering with them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::UnknownFields;

/// The resources of each type, by "NAME for NAMESPACE/GATEWAY".
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct GatewayResources {
    pub waypoint: BTreeMap<String, Entry<Settings>>,
    pub waypoint_service: BTreeMap<String, Entry<Service>>,
    pub gateway_route: BTreeMap<String, Entry<GatewayRoute>>,
}

/// A resource of any type, with its version.
#[derive(Debug, Serialize, Deserialize)]
pub struct Entry<R> {
    #[serde(skip_deserializing)]
    pub version: String,
    pub resource: R,
}

/// What applies to all traffic of a waypoint or gateway.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Settings {
    pub policies: Vec<Policy>,
}

/// A service of a waypoint.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Service {
    pub policies: Vec<Policy>,
    pub ports: Vec<Port>,
}

/// A port of a service.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Port {
    pub tables: Vec<RouteTable>,
}

/// The routes of a port, for the clients of one namespace or of all.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct RouteTable {
    pub http: Vec<HttpRoute>,
    pub tls: Vec<StreamRoute>,
    pub tcp: Vec<StreamRoute>,
}

/// A route of an ingress gateway. One field is set.
#[derive(Debug, Deserialize)]
pub struct GatewayRoute {
    pub http: Option<HttpRoute>,
    pub tls: Option<StreamRoute>,
    pub tcp: Option<StreamRoute>,
}

/// A route for requests.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct HttpRoute {
    /// "KIND NAMESPACE/NAME".
    pub route: String,
    pub rules: Vec<RouteRule>,
}

/// A TCP or TLS route, which is its own only rule.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct StreamRoute {
    /// "KIND NAMESPACE/NAME".
    pub route: String,
    #[serde(flatten)]
    pub rule: RouteRule,
}

/// A rule of a route.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct RouteRule {
    pub matches: Vec<Value>,
    /// The server names of a TLS route.
    pub hostnames: Vec<String>,
    pub filters: Vec<Value>,
    pub backends: Vec<Backend>,
    /// Timeouts, retries and all other fields.
    #[serde(flatten)]
    pub settings: UnknownFields,
}

/// A backend of a rule.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub enum Backend {
    WithFilters {
        share: Box<Self>,
    },
    Plain {
        #[serde(default)]
        weight: u32,
        #[serde(default)]
        destination: Destination,
        /// Why it has no destination.
        invalid: Option<String>,
    },
}

/// A port of a service that a route sends to.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Destination {
    pub namespace: String,
    pub hostname: String,
    pub port: u32,
}

/// An L7 authorization policy.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Policy {
    /// NAMESPACE/NAME.
    pub policy: String,
    pub action: String,
    pub dry_run: bool,
    /// A rule that cannot match is omitted.
    pub rules: Vec<PolicyRule>,
}

/// A rule matches if all its clauses do, and a clause if any of its entries does.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PolicyRule {
    /// Its position in the AuthorizationPolicy.
    pub index: u32,
    pub all_of: Vec<Vec<PolicyMatch>>,
}

/// An entry of a clause. It matches if all its conditions do.
pub type PolicyMatch = Vec<Condition>;

/// A condition on one attribute of a request.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Condition {
    /// For example `REQUEST_HEADER`.
    pub attribute: String,
    /// The name of a header, or the path of a claim.
    pub key: Vec<String>,
    pub negated: bool,
    /// Lists of values, by their type.
    #[serde(flatten)]
    pub values: UnknownFields,
}
