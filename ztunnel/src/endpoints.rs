// SPDX-License-Identifier: Apache-2.0
//! Passive endpoint health and load tracking, shared by all pods of the node.
//!
//! Records connect attempts and their outcomes for load balancing, metrics and the admin API. The ejection rules are in
//! the `mesh` crate.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use admin_api::ztunnel::EjectedEndpoint;
use mesh::failover::FailureDomain;
use mesh::{Endpoint, EndpointHealth, Workload};
use ops::metrics::Metrics;
use parking_lot::{RwLock, RwLockReadGuard};
use proxy_core::failover::{self, ConnectError};
use tracing::{info, warn};

use crate::failure::Failure;
use crate::route::Route;

pub(crate) struct EndpointTracker {
    health: RwLock<EndpointHealth>,
    metrics: Metrics,
    ejections: metrics::Counter,
}

/// Counts a connect attempt, and later the connection, towards an endpoint's load until dropped.
pub(crate) struct EndpointGuard {
    endpoints: Arc<EndpointTracker>,
    endpoint: Endpoint,
}

impl EndpointTracker {
    pub(crate) fn new(metrics: &Metrics) -> Arc<Self> {
        for (name, help) in [
            (
                "culvert_connect_retries_total",
                "Connect attempts retried on another endpoint, by failure reason (unstable)",
            ),
            (
                "culvert_endpoint_ejections_total",
                "Endpoint ejections caused by connect failures (unstable)",
            ),
            (
                "culvert_ejected_endpoints",
                "The number of currently ejected endpoints (unstable)",
            ),
        ] {
            metrics.describe(name, help);
        }
        failover::describe(metrics);
        let endpoints = Arc::new(Self {
            health: RwLock::default(),
            metrics: metrics.clone(),
            ejections: metrics.counter("culvert_endpoint_ejections_total", &[]),
        });
        let ejected = metrics.gauge("culvert_ejected_endpoints", &[]);
        let weak = Arc::downgrade(&endpoints);
        metrics.before_scrape(move || {
            if let Some(endpoints) = weak.upgrade() {
                let count = endpoints.health.read().ejected(Instant::now()).count();
                ejected.set(count as f64);
            }
        });
        endpoints
    }

    /// Hold the guard only for one load balancing decision.
    pub(crate) fn health(&self) -> RwLockReadGuard<'_, EndpointHealth> {
        self.health.read()
    }

    pub(crate) fn begin(self: &Arc<Self>, endpoint: Endpoint) -> EndpointGuard {
        self.health.write().start_attempt(&endpoint, Instant::now());
        EndpointGuard {
            endpoints: Arc::clone(self),
            endpoint,
        }
    }

    /// Counts a retry on another endpoint.
    pub(crate) fn count_retry(&self, service: &str, reason: &str) {
        let labels = [("destination_service", service), ("reason", reason)];
        self.metrics
            .counter("culvert_connect_retries_total", &labels)
            .increment(1);
    }

    /// Counts a handshake that failed for lack of a shared root.
    pub(crate) fn count_untrusted_root(&self, direction: &str) {
        failover::count_untrusted_root(&self.metrics, direction);
    }

    /// Records a connect that reached a remote cluster or gateway.
    pub(crate) fn record_reachable(&self, domain: &FailureDomain) {
        let now = Instant::now();
        let is_ejected = self.health().domains.ejection(domain, now).is_some();
        if is_ejected {
            failover::record_reachable(&mut self.health.write().domains, domain);
        }
    }

    /// Ejects a remote cluster or gateway, if the failure concerns it as a whole.
    pub(crate) fn record_remote_failure(&self, domain: &FailureDomain, failure: &Failure) {
        let error = match failure {
            Failure::ConnectTimeout { .. } => ConnectError::Timeout,
            Failure::Connect { error, .. } => ConnectError::Io(error),
            Failure::Tunnel(error) => ConnectError::Tunnel(error),
            _ => return,
        };
        if let Some(reason) = error.outage_reason(domain) {
            let domains = &mut self.health.write().domains;
            failover::record_outage(domains, &self.metrics, domain, reason, failure);
        }
    }

    /// Whether the caller must probe the domain now, and then call [`Self::record_probe`].
    pub(crate) fn start_probe(&self, domain: &FailureDomain) -> bool {
        let domains = &mut self.health.write().domains;
        domains.start_probe(domain, Instant::now())
    }

    pub(crate) fn record_probe(&self, domain: &FailureDomain, result: Result<(), Failure>) {
        let Err(failure) = result else {
            return self.record_reachable(domain);
        };
        (self.health.write().domains).record_probe_failure(domain, Instant::now());
        self.record_remote_failure(domain, &failure);
    }

    /// The ejected endpoints, shortest remaining ejection time first.
    pub(crate) fn ejected(&self) -> Vec<EjectedEndpoint> {
        let now = Instant::now();
        let health = self.health.read();
        let views = health
            .ejected(now)
            .map(|(endpoint, failing)| EjectedEndpoint {
                workload_uid: endpoint.workload.clone(),
                port: endpoint.port,
                failures: failing.failures,
                milliseconds_left: failing.until.duration_since(now).as_millis(),
            });
        let mut views: Vec<_> = views.collect();
        views.sort_by_key(|view| view.milliseconds_left);
        views
    }
}

impl EndpointGuard {
    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Records a successful connect, which clears the endpoint's failures.
    pub(crate) fn record_success(&self) {
        let Endpoint { workload, port } = &self.endpoint;
        let health = &self.endpoints.health;
        // Usually no endpoint has failures, so the write lock can be skipped.
        if health.read().all_healthy() {
            return;
        }
        if health.write().record_success(&self.endpoint) {
            info!(endpoint = %workload, port, "endpoint recovered");
        }
    }

    /// Records a connect failure that is attributed to the endpoint.
    pub(crate) fn record_failure(&self, at: SocketAddr, failure: &Failure) {
        let Endpoint { workload, port } = &self.endpoint;
        let now = Instant::now();
        let ejected_for = self
            .endpoints
            .health
            .write()
            .record_failure(&self.endpoint, now);
        if let Some(ejected_for) = ejected_for {
            self.endpoints.ejections.increment(1);
            warn!(endpoint = %workload, port, %at, ?ejected_for, error = %failure, "endpoint ejected after connect failure");
        }
    }
}

impl Drop for EndpointGuard {
    fn drop(&mut self) {
        self.endpoints.health.write().end_attempt(&self.endpoint);
    }
}

/// The remote cluster or network gateway that a route leads through.
pub(crate) fn domain_of(route: &Route, source: &Workload) -> Option<FailureDomain> {
    match route {
        Route::Passthrough { .. } | Route::Rejected { .. } => None,
        Route::Unresolved(unresolved) => domain_of(unresolved.route(), source),
        Route::Direct { workload, .. }
        | Route::Hbone { workload, .. }
        | Route::Gateway { workload, .. }
        | Route::Waypoint {
            waypoint: workload, ..
        } => FailureDomain::of(workload, source),
    }
}

/// The endpoint whose health a connect on this route reflects. `None` for passthrough and rejected routes.
pub(crate) fn endpoint_of(route: &Route) -> Option<Endpoint> {
    let endpoint = |workload: &Workload, port| Endpoint {
        workload: workload.uid.clone(),
        port,
    };
    match route {
        Route::Passthrough { .. } | Route::Rejected { .. } => None,
        Route::Unresolved(unresolved) => endpoint_of(unresolved.route()),
        Route::Direct {
            destination,
            workload,
            ..
        } => Some(endpoint(workload, destination.port())),
        Route::Hbone {
            authority,
            workload,
            ..
        } => Some(endpoint(workload, authority.port())),
        Route::Waypoint {
            tunnel,
            waypoint: proxy,
            ..
        }
        | Route::Gateway {
            tunnel,
            gateway: proxy,
            ..
        } => Some(endpoint(proxy, tunnel.port())),
    }
}
