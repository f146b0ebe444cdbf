// SPDX-License-Identifier: Apache-2.0
//! Drift detection. Compares the kernel's rules with the plan: for one pod on CNI CHECK, and periodically for all pods
//! and the host.

use tracing::{error, warn};

use super::{Agent, Host, Takeover, blocking};
use crate::agent::state::DesiredState;
use crate::cni::api::{AddReply, AddRequest};
use crate::rules::nftables::{ApplyOutcome, Drift};
use crate::rules::plan::pod_plan;
use crate::rules::program;
use crate::rules::program::{ProgramError, ProgramOutcome};

impl Agent {
    pub(super) async fn cni_check(&self, request: &AddRequest) -> Result<AddReply, String> {
        let pod = self
            .parts
            .state
            .pod(&request.pod_namespace, &request.pod_name)
            .ok_or("the pod is not known")?;
        let options = match self.parts.state.desired(&pod.uid) {
            DesiredState::Captured(options) => options,
            DesiredState::Released(reason) => {
                return Ok(AddReply {
                    enrolled: false,
                    reason: Some(reason.to_string()),
                });
            }
            DesiredState::Terminated | DesiredState::Deleted => {
                return Ok(AddReply {
                    enrolled: false,
                    reason: Some("it has terminated".into()),
                });
            }
        };
        let netns = self
            .netns
            .get(&pod.uid)
            .cloned()
            .ok_or("its sandbox is not known")?;
        match self.parts.state.ack_result(&pod.uid, netns.id()) {
            Some(Ok(())) => {}
            Some(Err(reason)) => return Err(format!("ztunnel rejected the pod: {reason}")),
            None => return Err("ztunnel has not acknowledged the pod".into()),
        }
        let sandbox = self
            .parts
            .state
            .sandbox(&pod.uid)
            .ok_or("its sandbox is not known")?;
        let plan = pod_plan(&self.parts.state.effective_options(sandbox, options));
        let drift = blocking(move || program::inspect(&netns, &plan))
            .await
            .map_err(|cause| cause.to_string())?;
        match drift.first() {
            None => Ok(AddReply {
                enrolled: true,
                reason: None,
            }),
            Some(drift) => Err(drift.to_string()),
        }
    }

    /// Checks the rules of every pod and of the host, and repairs any drift. The next steps check the DNS listeners.
    pub(super) async fn check_rules(&mut self) {
        let captured: Vec<_> = self
            .parts
            .state
            .sandboxes()
            .filter_map(|sandbox| Some((sandbox.clone(), self.parts.state.plan(&sandbox.uid)?)))
            .collect();
        for (sandbox, plan) in captured {
            let Some(netns) = self.netns.get(&sandbox.uid).cloned() else {
                continue;
            };
            let outcome = blocking(move || program::apply(&netns, &plan)).await;
            record_check(
                "pod",
                &format!("{}/{}", sandbox.namespace, sandbox.name),
                outcome,
            );
        }
        self.parts.state.expire_dns_listener_checks();
        if self.takeover == Takeover::Failed {
            self.takeover = Takeover::Pending;
        }
        let Host { netns, options } = self.parts.host.clone();
        let members = self.parts.state.members();
        let desired = members.clone();
        let applied = blocking(move || program::apply_host(&netns, &options, &desired)).await;
        let outcome = applied.map(|applied| match applied {
            ApplyOutcome::Unchanged => ProgramOutcome::Unchanged,
            ApplyOutcome::Installed => {
                ProgramOutcome::Repaired(vec!["the table was missing".into()])
            }
            ApplyOutcome::Repaired(drift) => {
                ProgramOutcome::Repaired(drift.iter().map(Drift::to_string).collect())
            }
        });
        if outcome.is_ok() {
            self.members = Some(members);
        }
        record_check("node", &self.parts.node, outcome);
    }
}

fn record_check(kind: &'static str, name: &str, outcome: Result<ProgramOutcome, ProgramError>) {
    match outcome {
        Ok(ProgramOutcome::Unchanged | ProgramOutcome::TakenOver) => {}
        Ok(ProgramOutcome::Installed) => {
            warn!(kind, name, "rules were missing and have been restored");
            metrics::counter!("redirect_drift_repaired_total", "where" => kind).increment(1);
        }
        Ok(ProgramOutcome::Repaired(drift)) => {
            warn!(
                kind,
                name,
                drift = drift.join("; "),
                "rules had drifted and have been repaired"
            );
            metrics::counter!("redirect_drift_repaired_total", "where" => kind).increment(1);
        }
        Err(cause) => {
            error!(kind, name, %cause, "failed to check rules");
            metrics::counter!("redirect_failures_total", "step" => "check").increment(1);
        }
    }
}
