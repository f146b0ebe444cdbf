// SPDX-License-Identifier: Apache-2.0
//! DNS proxy telemetry: Istio's `istio_dns_*` metrics, a debug log per lookup, and a rate-limited warning per failure.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh::Workload;
use ops::metrics::Metrics;
use proxy_core::telemetry::or_unknown;
use tracing::{debug, warn};

use super::lookup::{QueryFailure, QueryOrigin};
use crate::binding::PodInfo;
use crate::dns::answer::Transport;
use crate::dns::message::{Query, Rcode};
use crate::limits::{LogThrottle, ThrottleDecision};
use crate::proxy::context::PodContext;

const REQUESTS: &str = "istio_dns_requests_total";
const UPSTREAM_REQUESTS: &str = "istio_dns_upstream_requests_total";
const UPSTREAM_FAILURES: &str = "istio_dns_upstream_failures_total";
const UPSTREAM_DURATION: &str = "istio_dns_upstream_request_duration_seconds";
const REFUSED: &str = "culvert_dns_refused_total";

const FAMILIES: &[(&str, &str)] = &[
    (REQUESTS, "The total number of DNS requests (unstable)"),
    (
        UPSTREAM_REQUESTS,
        "The total number of DNS requests forwarded to upstream servers (unstable)",
    ),
    (
        UPSTREAM_FAILURES,
        "The total number of forwarded DNS requests that failed (unstable)",
    ),
    (
        UPSTREAM_DURATION,
        "How long forwarded DNS requests took, in seconds (unstable)",
    ),
    (
        REFUSED,
        "The total number of DNS requests that were refused here, by reason (unstable)",
    ),
];

/// Clients retry failed queries, so further warnings would only be repetitions.
const MAX_WARNINGS_PER_SECOND: u32 = 10;

pub(super) struct DnsTelemetry {
    metrics: Metrics,
    warnings: LogThrottle<MAX_WARNINGS_PER_SECOND>,
}

/// The metric labels of one lookup.
#[derive(Debug, Clone)]
pub(super) struct QueryLabels {
    query_type: &'static str,
    transport: Transport,
    service: Arc<str>,
    revision: Arc<str>,
}

impl QueryLabels {
    pub(super) fn new(query: &Query, transport: Transport, source: Option<&Workload>) -> Self {
        Self {
            query_type: query.record_type.label(),
            transport,
            service: source.map(|w| w.canonical_name.clone()).unwrap_or_default(),
            revision: source
                .map(|w| w.canonical_revision.clone())
                .unwrap_or_default(),
        }
    }

    fn pairs(&self) -> [(&str, &str); 4] {
        [
            ("request_query_type", self.query_type),
            ("request_protocol", self.transport.as_str()),
            ("source_canonical_service", or_unknown(&self.service)),
            ("source_canonical_revision", or_unknown(&self.revision)),
        ]
    }
}

/// Where a response came from.
#[derive(Debug, Clone, Copy)]
pub(super) enum ResponseSource {
    Mesh,
    Upstream,
    /// A cached upstream response.
    Cache,
}

impl DnsTelemetry {
    pub(super) fn new(metrics: Metrics) -> Self {
        for (name, help) in FAMILIES {
            metrics.describe(name, help);
        }
        metrics.buckets(UPSTREAM_DURATION, &[0.0005, 0.001, 0.01, 0.1, 1.0, 5.0]);
        Self {
            metrics,
            warnings: LogThrottle::default(),
        }
    }

    pub(super) fn record_request(&self, labels: &QueryLabels) {
        self.metrics.counter(REQUESTS, &labels.pairs()).increment(1);
    }

    pub(super) fn record_forward(&self, labels: &QueryLabels) {
        let counter = self.metrics.counter(UPSTREAM_REQUESTS, &labels.pairs());
        counter.increment(1);
    }

    pub(super) fn record_upstream_duration(&self, labels: &QueryLabels, elapsed: Duration) {
        let histogram = self.metrics.histogram(UPSTREAM_DURATION, &labels.pairs());
        histogram.record(elapsed.as_secs_f64());
    }

    pub(super) fn record_upstream_failure(&self, labels: &QueryLabels) {
        let counter = self.metrics.counter(UPSTREAM_FAILURES, &labels.pairs());
        counter.increment(1);
    }

    pub(super) fn record_response(
        &self,
        pod: &PodInfo,
        query: &Query,
        rcode: Rcode,
        endpoints: usize,
        source: ResponseSource,
    ) {
        debug!(
            target: "dns",
            {
                src.workload = &*pod.name,
                src.namespace = &*pod.namespace,
                query = query.record_type.label(),
                domain = query.display_name(),
                result = rcode.name(),
                endpoints,
                by = match source {
                    ResponseSource::Mesh => "mesh",
                    ResponseSource::Upstream => "upstream",
                    ResponseSource::Cache => "cache",
                },
            },
            "lookup"
        );
    }

    /// Counts and logs a failed query.
    pub(super) fn record_failure(
        &self,
        context: &PodContext,
        origin: QueryOrigin,
        query: Option<&Query>,
        failure: &QueryFailure,
    ) {
        self.metrics
            .counter(REFUSED, &[("reason", failure.label())])
            .increment(1);
        let (pod, recorder) = (&context.info, &context.shared.recorder);
        let reason = failure.to_string();
        let domain = query.map(Query::display_name);
        let rcode = failure.rcode().map_or("none", Rcode::name);
        debug!(
            target: "dns",
            {
                src.workload = &*pod.name,
                src.namespace = &*pod.namespace,
                query = query.map(|query| query.record_type.label()),
                domain,
                result = rcode,
                endpoints = 0,
                error = reason,
            },
            "lookup"
        );
        if let ThrottleDecision::Log { suppressed } = self.warnings.check(Instant::now()) {
            warn!(
                {
                    src.workload = &*pod.name,
                    src.namespace = &*pod.namespace,
                    domain,
                    result = rcode,
                    suppressed,
                    error = reason,
                },
                "DNS query refused"
            );
        }
        let detail = domain.map_or(reason.clone(), |domain| format!("{domain} {reason}"));
        recorder.record_dns_failure(origin.peer, origin.listener, detail);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_rate_limited_and_report_the_suppressed_count() {
        let telemetry = DnsTelemetry::new(Metrics::default());
        let start = Instant::now();
        for _ in 0..MAX_WARNINGS_PER_SECOND {
            assert_eq!(
                telemetry.warnings.check(start),
                ThrottleDecision::Log { suppressed: 0 }
            );
        }
        assert_eq!(telemetry.warnings.check(start), ThrottleDecision::Suppress);
        assert_eq!(telemetry.warnings.check(start), ThrottleDecision::Suppress);
        assert_eq!(
            telemetry.warnings.check(start + Duration::from_secs(1)),
            ThrottleDecision::Log { suppressed: 2 }
        );
        assert_eq!(
            telemetry.warnings.check(start + Duration::from_secs(1)),
            ThrottleDecision::Log { suppressed: 0 }
        );
    }
}
