// SPDX-License-Identifier: Apache-2.0
//! ZDS client: receives this node's pods from the node agent, starts and stops their proxies, and ACKs each message.
//!
//! Each packet is one message with at most one network namespace descriptor. [`super::state`] decides what runs, and
//! the client reports readiness. Bad input causes at most a reconnect, and running proxies do not depend on the
//! connection.

pub mod fuzzing;
mod message;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use capture::Netns;
use capture::seqpacket::SeqPacket;
use futures_util::future::OptionFuture;
use mesh::PodUid;
use ops::health::ReadyHandle;
use ops::metrics::Metrics;
use ops::shutdown::DrainSignal;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, info, warn};

use self::message::{Message, MessageError, decode, encode_ack, encode_hello};
use super::Proxies;
use super::proxies::ReleaseStatus;
use super::state::{Action, AddOutcome, Pod, Pods, ProtocolError};
use crate::hot_restart::{NamedSockets, Predecessor};
use crate::proxy::context::PodContext;

/// Far more than the longest names need. Longer packets are truncated and rejected.
const MAX_MESSAGE_SIZE: usize = 4096;
/// Delay before failed pod starts are retried.
const START_RETRY_INTERVAL: Duration = Duration::from_secs(5);
const MIN_RECONNECT_DELAY: Duration = Duration::from_millis(10);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(15);

pub(crate) struct ZdsClient {
    socket: PathBuf,
    pods: Pods<Netns>,
    proxies: Arc<Proxies>,
    /// The process whose listeners this one takes over.
    predecessor: Option<Arc<Predecessor>>,
    ready: ReadyHandle,
    drain: DrainSignal,
    has_successor: watch::Receiver<bool>,
    /// Fires after a hot restart: deletions are still processed, but new pods are rejected.
    replaced: DrainSignal,
    active: metrics::Gauge,
    pending: metrics::Gauge,
    retry_at: Option<Instant>,
    /// Stopped proxies whose connections are not closed yet.
    stopping: Vec<Arc<PodContext>>,
}

/// The signals that stop the client.
pub(crate) struct StopSignals {
    /// This process is shutting down.
    pub drain: DrainSignal,
    /// A successor is taking over, or has done so. It may still fail.
    pub has_successor: watch::Receiver<bool>,
    /// A successor has replaced this process.
    pub replaced: DrainSignal,
}

/// Why a connection to the agent ended.
#[derive(Debug, thiserror::Error)]
enum DisconnectReason {
    #[error("this process is draining")]
    Draining,
    #[error("the agent closed it")]
    Closed,
    #[error("socket error: {0}")]
    Io(#[from] std::io::Error),
    #[error("message can't be read: {0}")]
    Unreadable(#[from] MessageError),
    #[error("protocol error: {0}")]
    Protocol(#[from] ProtocolError),
}

impl DisconnectReason {
    /// The value of the `reason` metric label.
    fn label(&self) -> &'static str {
        match self {
            Self::Unreadable(_) => "unreadable",
            Self::Protocol(_) => "protocol",
            Self::Draining | Self::Closed | Self::Io(_) => "connection",
        }
    }
}

/// The result of a message, sent to the agent in the ACK.
enum Outcome {
    Done,
    /// The drain progress of a pod that is leaving the mesh.
    Remaining(ReleaseStatus),
    /// This message failed; the connection stays open.
    Failed(String),
    /// A protocol violation; the connection is closed.
    Fatal(DisconnectReason),
}

impl ZdsClient {
    /// `own_netns` is this process's network namespace.
    pub(crate) fn new(
        socket: PathBuf,
        own_netns: Netns,
        proxies: Arc<Proxies>,
        predecessor: Option<Arc<Predecessor>>,
        ready: ReadyHandle,
        signals: StopSignals,
        metrics: &Metrics,
    ) -> Self {
        let StopSignals {
            drain,
            has_successor,
            replaced,
        } = signals;
        Self {
            socket,
            pods: Pods::with_own_netns(own_netns),
            proxies,
            predecessor,
            ready,
            drain,
            has_successor,
            replaced,
            active: metrics.gauge("workload_manager_active_proxy_count", &[]),
            pending: metrics.gauge("workload_manager_pending_proxy_count", &[]),
            retry_at: None,
            stopping: Vec::new(),
        }
    }

    /// Serves the agent's connection, reconnecting with backoff, until this process drains.
    pub(crate) async fn run(mut self) {
        let mut delay = MIN_RECONNECT_DELAY;
        while self.wait_until_no_successor().await {
            let connected_at = Instant::now();
            let reason = match SeqPacket::connect(&self.socket) {
                Ok(channel) => {
                    info!(socket = %self.socket.display(), "connected to the node agent");
                    self.serve(&channel).await
                }
                Err(error) => DisconnectReason::Io(error),
            };
            self.pods.disconnected();
            if matches!(reason, DisconnectReason::Draining) {
                self.ready.not_ready();
                return;
            }
            // Only a long-lived connection resets the backoff, so that immediate failures do not cause a tight loop.
            if connected_at.elapsed() > MAX_RECONNECT_DELAY {
                delay = MIN_RECONNECT_DELAY;
            }
            warn!(socket = %self.socket.display(), reason = %reason, retry_in = ?delay, "not connected to the node agent");
            tokio::select! {
                () = self.drain.requested() => return,
                () = sleep(delay) => {}
            }
            delay = (delay * 2).min(MAX_RECONNECT_DELAY);
        }
    }

    /// The agent gives new pods to the ztunnel that connected last, which must be the successor. In an upgrade the agent
    /// restarts too, so this process does not reconnect unless its successor fails. Returns false if this process ends first.
    async fn wait_until_no_successor(&mut self) -> bool {
        if !*self.has_successor.borrow() {
            return true;
        }
        info!("not reconnecting to the node agent while there is a successor");
        tokio::select! {
            () = self.drain.requested() => false,
            failed = self.has_successor.wait_for(|has_successor| !has_successor) => failed.is_ok(),
        }
    }

    async fn serve(&mut self, channel: &SeqPacket) -> DisconnectReason {
        self.pods.connected();
        self.retry_at = None;
        self.publish_status();
        if let Err(error) = channel.send(&encode_hello(), None).await {
            return error.into();
        }
        loop {
            let packet = tokio::select! {
                biased;
                () = self.drain.requested() => return DisconnectReason::Draining,
                Some(()) = OptionFuture::from(self.retry_at.map(sleep_until)) => {
                    self.retry().await;
                    continue;
                }
                packet = channel.recv(MAX_MESSAGE_SIZE) => packet,
            };
            let packet = match packet {
                Ok(packet) if packet.is_eof() => return DisconnectReason::Closed,
                Ok(packet) => packet,
                Err(error) => return error.into(),
            };
            let outcome = match decode(packet) {
                Ok(message) => self.handle(message).await,
                Err(error) if error.is_recoverable() => Outcome::Failed(error.to_string()),
                Err(error) => Outcome::Fatal(error.into()),
            };
            self.publish_status();
            // Close connections before the ACK, after which the agent may remove the pod's network.
            for proxy in std::mem::take(&mut self.stopping) {
                proxy.shut_down().await;
            }
            let (text, remaining, fatal) = match outcome {
                Outcome::Done => (String::new(), None, None),
                Outcome::Remaining(remaining) => (String::new(), Some(remaining), None),
                Outcome::Failed(text) => {
                    metrics::counter!("culvert_zds_refused_total", "reason" => "pod").increment(1);
                    warn!(error = text, "request of the node agent failed");
                    (text, None, None)
                }
                Outcome::Fatal(reason) => {
                    metrics::counter!("culvert_zds_refused_total", "reason" => reason.label())
                        .increment(1);
                    (reason.to_string(), None, Some(reason))
                }
            };
            let ack = encode_ack(&text, remaining);
            if let Err(error) = channel.send(&ack, None).await {
                return fatal.unwrap_or_else(|| error.into());
            }
            if let Some(reason) = fatal {
                return reason;
            }
        }
    }

    async fn handle(&mut self, message: Message) -> Outcome {
        match message {
            Message::Add(pod) if self.replaced.is_draining() && !self.pods.is_running(&pod) => {
                Outcome::Failed(format!(
                    "pod {}: this ztunnel was replaced by another process",
                    pod.uid
                ))
            }
            Message::Add(pod) => {
                debug!(uid = %pod.uid, pod = %pod.info, netns = %pod.netns.id(), "pod added");
                let uid = pod.uid.clone();
                self.proxies.set_holds_syns(&uid, pod.holds_syns);
                let AddOutcome { actions, rejection } = self.pods.add(pod);
                let outcome = self.execute(actions, Some(&uid)).await;
                match rejection {
                    None => outcome,
                    Some(rejection) => {
                        self.schedule_retry();
                        Outcome::Failed(format!("pod {uid}: {rejection}"))
                    }
                }
            }
            Message::Keep(uid) => match self.pods.keep(uid) {
                Ok(()) => Outcome::Done,
                Err(error) => Outcome::Fatal(error.into()),
            },
            Message::Delete(uid) => {
                debug!(%uid, "pod deleted");
                let actions = self.pods.delete(&uid);
                self.execute(actions, None).await
            }
            Message::Release(uid) => match self.proxies.release(&uid) {
                Some(remaining) => Outcome::Remaining(remaining),
                None => Outcome::Failed(format!("pod {uid} is not served here")),
            },
            Message::SnapshotSent => match self.pods.snapshot_sent() {
                Ok(actions) => {
                    let outcome = self.execute(actions, None).await;
                    info!(
                        running = self.pods.running_count(),
                        pending = self.pods.pending_count(),
                        "snapshot of this node's pods received"
                    );
                    outcome
                }
                Err(error) => Outcome::Fatal(error.into()),
            },
        }
    }

    /// Executes the actions. Failed starts stay pending; only the start of `requested` affects the result.
    async fn execute(
        &mut self,
        actions: Vec<Action<Netns>>,
        requested: Option<&PodUid>,
    ) -> Outcome {
        let mut outcome = Outcome::Done;
        for action in actions {
            match action {
                Action::Stop(uid) => self.stopping.extend(self.proxies.stop(&uid)),
                Action::Stay(uid) => self.proxies.cancel_release(&uid),
                Action::Start(pod) => match self.start(pod.clone()).await {
                    Ok(()) => {}
                    Err(text) if requested == Some(&pod.uid) => outcome = Outcome::Failed(text),
                    Err(error) => warn!(error, "failed to start pending pod"),
                },
            }
        }
        outcome
    }

    async fn start(&mut self, pod: Pod<Netns>) -> Result<(), String> {
        let inherited = match &self.predecessor {
            Some(predecessor) => predecessor.listeners(&pod.uid, pod.netns.id()).await,
            None => NamedSockets::default(),
        };
        match self.proxies.start(&pod, inherited) {
            Ok(()) => {
                self.pods.started(pod);
                Ok(())
            }
            Err(error) => {
                let text = format!("pod {} ({}): {error}", pod.uid, pod.info);
                self.pods.failed(pod);
                self.schedule_retry();
                Err(text)
            }
        }
    }

    async fn retry(&mut self) {
        self.retry_at = None;
        let actions = self.pods.retry();
        self.execute(actions, None).await;
        self.schedule_retry();
        self.publish_status();
    }

    fn schedule_retry(&mut self) {
        if self.pods.pending_count() == 0 {
            self.retry_at = None;
        } else if self.retry_at.is_none() {
            self.retry_at = Some(Instant::now() + START_RETRY_INTERVAL);
        }
    }

    fn publish_status(&self) {
        self.active.set(self.pods.running_count() as f64);
        self.pending.set(self.pods.pending_count() as f64);
        let pending = self.pods.pending();
        let pending = pending.map(|pod| (pod.uid.clone(), pod.info.clone()));
        self.proxies.set_pending(pending.collect());
        if self.pods.is_ready() {
            self.ready.ready();
        } else {
            self.ready.not_ready();
        }
    }
}
