// SPDX-License-Identifier: Apache-2.0
//! A UDP flow to the pod, from a tunnel or in plaintext. It is authorized as a connection to the same port would be.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use capture::udp::Envelope;
use hbone::wire::{Authority, MalformedRequest};
use hbone::{Incoming, datagrams};
use http::StatusCode;
use network_policy::Protocol;

use super::Origin;
use super::flows::{Ends, Entry, Flows, Kind};
use crate::failure::Failure;
use crate::proxy::connections::UDP;
use crate::proxy::context::PodContext;
use crate::proxy::inbound::connection::{AuthorizedConnection, InboundContext};
use crate::proxy::passthrough::PlaintextClient;
use crate::route::InboundRouteError;
use crate::telemetry::Reporter;

/// How long a plaintext flow has to move to a tunnel, once both pods have opted in. Its replies make a client move that only listens.
const MOVE_TIME: Duration = Duration::from_secs(3);

/// Serves a CONNECT-UDP request until its flow ends.
pub(in crate::proxy) async fn serve_stream(ctx: &InboundContext, incoming: Incoming) {
    let pod = &ctx.pod;
    // Without the capture rules, the application's replies would leave in plaintext.
    let is_captured = || pod.workload().is_ok_and(|workload| workload.udp_tunnel);
    let (Some(flows), &Authority::Addr(target)) = (pod.udp.get(), &incoming.request.authority)
    else {
        pod.record_stream_rejection(
            &incoming.peer,
            ctx.peer,
            ctx.local_addr,
            &Failure::Malformed(MalformedRequest::Protocol),
        );
        return incoming.reject(StatusCode::BAD_REQUEST);
    };
    if flows.is_stopped() {
        return incoming.reject(StatusCode::MISDIRECTED_REQUEST);
    }

    let AuthorizedConnection {
        record,
        mut tracked,
        permit: _permit,
        ..
    } = match Box::pin(ctx.authorize(&incoming.request, &incoming.peer)).await {
        Ok(authorized) => authorized,
        Err(status) => return incoming.reject(status),
    };
    let ends = if target.ip() == ctx.local_addr.ip() && is_captured() {
        client_ends(flows, target, ctx.peer, &incoming)
    } else {
        Err(InboundRouteError::UdpNotCaptured(target))
    };
    let entry = match ends {
        Ok(ends) => flows.insert(ends, Kind::Inbound),
        Err(error) => {
            incoming.reject(error.status());
            return record.close(Err(error.into()));
        }
    };
    entry.peer.get_or_init(|| incoming.peer.clone());
    entry.start_metering(record.meter());

    let mut may_continue = false;
    let work = async {
        let stream = incoming
            .accept(None)
            .map_err(|error| Failure::Relay(error.to_string()))?;
        match datagrams::relay(stream, &entry.queue, &entry.finish, |payloads| {
            entry.deliver(payloads)
        })
        .await
        {
            Ok(()) => may_continue = true,
            Err(error) if error.kind() == ErrorKind::ConnectionReset => {}
            Err(error) => return Err(Failure::Relay(error.to_string())),
        }
        Ok(())
    };
    record.close(entry.supervise(&mut tracked, is_captured, work).await);
    drop(tracked);

    // The client's next process sends a new request, which takes the replies that have been queued by then.
    if may_continue {
        pod.spawn(async move { entry.linger().await });
    }
}

/// The client has the tunnel's address, and only its port is taken from the request. A client that names none gets a free one.
fn client_ends(
    flows: &Flows,
    local: SocketAddr,
    peer: SocketAddr,
    incoming: &Incoming,
) -> Result<Ends, InboundRouteError> {
    let with_port = |port| Ends {
        local,
        remote: SocketAddr::new(peer.ip(), port),
    };
    let Some(client) = incoming
        .request
        .forwarded
        .as_ref()
        .and_then(|forwarded| forwarded.source)
    else {
        let mut candidates = (0..64).map(|_| with_port(rand::random_range(32_768..=u16::MAX)));
        return candidates
            .find(|ends| flows.sending(*ends).is_none())
            .ok_or(InboundRouteError::UdpPortTaken(peer));
    };

    let ends = with_port(client.port());
    match flows.sending(ends) {
        Some(other)
            if other
                .peer
                .get()
                .is_some_and(|identity| *identity != incoming.peer) =>
        {
            Err(InboundRouteError::UdpPortTaken(ends.remote))
        }
        _ => Ok(ends),
    }
}

/// Serves a flow from the network, whose first datagram has this envelope.
pub(super) async fn serve_plaintext(
    pod: Arc<PodContext>,
    entry: Entry,
    origin: Origin,
    first: Envelope,
) {
    let is_current = watch_opt_in(&pod, &entry, origin);
    let admitting = async {
        let workload = pod.workload_for_plaintext(first.destination.ip()).await;
        let workload = workload
            .inspect_err(|failure| pod.record_udp_rejection(Reporter::Destination, first, failure))
            .ok()?;
        let client = PlaintextClient {
            pod: &pod,
            worker: pod.home,
            workload: &workload,
            peer: first.source,
            destination: first.destination,
            protocol: Protocol::Udp,
        };
        let admitted = client.admit(UDP).await?;
        Some((admitted.record, admitted.tracked))
    };
    let admitted = entry.unless_evicted(Box::pin(admitting)).await;

    // The pods may have opted in long ago, if a denial or an upgrade has ended this flow since. A client that is denied
    // in plaintext may be allowed with its identity.
    if origin == Origin::PlaintextReply && super::have_both_opted_in(&pod, first.source) {
        entry.awaits_client.store(true, Ordering::Relaxed);
        entry.prompt_client();
    }

    match admitted {
        Some(Some((record, mut tracked))) => {
            let result = entry
                .supervise(&mut tracked, is_current, entry.pass(first, record.meter()))
                .await;
            record.close(result);
        }
        Some(None) => entry.block().await,
        None => {}
    }
}

/// The periodic check of a plaintext flow. A client that moves to a tunnel may get another port or endpoint, while the server goes on
/// sending to the old one. Those replies stop, until the client shows with a datagram that it still uses this flow.
fn watch_opt_in<'a>(
    pod: &'a PodContext,
    entry: &'a Entry,
    origin: Origin,
) -> impl FnMut() -> bool + 'a {
    let have_both_opted_in = || super::have_both_opted_in(pod, entry.ends.remote);
    let mut moving_since =
        (origin == Origin::PlaintextReply || !have_both_opted_in()).then(Instant::now);
    move || {
        if !have_both_opted_in() {
            moving_since = Some(Instant::now());
            entry.awaits_client.store(false, Ordering::Relaxed);
        } else if moving_since
            .take_if(|since| since.elapsed() > MOVE_TIME)
            .is_some()
        {
            entry.awaits_client.store(true, Ordering::Relaxed);
        } else if entry.needs_prompt.swap(false, Ordering::Relaxed)
            || moving_since.is_some() && entry.awaits_client.load(Ordering::Relaxed)
        {
            entry.prompt_client();
        }
        true
    }
}
