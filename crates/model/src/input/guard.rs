// SPDX-License-Identifier: Apache-2.0
//! Guards: authentication and access restrictions that are written for another proxy, and that Culvert cannot run.
//!
//! Ignoring one would make a site public, so what it guards is closed until its object has [`IGNORE_GUARD`]. Code that Culvert
//! cannot read is a guard too. A restriction that no gateway or waypoint would have applied to all requests closes nothing, and is an error.
//! This module has the messages for both.

use kinds::{Document, ObjectKey, ObjectMeta};

use crate::finding::{Code, Finding};
use crate::object::{Problem, annotation, parse_bool};
use crate::wellknown::IGNORE_GUARD;

pub(crate) const USE_EXT_AUTHZ: &str =
    "a CUSTOM AuthorizationPolicy or an HTTPRoute's ExternalAuth filter";
pub(crate) const USE_OAUTH2_PROXY: &str =
    "oauth2-proxy with a CUSTOM AuthorizationPolicy (docs/guides/oauth2-proxy.md)";
pub(crate) const USE_JWT: &str = "a RequestAuthentication with an AuthorizationPolicy";
pub(crate) const USE_ADDRESS_LIST: &str =
    "an AuthorizationPolicy or a GatewayPolicy's clientAddresses";
pub(crate) const USE_PLUGIN: &str = "a WasmPlugin or an AuthorizationPolicy";
pub(crate) const USE_POLICY: &str =
    "an AuthorizationPolicy, a RequestAuthentication or a GatewayPolicy";

/// What one object's guard has closed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClosedTraffic {
    pub object: ObjectKey,
    pub guard: Problem,
    /// Gateways and waypoints, or the hosts of an Ingress.
    pub places: Vec<String>,
}

pub(crate) fn is_ignored(metadata: &ObjectMeta) -> bool {
    annotation(metadata, IGNORE_GUARD).and_then(parse_bool) == Some(true)
}

/// How to open what a guard has closed.
pub(crate) fn remedy(equivalent: &str) -> String {
    format!("use {equivalent}, and then set the annotation {IGNORE_GUARD}=true")
}

/// `cause` says what has no effect.
pub(crate) fn may_open(field: impl Into<String>, cause: &str, equivalent: &str) -> Finding {
    Code::AccessMayOpen.at(
        field,
        format!(
            "{cause}, so access may open; if it restricts access, {}",
            remedy(equivalent)
        ),
    )
}

/// The finding of a manifest that is a SecurityPolicy of Envoy Gateway. The control plane does not read that kind.
pub fn security_policy(manifest: &Document) -> Option<Finding> {
    let is_policy =
        manifest.group() == "gateway.envoyproxy.io" && manifest.kind() == "SecurityPolicy";
    let ignored = manifest.value["metadata"]["annotations"][IGNORE_GUARD]
        .as_str()
        .and_then(parse_bool);
    let cause = "is a policy of Envoy Gateway, and has no effect at Culvert's gateways";
    (is_policy && ignored != Some(true)).then(|| may_open("kind", cause, USE_POLICY))
}
