// SPDX-License-Identifier: Apache-2.0
//! CNI ADD handling. A call stays pending until the pod may start, is rejected, or the deadline passes.

use std::sync::Arc;
use std::time::Instant;

use capture::{Netns, NetnsId};
use tokio::sync::oneshot;
use tracing::{info, warn};

use super::{Agent, host_path, via_init_root};
use crate::agent::checkpoint::Sandbox;
use crate::agent::state::DesiredState;
use crate::cni::api::{AddReply, AddRequest, add_timeout};

const NOT_ANNOTATED: &str =
    "the pod cannot be annotated as part of the mesh; the node agent's log has the cause";

/// A CNI ADD call that has no response yet.
#[derive(Debug)]
pub(super) struct PendingAdd {
    request: AddRequest,
    reply: oneshot::Sender<Result<AddReply, String>>,
    received_at: Instant,
    stage: AddStage,
}

#[derive(Debug)]
enum AddStage {
    /// The pod has not appeared in the watch yet.
    AwaitingPod,
    /// The sandbox is checkpointed; waiting for ztunnel's ACK and the rules.
    Registered { uid: String, netns: NetnsId },
}

impl PendingAdd {
    pub(super) fn new(
        request: AddRequest,
        reply: oneshot::Sender<Result<AddReply, String>>,
    ) -> Self {
        Self {
            request,
            reply,
            received_at: Instant::now(),
            stage: AddStage::AwaitingPod,
        }
    }

    pub(super) fn deadline(&self) -> Instant {
        let timeout = add_timeout(self.request.timeout_ms);
        self.received_at
            + match self.stage {
                // How long the pod watch may lag behind the container runtime.
                AddStage::AwaitingPod => timeout * 2 / 5,
                // Without a ztunnel, respond before the server reports the call as in progress.
                AddStage::Registered { .. } => timeout * 7 / 10,
            }
    }
}

impl Agent {
    /// Registers the sandboxes of pending ADD calls whose pods have appeared in the watch.
    pub(super) async fn register_sandboxes(&mut self) {
        let adds = std::mem::take(&mut self.pending_adds);
        for mut pending in adds {
            if let AddStage::AwaitingPod = pending.stage {
                let request = &pending.request;
                let pod = self
                    .parts
                    .state
                    .pod(&request.pod_namespace, &request.pod_name);
                let matching = pod.filter(|pod| {
                    let requested = request.pod_uid.as_ref();
                    requested.is_none_or(|requested| pod.uids().any(|uid| uid == requested))
                });
                if let Some(uid) = matching.map(|pod| pod.uid.clone()) {
                    match self.register_sandbox(&uid, request).await {
                        Ok(netns) => pending.stage = AddStage::Registered { uid, netns },
                        // If the pod joins the mesh later, the process scan finds its namespace.
                        Err(reason) => {
                            if let DesiredState::Released(exclusion) =
                                self.parts.state.desired(&uid)
                            {
                                let (namespace, name) = (&request.pod_namespace, &request.pod_name);
                                info!(
                                    namespace,
                                    name,
                                    reason,
                                    "pod outside the mesh starts with an unknown sandbox"
                                );
                                self.tear_down_sandboxes(|sandbox| sandbox.uid == uid);
                                self.parts.state.sandbox_unknown(&uid);
                                _ = pending.reply.send(Ok(AddReply {
                                    enrolled: false,
                                    reason: Some(exclusion.to_string()),
                                }));
                                continue;
                            }
                            warn!(
                                namespace = request.pod_namespace,
                                name = request.pod_name,
                                reason,
                                "pod refused"
                            );
                            _ = pending.reply.send(Err(reason));
                            continue;
                        }
                    }
                }
            }
            self.pending_adds.push(pending);
        }
    }

    pub(super) async fn register_sandbox(
        &mut self,
        uid: &str,
        request: &AddRequest,
    ) -> Result<NetnsId, String> {
        let mut sandbox = Sandbox {
            uid: uid.to_owned(),
            namespace: request.pod_namespace.clone(),
            name: request.pod_name.clone(),
            container_id: request.container_id.clone(),
            netns: request.netns.clone().into(),
            dev: 0,
            ino: 0,
            ips: request.addresses(),
            // Set now to save a second checkpoint write when the rules are applied.
            captured: matches!(self.parts.state.desired(uid), DesiredState::Captured(_)),
        };
        let root = &self.parts.host_root;
        let unmounted = via_init_root(&request.netns);
        if !host_path(root, &sandbox.netns).exists() && host_path(root, &unmounted).exists() {
            sandbox.netns = unmounted;
        }
        let path = host_path(root, &sandbox.netns);
        let netns = Netns::open(&path)
            .map_err(|cause| format!("network namespace {}: {cause}", path.display()))?;

        // A repeated call continues the work of the first.
        let is_same = |known: &Arc<Sandbox>| {
            known.container_id == sandbox.container_id && known.netns_id() == netns.id()
        };
        if self.netns.contains_key(uid)
            && self
                .parts
                .state
                .sandboxes()
                .any(|known| known.uid == uid && is_same(known))
        {
            return Ok(netns.id());
        }

        if sandbox.ips.is_empty()
            && let Some(pod) = self.parts.state.pod(&sandbox.namespace, &sandbox.name)
        {
            // The runtime reported no IPs: use those in the pod's status.
            sandbox.ips.clone_from(&pod.ips);
        }
        self.verify_netns(uid, &netns, &path, &sandbox.ips)?;
        (sandbox.dev, sandbox.ino) = (netns.id().dev, netns.id().ino);
        self.parts.checkpoints.save(&sandbox).map_err(|cause| {
            metrics::counter!("redirect_failures_total", "step" => "remember").increment(1);
            format!("writing the pod checkpoint: {cause}")
        })?;
        let id = netns.id();
        self.netns.insert(uid.to_owned(), netns);
        self.parts.state.sandbox_added(sandbox);
        Ok(id)
    }

    /// Responds to the ADD calls that have a result or have reached their deadline.
    pub(super) fn complete_adds(&mut self) {
        let now = Instant::now();
        let adds = std::mem::take(&mut self.pending_adds);
        for pending in adds {
            let waited = now.duration_since(pending.received_at);
            let outcome = match &pending.stage {
                AddStage::AwaitingPod => (now >= pending.deadline()).then(|| {
                    Err(format!(
                        "no pod {}/{}{} is known on node {}",
                        pending.request.pod_namespace,
                        pending.request.pod_name,
                        pending
                            .request
                            .pod_uid
                            .as_ref()
                            .map(|uid| format!(" with UID {uid}"))
                            .unwrap_or_default(),
                        self.parts.node,
                    ))
                }),
                AddStage::Registered { uid, netns } => match self.add_result(uid, *netns) {
                    None if now >= pending.deadline() && !self.parts.ztunnels.is_connected() => {
                        Some(Err("ztunnel has not acknowledged the pod in time".into()))
                    }
                    // Peers choose a tunnel by the annotations, so a pod that became ready without them would get plaintext.
                    Some(Ok(reply)) if reply.enrolled && !self.parts.state.is_annotated(uid) => {
                        Some(Err(NOT_ANNOTATED.into()))
                    }
                    result => result,
                },
            };
            match outcome {
                Some(outcome) => {
                    let (namespace, name) =
                        (&pending.request.pod_namespace, &pending.request.pod_name);
                    match &outcome {
                        Ok(AddReply { enrolled, .. }) => {
                            info!(namespace, name, enrolled, ?waited, "pod may start")
                        }
                        Err(reason) => warn!(namespace, name, reason, ?waited, "pod refused"),
                    }
                    _ = pending.reply.send(outcome);
                }
                None if pending.reply.is_closed() => {}
                None => self.pending_adds.push(pending),
            }
        }
    }

    pub(super) fn add_result(&self, uid: &str, netns: NetnsId) -> Option<Result<AddReply, String>> {
        match self.parts.state.desired(uid) {
            DesiredState::Captured(_) => {
                if !self.parts.state.is_captured(uid) {
                    // ztunnel may reject the pod before there are any rules.
                    let error = self.parts.state.ack_result(uid, netns)?.err()?;
                    return Some(Err(format!("ztunnel rejected the pod: {error}")));
                }
                // The host's rules for probes must be current, because a probe may follow immediately.
                self.members
                    .as_ref()
                    .filter(|members| **members == self.parts.state.members())?;
                match self.parts.state.ack_result(uid, netns)? {
                    Ok(()) => Some(Ok(AddReply {
                        enrolled: true,
                        reason: None,
                    })),
                    Err(reason) => Some(Err(format!("ztunnel rejected the pod: {reason}"))),
                }
            }
            DesiredState::Released(reason) => Some(Ok(AddReply {
                enrolled: false,
                reason: Some(reason.to_string()),
            })),
            DesiredState::Terminated => Some(Err("the pod has terminated".into())),
            DesiredState::Deleted => Some(Err("the pod has been deleted".into())),
        }
    }

    /// Fails the pod's pending ADD calls immediately.
    pub(super) fn fail_add(&mut self, uid: &str, reason: &str) {
        let adds = std::mem::take(&mut self.pending_adds);
        for pending in adds {
            match &pending.stage {
                AddStage::Registered {
                    uid: pending_uid, ..
                } if pending_uid == uid => {
                    _ = pending.reply.send(Err(reason.to_owned()));
                }
                _ => self.pending_adds.push(pending),
            }
        }
    }
}
