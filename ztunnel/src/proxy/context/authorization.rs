// SPDX-License-Identifier: Apache-2.0
//! Authorization of a pod's inbound connections: when they open, and again whenever the decision may have changed.

use std::sync::Arc;

use admin_api::cause::Code;
use admin_api::dry_run::ChangedConnections;
use mesh::{AccessOutcome, Decision, DenyReason, PolicySet, Workload};
use proxy_core::dry_run::current_minute;
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info};

use super::PodContext;
use crate::config::DecisionLog;
use crate::failure::Failure;
use crate::proxy::connections::{InboundAttributes, ReauthResult, TrackedConnection};
use crate::proxy::dry_run::{DryRunCandidates, DryRunReport, add_connections, change_between};
use crate::proxy::open_routes;
use crate::route;

const LEFT_MESH_VERDICT: &str = "allowed: the pod has left the mesh";

impl PodContext {
    /// Authorizes a new connection. Waits a limited time for referenced policies that have not arrived, then denies. If
    /// the pod is leaving the mesh, denied plaintext also waits for the xDS update, which peers may have received
    /// first.
    pub(crate) async fn authorize(&self, attrs: &InboundAttributes) -> Result<Arc<str>, Failure> {
        let mut changes = self.shared.mesh.authorization_changes();
        let deadline = Instant::now() + self.shared.settings.config_wait.policy;
        loop {
            changes.borrow_and_update();
            if self.is_exempt(attrs) {
                return Ok(LEFT_MESH_VERDICT.into());
            }
            let (decision, dry_runs) = self.evaluate(attrs);
            let may_change = match &decision {
                Decision::Deny {
                    reason: DenyReason::Missing { .. },
                } => true,
                Decision::Deny { .. } => self.is_leaving() && attrs.identity.is_none(),
                Decision::Allow { .. } => false,
            };
            if may_change && Instant::now() < deadline {
                tokio::select! {
                    _ = changes.changed() => {}
                    () = sleep_until(deadline) => {}
                }
                continue;
            }
            let text = verdict_text(&decision, attrs.identity.as_ref());
            self.log_decision(attrs, &text);
            // Log once per connection, however often it was evaluated.
            for dry_run in &dry_runs {
                info!(src = %attrs.source_ip, dst = %attrs.destination, "{dry_run}");
                count_dry_run(dry_run);
            }
            self.record_recent(attrs, &decision);
            return match decision {
                Decision::Allow { .. } => Ok(text),
                Decision::Deny { reason } => Err(self.denial(reason, text)),
            };
        }
    }

    /// Whether the current policies allow a connection. Waits for nothing, and records nothing.
    pub(crate) fn allows(&self, attrs: &InboundAttributes) -> bool {
        self.evaluate(attrs).0.is_allowed()
    }

    /// Looks the policies up again, so that an allowed connection does not pay for the cause.
    #[cold]
    fn denial(&self, reason: DenyReason, text: Arc<str>) -> Failure {
        let cause = self
            .workload()
            .map_or(Code::PolicyMissing.into(), |workload| {
                let policies = self.shared.mesh.read().policies_for(&workload);
                Decision::Deny {
                    reason: reason.clone(),
                }
                .cause(&policies, &workload)
            });
        Failure::Denied(Box::new(reason), text, Box::new(cause))
    }

    /// Plaintext to a pod that has left the mesh is exempt from policy: it was captured only by rules that are about to
    /// be removed.
    fn is_exempt(&self, attrs: &InboundAttributes) -> bool {
        attrs.identity.is_none() && self.is_leaving() && self.is_plaintext()
    }

    /// Returns the enforced decision and the results of dry-run policies.
    fn evaluate(&self, attrs: &InboundAttributes) -> (Decision, Vec<mesh::DryRun>) {
        let workload = match self.workload() {
            Ok(workload) => workload,
            // The workload was just removed or replaced, so its policies are unknown.
            Err(error) => {
                let policy = format!("(all policies of {}: {error})", self.info).into();
                let reason = DenyReason::Missing { policy };
                return (Decision::Deny { reason }, Vec::new());
            }
        };
        let policies = self.shared.mesh.read().policies_for(&workload);
        let connection = self.policy_input(attrs, &workload);
        let dry_runs = policies.dry_run(&connection);
        (self.decide(&policies, attrs, &workload), dry_runs)
    }

    fn record_recent(&self, attrs: &InboundAttributes, decision: &Decision) {
        let outcome = match decision {
            Decision::Allow { .. } => AccessOutcome::Allowed,
            Decision::Deny { .. } => AccessOutcome::Denied,
        };
        let mut recent = self.recent.lock();
        let is_match = |existing: &_| existing == attrs;
        recent.record(current_minute(), outcome, attrs, is_match, || attrs.clone());
    }

    /// The kinds of connection that it has allowed, and how many connections its history had no room for.
    pub(crate) fn recent_connections(&self) -> (Vec<InboundAttributes>, u32) {
        let (recent, minute) = (self.recent.lock(), current_minute());
        (
            recent.allowed(minute).cloned().collect(),
            recent.evicted(minute),
        )
    }

    /// Adds to `report` how each candidate policy that applies to this pod would affect its recent connections if
    /// enforced. Does nothing if the pod's workload is unknown.
    pub(crate) fn dry_run(&self, candidates: &DryRunCandidates, report: &mut DryRunReport) {
        let Ok(workload) = self.workload() else {
            return;
        };
        let policies = self.shared.mesh.read().policies_for(&workload);
        let candidates = candidates.for_workload(&workload, &policies);
        let minute = current_minute();
        // Evaluate outside the lock, which new connections wait for.
        let (recent, evicted) = {
            let recent = self.recent.lock();
            let entries = recent.entries(minute);
            let entries: Vec<_> = entries
                .map(|(attrs, count)| (attrs.clone(), count))
                .collect();
            (entries, recent.evicted(minute))
        };
        for policy in &candidates {
            let with_candidate = policies.with_enforced(policy);
            let policy_report = report.add_pod(policy, evicted);
            for (attrs, count) in &recent {
                let (connection, count) = (self.policy_input(attrs, &workload), *count);
                let current = self.decide(&policies, attrs, &workload);
                let proposed = self.decide(&with_candidate, attrs, &workload);
                let change = change_between(current.is_allowed(), proposed.is_allowed());
                add_connections(policy_report, change, count, || ChangedConnections {
                    source: connection.identity.map(ToString::to_string),
                    caller: connection.caller.map(ToString::to_string),
                    source_ip: attrs.source_ip,
                    pod: self.info.to_string(),
                    port: attrs.destination.port(),
                    count,
                    change,
                    reason: verdict_text(&proposed, connection.identity).to_string(),
                });
            }
        }
    }

    /// Skips the request rules if the pod's waypoint enforces the same version of them.
    fn decide(
        &self,
        policies: &PolicySet,
        attrs: &InboundAttributes,
        workload: &Workload,
    ) -> Decision {
        let connection = self.policy_input(attrs, workload);
        if attrs.is_sent_to_waypoint
            && let Some(others) =
                open_routes::other_policies(policies.clone(), attrs.destination.port())
        {
            return mesh::authorize(&others, &connection);
        }

        if attrs.claimed_rules.is_some()
            && attrs.claimed_rules == policies.request_rules_digest()
            && connection
                .identity
                .is_some_and(|peer| self.is_waypoint_of(workload, peer, attrs))
        {
            return mesh::authorize(&policies.clone().without_request_rules(), &connection);
        }
        mesh::authorize(policies, &connection)
    }

    fn is_waypoint_of(
        &self,
        workload: &Workload,
        peer: &spiffe::SpiffeId,
        attrs: &InboundAttributes,
    ) -> bool {
        let network = &self.shared.settings.network;
        let store = self.shared.mesh.read();
        route::is_trusted_waypoint(&store, workload, network, (peer, attrs.source_ip))
    }

    /// Builds the input of policy evaluation from the current mesh state.
    fn policy_input<'f>(
        &self,
        attrs: &'f InboundAttributes,
        workload: &Workload,
    ) -> mesh::Connection<'f> {
        attrs.connection(|peer| self.is_waypoint_of(workload, peer, attrs))
    }

    fn log_decision(&self, attrs: &InboundAttributes, decision: &str) {
        let identity = attrs.identity.as_ref().map(spiffe::SpiffeId::as_str);
        let claimed = attrs.claimed_caller.as_ref().map(spiffe::SpiffeId::as_str);
        let (src, dst) = (attrs.source_ip, attrs.destination);
        match self.shared.settings.decisions {
            DecisionLog::Info => info!(%src, %dst, identity, claimed, decision, "policy decision"),
            DecisionLog::Debug => {
                debug!(%src, %dst, identity, claimed, decision, "policy decision")
            }
        }
    }

    /// Re-authorizes all open connections. Returns when to run again even if nothing changes.
    pub(crate) fn reauthorize(&self) -> Option<Instant> {
        if self.connections.count() == 0 {
            *self.policy_missing_since.lock() = None;
            return None;
        }
        crate::proxy::network_policies::reauthorize(self);
        self.reauthorize_with(|authorize| self.connections.reauthorize(authorize))
    }

    /// Applies this process's policies to an inbound connection that it resumes.
    pub(crate) fn reauthorize_resumed(&self, tracked: &TrackedConnection) {
        let next_check = self.reauthorize_with(|authorize| tracked.reauthorize(authorize).into());
        if next_check.is_some() {
            self.shared.reauthorize.notify_one();
        }
    }

    /// Whether the mesh state has what [`Self::reauthorize_resumed`] needs. If not, requests it where that is possible.
    pub(crate) fn can_reauthorize(&self, attrs: &InboundAttributes) -> bool {
        let Ok(workload) = self.workload() else {
            return false;
        };
        let shared = &self.shared;
        let claims_waypoint = attrs.claimed_caller.is_some() || attrs.claimed_rules.is_some();
        let Some(on_demand) = shared.on_demand.as_ref().filter(|_| claims_waypoint) else {
            return true;
        };
        on_demand.prefetch(&shared.mesh, |store| {
            let mut keys = route::required_keys::RequiredKeys::default();
            keys.add_waypoint_check(store, &workload, attrs.source_ip, &shared.settings.network);
            keys
        })
    }

    /// `apply` runs the authorization on some connections and returns how many it stopped.
    fn reauthorize_with(
        &self,
        apply: impl FnOnce(&dyn Fn(&InboundAttributes) -> ReauthResult) -> usize,
    ) -> Option<Instant> {
        // If the control plane briefly removes the workload, open connections continue; new ones are rejected.
        let workload = self.workload().ok()?;
        let policies = self.shared.mesh.read().policies_for(&workload);
        let missing_deadline = {
            let mut since = self.policy_missing_since.lock();
            if policies.missing.is_empty() {
                *since = None;
            } else {
                since.get_or_insert_with(Instant::now);
            }
            since.map(|since| since + self.shared.settings.config_wait.policy)
        };
        let now = Instant::now();
        let exempt = self.is_leaving() && self.is_plaintext();
        let stopped = apply(&|attrs| {
            if exempt && attrs.identity.is_none() {
                return ReauthResult::Keep(LEFT_MESH_VERDICT.into());
            }
            let decision = self.decide(&policies, attrs, &workload);
            let waiting = missing_deadline.is_some_and(|until| now < until);
            let verdict = verdict_text(&decision, attrs.identity.as_ref());
            match decision {
                Decision::Deny {
                    reason: DenyReason::Missing { .. },
                } if waiting => ReauthResult::Keep(verdict),
                Decision::Deny { .. } => ReauthResult::Stop(verdict),
                Decision::Allow { .. } => ReauthResult::Keep(verdict),
            }
        });
        if stopped > 0 {
            info!(pod = %self.info, stopped, "connections closed after policy change");
        }
        missing_deadline.filter(|until| now < *until)
    }
}

fn count_dry_run(dry_run: &mesh::DryRun) {
    let (matched, result) = match dry_run {
        mesh::DryRun::WouldDeny(rule) => (Some(rule), "denied"),
        mesh::DryRun::WouldAllow(rule) => (Some(rule), "allowed"),
        mesh::DryRun::WouldNotAllow => (None, "denied"),
    };
    let labels = matched.map(|name| (name.policy.to_string(), name.rule.to_string()));
    let (policy, rule) = labels.unwrap_or_default();
    metrics::counter!(
        "culvert_authorization_decisions_total",
        "mode" => "dry-run", "policy" => policy, "result" => result, "rule" => rule,
    )
    .increment(1);
}

fn verdict_text(decision: &Decision, identity: Option<&spiffe::SpiffeId>) -> Arc<str> {
    match decision {
        Decision::Allow { rule: None } => "allowed: no ALLOW policy applies".into(),
        Decision::Allow { rule: Some(rule) } => format!("allowed by policy {rule}").into(),
        Decision::Deny { reason } => reason.for_client(identity).into(),
    }
}
