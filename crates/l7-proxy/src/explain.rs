// SPDX-License-Identifier: Apache-2.0
//! Explains a hypothetical call. It runs through the code for real ones, in a copy of the proxy that has its own counters and limits,
//! once for each result that routing can have. Only host names are looked up; nothing else is sent, logged or counted.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;

use admin_api::cause::Code;
use admin_api::explain::{self as api, Decision, Payload};
use admin_api::ztunnel::Transport;
use l7_rules::plugin::PluginKind;
use l7_rules::route::{Protocol, Table};
use tracing::instrument::WithSubscriber as _;
use tracing::subscriber::NoSubscriber;

use crate::downstream::{Downstream, DownstreamConnection};
use crate::failure::Failure;
use crate::policy::EffectivePolicies;
use crate::proxy::Proxy;
use crate::simulation::{Simulation, Trace};
use crate::{connection, request, tcp, udp};

const DOUBLE_TLS: &str = "the client speaks TLS already, so unless a listener terminates it, TLS is applied twice: limit the DestinationRule's tls to the plaintext port with portLevelSettings";

/// How the proxy serves a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Request,
    Connection,
    Flow,
}

/// The decisions on a call that a listener has admitted.
pub async fn explain(proxy: &Proxy, downstream: &Downstream, payload: &Payload) -> Vec<Decision> {
    let run = |mode| run_all(proxy, downstream, payload, mode);
    let destination = &downstream.destination;
    let has_http_routes = matches!(
        destination
            .port()
            .and_then(|port| port.table(downstream.peer.namespace())),
        Some(Table::Http(_))
    );
    let was_http = || {
        has_http_routes
            || proxy
                .protocol_cache
                .is_http(&connection::cache_key(destination))
    };

    match (
        connection::protocol(destination, &downstream.peer),
        payload.protocol,
    ) {
        (_, Some(api::Protocol::Udp)) => run(Mode::Flow).await,
        (Protocol::Tcp | Protocol::Tls, _)
        | (Protocol::Detect, Some(api::Protocol::Tcp | api::Protocol::Https)) => {
            run(Mode::Connection).await
        }
        (_, Some(api::Protocol::Tcp | api::Protocol::Https)) => {
            let reason = "the port's name, its appProtocol or a route declares plaintext HTTP, so any other protocol is refused";
            vec![Decision {
                status: Some(400),
                ..Decision::refusing(Code::InvalidRequest, reason)
            }]
        }
        (Protocol::Detect, None) if !was_http() => {
            undeclared(run(Mode::Connection).await, run(Mode::Request).await)
        }
        _ => run(Mode::Request).await,
    }
}

/// There is a verdict only if the protocol makes no difference.
fn undeclared(connection: Vec<Decision>, request: Vec<Decision>) -> Vec<Decision> {
    let results =
        |all: &[Decision]| Vec::from_iter(all.iter().map(|one| (one.allowed, one.unchecked.len())));
    if results(&connection) == results(&request) {
        return connection;
    }
    vec![Decision::unknown(
        "the port declares no protocol, and the result depends on it: add /tcp to the port, or give a URL",
    )]
}

async fn run_all(
    proxy: &Proxy,
    downstream: &Downstream,
    payload: &Payload,
    mode: Mode,
) -> Vec<Decision> {
    let is_captured = proxy.state.read().is_captured_gateway(&proxy.local);
    let mut decisions = Vec::new();
    let mut seeds = vec![0];
    while let Some(seed) = seeds.pop() {
        let copy = Arc::new(proxy.simulating(Simulation::new(seed, payload.clone())));
        let Trace {
            decision,
            endpoints,
            other_seeds,
            ..
        } = silently(run_once(copy, downstream.clone(), mode)).await;
        seeds.extend(other_seeds);

        if endpoints.is_empty() {
            decisions.push(decision.clone());
        }
        decisions.extend(endpoints.into_iter().map(|endpoint| match endpoint {
            Ok(mut call) => {
                call.is_captured =
                    is_captured && matches!(call.hop.transport, Transport::Plain | Transport::Tls);
                let mut decision = decision.clone();
                if call.originates_tls && mode == Mode::Connection && payload.protocol == Some(api::Protocol::Https) {
                    decision.notes.push(DOUBLE_TLS.to_owned());
                }
                if call.originates_tls {
                    let server = call.authority();
                    decision.unchecked.push(format!("the TLS handshake with {server} that a DestinationRule or BackendTLSPolicy asks for"));
                }
                decision.followed_by(call)
            }
            Err(failure) => Decision {
                allowed: matches!(failure, Failure::Redirected { .. }),
                reason: failure.to_string(),
                cause: failure.cause(),
                status: (mode == Mode::Request).then(|| failure.status().as_u16()),
                is_retried: failure.is_connect_failure(),
                ..decision.clone()
            },
        }));
    }
    decisions
}

async fn run_once(proxy: Arc<Proxy>, downstream: Downstream, mode: Mode) -> Trace {
    let downstream = Arc::new(DownstreamConnection::new(Arc::clone(&proxy), downstream));
    let simulation = proxy
        .simulation
        .as_ref()
        .expect("broken invariant: the proxy is a copy for a simulation");
    simulation.trace().decision = Decision::allowing("no ALLOW policy applies");
    if let Ok(policies) = EffectivePolicies::lookup(
        &proxy.state.read(),
        downstream.tracked.attrs().service.as_ref(),
    ) {
        simulation.trace().decision.policies = policies.names().collect();
        simulation.trace().decision.policy_objects = policies.objects().collect();
        for plugin in policies
            .plugins()
            .select(PluginKind::Network, downstream.destination.port_number())
        {
            simulation.skip(format_args!("the Wasm plugin {}", plugin.name));
        }
    }

    let result = match mode {
        Mode::Request => request::simulate(&downstream, simulation).await,
        Mode::Connection => tcp::simulate(&downstream, simulation).await,
        Mode::Flow => udp::simulate(&downstream, simulation),
    };
    let mut trace = std::mem::take(&mut *simulation.trace());
    trace.endpoints.extend(result.err().map(Err));
    trace
}

/// Keeps a future out of the log and of the process's metrics.
async fn silently<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work.with_subscriber(NoSubscriber::new()));
    poll_fn(|cx| metrics::with_local_recorder(&metrics::NoopRecorder, || work.as_mut().poll(cx)))
        .await
}
