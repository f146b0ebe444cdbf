// SPDX-License-Identifier: Apache-2.0
//! Load balancing: picks the endpoint for one attempt of a request.
//!
//! ```text
//! mesh: ready, reachable, not tried ─► pinned by the session ────────────────────────────────────────► endpoint
//!                                   └► not ejected ─► mesh: not failing, best locality ─► hash, load ─┘
//!                                                     (per the traffic policy, else the service)
//! ```
//!
//! If the default outlier detection has ejected all eligible endpoints, all are used, because none is known to be better.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use mesh::RemoteAccess;
use mesh::balance::{self, Candidate, PortRule, Upstream};
use mesh::failover::FailureDomain;
use mesh::hash::{self, Key};
use mesh::{Endpoint, EndpointHealth, NoEndpoint, PickContext, Service, Store, Workload};
use rand::{Rng, RngExt as _};

use super::load::EndpointLoads;
use crate::route::session::SessionPin;
use crate::traffic::locality::LocalityPolicy;
use crate::traffic::outlier::OutlierDetector;
use crate::traffic::slow_start::SlowStart;

/// The algorithm that chooses among equally preferred endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PickStrategy {
    /// Weighted power of two choices (P2C), by active requests relative to weight.
    #[default]
    LeastRequest,
    /// Weighted P2C by peak EWMA latency.
    PeakEwma,
    /// Weighted round robin, with this pick's sequence number.
    RoundRobin(u64),
    /// Weighted random, ignoring load.
    Random,
    /// Consistent hashing of this key.
    Hash(Key),
}

/// The service port to pick an endpoint for, and how.
#[derive(Debug, Clone, Copy)]
pub struct PickRequest<'a> {
    pub service: &'a Arc<Service>,
    pub port: u16,
    /// The endpoint that session persistence pins the client to.
    pub pin: Option<SessionPin>,
    pub strategy: PickStrategy,
    pub access: RemoteAccess,
}

/// The endpoint state and policy settings that a pick uses.
#[derive(Debug, Clone, Copy)]
pub struct BalancerView<'a> {
    /// Connect failures, endpoints already tried, and the current time.
    pub context: PickContext<'a>,
    pub outliers: &'a OutlierDetector,
    /// Active requests, latency and age per endpoint.
    pub loads: &'a EndpointLoads,
    /// The weight ramp for new endpoints.
    pub slow_start: SlowStart,
    /// Panic threshold: if a lower percentage of endpoints is healthy, all are used.
    pub min_health_percent: u32,
    /// Whether the circuit opens when outlier detection has ejected every endpoint. Otherwise all are used.
    pub fails_if_all_ejected: bool,
    /// The subset's workload uids; `None` means all endpoints.
    pub subset: Option<&'a BTreeSet<String>>,
    /// Locality settings; `None` uses the service's.
    pub locality: Option<&'a LocalityPolicy>,
}

/// Picks an endpoint, using the locality of `source`.
///
/// # Errors
/// The reason why no endpoint is available.
pub fn pick(
    store: &Store,
    source: &Workload,
    request: PickRequest<'_>,
    view: BalancerView<'_>,
    rng: &mut impl Rng,
) -> Result<Upstream, NoEndpoint> {
    let PickRequest { service, port, .. } = request;
    let (context, outliers) = (view.context, view.outliers);
    let rule = PortRule::Defined;
    let mut eligible =
        balance::eligible_endpoints(store, service, source, port, rule, context.tried)?;
    request.access.retain(&mut eligible, service, source)?;
    if let Some(subset) = view.subset {
        eligible.retain(|(workload, _)| subset.contains(&*workload.uid));
        if eligible.is_empty() {
            return Err(match context.tried {
                [] => NoEndpoint::Empty,
                _ => NoEndpoint::AllTried,
            });
        }
    }
    let is_ejected = |endpoint: &Endpoint| {
        outliers.is_ejected(endpoint, context.now)
            || context.health.is_ejected(endpoint, context.now)
    };
    if let Some(pin) = request.pin {
        let is_pinned = |candidate: &&Candidate<'_>| {
            let endpoint = balance::endpoint(candidate);
            let domain = || FailureDomain::of(candidate.0, source);
            pin.matches_endpoint(&endpoint)
                && !is_ejected(&endpoint)
                && !(context.health.domains).is_avoided(domain().as_ref(), context.now)
        };
        if let Some(pinned) = eligible.iter().find(is_pinned) {
            return Ok(balance::upstream(*pinned, service));
        }
    }
    let is_outlier = |candidate| outliers.is_ejected(&balance::endpoint(candidate), context.now);
    if view.fails_if_all_ejected && eligible.iter().all(is_outlier) {
        return Err(NoEndpoint::AllEjected);
    }
    let (usable, context) = filter_ejected(eligible, view);
    let usable = balance::fail_over(store, usable, source, context);
    let preferred = match view.locality {
        None => balance::preferred(usable, service, source, context),
        Some(locality) => {
            let sample = match request.strategy {
                PickStrategy::Hash(key) => key.uniform_u64(),
                _ => rng.random(),
            };
            locality.prefer(balance::without_ejected(usable, context), source, sample)?
        }
    };
    let chosen = choose(&preferred, request.strategy, view, rng);
    let chosen = chosen.ok_or(NoEndpoint::NoCapacity)?;
    Ok(balance::upstream(chosen, service))
}

/// Health state with no failures.
static ALL_HEALTHY: LazyLock<EndpointHealth> = LazyLock::new(EndpointHealth::default);

/// Removes ejected outliers. Below the panic threshold, returns all candidates and a context that ignores connect
/// failures.
fn filter_ejected<'s, 'o>(
    eligible: Vec<Candidate<'s>>,
    view: BalancerView<'o>,
) -> (Vec<Candidate<'s>>, PickContext<'o>) {
    let (context, outliers) = (view.context, view.outliers);
    let is_usable = |candidate: &&Candidate<'_>| {
        let endpoint = balance::endpoint(candidate);
        candidate.0.capacity > 0 && !outliers.is_ejected(&endpoint, context.now)
    };
    let none_ejected = outliers.ejected(context.now).next().is_none();
    if none_ejected && (view.min_health_percent == 0 || context.health.all_healthy()) {
        return (eligible, context);
    }
    let usable: Vec<_> = eligible.iter().filter(is_usable).copied().collect();
    if view.min_health_percent > 0 {
        let connects = |candidate: &&Candidate<'_>| {
            !context
                .health
                .is_ejected(&balance::endpoint(candidate), context.now)
        };
        let healthy = usable.iter().filter(connects).count() as u64;
        if healthy * 100 < eligible.len() as u64 * u64::from(view.min_health_percent) {
            // Panic mode ignores connect failures too.
            let context = PickContext {
                health: &ALL_HEALTHY,
                ..context
            };
            return (eligible, context);
        }
    }
    (if usable.is_empty() { eligible } else { usable }, context)
}

fn choose<'s>(
    candidates: &[Candidate<'s>],
    strategy: PickStrategy,
    view: BalancerView<'_>,
    rng: &mut impl Rng,
) -> Option<Candidate<'s>> {
    let (context, loads, slow_start) = (view.context, view.loads, view.slow_start);
    let weight = |candidate: &Candidate<'_>| {
        let age = match slow_start.window.is_zero() {
            true => None,
            false => loads.age(&balance::endpoint(candidate), context.now),
        };
        u64::from(candidate.0.capacity) * u64::from(slow_start.percent(age))
    };
    match strategy {
        PickStrategy::LeastRequest => {
            let load =
                |candidate: &Candidate<'_>| u64::from(loads.active(&balance::endpoint(candidate)));
            balance::pick_p2c(candidates, weight, load, rng)
        }
        PickStrategy::PeakEwma => {
            let load =
                |candidate: &Candidate<'_>| loads.cost(&balance::endpoint(candidate), context.now);
            balance::pick_p2c(candidates, weight, load, rng)
        }
        PickStrategy::RoundRobin(sequence) => {
            let weights = candidates.iter().map(weight);
            candidates
                .get(round_robin_index(sequence, weights)?)
                .copied()
        }
        PickStrategy::Random => balance::pick_p2c(candidates, weight, |_| 0, rng),
        PickStrategy::Hash(key) => {
            let endpoints: Vec<_> = candidates.iter().map(balance::endpoint).collect();
            let weights = candidates.iter().map(weight);
            let index = hash::choose(key, endpoints.iter().zip(weights))?;
            candidates.get(index).copied()
        }
    }
}

/// Returns the index for a round-robin sequence number. Steps of the golden ratio over the cumulative weights spread
/// evenly for any number of endpoints.
fn round_robin_index(sequence: u64, weights: impl Iterator<Item = u64> + Clone) -> Option<usize> {
    let total: u64 = weights.clone().sum();
    // The fractional part of the sequence number times the ratio, in 64-bit fixed point.
    let fraction = sequence.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let mut sample = ((u128::from(fraction) * u128::from(total)) >> 64) as u64;
    for (index, weight) in weights.enumerate() {
        if sample < weight {
            return Some(index);
        }
        sample -= weight;
    }
    None
}

#[cfg(test)]
mod tests;
