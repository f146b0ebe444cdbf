// SPDX-License-Identifier: Apache-2.0
//! The successor's side of a connection transfer: validates each batch, and resumes it once it has the keys.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use bytes::Bytes;
use capture::seqpacket::SeqPacket;
use hbone::Engine;
use nix::sys::resource::{Resource, getrlimit};
use ops::shutdown::DrainSignal;
use prost::Message as _;
use tracing::{info, warn};

use super::channel::{Begin, Channel, Finished, Incoming, Kind, Reply};
use super::protocol::{ReceiverStep, StepResult};
use super::{DrainReason, MOVED, open_descriptors, reserve_descriptors};
use crate::hot_restart::wire::{HandoverError, malformed};
use crate::proxy::context::PodContext;
use crate::proxy::resume::{ParsedBatch, ServedPods};
use crate::proxy::suspended::{BatchState, STATE_VERSION};

/// Resumes the predecessor's connections until it has finished, or until `stop` fires between two batches. Cancelling
/// the future may reset the connections of one batch.
pub(crate) async fn receive_connections(
    channel: SeqPacket,
    pods: Arc<dyn ServedPods>,
    engine: Engine,
    stop: DrainSignal,
) {
    let mut receiver = Receiver {
        channel: Channel(channel),
        pods,
        accepts_tunnels: engine == Engine::Native,
        stop,
        moved: 0,
    };
    let result = receiver.run().await;
    let moved = receiver.moved;
    match result {
        Ok(Finished { left }) => {
            for (reason, connections) in &left {
                DrainReason::from_label(reason).count(*connections);
            }
            info!(moved, ?left, "connections received from the predecessor");
        }
        Err(error) => warn!(moved, %error, "the transfer of connections ended early"),
    }
}

struct Receiver {
    channel: Channel,
    pods: Arc<dyn ServedPods>,
    accepts_tunnels: bool,
    stop: DrainSignal,
    moved: usize,
}

/// A batch that this process can resume.
struct Accepted {
    batch: ParsedBatch,
    pod: Arc<PodContext>,
    sockets: Vec<OwnedFd>,
}

impl Receiver {
    async fn run(&mut self) -> Result<Finished, HandoverError> {
        let Incoming::Other(Kind::Begin(begin)) = self.receive_unless_stopped().await? else {
            return Err(malformed("expected the beginning of a transfer"));
        };
        let refusal = prepare(&begin, &self.channel.0).err();
        if let Some(reason) = &refusal {
            warn!(reason, "refusing the connections of the predecessor");
        }
        self.reply(refusal).await?;
        let mut step = ReceiverStep::ReadOffer;
        let (mut accepted, mut refusal, mut keys, mut error) = (None, None, None, None);
        loop {
            let done = |()| StepResult::Done;
            let result = match step {
                ReceiverStep::ReadOffer => match self.receive_unless_stopped().await {
                    Ok(Incoming::Batch { state, sockets }) => match self.admit(state, sockets) {
                        Ok(batch) => {
                            accepted = Some(batch);
                            Ok(StepResult::Done)
                        }
                        Err(reason) => {
                            refusal = Some(reason);
                            Ok(StepResult::Refused)
                        }
                    },
                    Ok(Incoming::Other(Kind::Finished(finished))) => return Ok(finished),
                    Ok(Incoming::Other(_)) => Err(malformed("expected an offer")),
                    Err(error) => Err(error),
                },
                ReceiverStep::SendAccept => self.reply(None).await.map(done),
                ReceiverStep::SendRefusal => self.reply(refusal.take()).await.map(done),
                ReceiverStep::ReadCommit => match self.channel.receive().await {
                    Ok(Incoming::Other(Kind::Commit(commit))) => {
                        keys = commit.keys;
                        Ok(StepResult::Done)
                    }
                    Ok(_) => Err(malformed("expected a commit")),
                    Err(error) => Err(error),
                },
                ReceiverStep::Resume => {
                    let Accepted {
                        batch,
                        pod,
                        sockets,
                    } = (accepted.take()).expect("broken invariant: a commit follows an offer");
                    self.moved += batch.connections;
                    metrics::counter!(MOVED).increment(batch.connections as u64);
                    batch.resume(&pod, &*self.pods, keys.take(), sockets);
                    Ok(StepResult::Done)
                }
                ReceiverStep::Close => return Err(error.unwrap_or(HandoverError::Closed)),
            };
            step = step.next(result.unwrap_or_else(|cause| {
                error = Some(cause);
                StepResult::Failed
            }));
        }
    }

    async fn receive_unless_stopped(&self) -> Result<Incoming, HandoverError> {
        tokio::select! {
            biased;
            () = self.stop.requested() => Err(HandoverError::Stopped),
            incoming = self.channel.receive() => incoming,
        }
    }

    async fn reply(&self, refusal: Option<String>) -> Result<(), HandoverError> {
        let reply = Reply {
            refusal,
            state_version: STATE_VERSION,
            accepts_tunnels: self.accepts_tunnels,
            accepts_double_hbone: self.accepts_tunnels,
        };
        self.channel.send(Kind::Reply(reply)).await
    }

    /// Returns the reason if the batch must stay in the predecessor.
    fn admit(&self, state: Bytes, sockets: Vec<OwnedFd>) -> Result<Accepted, String> {
        let state = BatchState::decode(state).map_err(|error| error.to_string())?;
        let batch = ParsedBatch::parse(state, sockets.len()).map_err(|error| error.to_string())?;
        let pod = self.pods.find(&batch.pod);
        let pod = pod.ok_or("it does not serve the pod")?;
        if !batch.is_ready(&pod, &*self.pods) {
            return Err("it does not accept or cannot authorize the pod's connections".into());
        }
        Ok(Accepted {
            batch,
            pod,
            sockets,
        })
    }
}

/// Makes room for the predecessor's file descriptors. Returns the reason if no connection can move.
fn prepare(begin: &Begin, any_descriptor: &impl AsFd) -> Result<(), String> {
    let version = begin.state_version;
    if version != STATE_VERSION {
        return Err(format!(
            "the old process has state version {version}, the new one {STATE_VERSION}"
        ));
    }
    let needed = open_descriptors().saturating_add(begin.descriptors);
    let (limit, _) = getrlimit(Resource::RLIMIT_NOFILE).map_err(|error| error.to_string())?;
    if needed >= limit {
        return Err(format!(
            "the new process needs {needed} file descriptors and its limit is {limit}"
        ));
    }
    reserve_descriptors(needed, any_descriptor);
    Ok(())
}
