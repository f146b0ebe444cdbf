// SPDX-License-Identifier: Apache-2.0
//! The state that all connections of the process share, and the per-worker connection pools.

pub(crate) mod protocol_cache;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use admin_api::cause::Code;
use hbone::Pool;
use http::HeaderValue;
use identity::Certificates;
use l7_rules::detect::HttpVersion;
use l7_rules::rate_limit::BucketStore;
use l7_rules::settings::TrafficKind;
use ops::quota::SharedQuota;
use ops::shutdown::DrainSignal;
use ops::workers::{WorkerId, Workers};

use crate::dial_guard::DialGuard;
use crate::endpoints::dns::DnsCache;
use crate::endpoints::{DestinationState, Endpoints, ResolvedEndpoint};
use crate::failure::Denial;
use crate::local::{Limits, LocalInfo};
use crate::plugin::Plugins;
use crate::policy;
use crate::policy::inbound::InboundCaller;
use crate::policy::tracker::ConnectionTracker;
use crate::policy::{ConnectionAttrs, ConnectionVerdict, EffectivePolicies};
use crate::proxy::protocol_cache::ProtocolCache;
use crate::request_history::RequestHistory;
use crate::simulation::Simulation;
use crate::state::{SharedState, own_workload};
use crate::telemetry::Recorder;
use crate::upstream::pool::{HttpPool, Lease};
use crate::upstream::tls::TlsConfigCache;

/// Maximum number of mirrored requests in flight.
const MAX_MIRRORED_REQUESTS: usize = 1024;

/// Limit on the request bodies buffered for ext_authz at one time.
const MAX_BUFFERED_BODY_BYTES: usize = 64 << 20;

/// Limit on the memory of the encoders that compress responses. Further responses are not compressed.
const MAX_COMPRESSION_BYTES: usize = 128 << 20;

pub struct Proxy {
    pub local: LocalInfo,
    /// The attribute `xds.node`.
    pub(crate) node: Arc<serde_json::Value>,
    pub state: Arc<SharedState>,
    pub certificates: Certificates,
    pub recorder: Arc<Recorder>,
    pub endpoints: Arc<Endpoints>,
    pub connections: Arc<ConnectionTracker>,
    pub workers: Arc<Workers>,
    pub hbone: hbone::Config,
    pub limits: Limits,
    /// How long an HTTP/1 client may send one more request once the waypoint drains.
    pub drain_idle_timeout: Duration,
    /// The protocols that a request may upgrade to.
    pub upgrades: Vec<HeaderValue>,
    pub dial_guard: DialGuard,
    /// The open connections, by the namespace of their client.
    pub connection_quota: SharedQuota,
    pub draining: DrainSignal,
    /// Counts the calls of [`Self::retire_connections`].
    pub(crate) retirements: AtomicU32,
    pub protocol_cache: ProtocolCache,
    pub hostnames: DnsCache,
    pub tls: TlsConfigCache,
    pub rate_limits: BucketStore,
    pub history: RequestHistory,
    pub plugins: Plugins,
    /// The mirrored requests in flight, by the namespace of their route.
    pub(crate) mirror_quota: SharedQuota,
    /// The bytes that are buffered for ext_authz, by the namespace of their client.
    pub(crate) body_quota: SharedQuota,
    /// The memory of encoders, by the namespace of their route.
    pub(crate) compression_quota: SharedQuota,
    /// Set in a copy that explains a call.
    pub(crate) simulation: Option<Simulation>,
    per_worker: Box<[WorkerPools]>,
}

/// The connection pools of one worker.
pub(crate) struct WorkerPools {
    pub tunnels: Pool,
    pub http: HttpPool,
}

/// The arguments of [`Proxy::new`].
pub struct ProxyParts {
    pub local: LocalInfo,
    /// The id of its xDS node.
    pub node_id: String,
    pub state: Arc<SharedState>,
    pub certificates: Certificates,
    pub recorder: Arc<Recorder>,
    pub workers: Arc<Workers>,
    pub hbone: hbone::Config,
    pub limits: Limits,
    pub drain_idle_timeout: Duration,
    pub upgrades: Vec<HeaderValue>,
    pub dial_guard: DialGuard,
    pub draining: DrainSignal,
}

impl Proxy {
    pub fn new(parts: ProxyParts) -> Self {
        let workers = parts.workers.count();
        let max_idle = parts.limits.idle_connections.div_ceil(workers.max(1));
        let per_worker = (0..workers).map(|_| WorkerPools {
            tunnels: Pool::new(parts.hbone.clone(), Arc::new(parts.certificates.clone())),
            http: HttpPool::new(max_idle, parts.limits.headers),
        });
        let quota = |limit| SharedQuota::new(limit, &parts.local.namespace);
        Self {
            per_worker: per_worker.collect(),
            connection_quota: quota(parts.limits.connections),
            mirror_quota: quota(MAX_MIRRORED_REQUESTS),
            body_quota: quota(MAX_BUFFERED_BODY_BYTES),
            compression_quota: quota(MAX_COMPRESSION_BYTES),
            hostnames: DnsCache::new(&parts.local.namespace),
            node: Arc::new(serde_json::json!({
                "id": parts.node_id,
                "cluster": format!("{}.{}", parts.local.gateway, parts.local.namespace),
                "metadata": parts.local.node_metadata(),
            })),
            local: parts.local,
            state: parts.state,
            certificates: parts.certificates,
            recorder: parts.recorder,
            endpoints: Arc::default(),
            connections: Arc::default(),
            workers: parts.workers,
            hbone: parts.hbone,
            limits: parts.limits,
            drain_idle_timeout: parts.drain_idle_timeout,
            upgrades: parts.upgrades,
            dial_guard: parts.dial_guard,
            draining: parts.draining,
            retirements: AtomicU32::new(0),
            protocol_cache: ProtocolCache::default(),
            tls: TlsConfigCache::default(),
            rate_limits: BucketStore::default(),
            history: RequestHistory::default(),
            plugins: Plugins::default(),
            simulation: None,
        }
    }

    /// A copy with the same configuration, and with its own counters, limits and endpoint state. It connects to nothing.
    pub(crate) fn simulating(&self, simulation: Simulation) -> Self {
        let parts = ProxyParts {
            local: self.local.clone(),
            node_id: String::new(),
            state: Arc::clone(&self.state),
            certificates: self.certificates.clone(),
            recorder: self.recorder.detached(self.workers.count()),
            workers: Arc::clone(&self.workers),
            hbone: self.hbone.clone(),
            limits: self.limits,
            drain_idle_timeout: self.drain_idle_timeout,
            upgrades: self.upgrades.clone(),
            dial_guard: self.dial_guard.clone(),
            draining: self.draining.clone(),
        };
        Self {
            simulation: Some(simulation),
            ..Self::new(parts)
        }
    }

    /// Authorizes the open connections again, closes the denied ones and returns their count. HTTP requests are
    /// authorized individually, and not again here.
    pub fn reauthorize_connections(&self) -> usize {
        self.reauthorize_matching(|_| true)
    }

    /// Like [`Self::reauthorize_connections`], for some of the connections.
    pub fn reauthorize_matching(&self, matches: fn(&ConnectionAttrs) -> bool) -> usize {
        let xds = self.state.read();
        // If the control plane briefly removes this pod, open connections stay; only new ones are rejected.
        let Ok(pod) = own_workload(&xds.mesh, &self.local) else {
            return 0;
        };
        // The L4 policies of an ingress gateway's pod are for mesh clients. Its settings have all policies for its listeners.
        let policies = xds
            .listeners
            .is_none()
            .then(|| xds.mesh.policies_referenced_by(pod));
        self.connections.reauthorize(|attrs, kind| {
            if !matches(attrs) {
                return ConnectionVerdict::Allowed;
            }
            // A detour is no call to this waypoint.
            let verdict = policies
                .as_ref()
                .filter(|_| attrs.detour.is_none())
                .map_or(ConnectionVerdict::Allowed, |policies| {
                    policy::decide(policies, attrs)
                });
            if let Some(detour) = &attrs.detour
                && policy::endpoint::is_outdated(&xds, &self.local, attrs)
            {
                detour.outdated.stop("its guards have changed");
            }
            if verdict != ConnectionVerdict::Allowed || kind == TrafficKind::Http {
                return verdict;
            }
            let mut denial = policy::listener_denial(&xds, attrs);
            for view in attrs.views() {
                match EffectivePolicies::of(&xds, view) {
                    Ok(effective) => {
                        denial = denial.or_else(|| effective.authorize_tcp(view).err())
                    }
                    Err(error) => {
                        return ConnectionVerdict::Missing(Denial::new(Code::NotServed, error));
                    }
                }
            }
            let denial =
                denial.or_else(|| policy::network::recheck(&xds, &self.local, attrs.flow.get()?));
            let denial = denial.or_else(|| attrs.routed.get()?.check(&xds, attrs).err());
            let caller = InboundCaller::from(attrs);
            let denial = denial
                .or_else(|| caller.connection_denial(&xds, &self.local, attrs.endpoint.get()?));
            denial.map_or(ConnectionVerdict::Allowed, ConnectionVerdict::Denied)
        })
    }

    /// Closes each open HTTP connection gracefully, after its next request.
    pub fn retire_connections(&self) {
        self.retirements.fetch_add(1, Ordering::Relaxed);
    }

    /// Whether an address belongs to another pod of this one's Deployment.
    pub(crate) fn is_replica(&self, ip: IpAddr) -> bool {
        let xds = self.state.read();
        let Some(pod) = xds.mesh.workload_by_ip(&self.local.network, ip) else {
            return false;
        };
        ip != self.local.address
            && pod.identity == self.local.identity
            && own_workload(&xds.mesh, &self.local)
                .is_ok_and(|own| own.workload_name == pod.workload_name)
    }

    /// Expires idle upstream connections, rate limit buckets, endpoint state and request history. Call it periodically.
    pub fn expire(&self) {
        for worker in &self.per_worker {
            worker.http.expire();
        }
        self.rate_limits.expire();
        let xds = self.state.read();
        self.endpoints.expire(&xds);
        self.history.expire(&xds.mesh);
    }

    /// Takes a free connection to the endpoint from any worker's pool, for a request that is at the connection limit.
    pub(crate) fn checkout_from_any_worker(
        &self,
        destination: &DestinationState,
        chosen: &ResolvedEndpoint,
        version: HttpVersion,
    ) -> Option<Lease> {
        let max_requests = self.limits.requests_per_endpoint;
        let mut workers = self.per_worker.iter();
        workers.find_map(|worker| {
            worker
                .http
                .try_reuse(destination, chosen, version, max_requests)
        })
    }

    /// Closes a destination's idle connections on all workers, to free capacity for a new one.
    pub(crate) fn close_idle(&self, destination: &Arc<DestinationState>) {
        for worker in &self.per_worker {
            worker.http.close_idle(destination);
        }
    }

    pub(crate) fn worker(&self, worker: WorkerId) -> &WorkerPools {
        &self.per_worker[worker.index()]
    }

    /// The number of upstream tunnels on all workers, and of the streams in them.
    pub fn tunnels_and_streams(&self) -> (usize, usize) {
        let pools = || self.per_worker.iter().map(|worker| &worker.tunnels);
        (
            pools().map(Pool::tunnels).sum(),
            pools().map(Pool::streams).sum(),
        )
    }
}
