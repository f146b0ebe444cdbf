// SPDX-License-Identifier: Apache-2.0
//! NetworkPolicy at a proxy: a cache of verdicts, so that a connection's cost does not grow with the number of
//! policies, and the counter of denials.

use std::cell::RefCell;
use std::net::IpAddr;
use std::sync::Arc;

use foldhash::HashMap;
use mesh::{Store, Workload};
use network_policy::{Denial, Direction, Endpoint, Flow, Pod, Protocol, Verdict};
use ops::metrics::Metrics;
use spiffe::SpiffeId;

const DENIALS: &str = "culvert_network_policy_denials_total";

/// For each thread. A full cache is emptied.
const MAX_VERDICTS: usize = 4096;

thread_local! {
    static VERDICTS: RefCell<HashMap<Key, Cached>> = RefCell::default();
}

#[derive(PartialEq, Eq, Hash)]
struct Key {
    /// A pod whose labels change gets another allocation.
    ends: [(IpAddr, Option<*const Pod>, bool); 2],
    protocol: Protocol,
    port: u16,
    direction: Direction,
    generation: u64,
}

struct Cached {
    /// Keeps the key's pointers from being reused.
    _flow: Flow,
    result: Result<(), Arc<Denial>>,
}

pub fn describe_metrics(metrics: &Metrics) {
    metrics.describe(DENIALS, "Connections, requests and flows that NetworkPolicies denied, by the first policy that isolates the pod");
}

pub fn count_denial(denial: &Denial) {
    let policy = denial.policies.first().cloned().unwrap_or_default();
    metrics::counter!(DENIALS, "direction" => denial.direction.as_str(), "policy" => policy)
        .increment(1);
}

/// The source of a connection. `None` if the address is unknown, or is still that of an earlier pod with another identity.
pub fn known_source(
    store: &Store,
    network: &str,
    ip: IpAddr,
    identity: Option<&SpiffeId>,
) -> Option<Endpoint> {
    let workload = store.workload_by_ip(network, ip.to_canonical())?;
    let is_sender = identity
        .is_none_or(|identity| *identity == workload.identity || workload.relays_for(identity));
    is_sender.then(|| workload.policy_endpoint(ip))
}

/// A pod's address as a client would have dialled it. A waypoint may have connected to one of the other family, which no `ipBlock`
/// for the client's has.
pub fn in_family_of(client: IpAddr, pod: &Workload, address: IpAddr) -> IpAddr {
    let is_same = |ip: &IpAddr| ip.is_ipv4() == client.to_canonical().is_ipv4();
    let mut candidates = std::iter::once(address).chain(pod.addresses.iter().copied());
    candidates.find(is_same).unwrap_or(address)
}

/// Updates the labels in an open flow. A pod that is no longer known keeps its last ones, so that it can finish its work.
pub fn refresh(store: &Store, network: &str, flow: &mut Flow) {
    for end in [&mut flow.source, &mut flow.destination] {
        if let Some(workload) = store.workload_by_ip(network, end.ip) {
            *end = workload.policy_endpoint(end.ip);
        }
    }
}

/// Decides a flow in each of these directions.
///
/// # Errors
/// The first denial.
pub fn check(store: &Store, flow: &Flow, directions: &[Direction]) -> Result<(), Arc<Denial>> {
    let policies = store.network_policies();
    directions.iter().try_for_each(|&direction| {
        let key = Key {
            ends: [&flow.source, &flow.destination]
                .map(|end| (end.ip, end.pod.as_ref().map(Arc::as_ptr), end.is_in_mesh)),
            protocol: flow.protocol,
            port: flow.port,
            direction,
            generation: policies.generation(),
        };
        let evaluate = || Cached {
            _flow: flow.clone(),
            result: match policies.evaluate(flow, direction) {
                Verdict::Denied(denial) => Err(Arc::new(denial)),
                Verdict::NotIsolated | Verdict::Allowed(_) => Ok(()),
            },
        };
        VERDICTS.with_borrow_mut(|verdicts| {
            if verdicts.len() >= MAX_VERDICTS {
                verdicts.clear();
            }
            verdicts.entry(key).or_insert_with(evaluate).result.clone()
        })
    })
}
