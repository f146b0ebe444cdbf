// SPDX-License-Identifier: Apache-2.0
//! Explains how a hypothetical connection would be routed and authorized. Pure; runs the code that handles real
//! connections against the current mesh state.
//!
//! Takes a source and a destination as a user writes them. Returns each hop with its identities, transport and policy
//! verdict, or the reason why there is no route. L7 processing is not covered: query the waypoint for that.

mod arrival;
mod names;
mod path;

use std::net::IpAddr;

use admin_api::cause::{Cause, Code};
use admin_api::ztunnel::{Explanation, PolicyVerdict, Transport, WorkloadSummary};
use mesh::{Decision, EndpointHealth, PolicySet, Store, Workload};
use network_policy::{Direction, Flow, Verdict};

pub(crate) use self::arrival::{Application, arrive};
pub(crate) use self::names::ExplainError;
use crate::proxy::judge::{Arrival, Detour, InboundAttributes, Judgement};
use crate::route::ProxyPorts;

const DETOUR: &str =
    "the port's policies depend on requests, so ztunnel sends the connection through the waypoint";

/// The node state that an explanation is based on.
#[derive(Clone, Copy)]
pub(crate) struct ExplainContext<'a> {
    pub store: &'a Store,
    pub health: &'a EndpointHealth,
    /// The network of this proxy.
    pub network: &'a str,
    pub cluster: &'a str,
    pub proxy_ports: ProxyPorts,
    pub now: std::time::Instant,
    /// The names that a pod of this node has resolved to an address.
    pub resolved_names: &'a dyn Fn(&Workload, IpAddr) -> Vec<String>,
    /// The addresses to which it has resolved a name.
    pub resolved_addresses: &'a dyn Fn(&Workload, &str) -> Vec<IpAddr>,
}

/// The connection to explain.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExplainQuery<'q> {
    /// "namespace/pod", "namespace/deploy/name", an address, or "outside/" with the address of a host that the mesh does not know.
    pub source: &'q str,
    /// A service name as a client would use it, an address, or "namespace/pod".
    pub destination: &'q str,
    /// Optional if the service has exactly one port.
    pub port: Option<u16>,
    pub protocol: network_policy::Protocol,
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
    match names::destination(ctx, query, &source) {
        Ok(address) => Ok(path::trace(ctx, &source, address, None, query.protocol)),
        Err(error) => {
            // Only an egress mode has something to say about a name that leads to no address of the mesh.
            let named = names::outside_name(query).filter(|_| source.egress.is_some());
            let (host, port) = named.ok_or(error)?;
            let address = (path::UNRESOLVED_IP, port).into();
            Ok(path::trace(
                ctx,
                &source,
                address,
                Some(&host),
                query.protocol,
            ))
        }
    }
}

fn summarize(ctx: ExplainContext<'_>, workload: &Workload) -> WorkloadSummary {
    WorkloadSummary {
        local: ctx.store.is_local(workload),
        ..proxy_core::explain::summarize(workload)
    }
}

/// What the ztunnel of `server` decides.
struct Inbound {
    verdict: PolicyVerdict,
    /// Why other rules do not match.
    rules: Vec<String>,
    detour: Option<Box<Detour>>,
    /// The caller behind a waypoint, if that counts.
    caller: Option<String>,
}

fn judge(ctx: ExplainContext<'_>, server: &Workload, attrs: &InboundAttributes) -> Inbound {
    let policies = ctx.store.policies_for(server);
    let arrival = Arrival::new(ctx.store, ctx.network, server, attrs);
    let connection = &arrival.connection;
    let Judgement { decision, detour } = arrival.judge(&policies);

    let mut verdict = describe(server, &policies, connection, &decision);
    for object in arrival.guard_objects() {
        if !verdict.policy_objects.contains(&object) {
            verdict.policies.push(object.policy_name());
            verdict.policy_objects.push(object);
        }
    }
    let is_by_waypoint = detour.is_some() || attrs.claims.rules.is_some() && verdict.allowed;
    if detour.is_some() {
        verdict.reason = DETOUR.to_owned();
    }
    Inbound {
        verdict,
        rules: match is_by_waypoint {
            true => mesh::explain(&policies.clone().without_request_rules(), connection),
            false => mesh::explain(&policies, connection),
        },
        detour,
        caller: connection
            .caller
            .and_then(|it| it.identity)
            .map(ToString::to_string),
    }
}

/// What a waypoint decides by the policies that select its pod.
fn evaluate(
    server: &Workload,
    policies: &PolicySet,
    connection: &mesh::Connection<'_>,
) -> PolicyVerdict {
    describe(
        server,
        policies,
        connection,
        &mesh::authorize(policies, connection),
    )
}

/// `policies` are those of `server`.
fn describe(
    server: &Workload,
    policies: &PolicySet,
    connection: &mesh::Connection<'_>,
    decision: &Decision,
) -> PolicyVerdict {
    let reason = match decision {
        Decision::Allow { rule: None } => "no ALLOW policy applies".to_owned(),
        Decision::Allow { rule: Some(rule) } => format!("allowed by policy {rule}"),
        Decision::Deny { reason } => reason.for_client(connection.identity),
    };
    PolicyVerdict {
        allowed: decision.is_allowed(),
        reason,
        cause: decision.cause(policies, server),
        policies: policies.names().map(|name| name.to_string()).collect(),
        policy_objects: policies.objects(server),
    }
}

/// Adds the verdict of NetworkPolicies, which proxies check before other policies.
fn apply_network_policies(
    ctx: ExplainContext<'_>,
    flow: &Flow,
    transport: &Transport,
    verdict: &mut PolicyVerdict,
) {
    let store = ctx.store;
    for direction in Direction::BOTH {
        match store.network_policies().evaluate(flow, direction) {
            Verdict::NotIsolated => {}
            Verdict::Allowed(policy) => {
                let object = mesh::network_policy_object(&policy.to_string());
                verdict.policies.push(object.title());
                verdict.policy_objects.push(object);
            }
            Verdict::Denied(denial) => {
                let subject = store.workload_by_ip(ctx.network, flow.subject(direction).ip);
                let is_captured = subject.is_some_and(|pod| {
                    path::is_in_mesh(pod)
                        && (pod.udp_tunnel || flow.protocol == network_policy::Protocol::Tcp)
                });
                verdict.allowed = false;
                verdict.reason = denial.to_string();
                verdict.cause = mesh::network_policy_cause(&denial);
                if *transport == Transport::Plain && !is_captured {
                    verdict.reason += ", if the CNI enforces it";
                }
                break;
            }
        }
    }
}

fn no_policy(reason: &str) -> PolicyVerdict {
    PolicyVerdict {
        allowed: true,
        reason: reason.to_owned(),
        cause: Code::Allowed.into(),
        ..PolicyVerdict::default()
    }
}

/// Why a connection goes no further.
#[derive(Debug, Default)]
pub(crate) struct Refusal {
    pub cause: Cause,
    pub reason: String,
}

impl Refusal {
    pub(crate) fn new(cause: impl Into<Cause>, reason: impl ToString) -> Self {
        Self {
            cause: cause.into(),
            reason: reason.to_string(),
        }
    }
}

impl From<Refusal> for admin_api::explain::Decision {
    fn from(Refusal { cause, reason }: Refusal) -> Self {
        Self::refusing(cause, reason)
    }
}

#[cfg(test)]
mod tests;
