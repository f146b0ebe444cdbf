// SPDX-License-Identifier: Apache-2.0
//! Why a proxy allows, refuses or fails a call: a code, and the objects that decide it.
//!
//! Access logs, recent failures and explanations carry the same [`Cause`] beside their text. Programs match on the code. The
//! text is only for people.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::open::open_enums;

/// A cause names at most this many objects.
const MAX_OBJECTS: usize = 8;

/// The default stands for a proxy that reports none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cause {
    pub code: Code,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub objects: Vec<ObjectRef>,
}

/// The names are released, and must not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Code {
    /// No rule had to match.
    Allowed,
    AllowedByRule,

    DeniedByRule,
    /// ALLOW policies apply, and none of their rules matches.
    NoAllowRule,
    /// A PeerAuthentication requires mutual TLS.
    PlaintextRefused,
    /// The pod accepts traffic only from its waypoint.
    WaypointRequired,
    /// A policy of the port needs a waypoint, and none can check the call.
    NoWaypoint,
    /// A policy that applies has not arrived from the control plane.
    PolicyMissing,
    /// An open connection is no longer allowed.
    PolicyChanged,
    NetworkPolicy,
    /// The destination is outside the cluster, and no ServiceEntry allows it.
    EgressDenied,
    ExternalAuthorization,
    /// Any other access check.
    Denied,

    /// The token has expired, or is not yet valid.
    TokenOutOfDate,
    /// No rule has the token's issuer or audience.
    TokenNotAccepted,
    /// The issuer's keys are missing, or do not verify the token.
    TokenNotVerified,
    TokenMalformed,
    /// A rule requires a token, and the request has none.
    TokenMissing,

    NoRoute,
    /// The matching rule is invalid, or its backend cannot be resolved.
    InvalidRoute,
    UnknownPort,
    NoEndpoints,
    NoReadyEndpoint,
    /// The ready endpoints are in other localities or networks, or have been tried.
    NoUsableEndpoint,
    /// The proxy does not serve this pod or destination, or not yet.
    NotServed,
    /// The application has no socket at that address.
    NotListening,
    ConnectFailed,
    /// The next proxy has refused the tunnel, and has the cause.
    TunnelRefused,
    /// A certificate of the mesh is missing, invalid or revoked.
    Certificate,

    /// The backend's certificate is for another name.
    BackendNameMismatch,
    BackendUntrusted,
    /// The backend does not answer with TLS.
    BackendNotTls,
    /// The files that a TLS setting names cannot be used.
    BackendTlsSettings,
    /// The backend has closed the connection, or speaks another protocol.
    BackendProtocol,

    InvalidRequest,
    RateLimited,
    /// A circuit breaker or another limit on concurrency.
    Overflow,
    Timeout,
    /// A route or a plugin has ended the call.
    LocalReply,
    /// The client has left, or the proxy or the pod is shutting down.
    Closed,

    #[serde(untagged)]
    Other(String),
}

open_enums!(Code);

/// An object as its user has written it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ObjectRef {
    pub kind: String,
    pub namespace: String,
    pub name: String,
    /// The index of the rule that has matched.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule: Option<usize>,
    /// Whether it is evaluated but not enforced.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

impl ObjectRef {
    /// `key` is NAMESPACE/NAME.
    pub fn new(kind: &str, key: &str) -> Self {
        let (namespace, name) = key.split_once('/').unwrap_or(("", key));
        Self {
            kind: kind.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            ..Self::default()
        }
    }

    /// As in `Service shop/web`, which is how findings name it.
    pub fn title(&self) -> String {
        format!("{} {}/{}", self.kind, self.namespace, self.name)
    }

    /// For a list of policies. Most are AuthorizationPolicies, so only the others show their kind.
    pub fn policy_name(&self) -> String {
        match &*self.kind {
            "AuthorizationPolicy" => format!("{}/{}", self.namespace, self.name),
            _ => self.title(),
        }
    }
}

impl fmt::Display for ObjectRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.title())?;
        self.rule.map_or(Ok(()), |rule| write!(f, " rule {rule}"))
    }
}

impl From<Code> for Cause {
    fn from(code: Code) -> Self {
        Self::new(code, [])
    }
}

impl Cause {
    pub fn new(code: Code, objects: impl IntoIterator<Item = ObjectRef>) -> Self {
        Self {
            code,
            objects: objects.into_iter().take(MAX_OBJECTS).collect(),
        }
    }

    /// Whether none is set.
    pub fn is_absent(&self) -> bool {
        self.code == Code::default()
    }

    /// Separated by commas. `None` if there are none.
    pub fn listed_objects(&self) -> Option<String> {
        let titles = Vec::from_iter(self.objects.iter().map(ToString::to_string));
        (!titles.is_empty()).then(|| titles.join(", "))
    }

    /// The sentence for people. It is the proxy's `text`, unless that names a policy which the control plane has generated.
    pub fn describe(&self, text: &str) -> String {
        match self.code {
            Code::PlaintextRefused => format!(
                "denied by the mode STRICT of {}: the client connected in plaintext and has no identity",
                self.listed_objects()
                    .as_deref()
                    .unwrap_or("a PeerAuthentication")
            ),
            Code::WaypointRequired => {
                "denied, because the pod accepts traffic only from its waypoint".to_owned()
            }
            _ => text.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_code_of_a_newer_proxy_leaves_its_text_as_it_is() {
        let cause: Cause = serde_json::from_value(json!({"code": "Newer"})).unwrap();
        assert!(!cause.is_absent());
        assert_eq!(cause.describe("as written"), "as written");
    }

    #[test]
    fn a_refusal_of_plaintext_names_the_peer_authentication() {
        let cause = Cause::new(
            Code::PlaintextRefused,
            [ObjectRef::new("PeerAuthentication", "shop/default")],
        );
        assert!(
            cause
                .describe("")
                .contains("STRICT of PeerAuthentication shop/default")
        );
    }
}
