// SPDX-License-Identifier: Apache-2.0
//! A pod's captured UDP. One task reads its sockets and assigns each datagram to a flow. Each flow has a task of its own.
//!
//! ```text
//!  application ──► 2373 ─► outbound ─┬─ the destination takes a tunnel ─► CONNECT-UDP stream
//!                                    └─ otherwise ──────────────────────► sent on unchanged
//!  CONNECT-UDP stream ─► inbound ─► application ─► 2375 ─► the same stream
//!  network ─► 2374 ─► inbound ─► application
//!  a reply in plaintext ─► 2376 from the application, 2377 from the network ─► its flow
//! ```
//!
//! Applications see the original addresses and ports. A flow has no socket, so one that is forgotten starts again with its
//! next datagram, and its server sees no change.

pub(super) mod exchange;
mod flows;
mod handover;
pub(super) mod inbound;
pub(super) mod outbound;
mod tunnelled;

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use capture::contract::{
    UDP_NETWORK_REPLY_PORT, UDP_OUTBOUND_PORT, UDP_PLAINTEXT_PORT, UDP_PLAINTEXT_REPLY_PORT,
    UDP_REPLY_PORT,
};
use capture::socket::ListenOptions;
use capture::udp::{BATCH, Envelope, Receiver};
use proxy_core::udp::{DropReason, count_dropped};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use tracing::{debug, warn};

pub(crate) use self::flows::Flows;
use self::flows::{Ends, Flow, Handling, Kind};
use super::context::PodContext;
use crate::config::UdpConfig;

/// Where a datagram comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    Application,
    /// The application, in a flow that a tunnel began. It never leaves in plaintext.
    Reply,
    /// ztunnel itself, for a destination that takes tunnels. It never leaves in plaintext.
    Proxy,
    /// The application, in a flow that the network began.
    PlaintextReply,
    Network,
    /// The network, in a flow that the application began in plaintext.
    NetworkReply,
}

/// Each with its name in a hot restart.
const SOCKETS: [(Origin, u16, &str); 5] = [
    (Origin::Application, UDP_OUTBOUND_PORT, "udp-outbound"),
    (Origin::Reply, UDP_REPLY_PORT, "udp-replies"),
    (Origin::Network, UDP_PLAINTEXT_PORT, "udp-passthrough"),
    (
        Origin::PlaintextReply,
        UDP_PLAINTEXT_REPLY_PORT,
        "udp-plaintext-replies",
    ),
    (
        Origin::NetworkReply,
        UDP_NETWORK_REPLY_PORT,
        "udp-network-replies",
    ),
];

thread_local! {
    static RECEIVER: RefCell<Box<Receiver>> = RefCell::default();
}

/// The UDP sockets of a pod that is being served.
pub(crate) struct UdpProxy {
    sockets: Arc<[UdpSocket]>,
    successors: mpsc::Sender<handover::Channel>,
}

impl UdpProxy {
    /// Starts serving. `inherit` returns the previous process's socket of a name.
    pub(crate) fn start(
        pod: &Arc<PodContext>,
        config: UdpConfig,
        options: ListenOptions,
        accept_switch: watch::Receiver<bool>,
        mut inherit: impl FnMut(&str) -> Option<OwnedFd>,
    ) -> io::Result<Self> {
        let _runtime_guard = pod.shared.workers.enter(pod.home);
        let sockets = SOCKETS.map(|(_, port, name)| match inherit(name) {
            Some(socket) => UdpSocket::from_std(socket.into()),
            None => UdpSocket::from_std(capture::udp::listen(&pod.netns, port, options)?),
        });
        let sockets = sockets.into_iter().collect::<io::Result<Arc<[_]>>>()?;

        let (successors, offers) = mpsc::channel(1);
        let dispatcher = Dispatcher {
            flows: Arc::clone(
                pod.udp
                    .get_or_init(|| Arc::new(Flows::new(pod.netns.clone(), config))),
            ),
            pod: Arc::clone(pod),
            sockets: Arc::clone(&sockets),
        };
        let predecessor = inherit(handover::CHANNEL).map(handover::Channel::from);
        let drain = pod.drain_signal();
        pod.spawn(ops::task::supervised("pod's UDP", async move {
            tokio::select! {
                () = drain.requested() => drop(dispatcher.flows.stop()),
                () = handover::run(&dispatcher, predecessor, offers, accept_switch) => {}
            }
        }));
        Ok(Self {
            sockets,
            successors,
        })
    }

    /// Passes each socket that the next process needs to `add`.
    pub(crate) fn export(
        &self,
        mut add: impl FnMut(&str, BorrowedFd<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        for ((_, _, name), socket) in SOCKETS.iter().zip(&*self.sockets) {
            add(name, socket.as_fd())?;
        }
        let (ours, theirs) = handover::Channel::pair()?;
        self.successors.try_send(ours).map_err(io::Error::other)?;
        add(handover::CHANNEL, theirs.as_fd())
    }
}

fn have_both_opted_in(pod: &PodContext, peer: SocketAddr) -> bool {
    let shared = &pod.shared;
    pod.workload().is_ok_and(|own| own.udp_tunnel)
        && shared
            .mesh
            .read()
            .workload_by_ip(&shared.settings.network, peer.ip())
            .is_some_and(|peer| peer.udp_tunnel)
}

struct Dispatcher {
    pod: Arc<PodContext>,
    flows: Arc<Flows>,
    sockets: Arc<[UdpSocket]>,
}

impl Dispatcher {
    /// Reads the sockets until it is dropped.
    async fn run(&self) {
        let read = |index: usize| self.read(&self.sockets[index], SOCKETS[index].0);
        tokio::join!(read(0), read(1), read(2), read(3), read(4));
    }

    async fn read(&self, socket: &UdpSocket, origin: Origin) {
        while socket.readable().await.is_ok() {
            let read = socket.try_io(Interest::READABLE, || {
                let count = RECEIVER.with_borrow_mut(|receiver| {
                    receiver.receive(socket, |envelope, payload| {
                        self.dispatch(origin, envelope, payload)
                    })
                })?;
                // After a short batch the socket is empty, which saves the call that would show it.
                if count < BATCH {
                    Err(io::ErrorKind::WouldBlock.into())
                } else {
                    Ok(())
                }
            });
            match read {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                Err(error) => debug!(pod = %self.pod.info, %error, "failed to read datagrams"),
                Ok(()) => {}
            }
            // The flows must empty their queues.
            tokio::task::yield_now().await;
        }
        warn!(pod = %self.pod.info, "a UDP socket has failed");
    }

    fn dispatch(&self, origin: Origin, envelope: Envelope, payload: &[u8]) {
        let is_from_network = matches!(origin, Origin::Network | Origin::NetworkReply);
        if is_from_network && payload.is_empty() && have_both_opted_in(&self.pod, envelope.source) {
            return self.answer_prompt(origin, envelope);
        }

        let flow = if is_from_network {
            self.flow_of_received(origin, envelope)
        } else {
            self.flow_of_sent(origin, envelope)
        };

        let is_plaintext_reply = match flow.kind {
            Kind::Plaintext => !is_from_network,
            Kind::Outbound | Kind::Inbound => is_from_network,
        };
        if is_from_network && flow.awaits_client.swap(false, Ordering::Relaxed) {
            flow.needs_prompt.store(true, Ordering::Relaxed);
        }
        match flow.handling() {
            Handling::Queue if is_plaintext_reply => return flow.hold_reply(payload),
            Handling::Queue => flow.enqueue(payload),
            Handling::Pass if flow.awaits_client.load(Ordering::Relaxed) => {
                flow.needs_prompt.store(true, Ordering::Relaxed);
                count_dropped(DropReason::Plaintext, 1);
            }
            Handling::Pass => self.flows.pass(&flow, envelope, &[payload]),
            Handling::Drop => count_dropped(DropReason::NoFlow, 1),
        }
        flow.activity.touch();
    }

    /// Opens the tunnel that a peer's `Entry::prompt_client` asks for.
    fn answer_prompt(&self, origin: Origin, envelope: Envelope) {
        let ends = Ends {
            local: envelope.destination,
            remote: envelope.source,
        };
        if self.flows.sending(ends).is_some() {
            return;
        }

        // Unless this pod is known to be the client, each end takes itself for the server, and the policies of both apply.
        let role = if origin == Origin::NetworkReply {
            Origin::Application
        } else {
            Origin::Reply
        };
        self.start_outbound(ends, role, envelope.reversed());
    }

    fn flow_of_received(&self, origin: Origin, envelope: Envelope) -> Arc<Flow> {
        let ends = Ends {
            local: envelope.destination,
            remote: envelope.source,
        };
        let sending = self.flows.sending(ends);
        if origin == Origin::NetworkReply {
            return sending.unwrap_or_else(|| {
                self.start_outbound(ends, Origin::Application, envelope.reversed())
            });
        }

        sending
            .filter(|flow| flow.handling() != Handling::Drop)
            .or_else(|| self.flows.plaintext(ends))
            .unwrap_or_else(|| self.start_plaintext(ends, origin, envelope))
    }

    fn flow_of_sent(&self, origin: Origin, envelope: Envelope) -> Arc<Flow> {
        let flows = &self.flows;
        let ends = Ends {
            local: envelope.source,
            remote: envelope.destination,
        };
        if let Some(flow) = flows.sending(ends) {
            if origin == Origin::PlaintextReply && flow.kind == Kind::Inbound {
                flows.mark_tunnelled(envelope);
            }
            return flow;
        }

        let answered = flows.plaintext(ends);
        if origin == Origin::PlaintextReply {
            return answered
                .unwrap_or_else(|| self.start_plaintext(ends, origin, envelope.reversed()));
        }
        answered
            .filter(|flow| origin == Origin::Application && flow.handling() == Handling::Pass)
            .unwrap_or_else(|| self.start_outbound(ends, origin, envelope))
    }

    fn start_outbound(&self, ends: Ends, origin: Origin, first: Envelope) -> Arc<Flow> {
        let entry = self.flows.insert(ends, Kind::Outbound);
        let flow = entry.flow();
        self.pod
            .spawn(outbound::serve(Arc::clone(&self.pod), entry, origin, first));
        flow
    }

    fn start_plaintext(&self, ends: Ends, origin: Origin, first: Envelope) -> Arc<Flow> {
        let entry = self.flows.insert(ends, Kind::Plaintext);
        let flow = entry.flow();
        self.pod.spawn(inbound::serve_plaintext(
            Arc::clone(&self.pod),
            entry,
            origin,
            first,
        ));
        flow
    }
}
