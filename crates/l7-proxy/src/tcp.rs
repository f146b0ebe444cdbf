// SPDX-License-Identifier: Apache-2.0
//! TCP proxying: authorizes the connection, picks an endpoint, connects and relays opaque bytes.
//!
//! The client is accepted only after the upstream connect succeeds, so a failure is an error status, not a reset. The
//! exception is a connection that is routed or authorized by SNI: it must be accepted to read the ClientHello, and is
//! reset on failure.

pub(crate) mod accepted;
mod routing;
mod scanned;
mod simulate;
mod tls_relay;

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use hbone::{PeekedBytes, RelayEnd, RelayOutcome, Side, StopToken};
use l7_rules::attributes::Progress;
use l7_rules::detect::sni;
use l7_rules::detect::sni::{ClientHelloInfo, SniParser};
use l7_rules::route::{Protocol, Table};
use l7_rules::settings::TrafficKind;
use mesh::AccessOutcome;
use proto::waypoint::listener::Kind;
use proxy_core::telemetry::NearSide;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

pub(crate) use self::routing::backend_service;
pub(crate) use self::simulate::{authorize as simulate_authorization, simulate};
use crate::connect;
use crate::connect::UpstreamConnection;
use crate::downstream::{DownstreamConnection, Transport};
use crate::endpoints::client_target;
use crate::failure::Failure;
use crate::labels::MetricLabels;
use crate::policy::cross_namespace::CrossNamespaceTcpRoute;
use crate::policy::inbound::{self, InboundCaller};
use crate::policy::{EffectivePolicies, Payload, listener_denial, network};
use crate::request::ask_authorizers;
use crate::telemetry::{DecisionLog, TcpRecord, TcpRecordParams};
use crate::upstream::UpstreamStream;

/// How long a client may take to send its ClientHello.
const CLIENT_HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// Proxies a TCP connection until it closes.
pub(crate) async fn serve<T: Transport>(downstream: &DownstreamConnection, mut incoming: T) {
    let (decision, sni_use) = match precheck(downstream) {
        Ok(checked) => checked,
        Err(failure) => {
            downstream.record_rejection(&failure);
            return incoming.reject(failure.status());
        }
    };
    let decision = match (decision, sni_use) {
        (Some(decision), SniUse::Unused) => decision,
        (decision, _) => return Box::pin(serve_with_sni(downstream, incoming, decision)).await,
    };
    // Boxed: this future is large and short-lived, while the connection may last for days.
    let connected = Box::pin(async {
        tokio::select! {
            connected = connect(downstream, None) => connected,
            failure = incoming.cancelled() => Err(failure),
        }
    });
    let upstream = match connected.await {
        Ok(upstream) => upstream,
        Err(failure) => {
            downstream.record_rejection(&failure);
            // The client's ztunnel would take a 503 for a missing server.
            if failure.is_denied_by_endpoint() {
                return incoming.reject(http::StatusCode::FORBIDDEN);
            }
            return incoming.reject(failure.status());
        }
    };
    match incoming.accept() {
        Ok(client) => {
            let peeked = PeekedBytes::default();
            relay::<T>(downstream, client, peeked, (upstream, decision)).await;
        }
        Err(failure) => downstream.record_rejection(&failure),
    }
}

/// Whether the SNI is needed, and for what.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SniUse {
    Unused,
    /// Routing depends on the SNI.
    Routing,
    /// A policy depends on the SNI, so authorization must wait for it.
    Authorization,
}

fn sni_use(downstream: &DownstreamConnection) -> Result<SniUse, Failure> {
    let client_namespace = downstream.peer.namespace();
    let Some(port) = downstream.destination.port() else {
        return sni_use_of_detour(downstream);
    };
    let is_routed = matches!(port.table(client_namespace), Some(Table::Tls(_)));
    if !is_routed && port.protocol != Protocol::Tls {
        return Ok(SniUse::Unused);
    }
    let attrs = downstream.tracked.attrs();
    let xds = downstream.proxy.state.read();
    let policies = EffectivePolicies::lookup(&xds, attrs.service.as_ref())?;
    let service = downstream.destination.service();
    let is_dynamic = service.is_some_and(|service| client_target::is_dynamic(&xds.mesh, service));
    Ok(match (policies.uses_sni(), is_routed || is_dynamic) {
        (true, _) => SniUse::Authorization,
        (false, true) => SniUse::Routing,
        (false, false) => SniUse::Unused,
    })
}

fn sni_use_of_detour(downstream: &DownstreamConnection) -> Result<SniUse, Failure> {
    let detour = downstream.destination.detour();
    if detour.is_some_and(|detour| detour.protocol == Protocol::Tls) {
        let xds = downstream.proxy.state.read();
        for attrs in downstream.tracked.attrs().views() {
            if EffectivePolicies::of(&xds, attrs)?.uses_sni() {
                return Ok(SniUse::Authorization);
            }
        }
    }
    Ok(SniUse::Unused)
}

/// What is known of a connection to a port that declares TCP or TLS, before any byte is relayed.
fn declared_payload(downstream: &DownstreamConnection, sni_use: SniUse) -> Payload {
    let is_passthrough = downstream
        .outside()
        .is_some_and(|client| client.listener.kind == Kind::TlsPassthrough);
    // In both cases, it must begin with a ClientHello.
    if is_passthrough || sni_use != SniUse::Unused {
        Payload::NotHttp
    } else {
        Payload::Unknown
    }
}

/// Determines whether the SNI is needed, and authorizes the connection unless that depends on the SNI.
fn precheck(downstream: &DownstreamConnection) -> Result<(Option<DecisionLog>, SniUse), Failure> {
    let sni_use = sni_use(downstream)?;
    let decision = match sni_use {
        SniUse::Authorization => None,
        SniUse::Routing | SniUse::Unused => Some(authorize(
            downstream,
            declared_payload(downstream, sni_use),
        )?),
    };
    Ok((decision, sni_use))
}

/// Accepts the connection, reads the SNI, then authorizes if that is still to do, connects and relays.
async fn serve_with_sni<T: Transport>(
    downstream: &DownstreamConnection,
    incoming: T,
    decision: Option<DecisionLog>,
) {
    let mut client = match incoming.accept() {
        Ok(client) => client,
        Err(failure) => return downstream.record_rejection(&failure),
    };
    let mut buf = BytesMut::new();
    let connected = async {
        let hello = tokio::select! {
            hello = timeout(CLIENT_HELLO_TIMEOUT, read_client_hello(&mut client, &mut buf)) => hello,
            reason = downstream.tracked.stop().stopped() => return Err(Failure::PolicyChanged(reason)),
        };
        let hello = hello.unwrap_or_else(|_| {
            let message = format!("no ClientHello within {CLIENT_HELLO_TIMEOUT:?}");
            Err(Failure::ClientTls(message.into()))
        })?;
        let server_name = &downstream.tracked.attrs().server_name;
        // If the listener terminated TLS, its SNI stays.
        for attrs in downstream.tracked.attrs().views() {
            let _ok = attrs.server_name.set(hello.server_name.clone());
        }
        let decision = match decision {
            Some(decision) => decision,
            None => authorize(downstream, Payload::NotHttp)?,
        };
        let name = server_name.get().and_then(Option::as_deref);
        let upstream = connect(downstream, name).await?;
        Ok((upstream, decision))
    };
    match Box::pin(connected).await {
        Ok((upstream, decision)) => {
            let peeked = PeekedBytes {
                near: buf.freeze(),
                ..PeekedBytes::default()
            };
            relay::<T>(downstream, client, peeked, (upstream, decision)).await;
        }
        Err(failure) => {
            T::reset(&mut client);
            downstream.record_rejection(&failure);
        }
    }
}

/// Checks whether opaque TCP would be denied, without recording a decision.
pub(crate) fn denial(downstream: &DownstreamConnection) -> Option<Failure> {
    let xds = downstream.proxy.state.read();
    let mut views = downstream.tracked.attrs().views();
    views.find_map(|attrs| match EffectivePolicies::of(&xds, attrs) {
        Ok(policies) => policies.authorize_tcp(attrs).err().map(Failure::Denied),
        Err(error) => Some(error.into()),
    })
}

/// Marks the connection as opaque TCP and authorizes it. Returns the decision's access log fields.
pub(crate) fn authorize(
    downstream: &DownstreamConnection,
    payload: Payload,
) -> Result<DecisionLog, Failure> {
    let (proxy, peer, tracked) = (&downstream.proxy, &downstream.peer, &downstream.tracked);
    let record = |decision| proxy.recorder.record_decision(peer.worker, &decision);
    tracked.mark_opaque();
    let attrs = tracked.attrs();
    let policies = {
        let xds = proxy.state.read();
        if let Some(reason) = listener_denial(&xds, attrs) {
            return Err(Failure::Denied(reason));
        }
        // Under the lock, so that the check after a later change sees it.
        for attrs in attrs.further() {
            let policies = EffectivePolicies::of(&xds, attrs)?;
            attrs
                .opaque
                .get_or_init(|| policies.opaque_checks(attrs, payload));
            policies.authorize_tcp(attrs).map_err(Failure::Denied)?;
        }
        let policies = EffectivePolicies::lookup(&xds, attrs.service.as_ref())?;
        attrs
            .opaque
            .get_or_init(|| policies.opaque_checks(attrs, payload));
        policies
    };
    let has_no_rules = policies.is_empty()
        && policies
            .deny_all_reason(attrs, TrafficKind::Opaque)
            .is_none();
    let decision = (!has_no_rules).then(|| policies.authorize_tcp(attrs));
    if let Some(history) = &downstream.history {
        let outcome = match decision {
            Some(Err(_)) => AccessOutcome::Denied,
            Some(Ok(_)) | None => AccessOutcome::Allowed,
        };
        history.record(outcome, &policies.tcp_context(attrs));
    }

    match decision {
        None => Ok(DecisionLog::default()),
        Some(Ok(decision)) => Ok(record(decision)),
        Some(Err(reason)) => {
            record(policies.decide(&policies.tcp_context(attrs)));
            Err(Failure::Denied(reason))
        }
    }
}

/// Reads the ClientHello, leaving its bytes in `buf` to be forwarded.
async fn read_client_hello(
    client: &mut (impl AsyncRead + Unpin),
    buf: &mut BytesMut,
) -> Result<ClientHelloInfo, Failure> {
    let mut parser = SniParser::default();
    let tls_error = |message: &str| Failure::ClientTls(message.into());
    while buf.len() < sni::MAX_CLIENT_HELLO_BYTES {
        let before = buf.len();
        let read = client.read_buf(buf).await;
        if read.map_err(Failure::client_gone)? == 0 {
            return Err(tls_error(
                "connection closed before the ClientHello was complete",
            ));
        }
        let hello = parser.feed(&buf[before..]);
        if let Some(hello) = hello.map_err(|error| tls_error(&error.to_string()))? {
            return Ok(hello);
        }
    }
    Err(tls_error("the ClientHello is too large"))
}

/// Asks the authorizers, and connects to an endpoint whose inbound policy admits the client.
async fn connect(
    downstream: &DownstreamConnection,
    server_name: Option<&str>,
) -> Result<UpstreamConnection, Failure> {
    ask_authorizers(downstream).await?;
    let upstream = connect_by_route(downstream, server_name).await?;
    authorize_endpoint(downstream, &upstream)?;
    Ok(upstream)
}

/// Checks the endpoint's inbound policy before any byte is relayed. From then on, every policy change checks it again.
pub(crate) fn authorize_endpoint(
    downstream: &DownstreamConnection,
    upstream: &UpstreamConnection,
) -> Result<(), Failure> {
    let (proxy, attrs) = (&downstream.proxy, downstream.tracked.attrs());
    let xds = proxy.state.read();
    let to = attrs
        .endpoint
        .get_or_init(|| inbound::target(&xds, &upstream.endpoint));
    let caller = InboundCaller::from(attrs);
    if let Some(flow) = network::call(
        &xds,
        &proxy.local,
        caller,
        &upstream.endpoint.workload,
        network::address_of(&upstream.endpoint),
    ) && let Some(reason) = network::recheck(
        &xds,
        &proxy.local,
        attrs.flow.get_or_init(|| Box::new(flow)),
    ) {
        return Err(Failure::Denied(reason));
    }
    if let Some(policy) = caller.check::<()>(&xds, to, None)? {
        proxy.recorder.record_audit(
            downstream.peer.worker,
            &policy,
            (caller.ip, caller.identity),
            to,
        );
    }
    Ok(())
}

/// Connects to the backend of the route that applies to this client, or else to the original destination.
async fn connect_by_route(
    downstream: &DownstreamConnection,
    server_name: Option<&str>,
) -> Result<UpstreamConnection, Failure> {
    let proxy = &downstream.proxy;
    let routed = routing::route(downstream, server_name, &mut rand::rng())?;
    let destination = &routed.destination;
    let upstream = connect::connect(
        downstream,
        destination,
        routing::requested(downstream, server_name),
    )
    .await?;

    if let Some(to) = routed.cross_namespace {
        let attrs = downstream.tracked.attrs();
        let routed = attrs.routed.get_or_init(|| {
            Box::new(CrossNamespaceTcpRoute {
                may_be_http: to.protocol == Protocol::Detect
                    && destination
                        .service()
                        .is_some_and(|service| service.waypoints().next().is_some()),
                to: to.clone(),
                endpoint: upstream.endpoint.clone(),
            })
        });
        // A policy may have changed during the connect. From now on, every change triggers this check.
        routed
            .check(&proxy.state.read(), attrs)
            .map_err(Failure::Denied)?;
    }
    Ok(upstream)
}

/// Relays in both directions, starting with the bytes that were already read.
pub(crate) async fn relay<T: Transport>(
    downstream: &DownstreamConnection,
    client: T::Stream,
    peeked: PeekedBytes,
    (upstream, decision): (UpstreamConnection, DecisionLog),
) {
    let (proxy, peer, tracked) = (&downstream.proxy, &downstream.peer, &downstream.tracked);
    let UpstreamConnection {
        stream,
        endpoint,
        behind_gateway,
        service,
        service_port,
        guard: _guard,
        permit: _permit,
    } = upstream;
    let open = move |near| -> TcpRecord {
        let (peer_labels, security) = endpoint.peer_labels();
        let peer_labels = behind_gateway.map_or(peer_labels, Arc::unwrap_or_clone);
        let labels = MetricLabels {
            source: peer.source.clone(),
            destination: peer_labels,
            service: (service.as_ref().or(downstream.destination.called_service()))
                .map(|it| it.as_ref().into()),
            security,
        };
        let attrs = tracked.attrs();
        let policies = EffectivePolicies::lookup(&proxy.state.read(), attrs.service.as_ref());
        let config = policies
            .ok()
            .and_then(|policies| policies.telemetry().cloned());
        let telemetry = config.map(|config| crate::telemetry::TcpTelemetry {
            config,
            connection: downstream.current_attributes(),
            progress: Progress {
                route: Some(downstream.tcp_route(service.as_ref(), service_port)),
                upstream: Some(endpoint.attributes(&labels.destination, 1)),
                ..Progress::default()
            },
        });
        let params = TcpRecordParams {
            protocol: network_policy::Protocol::Tcp,
            conn: peer.connection_info(),
            upstream: endpoint.address,
            labels,
            near,
            telemetry: telemetry.map(Box::new),
        };
        let mut record = proxy.recorder.open(peer.worker, params);
        record.decision = decision;
        record
    };
    let routed = tracked.attrs().routed.get();
    let is_scanned = tracked
        .attrs()
        .views()
        .any(|attrs| attrs.payload() == Some(Payload::Scanned))
        || routed.is_some_and(|routed| routed.may_be_http);
    match stream {
        stream if is_scanned => {
            let record = open(NearSide::Client);
            let relay = scanned::relay::<T>(client, stream, peeked, record.meter(), tracked.stop());
            let result = Box::pin(relay).await;
            record.close(result);
        }
        UpstreamStream::Tunnel(stream) => {
            let record = open(NearSide::Client);
            let relay = T::relay_to_tunnel(client, stream, peeked, record.meter(), tracked.stop());
            let outcome = relay.await;
            record.close(relay_result(outcome.end, NearSide::Client));
        }
        UpstreamStream::Plain(socket) => {
            let record = open(NearSide::Endpoint);
            let relay = relay_plain::<T>(client, socket, peeked, &record, tracked.stop());
            // Boxed, so that it does not enlarge the future of the other relays.
            let result = match Box::pin(relay).await {
                Ok(outcome) => relay_result(outcome.end, NearSide::Endpoint),
                Err(failure) => Err(failure),
            };
            record.close(result);
        }
        stream @ (UpstreamStream::Tls(_) | UpstreamStream::Linkerd(_)) => {
            let record = open(NearSide::Client);
            let relay =
                tls_relay::relay::<T>(client, stream, peeked, record.meter(), tracked.stop());
            // Boxed for the same reason.
            let result = Box::pin(relay).await;
            record.close(result);
        }
    }
}

async fn relay_plain<T: Transport>(
    mut client: T::Stream,
    mut socket: TcpStream,
    peeked: PeekedBytes,
    record: &TcpRecord,
    stop: &StopToken,
) -> Result<RelayOutcome, Failure> {
    if !peeked.near.is_empty() {
        let written = socket.write_all(&peeked.near).await;
        written.map_err(Failure::upstream_reset)?;
    }
    if !peeked.far.is_empty() {
        let written = client.write_all(&peeked.far).await;
        written.map_err(Failure::client_gone)?;
    }
    let meter = record.meter();
    meter.add_forwarded(peeked.far.len(), peeked.near.len());
    Ok(T::relay_to_socket(client, socket, meter, stop).await)
}

/// Attributes the end of a relay to the client or the endpoint.
pub fn relay_result(end: RelayEnd, near: NearSide) -> Result<(), Failure> {
    let is_client = |side| (side == Side::Near) == (near == NearSide::Client);
    match end {
        RelayEnd::Finished => Ok(()),
        RelayEnd::Reset { by: side } if is_client(side) => {
            Err(Failure::ClientGone("connection reset".into()))
        }
        RelayEnd::Reset { .. } => Err(Failure::UpstreamReset("reset by the endpoint".into())),
        RelayEnd::Failed { side, error } if is_client(side) => Err(Failure::client_gone(error)),
        RelayEnd::Failed { error, .. } => Err(Failure::upstream_reset(error)),
        RelayEnd::Stopped { reason } => Err(Failure::PolicyChanged(reason)),
        RelayEnd::Revoked { reason } => Err(Failure::Revoked(reason)),
        RelayEnd::Suspended(_) => unreachable!("this proxy suspends no tunnel"),
    }
}
