// SPDX-License-Identifier: Apache-2.0
//! A request and its reply that ztunnel sends for a pod, as its DNS proxy does, on a tunnelled flow of their own.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use capture::udp::Envelope;
use tokio::sync::mpsc;

use super::flows::{Ends, Flow};
use super::{Origin, outbound};
use crate::proxy::context::PodContext;
use crate::route::udp::UdpInput;

const MAX_UNREAD_REPLIES: usize = 4;

/// Whether the pod's datagrams to `server` must take a tunnel or avoid a deleted pod, by what is known of it now.
pub(in crate::proxy) fn is_tunnelled(pod: &PodContext, server: SocketAddr) -> bool {
    let Some(flows) = pod.udp.get() else {
        return false;
    };
    let Some(source) = pod.workload().ok().filter(|source| source.udp_tunnel) else {
        return false;
    };

    // The client's address only selects among the endpoints that take a tunnel.
    let input = UdpInput {
        source: &source,
        client: server,
        destination: server,
        endpoint: None,
        was_tunnelled: &|address| flows.tunnelled.is_recent(address),
    };
    input
        .route(&pod.shared.mesh.read())
        .map_or(true, |route| route.endpoint.or(route.relay_to).is_some())
}

/// Like [`is_tunnelled`], after an on-demand lookup. If that fails, the flow is tried and reports it.
pub(in crate::proxy) async fn needs_tunnel(pod: &PodContext, server: SocketAddr) -> bool {
    let shared = &pod.shared;
    if let Some(on_demand) = &shared.on_demand
        && let Ok(source) = pod.workload()
        && source.udp_tunnel
        && on_demand
            .fetch(&shared.mesh, |store| {
                outbound::required_keys(store, &source, server)
            })
            .await
            .is_err()
    {
        return true;
    }
    is_tunnelled(pod, server)
}

/// Sends `request` on a flow of its own, and waits for the datagram that `is_reply` accepts.
pub(in crate::proxy) async fn exchange(
    pod: &Arc<PodContext>,
    server: SocketAddr,
    request: &[u8],
    is_reply: impl Fn(&[u8]) -> bool,
) -> io::Result<Vec<u8>> {
    let flows = pod
        .udp
        .get()
        .ok_or_else(|| io::Error::other("this ztunnel does not tunnel UDP"))?;
    // The socket sends nothing. It keeps the pod's other flows from having the same source port.
    let reserved = pod.dns_sockets().udp_connect(server)?;
    let ends = Ends {
        local: reserved.local_addr()?,
        remote: server,
    };

    let (sender, mut replies) = mpsc::channel(MAX_UNREAD_REPLIES);
    let entry = flows.detached(ends, sender);
    entry.enqueue(request);
    let _end = EndOnDrop(entry.flow());
    pod.spawn(outbound::serve(
        Arc::clone(pod),
        entry,
        Origin::Proxy,
        Envelope::new(ends.local, server),
    ));

    while let Some(reply) = replies.recv().await {
        if is_reply(&reply) {
            return Ok(reply);
        }
    }
    Err(io::Error::other(
        "the UDP flow has failed; see the access log",
    ))
}

struct EndOnDrop(Arc<Flow>);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.evict();
    }
}
