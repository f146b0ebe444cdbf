// SPDX-License-Identifier: Apache-2.0
//! Endpoint selection for connections and requests, and the endpoint state that it uses: connect failures, active
//! requests, latency and errors.
//!
//! Given the mesh state, the port's traffic policy and the endpoints already tried, returns an endpoint with its
//! location and transport. [`EndpointHealth`] and `l7_rules::traffic` decide how failures are treated.

mod active;
mod client;
pub(crate) mod client_target;
pub(crate) mod declared;
mod destination_state;
pub(crate) mod dns;
mod queue;
mod snapshot;
mod transport;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use l7_rules::route::RouteError;
use l7_rules::route::session::SessionPin;
use l7_rules::traffic::TrafficPolicy;
use l7_rules::traffic::tls::SniSource;
use mesh::failover::FailureDomain;
use mesh::hash::Key;
use mesh::{Endpoint, EndpointHealth, PickContext, RemoteAccess, Service};
use ops::metrics::Metrics;
use proxy_core::failover::{self, EjectedCluster};
use rand::Rng;
use spiffe::SpiffeId;
use tracing::warn;

use self::active::ActiveCounters;
pub use self::client_target::ClientTarget;
use self::destination_state::ServicePickInput;
pub use self::destination_state::{BreakerPermit, DestinationState};
use self::snapshot::Snapshot;
use self::transport::TransportResolver;
pub use self::transport::{
    EndpointLocation, NetworkGateway, PickedEndpoint, ResolvedEndpoint, ServiceWaypoint,
    UpstreamTransport,
};
use crate::destination::Destination;
use crate::failure::Failure;
use crate::local::LocalInfo;
use crate::state::{XdsState, own_workload};

/// Endpoint state shared by all workers.
#[derive(Default)]
pub struct Endpoints {
    /// Connect failures per endpoint.
    health: Snapshot<EndpointHealth>,
    active: Arc<ActiveCounters>,
    /// One entry per destination that was used, kept until its service is removed.
    destinations: Snapshot<HashMap<DestinationKey, Arc<DestinationState>>>,
}

/// Identifies a service port, or a workload port (with an empty namespace).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct DestinationKey {
    consumer: Option<Arc<str>>,
    namespace: Arc<str>,
    name: Arc<str>,
    port: u16,
    /// The subset name if the route targets a subset, otherwise empty.
    subset: Arc<str>,
}

/// The clusters whose endpoints may serve a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    AnyCluster,
    /// The client has come from another cluster. Another crossing could loop.
    OwnCluster,
}

/// Input for picking the endpoint of one attempt.
#[derive(Clone, Copy)]
pub struct PickInput<'a> {
    pub destination: &'a Destination,
    pub policy: &'a TrafficPolicy,
    /// The destination's load balancing state.
    pub dest_state: &'a DestinationState,
    /// The consistent hash key.
    pub key: Option<Key>,
    /// The endpoint that session persistence pins the client to.
    pub pin: Option<SessionPin>,
    /// Endpoints that already failed.
    pub tried: &'a [Endpoint],
    /// The client's identity; `None` for the waypoint's own requests.
    pub caller: Option<&'a SpiffeId>,
    /// The client's IP address.
    pub client: Option<std::net::IpAddr>,
    /// For services whose endpoint the client chooses.
    pub requested: ClientTarget<'a>,
    pub reach: Reach,
}

/// A currently ejected endpoint, as shown in the config dump.
#[derive(Debug, serde::Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EjectedEndpoint {
    pub workload: String,
    pub port: u16,
    pub reason: &'static str,
    pub milliseconds_left: u64,
}

/// Counts a connect attempt, and then the connection, as active on its endpoint until dropped.
pub struct EndpointGuard {
    endpoints: Arc<Endpoints>,
    endpoint: Endpoint,
    active: Arc<AtomicU32>,
}

impl Endpoints {
    /// Picks the endpoint for one attempt.
    ///
    /// # Errors
    /// The reason why no endpoint is available.
    pub(crate) fn pick(
        &self,
        state: &XdsState,
        local: &LocalInfo,
        input: PickInput<'_>,
        rng: &mut impl Rng,
    ) -> Result<PickedEndpoint, Failure> {
        match input.destination {
            Destination::Workload {
                workload, address, ..
            } => {
                if !input.tried.is_empty() {
                    return Err(Failure::NoEndpoint {
                        name: format!("workload {}", workload.uid).into(),
                        reason: mesh::NoEndpoint::AllTried,
                    });
                }
                // Use the latest version, because the workload may have joined the mesh since.
                let workload = state.mesh.workload(&workload.uid).unwrap_or(workload);
                transport::workload_endpoint(local, workload, *address)
            }
            Destination::Service { service, port, .. }
            | Destination::Routed { service, port, .. } => {
                let health = self.health.read();
                Self::pick_for_service((state, &health), local, (service, *port), input, rng)
            }
            Destination::Listener(_) => Err(Failure::no_route(RouteError::NoRoute)),
        }
    }

    /// Picks an endpoint in an ejected cluster or behind an ejected gateway whose probe is due.
    pub(crate) fn pick_to_probe(
        &self,
        state: &XdsState,
        local: &LocalInfo,
        input: PickInput<'_>,
        rng: &mut impl Rng,
    ) -> Option<PickedEndpoint> {
        let health = self.health.read();
        if health.domains.is_empty() {
            return None;
        }
        let now = Instant::now();
        let view = health.probe_view(now)?;
        let service = (
            input.destination.service()?,
            input.destination.port_number(),
        );
        // Without affinity, so that one failed endpoint does not receive every probe.
        let input = PickInput {
            key: None,
            pin: None,
            tried: &[],
            ..input
        };
        let picked = Self::pick_for_service((state, &view), local, service, input, rng).ok()?;
        (!view.domains.is_avoided(picked.domain.as_ref(), now)).then_some(picked)
    }

    fn pick_for_service(
        (state, health): (&XdsState, &EndpointHealth),
        local: &LocalInfo,
        (service, port): (&Arc<Service>, u16),
        input: PickInput<'_>,
        rng: &mut impl Rng,
    ) -> Result<PickedEndpoint, Failure> {
        // Use the latest version for its current load balancer settings, or the old one if it was just removed.
        let latest = state.mesh.service(&service.namespace, &service.hostname);
        let service = latest.unwrap_or(service);
        let pod = own_workload(&state.mesh, local)?;
        let context = PickContext {
            health,
            tried: input.tried,
            now: Instant::now(),
        };
        let mut resolver = TransportResolver {
            state,
            local,
            pod,
            context,
            access: remote_access(state, service, input.reach),
        };
        if service.ingress_use_waypoint
            && state.listeners.is_some()
            && let Some(waypoint) = service.pick_waypoint(rng)
        {
            resolver.access = RemoteAccess::Failover;
            return resolver
                .via_waypoint(waypoint, (service, port), rng)
                .or_else(|failure| {
                    if !service.has_equivalent_waypoints() {
                        return Err(failure);
                    }
                    Self::pick_endpoint(resolver, (service, port), input, rng).or(Err(failure))
                });
        }

        let picked = Self::pick_endpoint(resolver, (service, port), input, rng);
        if picked.is_err()
            && input.reach == Reach::OwnCluster
            && service.may_cross_again(input.caller)
            && crate::destination::is_bound(&state.mesh, service, pod)
        {
            resolver.access = remote_access(state, service, Reach::AnyCluster);
            return Self::pick_endpoint(resolver, (service, port), input, rng).or(picked);
        }
        picked
    }

    fn pick_endpoint(
        resolver: TransportResolver<'_>,
        (service, port): (&Arc<Service>, u16),
        input: PickInput<'_>,
        rng: &mut impl Rng,
    ) -> Result<PickedEndpoint, Failure> {
        let TransportResolver {
            state,
            local,
            pod,
            context,
            access,
        } = resolver;
        if client_target::is_passthrough(&state.mesh, service) {
            if !input.tried.is_empty() {
                return Err(Failure::no_endpoint(service, mesh::NoEndpoint::AllTried));
            }
            let picked = input.requested.original_destination(local, service, port)?;
            return with_tls(picked, service, input);
        }
        let service_input = ServicePickInput {
            service,
            port,
            policy: input.policy,
            key: input
                .key
                .or_else(|| client::affinity_key(service, input.client)),
            pin: input.pin,
            access,
        };
        let source = client::locality_source(&state.mesh, service, pod, input.client);
        let upstream = input
            .dest_state
            .pick(&state.mesh, &source, service_input, context, rng);
        let upstream = upstream.map_err(|reason| Failure::no_endpoint(service, reason))?;
        let mut picked = resolver.resolve(&upstream, (service, port), rng)?;
        input
            .requested
            .resolve_wildcard(&state.mesh, service, &mut picked)?;
        if matches!(picked.transport, UpstreamTransport::Waypoint(_)) {
            return Ok(picked);
        }
        with_tls(picked, service, input)
    }

    /// Starts tracking a connect attempt to an endpoint of a destination.
    pub(crate) fn start_attempt(
        self: &Arc<Self>,
        dest_state: &DestinationState,
        picked: &PickedEndpoint,
    ) -> EndpointGuard {
        let endpoint = picked.endpoint();
        let active = dest_state.counter(&endpoint);
        active.fetch_add(1, Ordering::Relaxed);
        if self.health.read().is_failing(&endpoint) {
            self.health
                .update(|health| health.record_attempt(&endpoint, Instant::now()));
        }
        EndpointGuard {
            endpoints: Arc::clone(self),
            endpoint,
            active,
        }
    }

    /// Returns the state of a destination, creating it on first use.
    pub(crate) fn destination_state(&self, destination: &Destination) -> Arc<DestinationState> {
        let key = DestinationKey::new(destination);
        if let Some(dest_state) = self.destinations.read().get(&key) {
            return Arc::clone(dest_state);
        }
        let new = || Arc::new(DestinationState::new(&self.active));
        self.destinations
            .update(|destinations| Arc::clone(destinations.entry(key).or_insert_with(new)))
    }

    /// Evicts the state of destinations that were removed and are not in use. Call it periodically.
    pub fn expire(&self, state: &XdsState) {
        let (mesh, now) = (&state.mesh, Instant::now());
        for dest_state in self.destinations.read().values() {
            dest_state.expire(now);
        }
        self.destinations.update(|destinations| {
            destinations.retain(|key, dest_state| {
                let exists = match &*key.namespace {
                    "" => mesh.workload(&key.name).is_some(),
                    namespace => mesh.service(namespace, &key.name).is_some(),
                };
                // Subsets and consumers come and go with routes, so keep one only while it has ejected endpoints.
                let keep = (key.subset.is_empty() && key.consumer.is_none())
                    || dest_state.has_ejected(now);
                // The published map holds one reference and this copy another.
                exists && keep || Arc::strong_count(dest_state) > 2
            });
        });
        let health = self.health.read();
        if !health.all_healthy() || !health.domains.is_empty() {
            self.health.update(|health| health.expire(now));
        }
        self.active.expire();
    }

    /// Records a new connection that reached a remote cluster or gateway.
    pub(crate) fn record_reachable(&self, domain: &FailureDomain) {
        if self
            .health
            .read()
            .domains
            .is_avoided(Some(domain), Instant::now())
        {
            self.health
                .update(|health| failover::record_reachable(&mut health.domains, domain));
        }
    }

    /// Ejects a remote cluster or gateway if the failure concerns it as a whole. Returns whether this failure did.
    pub(crate) fn record_remote_failure(
        &self,
        metrics: &Metrics,
        domain: &FailureDomain,
        failure: &Failure,
    ) -> bool {
        failure.outage_reason(domain).is_some_and(|reason| {
            self.health.update(|health| {
                failover::record_outage(&mut health.domains, metrics, domain, reason, failure)
            })
        })
    }

    /// Whether the caller must probe the domain now, and then call [`Self::record_probe`].
    pub(crate) fn start_probe(&self, domain: &FailureDomain, now: Instant) -> bool {
        self.health.read().domains.is_probe_due(domain, now)
            && self
                .health
                .update(|health| health.domains.start_probe(domain, now))
    }

    pub(crate) fn record_probe(
        &self,
        metrics: &Metrics,
        domain: &FailureDomain,
        endpoint: &Endpoint,
        result: Result<(), Failure>,
    ) {
        let (health, now) = (&self.health, Instant::now());
        let Err(failure) = result else {
            return health.update(|health| failover::record_reachable(&mut health.domains, domain));
        };
        health.update(|health| health.domains.record_probe_failure(domain, now));
        // Only the first failure counts for the endpoint: a long backoff would delay its use after the recovery.
        if self.record_remote_failure(metrics, domain, &failure) {
            health.update(|health| health.record_failure(endpoint, now));
        }
    }

    pub(crate) fn fails_to_connect(&self, picked: &PickedEndpoint) -> bool {
        self.health
            .read()
            .is_ejected(&picked.endpoint(), Instant::now())
    }

    /// Whether the endpoint's domain is ejected, and not just because another of its endpoints failed once.
    pub(crate) fn is_cut_off(&self, picked: &PickedEndpoint) -> bool {
        let health = self.health.read();
        let domain = picked.domain.as_ref();
        let ejection = domain.and_then(|domain| health.domains.ejection(domain, Instant::now()));
        ejection
            .is_some_and(|ejection| ejection.is_confirmed || health.is_failing(&picked.endpoint()))
    }

    /// Lists the currently ejected clusters and gateways.
    pub fn ejected_clusters(&self) -> Vec<EjectedCluster> {
        failover::ejected(&self.health.read().domains)
    }

    /// Lists the currently ejected endpoints.
    pub fn ejected(&self) -> Vec<EjectedEndpoint> {
        let now = Instant::now();
        let entry = |endpoint: &Endpoint, reason, remaining: Duration| EjectedEndpoint {
            workload: endpoint.workload.to_string(),
            port: endpoint.port,
            reason,
            milliseconds_left: u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX),
        };
        let health = self.health.read();
        let failing = health.ejected(now).map(|(endpoint, failing)| {
            let remaining = failing.until.duration_since(now);
            entry(endpoint, "fails to connect", remaining)
        });
        let destinations = self.destinations.read();
        let outliers = destinations
            .values()
            .flat_map(|dest_state| dest_state.ejected(now));
        let outliers = outliers
            .map(|(endpoint, remaining)| entry(&endpoint, "answers with errors", remaining));
        failing.chain(outliers).collect()
    }
}

fn remote_access(state: &XdsState, service: &Service, reach: Reach) -> RemoteAccess {
    // Only the cluster that has the Service object has its policies.
    let has_local_policies = service.exposed && service.waypoints().next().is_some();
    match reach {
        Reach::OwnCluster => RemoteAccess::None,
        Reach::AnyCluster if state.listeners.is_some() => RemoteAccess::Ingress,
        Reach::AnyCluster if has_local_policies => RemoteAccess::Direct,
        Reach::AnyCluster => RemoteAccess::Client,
    }
}

/// Adds the policy's TLS origination settings to the endpoint.
fn with_tls(
    mut picked: PickedEndpoint,
    service: &Service,
    input: PickInput<'_>,
) -> Result<PickedEndpoint, Failure> {
    let dynamic_host = match &picked.location {
        EndpointLocation::ClientHost(host, _) => Some(&**host),
        EndpointLocation::Address(_)
        | EndpointLocation::Hostname(..)
        | EndpointLocation::OriginalDst(_) => None,
    };
    let tls = input.policy.tls.as_ref().map(|tls| {
        let host = match tls.sni {
            SniSource::RequestHost => input.requested.host,
            SniSource::DynamicHost | SniSource::Fixed => dynamic_host,
        };
        tls.for_host(host).ok_or_else(|| Failure::TlsSettings {
            server: service.hostname.as_ref().into(),
            reason: "its DestinationRule sets no tls.sni, and the endpoint is not a host that the client named".into(),
        })
    });
    picked.tls = tls.transpose()?;
    Ok(picked)
}

impl DestinationKey {
    fn new(destination: &Destination) -> Self {
        let subset = destination.policy().subset_name();
        let (namespace, name, port) = match destination {
            Destination::Service { service, port, .. }
            | Destination::Routed { service, port, .. } => {
                (service.namespace.clone(), service.hostname.clone(), *port)
            }
            Destination::Workload {
                workload, address, ..
            } => ("".into(), workload.uid.clone(), address.port()),
            Destination::Listener(client) => (
                "".into(),
                client.listener.name.clone(),
                client.listener.port,
            ),
        };
        Self {
            namespace,
            name,
            port,
            consumer: destination.consumer().cloned(),
            subset: subset.cloned().unwrap_or_default(),
        }
    }
}

impl EndpointGuard {
    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Whether the last connect to the endpoint has failed.
    pub(crate) fn is_failing(&self) -> bool {
        self.endpoints.health.read().is_failing(&self.endpoint)
    }

    /// Records a successful connect, which clears the endpoint's failures.
    pub(crate) fn record_success(&self) {
        // Avoid copying the snapshot in the common case of no failures.
        if self.is_failing() {
            let health = &self.endpoints.health;
            health.update(|health| health.record_success(&self.endpoint));
        }
    }

    /// Records a connect failure that the endpoint caused.
    pub(crate) fn record_failure(&self, failure: &Failure) {
        let now = Instant::now();
        let health = &self.endpoints.health;
        let ejected_for = health.update(|health| health.record_failure(&self.endpoint, now));
        if let Some(ejected_for) = ejected_for {
            let Endpoint { workload, port } = &self.endpoint;
            warn!(endpoint = %workload, port, ?ejected_for, error = %failure, "endpoint ejected after connect failure");
        }
    }
}

impl Drop for EndpointGuard {
    fn drop(&mut self) {
        self.active.fetch_sub(1, Ordering::Relaxed);
    }
}
