// SPDX-License-Identifier: Apache-2.0
//! Load balancing: filters a service's endpoints, then picks one by power of two choices (P2C) on weight and open
//! connections.
//!
//! ```text
//! endpoints ─ health ─► ready ─ address, gateway ─► reachable ─ port ─► candidates ─ tried, ejected ─► healthy
//!                                                                             one ◄─ weight, load ─ best ◄─ locality ─┘
//! ```
//!
//! As under kube-proxy, a terminating pod that still serves is used only if no eligible endpoint is ready.
//!
//! Ejected endpoints are removed before localities are compared, so locality failover also reacts to failures that only
//! this node sees. If all eligible endpoints are ejected, ejection is ignored and all endpoints of the best locality
//! are used.
//!
//! If no endpoint remains, the error identifies the step that removed the last one. Callers with another load metric
//! can run the steps separately: [`eligible_endpoints`], [`fail_over`], [`without_ejected`], [`preferred`], [`pick_p2c`].

use std::net::IpAddr;
use std::sync::Arc;

use admin_api::cause::Code;
use rand::{Rng, RngExt};
use spiffe::SpiffeId;

use crate::address::GatewayAddress;
use crate::endpoint_health::{Endpoint, PickContext};
use crate::failover::FailureDomain;
use crate::hash::{self, Key};
use crate::service::{Mode, Scope, Service};
use crate::store::{AddressOwner, Store};
use crate::workload::Workload;

/// A selected endpoint and its target port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Upstream {
    pub workload: Arc<Workload>,
    /// The application port.
    pub port: u16,
    /// The service it was picked for; `None` if the workload was addressed directly.
    pub service: Option<Arc<Service>>,
}

/// How the requested port must be defined for an endpoint to qualify.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortRule {
    /// The service defines the port, and the endpoint maps it if it is a named one.
    Defined,
    /// For waypoints: additionally, an endpoint with an application tunnel accepts any port.
    DefinedOrTunnelled,
}

/// Why a service has no endpoint for a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NoEndpoint {
    #[error("no workload backs it")]
    Empty,
    #[error("none of its {0} endpoints is ready")]
    NoneReady(usize),
    /// No ready endpoint is reachable from the source's network.
    #[error("none of its ready endpoints has an address or a gateway that leads to it")]
    NoneReachable,
    /// The service does not define the port, or no endpoint maps it.
    #[error("it has no endpoint for port {0}")]
    Port(u16),
    #[error("none of its endpoints is in the required locality")]
    Locality,
    /// This connection has already tried every endpoint.
    #[error("all of its usable endpoints were tried")]
    AllTried,
    #[error("all of its usable endpoints have a capacity of 0")]
    NoCapacity,
    #[error("its endpoints are in other clusters, where it has no usable waypoint")]
    NoRemoteWaypoint,
    #[error("all of its endpoints are ejected after errors")]
    AllEjected,
}

impl NoEndpoint {
    pub fn code(self) -> Code {
        match self {
            Self::Empty => Code::NoEndpoints,
            Self::NoneReady(_) => Code::NoReadyEndpoint,
            Self::Port(_) => Code::UnknownPort,
            Self::NoneReachable
            | Self::Locality
            | Self::AllTried
            | Self::NoCapacity
            | Self::AllEjected
            | Self::NoRemoteWaypoint => Code::NoUsableEndpoint,
        }
    }
}

/// Picks an endpoint for a connection from `source` to a service port.
///
/// # Errors
/// Identifies the step that left no endpoint.
pub fn pick(
    store: &Store,
    service: &Arc<Service>,
    source: &Workload,
    port: u16,
    rule: PortRule,
    ctx: PickContext<'_>,
    rng: &mut impl Rng,
) -> Result<Upstream, NoEndpoint> {
    let eligible = eligible_endpoints(store, service, source, port, rule, ctx.tried)?;
    pick_among(store, eligible, service, source, ctx, rng)
}

/// Picks one of the [`eligible_endpoints`].
///
/// # Errors
/// If none has any capacity.
pub fn pick_among(
    store: &Store,
    eligible: Vec<Candidate<'_>>,
    service: &Arc<Service>,
    source: &Workload,
    ctx: PickContext<'_>,
    rng: &mut impl Rng,
) -> Result<Upstream, NoEndpoint> {
    let eligible = fail_over(store, eligible, source, ctx);
    let preferred = preferred(eligible, service, source, ctx);
    let weight = |candidate: &Candidate<'_>| u64::from(candidate.0.capacity);
    let load = |candidate: &Candidate<'_>| u64::from(ctx.health.load(&endpoint(candidate)));
    let chosen = if service.load_balancer.client_ip_affinity {
        let endpoints: Vec<_> = preferred.iter().map(endpoint).collect();
        let weighted = endpoints.iter().zip(preferred.iter().map(weight));
        hash::choose(Key::new(source.uid.as_bytes()), weighted).map(|index| preferred[index])
    } else {
        pick_p2c(&preferred, weight, load, rng)
    };
    Ok(upstream(chosen.ok_or(NoEndpoint::NoCapacity)?, service))
}

/// An endpoint and its port.
pub type Candidate<'s> = (&'s Arc<Workload>, u16);

/// Returns the endpoints that are ready, reachable, serve the port, are not in `tried` and satisfy strict locality.
/// Ejection and locality preference are not applied.
///
/// # Errors
/// Identifies the step that left no endpoint.
pub fn eligible_endpoints<'s>(
    store: &'s Store,
    service: &Service,
    source: &Workload,
    port: u16,
    rule: PortRule,
    tried: &[Endpoint],
) -> Result<Vec<Candidate<'s>>, NoEndpoint> {
    let mut candidates = candidates(store, service, source, port, rule)?;
    if !tried.is_empty() {
        candidates.retain(|candidate| !tried.contains(&endpoint(candidate)));
        if candidates.is_empty() {
            return Err(NoEndpoint::AllTried);
        }
    }
    let balancer = &service.load_balancer;
    if balancer.mode == Mode::Strict {
        candidates.retain(|(workload, _)| {
            let mut scopes = balancer.routing_preferences.iter();
            scopes.all(|scope| same_scope(*scope, source, workload))
        });
        if candidates.is_empty() {
            return Err(NoEndpoint::Locality);
        }
    }

    let is_ready = |(workload, _): &Candidate<'_>| service.counts_as_ready(workload);
    if candidates.iter().any(is_ready) {
        candidates.retain(is_ready);
    }
    Ok(candidates)
}

/// Narrows candidates from several clusters to those most likely to connect.
///
/// Ejected clusters and gateways come last. A retry goes to a cluster that this connection has not tried, and to the
/// local one before another remote one, because all remote clusters may be cut off at once. The local cluster gets a
/// second attempt before it counts as tried.
pub fn fail_over<'s>(
    store: &Store,
    mut candidates: Vec<Candidate<'s>>,
    source: &Workload,
    ctx: PickContext<'_>,
) -> Vec<Candidate<'s>> {
    let domains = &ctx.health.domains;
    let domain_of = |workload: &Arc<Workload>| FailureDomain::of(workload, source);
    let is_local = |(workload, _): &Candidate<'_>| domain_of(workload).is_none();
    if (domains.is_empty() && ctx.tried.is_empty()) || candidates.iter().all(is_local) {
        return candidates;
    }
    let tried = ctx.tried.iter();
    let tried = tried.filter_map(|endpoint| store.workload(&endpoint.workload));
    // A gateway that was tried is on another network, but in no domain itself.
    let is_endpoint = |workload: &&Arc<Workload>| {
        workload.network == source.network || workload.network_gateway.is_some()
    };
    let tried: Vec<_> = tried.filter(is_endpoint).map(domain_of).collect();
    let has_tried_remote = tried.iter().any(Option::is_some);
    let penalty = |candidate: &Candidate<'_>| {
        let domain = domain_of(candidate.0);
        let is_avoided = domains.is_avoided(domain.as_ref(), ctx.now);
        let is_ejected = is_avoided || ctx.health.is_ejected(&endpoint(candidate), ctx.now);
        let attempts = tried.iter().filter(|tried| **tried == domain).count();
        [
            candidate.0.capacity == 0,
            is_ejected,
            attempts > usize::from(domain.is_none()),
            is_avoided,
            has_tried_remote && domain.is_some(),
        ]
    };
    let lowest = candidates.iter().map(penalty).min();
    candidates.retain(|candidate| Some(penalty(candidate)) == lowest);
    candidates
}

/// Narrows the candidates to the best locality that has endpoints which are not ejected.
pub fn preferred<'s>(
    eligible: Vec<Candidate<'s>>,
    service: &Service,
    source: &Workload,
    ctx: PickContext<'_>,
) -> Vec<Candidate<'s>> {
    let mut candidates = without_ejected(eligible, ctx);
    let balancer = &service.load_balancer;
    if balancer.mode == Mode::Failover {
        let scopes = &balancer.routing_preferences;
        let rank = |(workload, _): &Candidate<'_>| locality_rank(scopes, source, workload);
        let highest = candidates.iter().map(rank).max();
        candidates.retain(|candidate| Some(rank(candidate)) == highest);
    }
    candidates
}

/// Builds the [`Upstream`] for a picked candidate.
pub fn upstream((workload, port): Candidate<'_>, service: &Arc<Service>) -> Upstream {
    Upstream {
        workload: workload.clone(),
        port,
        service: Some(service.clone()),
    }
}

/// Why a referenced waypoint or gateway cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NoNextHop {
    /// No service or workload has that hostname or address.
    #[error("it is not known")]
    Unknown,
    /// The gateway's service has no usable endpoint.
    #[error("{0}")]
    NoEndpoint(NoEndpoint),
}

/// Picks an endpoint of a waypoint or network gateway for a connection from `source`.
///
/// # Errors
/// Fails if the gateway is unknown or has no usable endpoint.
pub fn pick_next_hop(
    store: &Store,
    reference: &GatewayAddress,
    source: &Workload,
    rule: PortRule,
    ctx: PickContext<'_>,
    rng: &mut impl Rng,
) -> Result<Upstream, NoNextHop> {
    let port = reference.hbone_mtls_port;
    match store.gateway(&reference.destination, Some(&source.namespace)) {
        None => Err(NoNextHop::Unknown),
        Some(AddressOwner::Workload(workload)) => Ok(Upstream {
            workload,
            port,
            service: None,
        }),
        Some(AddressOwner::Service(service)) => {
            pick(store, &service, source, port, rule, ctx, rng).map_err(NoNextHop::NoEndpoint)
        }
    }
}

/// The identities that the server may present: the workload's own, and the service's subject alternative names.
pub fn server_identities(workload: &Workload, service: Option<&Service>) -> Arc<[SpiffeId]> {
    let alt_names = service.map_or(&[][..], |service| &service.subject_alt_names);
    let own = &workload.identity;
    let others = alt_names.iter().filter(|other| *other != own);
    std::iter::once(own).chain(others).cloned().collect()
}

/// The endpoints that are ready or draining, reachable and serve the port, in any locality.
///
/// # Errors
/// Identifies the step that left no endpoint.
pub fn candidates<'s>(
    store: &'s Store,
    service: &Service,
    source: &Workload,
    port: u16,
    rule: PortRule,
) -> Result<Vec<Candidate<'s>>, NoEndpoint> {
    let endpoints = store.endpoints(service);
    if endpoints.is_empty() {
        return Err(NoEndpoint::Empty);
    }
    let mut ready = endpoints
        .iter()
        .filter(|workload| service.counts_as_ready(workload) || workload.draining)
        .peekable();
    if ready.peek().is_none() {
        return Err(NoEndpoint::NoneReady(endpoints.len()));
    }
    let mut reachable = ready
        .filter(|workload| is_reachable(workload, source))
        .peekable();
    if reachable.peek().is_none() {
        return Err(NoEndpoint::NoneReachable);
    }
    let defined = service.ports.target(port);
    let mut candidates = Vec::with_capacity(endpoints.len());
    for workload in reachable {
        if let Some(target) = endpoint_port(service, workload, port, defined, rule) {
            candidates.push((workload, target));
        }
    }
    if candidates.is_empty() {
        return Err(NoEndpoint::Port(port));
    }
    Ok(candidates)
}

/// An endpoint with no address or hostname is reachable only through another network's gateway.
fn is_reachable(workload: &Workload, source: &Workload) -> bool {
    !workload.addresses.is_empty()
        || !workload.hostname.is_empty()
        || (workload.network != source.network && workload.network_gateway.is_some())
}

/// Maps a service port to the endpoint's target port; `None` if the endpoint does not serve it.
pub fn target_port(
    service: &Service,
    workload: &Workload,
    port: u16,
    rule: PortRule,
) -> Option<u16> {
    endpoint_port(service, workload, port, service.ports.target(port), rule)
}

/// `defined` is the service's own target for `port`, which is the same for all endpoints.
fn endpoint_port(
    service: &Service,
    workload: &Workload,
    port: u16,
    defined: Option<u16>,
    rule: PortRule,
) -> Option<u16> {
    let tunnel = workload.application_tunnel;
    let may_be_undefined = rule == PortRule::DefinedOrTunnelled && tunnel.is_some();
    if defined.is_none() && !may_be_undefined {
        return None;
    }
    let endpoint_port = workload
        .ports_for(&service.namespace, &service.hostname)
        .and_then(|ports| ports.target(port));
    let is_numeric = |port: &u16| *port != 0;
    endpoint_port
        .filter(is_numeric)
        .or_else(|| defined.filter(is_numeric))
        .or_else(|| (may_be_undefined && tunnel.is_some_and(|t| t.port.is_some())).then_some(port))
}

/// Removes endpoints that are ejected or have no capacity, unless that would leave none.
pub fn without_ejected<'s>(
    candidates: Vec<Candidate<'s>>,
    ctx: PickContext<'_>,
) -> Vec<Candidate<'s>> {
    if ctx.health.all_healthy() && candidates.iter().all(|(workload, _)| workload.capacity > 0) {
        return candidates;
    }
    let is_healthy = |candidate: &&Candidate<'_>| {
        let (workload, _) = **candidate;
        workload.capacity > 0 && !ctx.health.is_ejected(&endpoint(candidate), ctx.now)
    };
    let healthy: Vec<_> = candidates.iter().filter(is_healthy).copied().collect();
    if healthy.is_empty() {
        candidates
    } else {
        healthy
    }
}

/// Counts the leading scopes in which client and endpoint match. If the first scope is the network, it outweighs all
/// the others, which still rank the endpoints of other networks.
pub fn locality_rank(scopes: &[Scope], source: &Workload, endpoint: &Workload) -> usize {
    let mut rank = 0;
    for (index, scope) in scopes.iter().enumerate() {
        let is_leading_network = index == 0 && *scope == Scope::Network;
        match same_scope(*scope, source, endpoint) {
            true if is_leading_network => rank += scopes.len(),
            true => rank += 1,
            false if is_leading_network => {}
            false => break,
        }
    }
    rank
}

fn same_scope(scope: Scope, source: &Workload, endpoint: &Workload) -> bool {
    match scope {
        Scope::Region => source.locality.region == endpoint.locality.region,
        Scope::Zone => source.locality.zone == endpoint.locality.zone,
        Scope::Subzone => source.locality.subzone == endpoint.locality.subzone,
        // Node names are unique only within a cluster.
        Scope::Node => source.node == endpoint.node && source.cluster_id == endpoint.cluster_id,
        Scope::Cluster => source.cluster_id == endpoint.cluster_id,
        Scope::Network => source.network == endpoint.network,
    }
}

/// The key under which a candidate's health and load are tracked.
pub fn endpoint((workload, port): &Candidate<'_>) -> Endpoint {
    Endpoint {
        workload: workload.uid.clone(),
        port: *port,
    }
}

/// Power of two choices (P2C): samples two candidates by weight and returns the one with the lower load per weight, or
/// the first on a tie. Returns `None` if all weights are zero.
pub fn pick_p2c<'s>(
    candidates: &[Candidate<'s>],
    weight: impl Fn(&Candidate<'s>) -> u64,
    load: impl Fn(&Candidate<'s>) -> u64,
    rng: &mut impl Rng,
) -> Option<Candidate<'s>> {
    let first = weighted_random(candidates, None, &weight, rng)?;
    let Some(second) = weighted_random(candidates, Some(first), &weight, rng) else {
        return Some(candidates[first]);
    };
    let (first, second) = (candidates[first], candidates[second]);
    // Compares load / weight by cross-multiplying.
    let scaled_load =
        |a: &Candidate<'s>, b: &Candidate<'s>| u128::from(load(a)) * u128::from(weight(b));
    let second_is_lighter = scaled_load(&second, &first) < scaled_load(&first, &second);
    Some(if second_is_lighter { second } else { first })
}

/// Returns a random index by weight, skipping `except`; `None` if the remaining weights are all zero.
fn weighted_random<'s>(
    candidates: &[Candidate<'s>],
    except: Option<usize>,
    weight: impl Fn(&Candidate<'s>) -> u64,
    rng: &mut impl Rng,
) -> Option<usize> {
    let weights = || {
        let all = candidates.iter().map(&weight).enumerate();
        all.filter(|(index, _)| Some(*index) != except)
    };
    let total: u64 = weights().map(|(_, weight)| weight).sum();
    if total == 0 {
        return None;
    }
    let mut remaining = rng.random_range(0..total);
    let picked = weights().find(|(_, weight)| {
        let is_picked = remaining < *weight;
        remaining = remaining.saturating_sub(*weight);
        is_picked
    });
    picked.map(|(index, _)| index)
}

/// How an endpoint is reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EndpointAddress {
    Ip(IpAddr),
    /// At a hostname that must be resolved.
    Hostname(Arc<str>),
    /// The workload has no usable address or hostname.
    Unreachable,
}

/// Chooses the workload address for a connection to `original`. Prefers `original` itself, then an address of the same
/// IP family, then any other family that the service supports.
pub fn choose_address(
    workload: &Workload,
    service: Option<&Service>,
    original: IpAddr,
) -> EndpointAddress {
    if workload.addresses.contains(&original) {
        return EndpointAddress::Ip(original);
    }
    let is_accepted = |ip: &IpAddr| service.is_none_or(|service| service.ip_families.accepts(*ip));
    let accepted = workload.addresses.iter().copied().filter(is_accepted);
    let chosen = accepted.min_by_key(|address| address.is_ipv4() != original.is_ipv4());
    match chosen {
        Some(address) => EndpointAddress::Ip(address),
        None if !workload.hostname.is_empty() => {
            EndpointAddress::Hostname(workload.hostname.clone())
        }
        None => EndpointAddress::Unreachable,
    }
}

#[cfg(test)]
mod tests;
