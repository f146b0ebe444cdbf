// SPDX-License-Identifier: Apache-2.0
//! The metric and the access log fields for authorization decisions.

use std::fmt::Write as _;

use l7_rules::authz::rbac::{Decision, RuleRef, Verdict};
use metrics::Counter;
use ops::metrics::{HandleCache, Metrics};
use ops::workers::WorkerId;

/// Decision counters that are cached per worker.
const CACHED_DECISIONS: usize = 1024;

/// Enough for most verdicts, so that formatting one allocates once.
const VERDICT_CAPACITY: usize = 96;

/// The access log fields of an authorization decision.
#[derive(Debug, Clone, Default)]
pub struct DecisionLog {
    /// The result, and the rule that determined it.
    pub policy: Option<String>,
    /// The result if dry-run policies were enforced.
    pub dry_run: Option<String>,
    /// The AUDIT rule that matched.
    pub audit: Option<Box<str>>,
}

impl DecisionLog {
    /// Adds it to an explanation.
    pub(crate) fn describe(&self, decision: &mut admin_api::explain::Decision) {
        if let Some(policy) = &self.policy {
            decision.reason.clone_from(policy);
        }
        decision.dry_run.clone_from(&self.dry_run);
    }
}

pub(super) const FAMILY: (&str, &str) = (
    "culvert_authorization_decisions_total",
    "Authorization decisions, enforced and dry-run, by policy and rule",
);

/// The decision counters, cached by the decision's text, which contains policy, rule and result.
pub(super) struct DecisionMetrics {
    metrics: Metrics,
    enforced: HandleCache<Box<str>, Counter>,
    dry_run: HandleCache<Box<str>, Counter>,
}

impl DecisionMetrics {
    pub(super) fn new(metrics: Metrics, workers: usize) -> Self {
        metrics.describe(FAMILY.0, FAMILY.1);
        Self {
            metrics,
            enforced: HandleCache::new(workers, CACHED_DECISIONS),
            dry_run: HandleCache::new(workers, CACHED_DECISIONS),
        }
    }

    pub(super) fn count(&self, worker: WorkerId, decision: &Decision<'_>) -> DecisionLog {
        let count_one = |cache, mode, verdict| self.count_one(worker, cache, mode, verdict);
        let dry_run = decision.dry_run.as_ref();
        DecisionLog {
            policy: Some(count_one(&self.enforced, "enforced", &decision.verdict)),
            dry_run: dry_run.map(|verdict| count_one(&self.dry_run, "dry-run", verdict)),
            audit: decision.audit.map(|matched| matched.to_string().into()),
        }
    }

    pub(super) fn count_dry_run_denial(&self, worker: WorkerId, policy: &str) {
        let verdict = Verdict::Denied(Some(RuleRef { policy, rule: 0 }));
        self.count_one(worker, &self.dry_run, "dry-run", &verdict);
    }

    /// Counts a verdict and returns its text.
    fn count_one(
        &self,
        worker: WorkerId,
        cache: &HandleCache<Box<str>, Counter>,
        mode: &str,
        verdict: &Verdict<'_>,
    ) -> String {
        let mut text = String::with_capacity(VERDICT_CAPACITY);
        let _ = write!(text, "{verdict}");
        let register = || (text.as_str().into(), self.register(mode, verdict));
        cache
            .get_or_insert(worker, text.as_str(), register)
            .increment(1);
        text
    }

    pub(super) fn evict_unused(&self) {
        self.enforced.evict_unused();
        self.dry_run.evict_unused();
    }

    fn register(&self, mode: &str, verdict: &Verdict<'_>) -> Counter {
        let matched = verdict.rule();
        let rule = matched
            .map(|matched| matched.rule.to_string())
            .unwrap_or_default();
        let result = match verdict.is_denied() {
            true => "denied",
            false => "allowed",
        };
        let labels = [
            ("mode", mode),
            ("policy", matched.map_or("", |matched| matched.policy)),
            ("result", result),
            ("rule", &rule),
        ];
        self.metrics.counter(FAMILY.0, &labels)
    }
}
