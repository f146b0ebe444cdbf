// SPDX-License-Identifier: Apache-2.0
//! A pod's captured UDP. One task reads its sockets and assigns each datagram to a flow. Each flow has a task of its own.
//!
//! ```text
//!  application ─► 15001 ─► outbound ─┬─ the destination takes a tunnel ─► CONNECT-UDP stream
//!                                    └─ otherwise ──────────────────────► sent on unchanged
//!  CONNECT-UDP stream ─► inbound ─► application ─► 15008 ─► the same stream
//!  network ─► 15006 ─► inbound ─► application
//! ```
//!
//! Applications see the original addresses and ports. A flow has no socket, so one that is forgotten starts again with its client's
//! next datagram, and its server sees no change.

pub(super) mod exchange;
mod flows;
mod handover;
pub(super) mod inbound;
mod outbound;
mod tunnelled;

use std::cell::RefCell;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;

use capture::contract::{INBOUND_PLAINTEXT_PORT, OUTBOUND_PORT, UDP_REPLY_PORT};
use capture::socket::ListenOptions;
use capture::udp::{BATCH, Envelope, Receiver};
use proxy_core::udp::{DropReason, count_dropped};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use tracing::{debug, warn};

pub(crate) use self::flows::Flows;
use self::flows::{Ends, Handling, Kind};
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
    Network,
}

/// Each with its name in a hot restart.
const SOCKETS: [(Origin, u16, &str); 3] = [
    (Origin::Application, OUTBOUND_PORT, "udp-outbound"),
    (Origin::Reply, UDP_REPLY_PORT, "udp-replies"),
    (Origin::Network, INBOUND_PLAINTEXT_PORT, "udp-passthrough"),
];

thread_local! {
    static RECEIVER: RefCell<Box<Receiver>> = RefCell::default();
}

/// The UDP sockets of a pod that is being served.
pub(crate) struct UdpProxy {
    sockets: Arc<[UdpSocket; 3]>,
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
        let [outbound, replies, inbound] = SOCKETS.map(|(_, port, name)| match inherit(name) {
            Some(socket) => UdpSocket::from_std(socket.into()),
            None => UdpSocket::from_std(capture::udp::listen(&pod.netns, port, options)?),
        });
        let sockets = Arc::new([outbound?, replies?, inbound?]);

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

struct Dispatcher {
    pod: Arc<PodContext>,
    flows: Arc<Flows>,
    sockets: Arc<[UdpSocket; 3]>,
}

impl Dispatcher {
    /// Reads the sockets until it is dropped.
    async fn run(&self) {
        let [outbound, replies, inbound] =
            [0, 1, 2].map(|index| self.read(&self.sockets[index], SOCKETS[index].0));
        tokio::join!(outbound, replies, inbound);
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
        let Envelope {
            source,
            destination,
            ..
        } = envelope;
        let flows = &self.flows;
        let flow = if origin == Origin::Network {
            let ends = Ends {
                local: destination,
                remote: source,
            };
            match flows.sending(ends).map(|flow| (flow.handling(), flow)) {
                Some((Handling::Pass, flow)) => flow,
                Some((Handling::Queue, _)) => return count_dropped(DropReason::Plaintext, 1),
                Some((Handling::Drop, _)) | None => flows.plaintext(ends).unwrap_or_else(|| {
                    let entry = flows.insert(ends, Kind::Plaintext);
                    let flow = entry.flow();
                    self.pod.spawn(inbound::serve_plaintext(
                        Arc::clone(&self.pod),
                        entry,
                        envelope,
                    ));
                    flow
                }),
            }
        } else {
            let ends = Ends {
                local: source,
                remote: destination,
            };
            let answered = || {
                flows.plaintext(ends).filter(|flow| {
                    origin == Origin::Application && flow.handling() == Handling::Pass
                })
            };
            flows.sending(ends).or_else(answered).unwrap_or_else(|| {
                let entry = flows.insert(ends, Kind::Outbound);
                let flow = entry.flow();
                self.pod.spawn(outbound::serve(
                    Arc::clone(&self.pod),
                    entry,
                    origin,
                    envelope,
                ));
                flow
            })
        };

        flow.activity.touch();
        match flow.handling() {
            Handling::Queue => flow.enqueue(payload),
            Handling::Pass => flows.pass(&flow, envelope, &[payload]),
            Handling::Drop => count_dropped(DropReason::NoFlow, 1),
        }
    }
}
