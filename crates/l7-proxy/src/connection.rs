// SPDX-License-Identifier: Apache-2.0
//! Protocol selection and sniffing: hands an admitted connection to the HTTP server or to the TCP relay.
//!
//! ```text
//!  declared TCP ──► connect upstream, accept ─► relay
//!  declared HTTP ─► accept ─► HTTP server
//!  undeclared ────► accept, connect upstream meanwhile ─► first bytes from either side: HTTP request ─► HTTP server
//!                                                                                       anything else ─► relay
//! ```
//!
//! Connecting during detection means that server-first protocols need not wait for the client. If the destination was
//! last detected as HTTP, the waypoint connects only after the client has been silent for 500 ms.
//!
//! A client must not get a request relayed as opaque TCP, by an unusual request line or by pausing in it.

#[cfg(feature = "wasm")]
mod plugins;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::Either;
use hbone::PeekedBytes;
use l7_rules::detect;
use l7_rules::detect::first_line::{FirstLine, FirstLineScanner, is_media_request};
use l7_rules::detect::{DetectedProtocol, HttpVersion};
use l7_rules::plugin::PluginKind;
use l7_rules::route::{Protocol, Table};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::time::sleep;

#[cfg(feature = "wasm")]
use self::plugins::serve_with_plugins;
use crate::connect::UpstreamConnection;
use crate::destination::Destination;
use crate::downstream::{Downstream, DownstreamConnection, DownstreamPeer, Transport};
use crate::failure::Failure;
use crate::policy::{EffectivePolicies, Payload};
use crate::proxy::Proxy;
use crate::{connect, http, request, tcp};

/// How long to wait for the client's first bytes before connecting, if the destination was last detected as HTTP.
const SPECULATIVE_CONNECT_DELAY: Duration = Duration::from_millis(500);

/// How long detection continues after the upstream connect has failed, so that an HTTP client gets an HTTP error.
const DETECT_AFTER_FAILURE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a client may pause within what could be an HTTP method, before its bytes count as another protocol's greeting.
const GREETING_TIMEOUT: Duration = Duration::from_millis(500);

/// Serves a connection until it closes.
// Not an async function: its future would hold a copy of `downstream` for as long as the connection lasts.
pub fn serve<T: Transport>(
    proxy: Arc<Proxy>,
    downstream: Downstream,
    incoming: T,
) -> impl Future<Output = ()> {
    let downstream = Arc::new(DownstreamConnection::new(proxy, downstream));
    match network_plugins(&downstream) {
        None => Either::Left(serve_protocol(downstream, incoming)),
        Some(policies) => {
            Either::Right(Box::pin(serve_with_plugins(downstream, policies, incoming)))
        }
    }
}

/// The configuration of the connection's network plugins, if it has any.
fn network_plugins(downstream: &DownstreamConnection) -> Option<EffectivePolicies> {
    let waypoint_wide = EffectivePolicies::lookup(&downstream.proxy.state.read(), None).ok()?;
    let policies = match &downstream.destination {
        Destination::Service { config, .. } => waypoint_wide.for_service(config),
        Destination::Workload {
            detour: Some(_), ..
        } => EffectivePolicies::of(&downstream.proxy.state.read(), downstream.tracked.attrs())
            .ok()?,
        _ => waypoint_wide,
    };
    let port = downstream.destination.port_number();
    policies.any_plugin(PluginKind::Network, port)?;
    Some(policies)
}

#[cfg(not(feature = "wasm"))]
async fn serve_with_plugins(
    downstream: Arc<DownstreamConnection>,
    policies: EffectivePolicies,
    incoming: impl Transport,
) {
    let port = downstream.destination.port_number();
    let plugins = policies.plugins().select(PluginKind::Network, port);
    if let Err(failure) = crate::plugin::skip_unsupported(&downstream.proxy.recorder, plugins) {
        downstream.record_rejection(&failure);
        return incoming.reject(failure.status());
    }
    serve_protocol(downstream, incoming).await;
}

#[expect(
    clippy::manual_async_fn,
    reason = "an async function's future would hold its arguments twice"
)]
fn serve_protocol<T: Transport>(
    downstream: Arc<DownstreamConnection>,
    incoming: T,
) -> impl Future<Output = ()> {
    async move {
        let protocol = protocol(&downstream.destination, &downstream.peer);
        if matches!(protocol, Protocol::Tcp | Protocol::Tls) {
            return Box::pin(tcp::serve(&downstream, incoming)).await;
        }
        let client = match incoming.accept() {
            Ok(client) => client,
            Err(failure) => return downstream.record_rejection(&failure),
        };
        match protocol {
            // Boxed: most of its state is short-lived.
            Protocol::Detect => Box::pin(detect_and_serve::<T>(downstream, client)).await,
            _ => http::serve(downstream, client).await,
        }
    }
}

/// The protocol implied by the routes that apply to this client, or else the port's declared one.
pub(crate) fn protocol(destination: &Destination, peer: &DownstreamPeer) -> Protocol {
    if let Destination::Listener(client) = destination {
        return match client.listener.is_http() {
            true => Protocol::Http1,
            false => Protocol::Tcp,
        };
    }
    let Some(port) = destination.port() else {
        return destination
            .detour()
            .map_or(Protocol::Detect, |detour| detour.protocol);
    };
    let client_namespace = peer.namespace();
    match port.table(client_namespace) {
        Some(Table::Tcp(_) | Table::Tls(_)) => Protocol::Tcp,
        // HTTP routes imply HTTP, regardless of the port's declared protocol.
        Some(Table::Http(_)) => match port.protocol {
            Protocol::Tcp | Protocol::Tls => Protocol::Http1,
            declared => declared,
        },
        None => port.protocol,
    }
}

/// The result of protocol detection.
enum Detection {
    Http(HttpVersion),
    Opaque(Box<UpstreamConnection>),
    Failed(Failure),
}

/// Detects the protocol from the first bytes of either side, then serves the connection.
async fn detect_and_serve<T: Transport>(
    downstream: Arc<DownstreamConnection>,
    mut client: T::Stream,
) {
    let cache = &downstream.proxy.protocol_cache;
    let key = cache_key(&downstream.destination);
    let mut peeked = [BytesMut::new(), BytesMut::new()];
    let detection = sniff(&downstream, &mut client, &mut peeked, cache.is_http(&key));
    let mut detection = Box::pin(detection).await;
    let [near, far] = peeked.map(BytesMut::freeze);

    let first_line = FirstLineScanner::default().feed(&near);
    if let Detection::Opaque(_) = detection {
        if detect::is_http2_server(&far) {
            detection = Detection::Http(HttpVersion::Http2);
        } else if first_line == Some(FirstLine::Request)
            && (!is_media_request(&near) || checks_requests(&downstream))
        {
            detection = Detection::Http(HttpVersion::Http1);
        }
    }
    match detection {
        Detection::Http(version) => {
            cache.update(&key, true);
            http::serve_as(version, downstream, near, client).await;
        }
        Detection::Opaque(upstream) => {
            cache.update(&key, false);
            let peeked = PeekedBytes { near, far };
            let payload = match first_line {
                Some(_) => Payload::NotHttp,
                None => Payload::Scanned,
            };
            let authorized = async {
                let decision = tcp::authorize(&downstream, payload)?;
                request::ask_authorizers(&downstream).await?;
                tcp::authorize_endpoint(&downstream, &upstream).map(|()| decision)
            };
            match authorized.await {
                Ok(decision) => {
                    let relay = tcp::relay::<T>(&downstream, client, peeked, (*upstream, decision));
                    Box::pin(relay).await;
                }
                Err(failure) => {
                    T::reset(&mut client);
                    downstream.record_rejection(&failure);
                }
            }
        }
        Detection::Failed(failure) => {
            T::reset(&mut client);
            downstream.record_rejection(&failure);
        }
    }
}

/// Whether a request that is relayed as TCP would skip token rules, an authorizer or HTTP plugins.
fn checks_requests(downstream: &DownstreamConnection) -> bool {
    let xds = downstream.proxy.state.read();
    downstream.tracked.attrs().views().any(|attrs| {
        let policies = EffectivePolicies::of(&xds, attrs).ok();
        policies.is_none_or(|policies| policies.checks_requests(attrs))
    })
}

async fn sniff(
    downstream: &DownstreamConnection,
    client: &mut (impl AsyncRead + Unpin),
    [near, far]: &mut [BytesMut; 2],
    is_http: bool,
) -> Detection {
    let tcp_denial = tcp::denial(downstream);
    let is_tcp_denied = tcp_denial.is_some();
    let connecting = async {
        if is_tcp_denied {
            // Policy may allow HTTP requests although it denies opaque TCP, so detect without connecting.
            std::future::pending::<()>().await;
        }
        if is_http {
            sleep(SPECULATIVE_CONNECT_DELAY).await;
        }
        let target = downstream.peer.requested(None);
        connect::connect(downstream, &downstream.destination, target).await
    };
    let mut connecting = pin!(connecting);
    let stop = downstream.tracked.stop();
    let mut upstream: Option<Box<UpstreamConnection>> = None;
    let mut is_complete = false;
    loop {
        let detected = match is_complete {
            true => DetectedProtocol::Other,
            false => detect::protocol(near),
        };
        match (detected, upstream.take()) {
            (DetectedProtocol::Http(version), _) => return Detection::Http(version),
            (DetectedProtocol::Other, Some(upstream)) => return Detection::Opaque(upstream),
            (DetectedProtocol::Other, None) if is_tcp_denied => {
                return Detection::Failed(tcp_denial.unwrap_or(Failure::Drained));
            }
            (_, existing) => upstream = existing,
        }
        let needs_more = detected == DetectedProtocol::Undetermined;
        // Where only requests are allowed, there is nothing to gain from giving up on HTTP.
        let may_be_greeting = needs_more && !is_tcp_denied && detect::may_be_greeting(near);
        tokio::select! {
            biased;
            reason = stop.stopped() => return Detection::Failed(Failure::PolicyChanged(reason)),
            read = client.read_buf(near), if needs_more => match read {
                Ok(0) => is_complete = true,
                Ok(_) => {}
                Err(error) => return Detection::Failed(Failure::client_gone(error)),
            },
            () = sleep(GREETING_TIMEOUT), if may_be_greeting => is_complete = true,
            connected = &mut connecting, if upstream.is_none() => match connected {
                Ok(connected) => upstream = Some(Box::new(connected)),
                Err(failure) => return sniff_after_failure(client, near, failure).await,
            },
            read = read_upstream(&mut upstream, far), if upstream.is_some() => match (read, upstream.take()) {
                // If this read was EOF, the relay reads it again.
                (Ok(_), Some(upstream)) => return Detection::Opaque(upstream),
                (Ok(_), None) => {}
                (Err(error), _) => return Detection::Failed(Failure::upstream_reset(error)),
            },
        }
    }
}

/// Reads the first bytes of a server-first protocol. Pending while there is no upstream connection.
async fn read_upstream(
    upstream: &mut Option<Box<UpstreamConnection>>,
    buf: &mut BytesMut,
) -> std::io::Result<usize> {
    match upstream {
        Some(upstream) => upstream.stream.read_buf(buf).await,
        None => std::future::pending().await,
    }
}

/// Continues detection briefly after a failed connect, so that an HTTP client gets an error response, not a reset.
async fn sniff_after_failure(
    client: &mut (impl AsyncRead + Unpin),
    buf: &mut BytesMut,
    failure: Failure,
) -> Detection {
    let mut deadline = pin!(sleep(DETECT_AFTER_FAILURE_TIMEOUT));
    loop {
        match detect::protocol(buf) {
            DetectedProtocol::Http(version) => return Detection::Http(version),
            DetectedProtocol::Other => return Detection::Failed(failure),
            DetectedProtocol::Undetermined => {}
        }
        tokio::select! {
            () = &mut deadline => return Detection::Failed(failure),
            read = client.read_buf(buf) => if !matches!(read, Ok(1..)) {
                return Detection::Failed(failure);
            },
        }
    }
}

/// The key of a destination in the protocol cache.
pub(crate) fn cache_key(destination: &Destination) -> String {
    match destination {
        Destination::Service { service, port, .. } | Destination::Routed { service, port, .. } => {
            format!("{}:{port}", service.key())
        }
        Destination::Workload {
            workload, address, ..
        } => {
            format!("{}:{}", workload.uid, address.port())
        }
        Destination::Listener(client) => client.listener.name.to_string(),
    }
}
