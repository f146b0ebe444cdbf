// SPDX-License-Identifier: Apache-2.0
//! Explains how a hypothetical connection would be routed and authorized. Pure; runs the code that handles real
//! connections against the current mesh state.
//!
//! Takes a source and a destination as a user writes them. Returns each hop with its identities, transport and policy
//! verdict, or the reason why there is no route. L7 processing is not covered: query the waypoint for that.

mod names;
mod path;

use std::net::{IpAddr, SocketAddr};

use mesh::{Decision, EndpointHealth, PolicySet, Store, Workload};
use serde::Serialize;

pub(crate) use self::names::ExplainError;
use crate::route::ProxyPorts;

/// The node state that an explanation is based on.
#[derive(Clone, Copy)]
pub(crate) struct ExplainContext<'a> {
    pub store: &'a Store,
    pub health: &'a EndpointHealth,
    /// The network of this proxy.
    pub network: &'a str,
    pub proxy_ports: ProxyPorts,
    pub now: std::time::Instant,
}

/// The connection to explain.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExplainQuery<'q> {
    /// "namespace/pod", "namespace/deploy/name", or an address.
    pub source: &'q str,
    /// A service name as a client would use it, an address, or "namespace/pod".
    pub destination: &'q str,
    /// Optional if the service has exactly one port.
    pub port: Option<u16>,
}

/// How a connection would be routed and authorized.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Explanation {
    pub source: WorkloadSummary,
    /// The address that the client connects from.
    pub source_ip: IpAddr,
    /// The addressed service, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The address that the client connects to.
    pub destination: SocketAddr,
    pub hops: Vec<ExplainedHop>,
    pub allowed: bool,
    /// The deciding policy verdict or routing error.
    #[serde(rename = "why")]
    pub reason: String,
}

/// The client or server workload of a hop.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct WorkloadSummary {
    /// "namespace/name".
    pub workload: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node: String,
    pub identity: String,
    pub in_mesh: bool,
    /// Whether it runs on this node, whose view of it is then authoritative.
    #[serde(rename = "here")]
    pub local: bool,
}

/// One hop of the path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ExplainedHop {
    /// "hbone", "linkerd" or "plain".
    pub transport: &'static str,
    /// The authenticated identity of this hop's client.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_identity: Option<String>,
    /// The original client, if this hop's client is trusted to act for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_behalf_of: Option<String>,
    /// "endpoint", "waypoint", "gateway", or "outside" for a destination unknown to the mesh.
    pub to: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server: Option<WorkloadSummary>,
    /// IP:PORT, or HOST:PORT if the proxy resolves the host when it connects.
    pub address: String,
    /// The CONNECT authority.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub authority: Option<String>,
    /// The accepted server identities.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub expected: Vec<String>,
    /// The TLS cipher.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cipher: Option<String>,
    /// The server's authorization decision.
    pub verdict: PolicyVerdict,
}

/// The authorization decision for one hop.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PolicyVerdict {
    pub allowed: bool,
    /// The deciding rule, or why no rule applies.
    #[serde(rename = "why")]
    pub reason: String,
    /// The evaluated policies, including those in dry-run mode.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub policies: Vec<String>,
}

/// Explains a connection.
///
/// # Errors
/// The source, destination or port of the query cannot be resolved.
pub(crate) fn explain(
    ctx: ExplainContext<'_>,
    query: ExplainQuery<'_>,
) -> Result<Explanation, ExplainError> {
    let source = names::source(ctx, query.source)?;
    let destination = names::destination(ctx, query, &source)?;
    Ok(path::trace(ctx, &source, destination))
}

impl WorkloadSummary {
    fn new(ctx: ExplainContext<'_>, workload: &Workload) -> Self {
        Self {
            workload: format!("{}/{}", workload.namespace, workload.name),
            node: workload.node.to_string(),
            identity: workload.identity.to_string(),
            in_mesh: path::is_in_mesh(workload),
            local: ctx.store.is_local(workload),
        }
    }
}

impl PolicyVerdict {
    fn evaluate(policies: &PolicySet, connection: &mesh::Connection<'_>) -> Self {
        let decision = mesh::authorize(policies, connection);
        let reason = match &decision {
            Decision::Allow { rule: None } => "no ALLOW policy applies".to_owned(),
            Decision::Allow { rule: Some(rule) } => format!("allowed by policy {rule}"),
            Decision::Deny { reason } => reason.for_client(connection.identity),
        };
        Self {
            allowed: decision.is_allowed(),
            reason,
            policies: policies.names().map(|name| name.to_string()).collect(),
        }
    }

    fn no_policy(reason: &str) -> Self {
        Self {
            allowed: true,
            reason: reason.to_owned(),
            policies: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests;
