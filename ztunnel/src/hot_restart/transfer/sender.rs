// SPDX-License-Identifier: Apache-2.0
//! The predecessor's side of a connection transfer: suspends one batch after another and offers it, in rounds, until
//! nothing that could move is left.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use capture::seqpacket::SeqPacket;
use hbone::{Engine, SuspendError};
use mesh::PodUid;
use ops::shutdown::DrainSignal;
use ops::workers::WorkerId;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};
use tracing::{debug, error, info, warn};

use super::channel::{Begin, Channel, Finished, Kind};
use super::protocol::{SenderStep, StepResult};
use super::{DrainReason, open_descriptors, reserve_descriptors};
use crate::hot_restart::HandoverError;
use crate::proxy::connections::{DOUBLE_HBONE, HBONE, LINKERD, SAME_NODE, TCP};
use crate::proxy::context::PodContext;
use crate::proxy::resume::{ParsedBatch, ServedPods};
use crate::proxy::suspended::{Batch, BatchState, PodId, RelayCollector, STATE_VERSION};

/// How long one attempt waits for a tunnel to settle. Its new streams wait too.
const TUNNEL_SETTLE_TIMEOUT: Duration = Duration::from_millis(25);
/// The most relays between two sockets in one batch.
const RELAYS_PER_BATCH: usize = 32;
/// Room for the duplicated sockets of one tunnel.
const BATCH_DESCRIPTORS: u64 = 256;
/// The delay between rounds doubles within this range.
const ROUND_DELAY: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(10)..=Duration::from_millis(500);

/// How long a transfer may go on.
pub(crate) struct TransferLimits {
    /// No round starts later than this after the first.
    pub settle: Duration,
    /// No batch starts later than this after the process began to terminate.
    pub termination: Duration,
}

/// Moves all connections that can move. Cancelling the future may reset the connections of one batch.
pub(crate) async fn send_connections(
    channel: SeqPacket,
    pods: &dyn ServedPods,
    terminating: &DrainSignal,
    limits: TransferLimits,
) {
    let mut sender = Sender {
        channel: Channel(channel),
        pods,
        terminating,
        limits,
        stop_at: None,
        accepts_tunnels: false,
        refused: BTreeSet::new(),
        moved: 0,
        longest_pause: Duration::ZERO,
    };
    let result = sender.run().await;
    let (moved, longest_pause) = (sender.moved, sender.longest_pause);
    match result {
        Ok(left) => info!(
            moved,
            ?left,
            ?longest_pause,
            "connections moved to the successor"
        ),
        Err(HandoverError::Closed) if moved == 0 => {
            info!("the successor does not take over connections");
        }
        Err(error) => warn!(moved, %error, "failed to move connections to the successor"),
    }
}

struct Sender<'a> {
    channel: Channel,
    pods: &'a dyn ServedPods,
    terminating: &'a DrainSignal,
    limits: TransferLimits,
    /// Set once this process is terminating.
    stop_at: Option<Instant>,
    accepts_tunnels: bool,
    /// The pods for which the successor refused a batch in this round.
    refused: BTreeSet<PodUid>,
    moved: usize,
    /// From the request to suspend a batch to its commit.
    longest_pause: Duration,
}

impl Sender<'_> {
    /// Returns the connections that are left, by reason.
    async fn run(&mut self) -> Result<BTreeMap<String, u64>, HandoverError> {
        let descriptors = open_descriptors();
        reserve_descriptors(descriptors + BATCH_DESCRIPTORS, &self.channel.0);
        let begin = Begin {
            state_version: STATE_VERSION,
            descriptors,
        };
        self.channel.send(Kind::Begin(begin)).await?;
        let reply = self.channel.receive_reply().await?;
        self.accepts_tunnels = reply.accepts_tunnels;
        let common_reason = match reply.refusal {
            None => {
                self.move_in_rounds().await?;
                None
            }
            Some(reason) => {
                warn!(reason, "the successor refused all connections");
                Some(match reply.state_version {
                    STATE_VERSION => DrainReason::Refused,
                    _ => DrainReason::Unsupported,
                })
            }
        };
        let mut left = BTreeMap::new();
        for pod in self.pods.all() {
            for protocol in [TCP, SAME_NODE, HBONE, DOUBLE_HBONE, LINKERD] {
                let reason = common_reason.unwrap_or_else(|| self.reason(&pod, protocol));
                let count = pod.connections.count_of(protocol) as u64;
                if count > 0 {
                    *left.entry(reason.label().to_owned()).or_default() += count;
                }
            }
        }
        let finished = Finished { left: left.clone() };
        self.channel.send(Kind::Finished(finished)).await?;
        Ok(left)
    }

    async fn move_in_rounds(&mut self) -> Result<(), HandoverError> {
        let deadline = Instant::now() + self.limits.settle;
        let mut delay = *ROUND_DELAY.start();
        loop {
            self.refused.clear();
            for pod in self.pods.all() {
                for worker in pod.shared.workers.all() {
                    self.move_tunnels(&pod, worker).await?;
                    self.move_relays(&pod, worker).await?;
                }
            }
            let is_waiting = |pod: &Arc<PodContext>| self.has_movable(pod);
            let is_done = !self.pods.all().iter().any(is_waiting);
            if is_done || Instant::now() >= deadline {
                return Ok(());
            }
            // Each refusal pauses connections, so it is not repeated quickly.
            if !self.refused.is_empty() {
                delay = *ROUND_DELAY.end();
            }
            sleep_until(deadline.min(Instant::now() + delay)).await;
            if self.must_stop() {
                return Ok(());
            }
            delay = (delay * 2).min(*ROUND_DELAY.end());
        }
    }

    async fn move_tunnels(
        &mut self,
        pod: &Arc<PodContext>,
        worker: WorkerId,
    ) -> Result<(), HandoverError> {
        for tunnel in pod.tunnels(worker).tunnels() {
            if !self.accepts_tunnels || self.must_skip(pod) {
                break;
            }
            let (started, (reply, suspended)) = (Instant::now(), oneshot::channel());
            // On the tunnel's worker, the timeout cannot fire before the driver has seen the request.
            pod.shared.workers.spawn(worker, async move {
                let _ = reply.send(tunnel.suspend(TUNNEL_SETTLE_TIMEOUT).await);
            });
            match suspended.await.unwrap_or(Err(SuspendError::Closed)) {
                Ok(tunnel) => {
                    let batch = Batch {
                        state: BatchState {
                            tunnel: Some(tunnel.state),
                            ..empty_batch(pod, worker)
                        },
                        keys: Some(tunnel.keys),
                        sockets: tunnel.sockets,
                    };
                    self.transfer(pod, batch, started).await?;
                }
                Err(SuspendError::Closed) => {}
                Err(error) => debug!(pod = %pod.info, %error, "tunnel not suspended"),
            }
        }
        Ok(())
    }

    async fn move_relays(
        &mut self,
        pod: &Arc<PodContext>,
        worker: WorkerId,
    ) -> Result<(), HandoverError> {
        let mut position = 0;
        while !self.must_skip(pod) {
            let (started, (collector, suspended)) = (Instant::now(), RelayCollector::new());
            match (pod.connections).suspend_relays(worker, position, RELAYS_PER_BATCH, &collector) {
                Some(next) => position = next,
                None => break,
            }
            drop(collector);
            let (relays, sockets) = suspended.await.unwrap_or_default();
            if !relays.is_empty() {
                let state = BatchState {
                    relays,
                    ..empty_batch(pod, worker)
                };
                let batch = Batch {
                    state,
                    keys: None,
                    sockets,
                };
                self.transfer(pod, batch, started).await?;
            }
        }
        Ok(())
    }

    /// Moves a suspended batch, or resumes it here. After an error, the channel must not be used again.
    async fn transfer(
        &mut self,
        pod: &Arc<PodContext>,
        mut batch: Batch,
        suspended_at: Instant,
    ) -> Result<(), HandoverError> {
        let mut step = SenderStep::SendOffer;
        let mut outcome = Ok(());
        loop {
            let done = |()| StepResult::Done;
            let result = match step {
                SenderStep::SendOffer => self.channel.send_offer(&batch).await.map(done),
                SenderStep::ReadReply => self.read_reply(pod).await,
                SenderStep::SendCommit => self.channel.send_commit(&mut batch).await.map(done),
                SenderStep::Forget => {
                    self.longest_pause = self.longest_pause.max(suspended_at.elapsed());
                    self.moved += batch.state.connections();
                    return outcome;
                }
                SenderStep::Resume | SenderStep::ResumeAndClose => {
                    match ParsedBatch::parse(batch.state, batch.sockets.len()) {
                        Ok(parsed) => parsed.resume(pod, self.pods, batch.keys, batch.sockets),
                        Err(error) => {
                            error!(%error, "failed to resume connections, which were reset")
                        }
                    }
                    return outcome;
                }
            };
            step = step.next(result.unwrap_or_else(|error| {
                outcome = Err(error);
                StepResult::Failed
            }));
        }
    }

    async fn read_reply(&mut self, pod: &PodContext) -> Result<StepResult, HandoverError> {
        let Some(reason) = self.channel.receive_reply().await?.refusal else {
            return Ok(StepResult::Done);
        };
        warn!(pod = %pod.info, reason, "the successor refused connections");
        self.refused.insert(pod.uid.clone());
        Ok(StepResult::Refused)
    }

    fn must_skip(&mut self, pod: &PodContext) -> bool {
        self.refused.contains(&pod.uid) || self.must_stop()
    }

    fn must_stop(&mut self) -> bool {
        let now = Instant::now();
        self.terminating.is_draining()
            && now >= *self.stop_at.get_or_insert(now + self.limits.termination)
    }

    fn moves_tunnels(&self, pod: &PodContext) -> bool {
        self.accepts_tunnels && pod.shared.settings.hbone.engine == Engine::Native
    }

    /// Whether another round could move more of the pod's connections.
    fn has_movable(&self, pod: &PodContext) -> bool {
        let count = |protocol| pod.connections.count_of(protocol);
        // Permits also cover inbound tunnels, and connections that have not been routed yet.
        let open = pod.limiters.view().connections.open;
        if self.moves_tunnels(pod) {
            let mut workers = pod.shared.workers.all();
            open > count(LINKERD) || workers.any(|worker| pod.tunnels(worker).has_bridges())
        } else {
            count(TCP) + count(SAME_NODE) > 0
        }
    }

    fn reason(&self, pod: &PodContext, protocol: &str) -> DrainReason {
        match protocol {
            LINKERD => DrainReason::Linkerd,
            HBONE | DOUBLE_HBONE if !self.moves_tunnels(pod) => DrainReason::H2Engine,
            _ if self.refused.contains(&pod.uid) => DrainReason::Refused,
            _ => DrainReason::Unsettled,
        }
    }
}

fn empty_batch(pod: &PodContext, worker: WorkerId) -> BatchState {
    let workers = pod.shared.workers.count();
    BatchState {
        pod: PodId::of(pod),
        worker: ((worker.index() + workers - pod.home.index()) % workers) as u32,
        ..BatchState::default()
    }
}
