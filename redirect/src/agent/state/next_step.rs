// SPDX-License-Identifier: Apache-2.0
//! Selects the next steps: first the rules of sandboxes, then the pods' annotations.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use super::AgentState;
use super::pod::{Pod, Redirection};
use super::release::{PodRelease, ReleaseStage};
use super::step::{DesiredState, RuleOrigin, Step};
use super::udp::UdpAnnotation;
use crate::agent::checkpoint::Sandbox;
use crate::rules::plan::{CaptureScope, Dns, PodOptions, Udp};

impl AgentState {
    /// Returns the next step of each pod that has one. No step depends on another pod's, so one pass over the pods serves them all.
    pub(crate) fn next_steps(&mut self, now: Instant) -> Vec<Step> {
        self.update_leaving(now);
        let is_ready = |uid: &str| {
            self.failures
                .get(uid)
                .is_none_or(|failure| failure.retry_at <= now)
        };

        let sandboxes = self.sandboxes.values();
        let ready = sandboxes.filter(|sandbox| is_ready(&sandbox.uid));
        let rules = Vec::from_iter(ready.filter_map(|sandbox| self.rule_step(sandbox, now)));
        if !rules.is_empty() {
            return rules;
        }

        let ready = self.pods.values().filter(|pod| is_ready(&pod.uid));
        ready.filter_map(|pod| self.next_annotation(pod)).collect()
    }

    /// Whether the pod's annotations have been written, and say what is captured.
    pub(crate) fn is_annotated(&self, uid: &str) -> bool {
        let pod = self.pods.get(uid);
        pod.is_some_and(|pod| self.next_annotation(pod).is_none())
    }

    fn next_annotation(&self, pod: &Pod) -> Option<Step> {
        self.annotation_step(pod)
            .or_else(|| self.udp_annotation_step(pod))
    }

    /// When to call [`Self::next_steps`] again if no event arrives, given that it was last called at `polled_at`.
    pub(crate) fn next_retry(&self, polled_at: Instant) -> Option<Instant> {
        let retries = self.failures.values().map(|failure| failure.retry_at);
        let deadline = self.options.release_deadline;
        let releases = self
            .leaving
            .values()
            .flat_map(|leaving| leaving.wakeups(deadline));
        let all = retries.chain(releases);
        all.filter(|at| *at > polled_at).min()
    }

    fn update_leaving(&mut self, now: Instant) {
        let leaving: BTreeMap<_, _> = self
            .sandboxes
            .values()
            .filter(|sandbox| matches!(self.desired(&sandbox.uid), DesiredState::Released(_)))
            .filter(|sandbox| self.may_have_rules(sandbox))
            .map(|sandbox| {
                let ack = self.acks.get(&sandbox.uid);
                let report = ack.and_then(|ack| ack.report());
                (sandbox.uid.clone(), (self.is_served(sandbox), report))
            })
            .collect();
        self.leaving.retain(|uid, _| leaving.contains_key(uid));
        let deadline = self.options.release_deadline;
        for (uid, (served, report)) in leaving {
            self.leaving
                .entry(uid)
                .or_insert_with(|| PodRelease::new(now))
                .update(served, report, deadline, now);
        }
    }

    /// Whether the sandbox may have our rules. After a restart, only the annotation and the checkpoint show that.
    fn may_have_rules(&self, sandbox: &Sandbox) -> bool {
        let uid = &sandbox.uid;
        let annotated = self.annotated.get(uid).copied().flatten().is_some();
        let done = self.released.get(uid) == Some(&sandbox.netns_id());
        self.rules.contains_key(uid) || !done && (annotated || self.was_captured_before(sandbox))
    }

    /// Whether a previous agent is known to have captured the sandbox.
    fn was_captured_before(&self, sandbox: &Sandbox) -> bool {
        let uid = &sandbox.uid;
        let enabled = self.annotated.get(uid).copied().flatten() == Some(Redirection::Enabled);
        !self.fresh.contains(uid) && (sandbox.captured || enabled)
    }

    /// Whether ztunnel has ACKed the pod in this sandbox.
    fn is_served(&self, sandbox: &Sandbox) -> bool {
        matches!(
            self.ack_result(&sandbox.uid, sandbox.netns_id()),
            Some(Ok(()))
        )
    }

    /// Rules may be applied once ztunnel listens, or if they already exist.
    fn may_capture(&self, sandbox: &Sandbox) -> bool {
        self.is_served(sandbox)
            || self.rules.contains_key(&sandbox.uid)
            || self.was_captured_before(sandbox)
    }

    fn should_check_dns_listener(&self, sandbox: &Sandbox) -> bool {
        let (uid, netns) = (&sandbox.uid, sandbox.netns_id());
        let acked_by = self.acked_by(uid, netns);
        self.dns_listeners.needs_check(uid, netns, acked_by)
    }

    fn rule_step(&self, sandbox: &Arc<Sandbox>, now: Instant) -> Option<Step> {
        let rules = self.rules.get(&sandbox.uid);
        let is_applied = |options: &PodOptions, scope| {
            rules.is_some_and(|rules| rules.options == *options && rules.scope == scope)
        };
        let sandbox = Arc::clone(sandbox);
        match self.desired(&sandbox.uid) {
            DesiredState::Captured(_) if !self.may_capture(&sandbox) => None,
            DesiredState::Captured(options) => {
                if options.dns == Dns::Captured && self.should_check_dns_listener(&sandbox) {
                    return Some(Step::CheckDnsListener { sandbox });
                }
                let netns = sandbox.netns_id();
                if options.udp == Udp::Captured
                    && self
                        .udp
                        .needs_check(&sandbox.uid, netns, self.acked_by(&sandbox.uid, netns))
                {
                    return Some(Step::CheckUdpListeners { sandbox });
                }
                let options = self.effective_options(&sandbox, options);
                let needed = !is_applied(&options, CaptureScope::Everything);
                needed.then_some(Step::Capture { sandbox, options })
            }
            DesiredState::Terminated => None,
            DesiredState::Released(_) => {
                let leaving = self.leaving.get(&sandbox.uid)?;
                let scope = match leaving.stage() {
                    ReleaseStage::Waiting => CaptureScope::Inbound,
                    ReleaseStage::Draining => CaptureScope::Nothing,
                    ReleaseStage::Done => {
                        let needed = leaving.may_remove_rules(self.is_served(&sandbox), now);
                        return needed.then_some(Step::Release { sandbox });
                    }
                };
                let options = self.options_of(self.pods.get(&sandbox.uid)?);
                let options = self.effective_options(&sandbox, options);
                let needed = !is_applied(&options, scope);
                needed.then_some(Step::ReduceCapture {
                    sandbox,
                    options,
                    scope,
                })
            }
            DesiredState::Deleted => Some(Step::RemoveSandbox { sandbox }),
        }
    }

    fn annotation_step(&self, pod: &Pod) -> Option<Step> {
        let current = self.annotated.get(&pod.uid).copied().flatten();
        let value = self.desired_annotation(pod, current);
        (value != current).then(|| Step::Annotate {
            uid: pod.uid.clone(),
            namespace: pod.namespace.clone(),
            name: pod.name.clone(),
            value,
        })
    }

    fn udp_annotation_step(&self, pod: &Pod) -> Option<Step> {
        let current = self.udp.annotation(&pod.uid);
        let is_requested = || matches!(self.desired(&pod.uid), DesiredState::Captured(options) if options.udp == Udp::Captured);
        let value = match self.rules.get(&pod.uid) {
            Some(rules) if rules.scope == CaptureScope::Everything => match rules.options.udp {
                Udp::Captured => UdpAnnotation::Enabled,
                Udp::Blocked => UdpAnnotation::Blocked,
                Udp::Untouched if self.udp.lacks_sockets(&pod.uid) && is_requested() => {
                    UdpAnnotation::Unavailable
                }
                Udp::Untouched => UdpAnnotation::Absent,
            },
            // An earlier agent's rules may be in place.
            None if self.annotated.get(&pod.uid).copied().flatten().is_some() => current,
            _ => UdpAnnotation::Absent,
        };
        (value != current).then(|| Step::AnnotateUdp {
            uid: pod.uid.clone(),
            namespace: pod.namespace.clone(),
            name: pod.name.clone(),
            value,
        })
    }

    fn desired_annotation(&self, pod: &Pod, current: Option<Redirection>) -> Option<Redirection> {
        match self.desired(&pod.uid) {
            DesiredState::Released(_) => {
                let notified = self
                    .leaving
                    .get(&pod.uid)
                    .is_none_or(PodRelease::is_notified);
                current.filter(|_| !notified)
            }
            DesiredState::Terminated | DesiredState::Deleted => None,
            DesiredState::Captured(_) if self.torn_down.contains(&pod.uid) => None,
            DesiredState::Captured(_) => {
                let Some(rules) = self.rules.get(&pod.uid) else {
                    // Until we have applied rules, keep the annotation of a pod that predates this agent.
                    let new = self.sandboxes.contains_key(&pod.uid)
                        && (self.fresh.contains(&pod.uid) || current.is_none());
                    return if new {
                        Some(Redirection::Pending)
                    } else {
                        current
                    };
                };
                Some(
                    match self
                        .acks
                        .get(&pod.uid)
                        .filter(|ack| ack.netns == rules.netns)
                    {
                        Some(ack) if ack.error.is_empty() => Redirection::Enabled,
                        Some(_) => Redirection::Pending,
                        // No ACK since the agent started, but ztunnel may have been serving the pod all along.
                        None if rules.origin == RuleOrigin::Existing && current.is_some() => {
                            return current;
                        }
                        None => Redirection::Pending,
                    },
                )
            }
        }
    }
}
