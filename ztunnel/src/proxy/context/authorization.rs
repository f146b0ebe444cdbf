// SPDX-License-Identifier: Apache-2.0
//! Authorization of a pod's inbound connections: when they open, and again whenever the decision may have changed.

use std::sync::Arc;

use admin_api::cause::Code;
use admin_api::dry_run::ChangedConnections;
use mesh::{AccessOutcome, Decision, DenyReason, Store, Workload};
use proxy_core::dry_run::current_minute;
use tokio::time::{Instant, sleep_until};
use tracing::{debug, info};

use super::PodContext;
use crate::config::DecisionLog;
use crate::failure::Failure;
use crate::proxy::connections::{ReauthResult, TrackedConnection};
use crate::proxy::dry_run::{DryRunCandidates, DryRunReport, add_connections, change_between};
use crate::proxy::judge::{Arrival, Detour, InboundAttributes, Judgement, Next};
use crate::route::required_keys::RequiredKeys;

const DETOUR_VERDICT: &str = "sent through the waypoint, which checks its requests";
const LEFT_MESH_VERDICT: &str = "allowed: the pod has left the mesh";

impl PodContext {
    /// Authorizes a new connection. Waits a limited time for referenced policies that have not arrived, then denies. If
    /// the pod is leaving the mesh, denied plaintext also waits for the xDS update, which peers may have received
    /// first. Returns the detour that it must take, if any.
    pub(crate) async fn authorize(
        &self,
        attrs: &InboundAttributes,
        tracked: &TrackedConnection,
    ) -> Result<Option<Box<Detour>>, Failure> {
        if self.shared.on_demand.is_some() {
            Box::pin(self.fetch_parties(attrs)).await;
        }

        let mut changes = self.shared.mesh.authorization_changes();
        let deadline = Instant::now() + self.shared.settings.config_wait.policy;
        loop {
            changes.borrow_and_update();
            if self.is_exempt(attrs) {
                tracked.admit(LEFT_MESH_VERDICT.into(), Next::Application);
                return Ok(None);
            }

            let (Judgement { decision, detour }, dry_runs) = self.evaluate(attrs);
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
            let next = detour.as_ref().map_or(Next::Application, |it| {
                Next::Waypoint(Arc::clone(&it.checks))
            });
            let text = verdict_text(&decision, attrs.identity.as_ref(), &next);
            if decision.is_allowed() {
                tracked.admit(Arc::clone(&text), next);
                // The check after that change may have seen the connection undecided.
                if changes.has_changed().unwrap_or(false) {
                    self.reauthorize_one(tracked);
                }
            }
            self.log_decision(attrs, &text);
            // Log once per connection, however often it was evaluated.
            for dry_run in &dry_runs {
                info!(src = %attrs.source_ip, dst = %attrs.destination, "{dry_run}");
                count_dry_run(dry_run);
            }
            self.record_recent(attrs, &decision);
            return match decision {
                Decision::Allow { .. } => Ok(detour),
                Decision::Deny { reason } => Err(self.denial(reason, text)),
            };
        }
    }

    /// Looks up the peer and the pod's waypoints, if a policy may depend on them. Without an answer, they count as unknown.
    async fn fetch_parties(&self, attrs: &InboundAttributes) {
        let (Some(on_demand), Ok(workload)) = (&self.shared.on_demand, self.workload()) else {
            return;
        };
        let required = |store: &Store| self.parties(store, &workload, attrs);
        let _unknown = on_demand.fetch(&self.shared.mesh, required).await;
    }

    fn parties(
        &self,
        store: &Store,
        workload: &Workload,
        attrs: &InboundAttributes,
    ) -> RequiredKeys {
        let mut keys = RequiredKeys::default();
        let network = &self.shared.settings.network;
        let policies = store.policies_for(workload);
        let has_guards = store.guards(workload).next().is_some();
        let is_plaintext = attrs.identity.is_none();
        if has_guards
            || attrs.claims.caller.is_some()
            || policies.request_rules().next().is_some()
            || is_plaintext && !policies.is_empty()
        {
            keys.add_waypoint_check(store, workload, attrs.source_ip, network);
        }
        if let Some(caller) = attrs
            .claims
            .caller_address
            .filter(|_| attrs.claims.caller.is_none())
        {
            keys.add_address(store, network, caller);
        }
        keys
    }

    /// Whether the current policies allow a connection. Waits for nothing, and records nothing.
    pub(crate) fn allows(&self, attrs: &InboundAttributes) -> bool {
        self.evaluate(attrs).0.decision.is_allowed()
    }

    /// The same, and without a detour.
    pub(crate) fn allows_directly(&self, attrs: &InboundAttributes) -> bool {
        let (Judgement { decision, detour }, _) = self.evaluate(attrs);
        decision.is_allowed() && detour.is_none()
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
    fn evaluate(&self, attrs: &InboundAttributes) -> (Judgement, Vec<mesh::DryRun>) {
        let workload = match self.workload() {
            Ok(workload) => workload,
            // The workload was just removed or replaced, so its policies are unknown.
            Err(error) => {
                let policy = format!("(all policies of {}: {error})", self.info).into();
                let reason = DenyReason::Missing { policy };
                let judgement = Judgement {
                    decision: Decision::Deny { reason },
                    detour: None,
                };
                return (judgement, Vec::new());
            }
        };
        let store = self.shared.mesh.read();
        let policies = store.policies_for(&workload);
        let arrival = Arrival::new(&store, &self.shared.settings.network, &workload, attrs);
        (
            arrival.judge(&policies),
            policies.dry_run(&arrival.connection),
        )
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
                let store = self.shared.mesh.read();
                let arrival = Arrival::new(&store, &self.shared.settings.network, &workload, attrs);
                let (connection, count) = (arrival.connection, *count);
                let current = arrival.judge(&policies).decision;
                let proposed = arrival.judge(&with_candidate).decision;
                let change = change_between(current.is_allowed(), proposed.is_allowed());
                add_connections(policy_report, change, count, || ChangedConnections {
                    source: connection.identity.map(ToString::to_string),
                    caller: connection
                        .caller
                        .and_then(|it| it.identity)
                        .map(ToString::to_string),
                    source_ip: attrs.source_ip,
                    pod: self.info.to_string(),
                    port: attrs.destination.port(),
                    count,
                    change,
                    reason: verdict_text(&proposed, connection.identity, &attrs.next).to_string(),
                });
            }
        }
    }

    fn log_decision(&self, attrs: &InboundAttributes, decision: &str) {
        let identity = attrs.identity.as_ref().map(spiffe::SpiffeId::as_str);
        let claimed = attrs.claims.caller.as_ref().map(spiffe::SpiffeId::as_str);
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

    /// Applies the current policies to an inbound connection, such as one that this process resumes.
    pub(crate) fn reauthorize_one(&self, tracked: &TrackedConnection) {
        let next_check = self.reauthorize_with(|authorize| tracked.reauthorize(authorize).into());
        if next_check.is_some() {
            self.shared.reauthorize.notify_one();
        }
    }

    /// Whether the mesh state has what [`Self::reauthorize_one`] needs. If not, requests it where that is possible.
    pub(crate) fn can_reauthorize(&self, attrs: &InboundAttributes) -> bool {
        let Ok(workload) = self.workload() else {
            return false;
        };
        let shared = &self.shared;
        let required = |store: &Store| self.parties(store, &workload, attrs);
        let on_demand = shared.on_demand.as_ref();
        on_demand.is_none_or(|on_demand| on_demand.prefetch(&shared.mesh, required))
    }

    /// `apply` runs the authorization on some connections and returns how many it stopped.
    fn reauthorize_with(
        &self,
        apply: impl FnOnce(&dyn Fn(&InboundAttributes) -> ReauthResult) -> usize,
    ) -> Option<Instant> {
        // If the control plane briefly removes the workload, open connections continue; new ones are rejected.
        let workload = self.workload().ok()?;
        let exempt = self.is_leaving() && self.is_plaintext();
        let store = self.shared.mesh.read();
        let policies = store.policies_for(&workload);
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
        let stopped = apply(&|attrs| {
            if exempt && attrs.identity.is_none() {
                return ReauthResult::Keep(LEFT_MESH_VERDICT.into());
            }
            let arrival = Arrival::new(&store, &self.shared.settings.network, &workload, attrs);
            let decision = arrival.judge(&policies).decision;
            let waiting = missing_deadline.is_some_and(|until| now < until);
            let verdict = verdict_text(&decision, attrs.identity.as_ref(), &attrs.next);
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

fn verdict_text(decision: &Decision, identity: Option<&spiffe::SpiffeId>, next: &Next) -> Arc<str> {
    match decision {
        Decision::Allow { .. } if matches!(next, Next::Waypoint(_)) => DETOUR_VERDICT.into(),
        Decision::Allow { rule: None } => "allowed: no ALLOW policy applies".into(),
        Decision::Allow { rule: Some(rule) } => format!("allowed by policy {rule}").into(),
        Decision::Deny { reason } => reason.for_client(identity).into(),
    }
}
