// SPDX-License-Identifier: Apache-2.0
//! Relays a pod's UDP from the allocated address of a ServiceEntry to the entry's host (port 15054).
//!
//! DNS capture returns that address, and no route leads to it. The datagrams leave from a socket in the pod, in plaintext and
//! under the CNI's policies, as they would without the entry. A pod whose UDP is captured does not use this relay.

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, UdpSocket as StdUdpSocket};
use std::sync::{Arc, Weak};
use std::time::Duration;

use capture::contract::ENTRY_UDP_PORT;
use capture::udp::Envelope;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};

use crate::failure::Failure;
use crate::proxy::context::PodContext;
use crate::proxy::udp::outbound::fetch;
use crate::route::udp::is_allocated;
use crate::telemetry::Reporter;

/// Per pod and address family. A further flow replaces the oldest.
const MAX_FLOWS: usize = 128;
/// Shorter than conntrack's 30 s, after which the client's port may stand for another destination.
const IDLE_TIMEOUT: Duration = Duration::from_secs(25);

/// The datagrams between one socket of the application and one destination.
struct Flow {
    client: SocketAddr,
    /// Its task owns it, so that it closes when the flow is idle.
    upstream: Weak<Upstream>,
    _replies: AbortOnDropHandle<()>,
}

struct Upstream {
    socket: UdpSocket,
    sent: Notify,
}

/// Serves the pod's redirected datagrams until it drains.
pub(super) async fn serve(pod: Arc<PodContext>, listener: StdUdpSocket) {
    let listener = match UdpSocket::from_std(listener) {
        Ok(listener) => Arc::new(listener),
        Err(error) => return warn!(%error, "the socket for UDP to ServiceEntries can't be used"),
    };
    let drain = pod.drain_signal();
    let mut flows = VecDeque::<Flow>::new();
    loop {
        let received = tokio::select! {
            () = drain.requested() => return,
            received = receive(&listener) => received,
        };
        let Ok((payload, client)) = received else {
            continue;
        };

        flows.retain(|flow| flow.upstream.strong_count() > 0);
        let known = flows.iter().find(|flow| flow.client == client);
        let upstream = match known.and_then(|flow| flow.upstream.upgrade()) {
            Some(upstream) => upstream,
            // Later datagrams wait in the listener's buffer.
            None => {
                let Some(upstream) = Box::pin(connect(&pod, client)).await else {
                    continue;
                };
                let replies = return_replies(Arc::clone(&upstream), Arc::clone(&listener), client);
                flows.truncate(MAX_FLOWS - 1);
                flows.push_front(Flow {
                    client,
                    upstream: Arc::downgrade(&upstream),
                    _replies: AbortOnDropHandle::new(tokio::spawn(replies)),
                });
                upstream
            }
        };

        upstream.sent.notify_one();
        if let Err(error) = upstream.socket.send(&payload).await {
            debug!(%client, %error, "failed to relay a datagram");
        }
    }
}

/// Opens a socket to the host behind the address that `client` dialled. A failure is recorded.
async fn connect(pod: &PodContext, client: SocketAddr) -> Option<Arc<Upstream>> {
    let dialled = capture::conntrack::original_udp_dst(&pod.netns, client, ENTRY_UDP_PORT);
    // A datagram that was addressed to this port would loop.
    let dialled = dialled.ok()?.filter(|to| is_allocated(*to))?;

    let connecting = async {
        let source = pod.wait_for_workload().await?;
        fetch(pod, &source, dialled).await?;
        let to = pod.resolve_udp(&source, dialled).await?;

        pod.dns_sockets()
            .udp_connect(to)
            .and_then(UdpSocket::from_std)
            .map_err(|error| Failure::Connect { to, error })
    };
    match connecting.await {
        Ok(socket) => Some(Arc::new(Upstream {
            socket,
            sent: Notify::new(),
        })),
        Err(failure) => {
            let datagram = Envelope::new(client, dialled);
            pod.record_udp_rejection(Reporter::Source, datagram, &failure);
            None
        }
    }
}

/// Passes the host's datagrams to the client until the flow is idle. NAT restores their source address.
async fn return_replies(upstream: Arc<Upstream>, listener: Arc<UdpSocket>, client: SocketAddr) {
    let activity = || async {
        tokio::select! {
            () = upstream.sent.notified() => {}
            reply = receive(&upstream.socket) => if let Ok((payload, _)) = reply {
                let _lost = listener.send_to(&payload, client).await;
            },
        }
    };
    while timeout(IDLE_TIMEOUT, activity()).await.is_ok() {}
}

/// Receives one datagram. Holds no buffer while it waits.
async fn receive(socket: &UdpSocket) -> io::Result<(Vec<u8>, SocketAddr)> {
    let read = || {
        let mut payload = Vec::with_capacity(u16::MAX.into());
        let (_, from) = socket.try_recv_buf_from(&mut payload)?;
        Ok((payload, from))
    };
    socket.async_io(Interest::READABLE, read).await
}
