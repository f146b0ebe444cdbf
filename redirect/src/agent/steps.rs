// SPDX-License-Identifier: Apache-2.0
//! Executes the steps for one pod and records their results in the state. A failed step is retried with backoff.

use std::sync::Arc;
use std::time::{Duration, Instant};

use capture::Netns;
use cluster::{Kind, ObjectKey};
use tracing::{debug, error, info, warn};

use super::{Agent, blocking};
use crate::agent::checkpoint::Sandbox;
use crate::agent::state::{
    REDIRECTION_ANNOTATION, Redirection, RuleOrigin, UDP_ANNOTATION, UDP_LABEL, UdpAnnotation,
};
use crate::rules::plan::{CaptureScope, Dns, PodOptions, Udp, pod_plan, reduced_plan};
use crate::rules::program;
use crate::rules::program::{ProgramError, ProgramOutcome};
use crate::rules::udp_direction::{self, Directions};

/// How long annotation writes are suspended after the API server was unreachable.
const API_OUTAGE_BACKOFF: Duration = Duration::from_secs(5);

impl Agent {
    pub(super) async fn capture(&mut self, sandbox: &Sandbox, mut options: PodOptions) {
        let Sandbox {
            namespace,
            name,
            uid,
            ..
        } = sandbox;
        let Some(netns) = self.netns.get(uid).cloned() else {
            self.remove_sandbox(sandbox);
            return;
        };
        if !self.checkpoint_captured(sandbox, true) {
            return;
        }

        if self.record_udp_directions(uid, netns.clone()).await == Directions::Unknown {
            // The observer needs the other rules. A later step adds those for UDP.
            options.udp = Udp::Untouched;
        }

        let plan = pod_plan(&options);
        match blocking(move || program::apply(&netns, &plan)).await {
            Ok(outcome) => {
                let origin = match &outcome {
                    ProgramOutcome::Installed => RuleOrigin::New,
                    ProgramOutcome::Unchanged
                    | ProgramOutcome::TakenOver
                    | ProgramOutcome::Repaired(_) => RuleOrigin::Existing,
                };
                info!(namespace, name, uid, ?outcome, "pod captured");
                self.parts.state.captured(sandbox, options, origin);
            }
            Err(cause) => {
                error!(namespace, name, uid, %cause, "failed to capture pod");
                metrics::counter!("redirect_failures_total", "step" => "capture").increment(1);
                self.parts.state.failed(uid, Instant::now());
                self.fail_add(uid, &format!("capturing the pod: {cause}"));
            }
        }
    }

    async fn record_udp_directions(&mut self, uid: &str, pod: Netns) -> Directions {
        let host = self.parts.host.netns.clone();
        let copy = {
            let pod = pod.clone();
            let host = host.clone();
            move || udp_direction::copy_from_node(&pod, &host)
        };
        let report = |error| warn!(%error, "in UDP flows from before the capture, the next sender counts as the client");
        if blocking(copy).await.map_err(report) != Ok(Directions::Unknown) {
            return Directions::Known;
        }

        self.parts.state.udp_observation_started(uid);
        let uid = uid.to_owned();
        self.udp_observers.spawn(async move {
            tokio::time::sleep(udp_direction::OBSERVATION_TIME).await;
            blocking(move || udp_direction::infer(&pod, &host))
                .await
                .unwrap_or_else(report);
            uid
        });
        Directions::Unknown
    }

    pub(super) async fn check_dns_listener(&mut self, sandbox: &Sandbox) {
        let Sandbox {
            namespace,
            name,
            uid,
            ..
        } = sandbox;
        let Some(netns) = self.netns.get(uid).cloned() else {
            self.remove_sandbox(sandbox);
            return;
        };
        let inherits = self.parts.state.inherits_dns_listener(sandbox);
        let check = move || {
            let is_listening = program::has_dns_listener(&netns)?;
            Ok::<_, ProgramError>(is_listening || inherits && program::captures_dns(&netns)?)
        };
        let listening = match blocking(check).await {
            Ok(listening) => listening,
            Err(cause) => {
                // The pod's other traffic is still captured.
                error!(namespace, name, uid, %cause, "failed to check for a DNS listener in the pod");
                metrics::counter!("redirect_failures_total", "step" => "resolver").increment(1);
                false
            }
        };
        let state = &mut self.parts.state;
        match state.dns_listener_checked(sandbox, listening, Instant::now()) {
            Some(Dns::Captured) => debug!(
                namespace,
                name, uid, "DNS listener found, capturing the pod's DNS"
            ),
            Some(Dns::Untouched) => warn!(
                namespace,
                name,
                uid,
                "not capturing the pod's DNS: ztunnel has no DNS listener (is it down, or is ISTIO_META_DNS_CAPTURE false there?)"
            ),
            None => {}
        }
    }

    pub(super) async fn check_udp_listeners(&mut self, sandbox: &Sandbox) {
        let Sandbox {
            namespace,
            name,
            uid,
            ..
        } = sandbox;
        let Some(netns) = self.netns.get(uid).cloned() else {
            self.remove_sandbox(sandbox);
            return;
        };
        let check = move || {
            let has_listeners = program::has_udp_listeners(&netns)?;
            has_listeners
                .then(|| program::lacks_tproxy(&netns))
                .transpose()
        };
        match blocking(check).await {
            Ok(Some(false)) => self
                .parts
                .state
                .udp_listeners_checked(sandbox, Udp::Captured),
            Ok(Some(true)) => {
                error!(
                    namespace,
                    name,
                    uid,
                    "the kernel lacks the module nft_tproxy, so the pod's UDP is not captured, and it receives only replies"
                );
                self.parts
                    .state
                    .udp_listeners_checked(sandbox, Udp::Blocked);
            }
            Ok(None) => {
                warn!(
                    namespace,
                    name,
                    uid,
                    "the label {UDP_LABEL} has no effect: ztunnel has no UDP sockets in the pod (ENABLE_UDP is false there, or the application has one of the ports)"
                );
                self.parts
                    .state
                    .udp_listeners_checked(sandbox, Udp::Untouched);
            }
            Err(cause) => {
                error!(namespace, name, uid, %cause, "failed to check for ztunnel's UDP sockets in the pod");
                metrics::counter!("redirect_failures_total", "step" => "capture").increment(1);
                self.parts.state.failed(uid, Instant::now());
            }
        }
    }

    pub(super) async fn reduce_capture(
        &mut self,
        sandbox: &Sandbox,
        options: PodOptions,
        scope: CaptureScope,
    ) {
        let Sandbox {
            namespace,
            name,
            uid,
            ..
        } = sandbox;
        let Some(netns) = self.netns.get(uid).cloned() else {
            self.remove_sandbox(sandbox);
            return;
        };
        let plan = reduced_plan(&options, scope);
        match blocking(move || program::apply(&netns, &plan)).await {
            Ok(_) => {
                let captured = match scope {
                    CaptureScope::Everything => "everything",
                    CaptureScope::Inbound => "inbound",
                    CaptureScope::Nothing => "open connections",
                };
                info!(namespace, name, uid, captured, "pod leaves the mesh");
                self.parts.state.capture_reduced(sandbox, options, scope);
            }
            Err(cause) => {
                error!(namespace, name, uid, %cause, "failed to update the rules of a pod that is leaving the mesh");
                metrics::counter!("redirect_failures_total", "step" => "release").increment(1);
                self.parts.state.failed(uid, Instant::now());
            }
        }
    }

    /// Checkpoints whether the sandbox may have our rules: set before they are applied, cleared after they are removed.
    fn checkpoint_captured(&mut self, sandbox: &Sandbox, captured: bool) -> bool {
        if sandbox.captured == captured {
            return true;
        }
        let updated = Sandbox {
            captured,
            ..sandbox.clone()
        };
        if let Err(cause) = self.parts.checkpoints.save(&updated) {
            let Sandbox {
                namespace, name, ..
            } = sandbox;
            error!(namespace, name, %cause, "failed to write pod checkpoint");
            metrics::counter!("redirect_failures_total", "step" => "remember").increment(1);
            self.parts.state.failed(&sandbox.uid, Instant::now());
            return false;
        }
        self.parts.state.sandbox_updated(Arc::new(updated));
        true
    }

    pub(super) async fn release(&mut self, sandbox: &Sandbox) {
        let Sandbox {
            namespace,
            name,
            uid,
            ..
        } = sandbox;
        let released = match self.netns.get(uid).cloned() {
            Some(netns) => blocking(move || program::remove(&netns)).await,
            None => Ok(()),
        };
        match released {
            Ok(()) => {
                info!(namespace, name, uid, "pod released");
                self.parts.state.released(sandbox);
                self.checkpoint_captured(sandbox, false);
            }
            Err(cause) => {
                error!(namespace, name, uid, %cause, "failed to release pod");
                metrics::counter!("redirect_failures_total", "step" => "release").increment(1);
                self.parts.state.failed(uid, Instant::now());
            }
        }
    }

    pub(super) async fn annotate(
        &mut self,
        uid: &str,
        namespace: &str,
        name: &str,
        value: Option<Redirection>,
    ) {
        if self
            .write_annotation(
                uid,
                namespace,
                name,
                REDIRECTION_ANNOTATION,
                value.map(Redirection::as_str),
            )
            .await
        {
            debug!(
                namespace,
                name,
                value = value.map(Redirection::as_str),
                "redirection annotated"
            );
            self.parts.state.annotated(uid, value);
        }
    }

    pub(super) async fn annotate_udp(
        &mut self,
        uid: &str,
        namespace: &str,
        name: &str,
        value: UdpAnnotation,
    ) {
        if self
            .write_annotation(uid, namespace, name, UDP_ANNOTATION, value.value())
            .await
        {
            self.parts.state.udp_annotated(uid, value);
        }
    }

    /// Returns whether it was written. If not, a retry is scheduled.
    async fn write_annotation(
        &mut self,
        uid: &str,
        namespace: &str,
        name: &str,
        annotation: &'static str,
        value: Option<&'static str>,
    ) -> bool {
        let now = Instant::now();
        if now < self.annotate_after {
            self.parts.state.failed(uid, now);
            return false;
        }

        let key = ObjectKey::namespaced(Kind::Pod, namespace, name);
        let (status, owner) = (self.parts.status.clone(), uid.to_owned());
        let Err(cause) = blocking(move || status.annotate(&key, &owner, annotation, value)).await
        else {
            return true;
        };

        // Otherwise every pod would block the event loop for the same timeout.
        if cause.is_outage() {
            self.annotate_after = Instant::now() + API_OUTAGE_BACKOFF;
        }
        error!(namespace, name, %cause, "failed to annotate pod");
        metrics::counter!("redirect_failures_total", "step" => "annotate").increment(1);
        self.parts.state.failed(uid, Instant::now());
        false
    }
}
