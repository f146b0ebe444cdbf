// SPDX-License-Identifier: Apache-2.0
//! Reads the netfilter queue of a pod, unless it has opted out. An outbound SYN starts its connection. An inbound SYN is answered at once.
//!
//! The queue is open only while this process accepts the pod's connections. Without it, the rules pass all SYNs.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use capture::contract::{INBOUND_PLAINTEXT_PORT, SYN_QUEUE};
use capture::listener_lookup::ListenerLookup;
use futures_util::FutureExt as _;
use mesh::workload::TunnelProtocol;
use nftables::packet_queue::{PacketQueue, QueueError, QueuedPacket, Verdict};
use tokio::io::Interest;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use crate::failure::Failure;
use crate::proxy::context::PodContext;
use crate::proxy::held_syns::{HeldSyns, HoldState, REFUSE};
use crate::proxy::outbound::{self, ClientSocket};
use crate::proxy::passthrough::would_reach_application;
use crate::telemetry::Reporter;

/// The first delay before the queue is opened again. In an upgrade, the previous process is just closing it.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs on the home worker until the pod drains.
pub(super) async fn run(pod: Arc<PodContext>, mut accept_switch: watch::Receiver<bool>) {
    let drain = pod.drain_signal();
    let mut is_wanted = pod.holds_syns.subscribe();
    loop {
        *pod.hold_state.lock() = HoldState::Off;
        let is_on = *is_wanted.borrow_and_update() & *accept_switch.borrow_and_update();
        tokio::select! {
            biased;
            () = drain.requested() => return,
            changed = accept_switch.changed() => if changed.is_err() { return },
            _ = is_wanted.changed() => {}
            // Boxed, so that a pod that has opted out does not pay for its size.
            () = async { Box::pin(serve_with_retries(&pod)).await }, if is_on => {}
        }
    }
}

async fn serve_with_retries(pod: &Arc<PodContext>) {
    let mut delay = MIN_RETRY_DELAY;
    let mut is_logged = false;
    loop {
        let Err(error) = serve(pod).await;
        if delay == MAX_RETRY_DELAY && !std::mem::replace(&mut is_logged, true) {
            warn!(%error, "the pod's SYNs are not held");
        }
        *pod.hold_state.lock() = HoldState::Failed(error.to_string());

        sleep(delay).await;
        delay = MAX_RETRY_DELAY.min(delay * 2);
    }
}

async fn serve(pod: &Arc<PodContext>) -> Result<std::convert::Infallible, QueueError> {
    let queue = pod.netns.enter(|| PacketQueue::open(SYN_QUEUE))??;
    let listeners = pod.netns.enter(ListenerLookup::open)??;
    let readiness = capture::readiness::register(queue.as_fd().try_clone_to_owned()?)?;
    let syns = Arc::new(HeldSyns::new(queue));
    *pod.hold_state.lock() = HoldState::On(Arc::downgrade(&syns));

    loop {
        // The kernel reports a full buffer as an error, which only a read clears.
        let packet = readiness
            .async_io(Interest::READABLE | Interest::ERROR, |_| {
                syns.queue.receive()
            })
            .await?;
        match packet.interface {
            None => start_outbound(pod, &syns, &packet),
            Some(interface) => {
                let verdict = judge_inbound(pod, &listeners, &packet, interface);
                syns.decide(packet.id, verdict);
            }
        }
        tokio::task::consume_budget().await;
    }
}

/// Starts the outbound path on a worker, as the listener does for an accepted socket.
fn start_outbound(pod: &Arc<PodContext>, syns: &Arc<HeldSyns>, packet: &QueuedPacket) {
    let (source, destination) = (packet.source, packet.destination);
    let Some(syn) = syns.hold(packet) else {
        return;
    };
    let permit = match pod.limiters.connections.try_acquire(Instant::now()) {
        Ok(permit) => permit,
        Err(error) => {
            return pod.record_limit_exceeded(Reporter::Source, source, destination, None, error);
        }
    };

    let workers = &pod.shared.workers;
    let assignment = workers.assign(pod.home, pod.hints.expected(destination));
    let worker = assignment.worker;
    let socket_guard = pod.shared.recorder.track_socket(Reporter::Source);
    let served = outbound::serve(
        Arc::clone(pod),
        worker,
        ClientSocket::Held(syn),
        source,
        destination,
    );
    let served = served.map(move |()| drop((socket_guard, permit, assignment)));
    workers.spawn(worker, pod.tasks.track_future(served));
}

fn is_mesh_pod(pod: &PodContext, address: IpAddr) -> bool {
    let store = pod.shared.mesh.read();
    let found = store.workload_by_ip(&pod.shared.settings.network, address);
    found.is_some_and(|workload| workload.protocol == TunnelProtocol::Hbone)
}

/// Refuses a SYN to a closed port, if its client is allowed there. Any other goes on to the listener, so the application sees
/// nothing before the handshake is complete, and a denied client cannot tell an open port from a closed one.
fn judge_inbound(
    pod: &PodContext,
    listeners: &ListenerLookup,
    packet: &QueuedPacket,
    interface: u32,
) -> Verdict {
    let to = packet.destination;
    if let Err(unknown) = pod.try_workload_for_address(to.ip())
        && is_mesh_pod(pod, packet.source.ip())
    {
        // That client's ztunnel does not know this pod either. After a handshake, its data would follow in plaintext.
        pod.record_rejection(Reporter::Destination, packet.source, to, &unknown.into());
        return REFUSE;
    }

    let finds = |port| {
        listeners
            .finds(SocketAddr::new(to.ip(), port), interface)
            .ok()
    };
    // The second lookup shows that the kernel can answer at all.
    let is_closed =
        || finds(to.port()) == Some(false) && finds(INBOUND_PLAINTEXT_PORT) == Some(true);
    if !would_reach_application(pod, packet.source.ip(), to) || !is_closed() {
        return Verdict::Accept;
    }

    let failure = Failure::Connect {
        to,
        error: io::Error::from(ErrorKind::ConnectionRefused),
    };
    pod.record_rejection(Reporter::Destination, packet.source, to, &failure);
    REFUSE
}
