// SPDX-License-Identifier: Apache-2.0
//! `POST /debug/explain`: a proxy gets a [`Call`], and reports what it would do with it. Each of its decisions ends the call, or
//! has the call for the next proxy.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::cause::{Cause, Code, ObjectRef};
use crate::hop::{Hop, PolicyVerdict};

/// A hypothetical connection, request or flow, as it arrives at the end of a hop.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Call {
    pub hop: Hop,
    pub source_ip: Option<IpAddr>,
    /// Set if the hop ends in another cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// Whether the sender's ztunnel captures it, and so decides the hop.
    pub is_captured: bool,
    /// Whether the sender starts TLS with the application.
    pub originates_tls: bool,
    pub claims: TunnelClaims,
    pub payload: Payload,
}

impl Call {
    /// `None` if the hop ends at a host name.
    pub fn address(&self) -> Option<SocketAddr> {
        self.hop.address.parse().ok()
    }

    /// What the client asks the proxy for.
    pub fn authority(&self) -> &str {
        self.hop.authority.as_ref().unwrap_or(&self.hop.address)
    }

    pub fn client(&self) -> SocketAddr {
        SocketAddr::new(self.source_ip.unwrap_or(IpAddr::from([0; 4])), 0)
    }
}

/// What a proxy says in its CONNECT request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TunnelClaims {
    /// The address of a waypoint's client.
    pub caller_address: Option<IpAddr>,
    /// The digest of the endpoint's request rules that a waypoint has enforced.
    pub enforced_rules: Option<u64>,
    /// The policies that a waypoint has applied, or is to apply, as in the tunnel's header.
    pub checks: Option<String>,
    /// For an east-west gateway: the proxy that the call has passed.
    pub passed: Option<Passed>,
    /// For an east-west gateway: the endpoint that the client has picked.
    pub endpoint: Option<String>,
}

/// A kind of L7 proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Passed {
    Waypoint,
    IngressGateway,
}

/// What the client sends. The request counts where a proxy reads HTTP, and its host is also the TLS server name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Payload {
    /// `None` for whatever the port declares.
    pub protocol: Option<Protocol>,
    pub method: String,
    pub path: String,
    /// Names and values.
    pub headers: Vec<(String, String)>,
}

impl Payload {
    /// The `Host` header.
    pub fn authority(&self) -> &str {
        let host = self
            .headers
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case("host"));
        host.map_or("", |(_, value)| value)
    }

    /// The host without its port, unless it is an address.
    pub fn server_name(&self) -> Option<&str> {
        let host = self.authority().split(':').next()?;
        let is_name = !host.is_empty() && !host.starts_with('[') && host.parse::<IpAddr>().is_err();
        is_name.then_some(host)
    }
}

/// The application's protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    Http,
    Https,
    /// Anything else over TCP.
    Tcp,
    Udp,
}

/// What one proxy would do.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// The proxy's own cluster.
    pub cluster: String,
    /// One for each backend and workload that it picks from at random.
    pub decisions: Vec<Decision>,
    /// Set by an ingress gateway that has a route for the host and port.
    pub serves_host: bool,
    /// The last failure of this client's real calls to this destination.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<String>,
    #[serde(skip_serializing_if = "Cause::is_absent")]
    pub last_failure_cause: Cause,
}

/// One result of a call at one proxy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Decision {
    pub allowed: bool,
    /// The deciding rule, or why the call fails.
    #[serde(rename = "why")]
    pub reason: String,
    #[serde(skip_serializing_if = "Cause::is_absent")]
    pub cause: Cause,
    /// The status of a response that the proxy sends itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// Set for a connect failure, after which the previous proxy tries another endpoint.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_retried: bool,
    /// The method and path, if the proxy has evaluated a request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
    /// The evaluated policies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<String>,
    /// The objects behind [`Self::policies`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub policy_objects: Vec<ObjectRef>,
    /// How the call compares with the rules of policies and routes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<String>,
    /// The ext_authz providers that must allow the request first, each with the matching rule.
    #[serde(rename = "asks", skip_serializing_if = "Vec::is_empty")]
    pub authorizers: Vec<String>,
    /// The verdict if dry-run policies were enforced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dry_run: Option<String>,
    /// Of an ingress gateway.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listener: Option<String>,
    /// The matching route rule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route_object: Option<ObjectRef>,
    /// NAMESPACE/HOST:PORT of the backend, or the proxy's own response.
    #[serde(rename = "leadsTo", skip_serializing_if = "Option::is_none")]
    pub destination: Option<String>,
    /// The `Location` of a redirect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub location: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subset: Option<String>,
    /// What could still refuse the call, and was not evaluated.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unchecked: Vec<String>,
    /// Caveats. The key is present even if there are none.
    pub notes: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<Box<Call>>,
}

/// Stands for the unknown address of a client outside the cluster. It is reserved for documentation.
pub const ASSUMED_ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(203, 0, 113, 1));

impl Decision {
    /// Adds the first few to [`Self::rules`].
    pub fn add_rules(&mut self, lines: Vec<String>) {
        const MAX_LINES: usize = 8;

        let omitted = lines.len().saturating_sub(MAX_LINES);
        self.rules.extend(lines.into_iter().take(MAX_LINES));
        self.rules
            .extend((omitted > 0).then(|| format!("and {omitted} more")));
    }

    /// Records that a rule was evaluated with [`ASSUMED_ADDRESS`].
    pub fn depends_on_address(&mut self, rule: impl std::fmt::Display) {
        let step = format!(
            "{rule}, which depends on the client's address: give that instead of `outside`"
        );
        if !self.unchecked.contains(&step) {
            self.unchecked.push(step);
        }
    }

    pub fn allowing(reason: impl ToString) -> Self {
        Self {
            allowed: true,
            ..Self::refusing(Code::Allowed, reason)
        }
    }

    pub fn refusing(cause: impl Into<Cause>, reason: impl ToString) -> Self {
        Self {
            cause: cause.into(),
            reason: reason.to_string(),
            ..Self::default()
        }
    }

    /// For a hop that nothing has evaluated.
    pub fn unknown(cause: impl ToString) -> Self {
        Self {
            unchecked: vec![cause.to_string()],
            ..Self::allowing("")
        }
    }

    /// Sends the call on.
    #[must_use]
    pub fn followed_by(self, next: Call) -> Self {
        Self {
            next: Some(Box::new(next)),
            ..self
        }
    }
}

impl From<PolicyVerdict> for Decision {
    fn from(verdict: PolicyVerdict) -> Self {
        Self {
            allowed: verdict.allowed,
            reason: verdict.reason,
            cause: verdict.cause,
            policies: verdict.policies,
            policy_objects: verdict.policy_objects,
            ..Self::default()
        }
    }
}

/// The status with which the next proxy refused a tunnel, from the error of the client's proxy.
pub fn refusal_status(error: &str) -> Option<u16> {
    let (_, rest) = error.split_once("status")?;
    rest.trim_start_matches([':', ' ']).get(..3)?.parse().ok()
}
