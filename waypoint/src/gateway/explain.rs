// SPDX-License-Identifier: Apache-2.0
//! Explains a hypothetical call to a listener: the checks of the handshake, and then those of the engine.

use std::net::SocketAddr;
use std::sync::Arc;

use admin_api::cause::Code;
use admin_api::explain::{Call, Decision, Payload, Protocol, Report};
use l7_proxy::gateway::Client;
use l7_rules::gateway::{Handshake, Listener, Listeners};
use l7_rules::route::RouteError;
use ops::workers::WorkerId;
use proto::waypoint::listener::Kind;

use super::Gateway;
use super::port::Port;
use super::refusal::Refusal;
use super::snapshot::Snapshot;
use super::tls::Termination;

/// Why a connection does not reach the engine.
#[derive(Debug, thiserror::Error)]
enum Unserved {
    #[error("the gateway has no listener on port {port}; it has {others}")]
    NoPort { port: Port, others: String },
    #[error("the gateway cannot listen on port {port}: {cause}")]
    Unbound { port: Port, cause: String },
    #[error("listener {0} expects TLS")]
    ExpectsTls(Arc<str>),
    #[error("{0}")]
    Handshake(Refusal),
}

/// `dialled` is the pod's address and port, or an unspecified address with a listener's own port.
pub(crate) async fn explain(
    gateway: &Gateway,
    worker: WorkerId,
    dialled: SocketAddr,
    call: &Call,
) -> Report {
    let proxy = &gateway.proxy;
    let snapshot = gateway.snapshot();
    let refusal = |reason: &dyn std::fmt::Display| Report {
        decisions: vec![Decision::refusing(Code::NotServed, reason)],
        ..Report::default()
    };
    let Some(listeners) = &snapshot.listeners else {
        return refusal(&"the gateway has no configuration from the control plane");
    };
    let listener = match select(gateway, listeners, dialled, &call.payload) {
        Ok(listener) => listener,
        Err(error) => return refusal(&error),
    };

    let has_tls = matches!(
        listener.kind,
        Kind::Https | Kind::TlsTerminate | Kind::TlsPassthrough
    );
    let server_name = call.payload.server_name().filter(|_| has_tls);
    let client = Client {
        worker,
        addr: call.client(),
        local: SocketAddr::new(proxy.local.address, listener.target_port),
        listener: Arc::clone(&listener),
        server_name: server_name.map(Into::into),
        tls: None,
        identity: None,
        limits: gateway.config.http,
    };
    let mut payload = call.payload.clone();
    if listener.tls.is_some() && payload.protocol == Some(Protocol::Https) {
        payload.protocol = Some(Protocol::Http);
    }

    let mut decisions = match (
        terminate(&snapshot, &listener, server_name),
        client.admit(proxy).await,
    ) {
        (Some(decision), _) => vec![decision],
        (None, Ok(downstream)) => l7_proxy::explain::explain(proxy, &downstream, &payload).await,
        (None, Err(failure)) => vec![Decision::refusing(failure.cause(), failure)],
    };
    for decision in &mut decisions {
        decision.listener = Some(format!(
            "{} ({})",
            listener.name,
            listener.kind.as_str_name()
        ));
        if listener
            .tls
            .as_ref()
            .is_some_and(|tls| tls.client_validation.is_some())
        {
            decision
                .unchecked
                .push("the client's certificate".to_owned());
        }
        decision
            .unchecked
            .extend(certificate_problem(gateway, &listener, server_name));
        if listeners.proxy_protocol {
            decision
                .notes
                .push("the gateway needs a PROXY protocol header".to_owned());
        }
    }

    let routes = &proxy.state.read().routes;
    let serves_host = match listeners
        .port(listener.target_port)
        .filter(|_| listener.is_http())
    {
        Some(port) => {
            routes.virtual_host(port, payload.authority()).is_some()
                || decisions.iter().any(|decision| decision.allowed)
        }
        None => !matches!(
            routes.select(
                listeners,
                Handshake {
                    listener: &listener,
                    server_name
                },
                &mut rand::rng()
            ),
            Err(RouteError::NoRoute)
        ),
    };
    Report {
        decisions,
        serves_host,
        ..Report::default()
    }
}

fn select(
    gateway: &Gateway,
    listeners: &Listeners,
    dialled: SocketAddr,
    payload: &Payload,
) -> Result<Arc<Listener>, Unserved> {
    let port_of = |listener: &Listener| {
        let number = if dialled.ip().is_unspecified() {
            listener.port
        } else {
            listener.target_port
        };
        if listener.kind == Kind::Udp {
            Port::Udp(number)
        } else {
            Port::Tcp(number)
        }
    };
    let port = match payload.protocol {
        Some(Protocol::Udp) => Port::Udp(dialled.port()),
        _ => Port::Tcp(dialled.port()),
    };
    let all = || {
        listeners
            .ports()
            .filter_map(|port| port.listeners().next())
            .chain(listeners.udp_listeners())
    };
    let first = all()
        .find(|listener| port_of(listener) == port)
        .ok_or_else(|| {
            let others = Vec::from_iter(all().map(|listener| port_of(listener).to_string()));
            Unserved::NoPort {
                port,
                others: if others.is_empty() {
                    "none".to_owned()
                } else {
                    others.join(", ")
                },
            }
        })?;
    if let Some(Err(cause)) = gateway.ports.lock().get(&Port::of(first)) {
        return Err(Unserved::Unbound {
            port,
            cause: cause.clone(),
        });
    }

    let Some(shared) = listeners
        .port(first.target_port)
        .filter(|shared| first.kind != Kind::Udp && shared.expects_tls())
    else {
        return Ok(Arc::clone(first));
    };
    if payload.protocol == Some(Protocol::Http) {
        return Err(Unserved::ExpectsTls(Arc::clone(&first.name)));
    }
    let server_name = payload.server_name();
    shared
        .select(server_name)
        .cloned()
        .ok_or_else(|| Unserved::Handshake(Refusal::NoListener(server_name.map(Into::into))))
}

/// `None` if any of the listener's certificates suits the client.
fn certificate_problem(
    gateway: &Gateway,
    listener: &Listener,
    server_name: Option<&str>,
) -> Option<String> {
    let secrets = gateway.secrets.lock();
    let usable = listener
        .tls
        .as_ref()?
        .certificates
        .iter()
        .filter_map(|name| Some((name, secrets.get(name)?.as_ref().ok()?)));
    let problems = usable.map(|(name, secret)| {
        Some(format!(
            "whether the client accepts the certificate in Secret {name}, which {}",
            secret.summary.problem(server_name)?
        ))
    });
    problems.collect::<Option<Vec<_>>>()?.pop()
}

/// The decision, if the TLS handshake fails or decides the client's identity.
fn terminate(
    snapshot: &Snapshot,
    listener: &Listener,
    server_name: Option<&str>,
) -> Option<Decision> {
    listener.tls.as_ref()?;
    match snapshot
        .select(listener.target_port, server_name)?
        .termination
        .as_ref()?
        .as_deref()
    {
        Ok(Termination::Secrets(_)) => None,
        Ok(Termination::Mesh(_)) => Some(Decision::unknown(
            "the identity in the client's certificate of the mesh",
        )),
        Err(reason) => Some(Decision::refusing(
            Code::Certificate,
            Refusal::NoCertificate {
                listener: Arc::clone(&listener.name),
                reason: reason.clone(),
            },
        )),
    }
}
