// SPDX-License-Identifier: Apache-2.0
//! `/debug/explain?source=&destination=&port=`: predicts the route and policy decision for a connection from the
//! current state. A POST does so for a call that arrives at a pod. Both add what only the pod's own ztunnel knows.

use std::net::SocketAddr;
use std::time::Instant;

use admin_api::cause::Code;
use admin_api::explain::{Decision, Report};
use admin_api::ztunnel::{Explanation, Failure, HopTarget, Transport, WorkloadSummary};
use capture::contract::{DNS_PORT, UDP_PORTS};
use capture::socket_table;
use http::StatusCode;
use identity::CertificateState;
use mesh::{EndpointHealth, Store};
use network_policy::Protocol;
use ops::admin::{AdminRequest, AdminResponse, json, text};
use proxy_core::explain::{LastFailure, ParsedCall, summarize, with_last_failure};

use super::AdminState;
use super::explain::{Application, ExplainContext, ExplainQuery, Refusal, arrive, explain};

const MAX_LISTED_SOCKETS: usize = 8;

const USAGE: &str = "usage: /debug/explain?source=NAMESPACE/POD&destination=SERVICE&port=PORT\n\
source may be an address, destination an address or NAMESPACE/POD; port is optional for a service with a single port;\n\
protocol=udp explains a UDP flow\n";

pub(super) fn page(admin: &AdminState, request: &AdminRequest) -> AdminResponse {
    let value = |key| request.query_value(key).filter(|value| !value.is_empty());
    let port = value("port").map(str::parse::<u16>).transpose();
    let (Some(source), Some(destination), Ok(port)) = (value("source"), value("destination"), port)
    else {
        return text(StatusCode::BAD_REQUEST, USAGE);
    };
    let protocol = match value("protocol") {
        None | Some("tcp") => Protocol::Tcp,
        Some("udp") => Protocol::Udp,
        Some(_) => return text(StatusCode::BAD_REQUEST, USAGE),
    };
    let query = ExplainQuery {
        protocol,
        source,
        destination,
        port,
    };
    let explained = with_context(admin, |ctx| explain(ctx, query));
    let mut explanation = match explained {
        Ok(explanation) => explanation,
        Err(error) => return text(StatusCode::NOT_FOUND, format!("{error}\n")),
    };

    let client = &explanation.source;
    let problem = (client.local && client.in_mesh)
        .then(|| pod_problem(admin, client))
        .flatten();
    let further = notes(&admin.mesh.read(), &explanation);
    explanation.notes.extend(further);
    explanation
        .notes
        .extend(problem.as_ref().map(|problem| problem.reason.clone()));
    if let Some(mut departure) = explanation.departure.take() {
        if let Some(problem) = problem {
            departure.decisions = vec![problem.into()];
        }
        complete_departure(admin, &explanation, &mut departure);
        explanation.departure = Some(departure);
    }
    json(&explanation)
}

pub(super) fn arrival_page(admin: &AdminState, request: &AdminRequest) -> AdminResponse {
    let parsed = match ParsedCall::from_body(&request.body) {
        Ok(parsed) => parsed,
        Err(error) => return error.response(),
    };
    let (mut decision, application) = with_context(admin, |ctx| arrive(ctx, &parsed));

    let application = application.filter(|application| {
        decision.allowed && admin.mesh.read().is_local(&application.workload)
    });
    if let Some(application) = application
        && let Some(problem) = pod_problem(admin, &summarize(&application.workload))
            .or_else(|| listener_problem(admin, &application))
    {
        // Only a proxy tries another endpoint.
        let is_retried = parsed.identity.is_some() && application.protocol == Protocol::Tcp;
        decision = Decision {
            allowed: false,
            reason: problem.reason,
            cause: problem.cause,
            is_retried,
            ..decision
        };
    }

    let report = Report {
        cluster: admin.cluster_id.to_string(),
        decisions: vec![decision],
        ..Report::default()
    };
    let failure = last_failure(admin, |failure| {
        failure.direction == "inbound"
            && Some(failure.src.ip()) == parsed.call.source_ip
            && failure.dst.ip() == parsed.address.ip()
            && failure.details.port == Some(parsed.authority.port())
    });
    json(&with_last_failure(report, failure))
}

fn with_context<T>(admin: &AdminState, run: impl FnOnce(ExplainContext<'_>) -> T) -> T {
    let pods = &admin.proxies.shared().local_pods;
    run(ExplainContext {
        store: &admin.mesh.read(),
        // Empty, so that an ejected endpoint is explained too.
        health: &EndpointHealth::default(),
        network: admin.proxies.network(),
        cluster: &admin.cluster_id,
        proxy_ports: admin.proxies.proxy_ports(),
        now: Instant::now(),
        resolved_names: &|client, address| {
            let pod = pods.named_like(client);
            pod.map(|pod| pod.names.of(address)).unwrap_or_default()
        },
        resolved_addresses: &|client, name| {
            let pod = pods.named_like(client);
            pod.map(|pod| pod.names.addresses_of(name))
                .unwrap_or_default()
        },
    })
}

fn complete_departure(admin: &AdminState, explanation: &Explanation, departure: &mut Report) {
    let shared = admin.proxies.shared();
    let client = &explanation.source;
    let namespace = |pod: &WorkloadSummary| {
        pod.workload
            .split('/')
            .next()
            .unwrap_or_default()
            .to_owned()
    };
    for decision in &mut departure.decisions {
        let Some(hop) = decision.next.as_mut().map(|call| &mut call.hop) else {
            continue;
        };
        if hop.to == HopTarget::Outside && shared.on_demand.is_some() {
            decision.unchecked.push("whether the address is in the mesh: this ztunnel knows only what its pods have called".to_owned());
        }

        let takes_shortcut = |server: &WorkloadSummary| {
            server.local
                && shared
                    .settings
                    .same_node
                    .allows(&namespace(client), &namespace(server))
        };
        let is_tcp_tunnel = hop.transport == Transport::Hbone && explanation.protocol.is_none();
        if is_tcp_tunnel
            && hop.to == HopTarget::Endpoint
            && client.local
            && hop.server.as_ref().is_some_and(takes_shortcut)
        {
            hop.transport = Transport::SameNode;
            hop.cipher = None;
        }
    }

    let host = explanation
        .service
        .as_ref()
        .and_then(|service| service.split('/').nth(1));
    let destination = explanation.destination.parse::<SocketAddr>().ok();
    let failure = last_failure(admin, |failure| {
        let is_destination = match host {
            Some(_) => failure.details.service.as_deref() == host,
            None => {
                failure
                    .details
                    .port
                    .map(|port| SocketAddr::new(failure.dst.ip(), port))
                    == destination
            }
        };
        failure.direction == "outbound"
            && Some(failure.src.ip()) == explanation.source_ip
            && is_destination
    });
    *departure = with_last_failure(std::mem::take(departure), failure);
}

fn last_failure(admin: &AdminState, is_selected: impl Fn(&Failure) -> bool) -> Option<LastFailure> {
    let failure = admin
        .recorder
        .recent_failures
        .latest()
        .into_iter()
        .rfind(is_selected)?;
    let is_predictable =
        failure.direction == "inbound" || ["DENY", "NO_ROUTE"].contains(&&*failure.flag);
    Some(LastFailure {
        unix_milliseconds: failure.unix_milliseconds,
        reason: failure.reason,
        cause: failure.details.cause,
        is_predictable,
    })
}

/// Why this ztunnel refuses the traffic of a pod on its node, if it does.
fn pod_problem(admin: &AdminState, pod: &WorkloadSummary) -> Option<Refusal> {
    let WorkloadSummary {
        workload, identity, ..
    } = pod;
    let pods = admin.proxies.view();
    let Some(served) = pods
        .values()
        .find(|pod| format!("{}/{}", pod.info.namespace, pod.info.name) == *workload)
    else {
        return Some(Refusal::new(
            Code::NotServed,
            format_args!("{workload} is not served here (yet)"),
        ));
    };
    if let Some(error) = &served.binding_error {
        return Some(Refusal::new(
            Code::NotServed,
            format_args!("its connections are refused: {error}"),
        ));
    }

    let states = admin.certificates.states();
    match &states
        .iter()
        .find(|status| status.identity.as_str() == identity)?
        .state
    {
        CertificateState::Available { .. } => None,
        CertificateState::Initializing => Some(Refusal::new(
            Code::Certificate,
            format_args!("there is no certificate yet for {identity}"),
        )),
        CertificateState::Unavailable(error) => Some(Refusal::new(
            Code::Certificate,
            format_args!("there is no certificate for {identity}: {error}"),
        )),
    }
}

/// Reads the pod's socket table, so the application sees no connection.
fn listener_problem(admin: &AdminState, application: &Application) -> Option<Refusal> {
    let Application {
        workload,
        address,
        protocol,
    } = application;
    if workload.application_tunnel.is_some() {
        return None;
    }
    let pod = admin
        .proxies
        .shared()
        .local_pods
        .find(workload, address.ip())?;
    let read = if *protocol == Protocol::Udp {
        socket_table::udp_sockets
    } else {
        socket_table::tcp_listeners
    };
    let mut bound = pod.netns.enter(read).ok()?.ok()?;

    // The table does not say whether an IPv6 socket takes IPv4 too, as it does by default.
    let accepts = |own: &SocketAddr| {
        own.ip() == address.ip()
            || own.ip().is_unspecified() && (own.is_ipv6() || address.is_ipv4())
    };
    if bound
        .iter()
        .any(|own| own.port() == address.port() && accepts(own))
    {
        return None;
    }

    bound.retain(|own| {
        !admin.proxies.proxy_ports().contains(own.port())
            && own.port() != DNS_PORT
            && !UDP_PORTS.contains(&own.port())
    });
    bound.sort_by_key(|own| (own.port() != address.port(), *own));
    bound.dedup();
    let listed = Vec::from_iter(
        bound
            .iter()
            .take(MAX_LISTED_SOCKETS)
            .map(ToString::to_string),
    );
    let others = if listed.is_empty() {
        "no port".to_owned()
    } else {
        listed.join(", ")
    };
    Some(Refusal::new(
        Code::NotListening,
        format_args!("nothing listens on {address}; the pod listens on {others}"),
    ))
}

fn notes(store: &Store, explanation: &Explanation) -> Vec<String> {
    let client = &explanation.source;
    let mut notes = Vec::new();
    if !client.local {
        notes.push(format!(
            "{} is not on this node: query the ztunnel on its node for details",
            client.workload
        ));
    }
    let hops = explanation.hops.iter();
    for policy in hops.flat_map(|hop| &hop.verdict.policies) {
        let stored = store.policy(policy);
        if stored.is_some_and(|p| p.enforcement == mesh::policy::Enforcement::DryRun) {
            notes.push(format!("policy {policy} is in dry run"));
        }
    }
    for hop in &explanation.hops {
        if hop.address.parse::<SocketAddr>().is_err() {
            notes.push(format!("the DNS lookup for {} is not checked", hop.address));
        }
    }
    if explanation.hop_to_waypoint().is_some() {
        notes.push("the waypoint also applies its own rules to each request".to_owned());
    }
    notes
}
