// SPDX-License-Identifier: Apache-2.0

//! The agent's metrics, with Cilium's names. Gauges are computed at each scrape.

use std::collections::BTreeMap;
use std::sync::Arc;

use ipam_core::Family;
use ops::metrics::Metrics;
use parking_lot::Mutex;

use super::state::{Problems, State};

const EVENTS: &str = "cilium_ipam_events_total";
const CAPACITY: &str = "cilium_ipam_capacity";
const ADDRESSES: &str = "cilium_ip_addresses";
const AVAILABLE: &str = "cilium_ipam_multipool_available_ips";
const USED: &str = "cilium_ipam_multipool_used_ips";
const NEEDED: &str = "cilium_ipam_multipool_needed_ips";
const BLOCKS: &str = "cilium_ipam_multipool_allocated_blocks";
const FAILURES: &str = "culvert_ipam_allocation_failures_total";
const PROBLEMS: &str = "culvert_ipam_agent_problems";

/// The values by name and labels.
type Gauges = BTreeMap<(&'static str, Vec<(&'static str, String)>), u64>;

pub(super) fn count_event(action: &'static str, family: Family) {
    metrics::counter!(EVENTS, "action" => action, "family" => family.as_str()).increment(1);
}

pub(super) fn count_failure() {
    metrics::counter!(FAILURES).increment(1);
}

pub(super) fn export_problems(registry: &Metrics, problems: Problems) {
    registry.describe(
        PROBLEMS,
        "Problems that the agent's /healthz currently lists.",
    );
    registry.before_scrape(move || metrics::gauge!(PROBLEMS).set(problems.count() as f64));
}

pub(super) fn export_allocations(registry: &Metrics, state: Arc<State>) {
    registry.describe(EVENTS, "Addresses that were allocated or released.");
    registry.describe(CAPACITY, "Addresses that the node has, in use or free.");
    registry.describe(ADDRESSES, "Addresses in use.");
    registry.describe(AVAILABLE, "Free addresses of a pool on this node.");
    registry.describe(USED, "Addresses of a pool in use on this node.");
    registry.describe(NEEDED, "Addresses of a pool that this node requests.");
    registry.describe(BLOCKS, "Blocks of a pool that this node has.");
    registry.describe(FAILURES, "Requests for an address that failed.");
    metrics::counter!(FAILURES).increment(0);
    let (target, previous) = (registry.clone(), Mutex::new(Gauges::new()));
    registry.before_scrape(move || {
        let (current, mut previous) = (gauges(&state), previous.lock());
        // A pool that the node no longer uses must not keep its last values.
        let vanished = previous
            .keys()
            .filter(|key| !current.contains_key(*key))
            .map(|key| (key, &0));
        for ((name, labels), value) in vanished.chain(&current) {
            let labels: Vec<_> = labels
                .iter()
                .map(|(name, value)| (*name, value.as_str()))
                .collect();
            target.gauge(name, &labels).set(*value as f64);
        }
        *previous = current;
    });
}

fn gauges(state: &State) -> Gauges {
    let mut gauges = Gauges::new();
    for usage in state.read(|allocator| allocator.usage()) {
        let family = ("family", usage.family.as_str().to_owned());
        let cidr = usage
            .blocks
            .first()
            .filter(|_| state.settings.has_one_range());
        let cidr = ("cidr", cidr.map(ToString::to_string).unwrap_or_default());
        let mut add = |name, labels, value| {
            let sum = gauges.entry((name, labels)).or_default();
            *sum = sum.saturating_add(value);
        };
        add(CAPACITY, vec![family.clone(), cidr], usage.capacity);
        add(ADDRESSES, vec![family.clone()], usage.used);
        let per_pool = [
            (AVAILABLE, usage.available),
            (USED, usage.used),
            (NEEDED, usage.needed),
            (BLOCKS, usage.blocks.len() as u64),
        ];
        for (name, value) in per_pool
            .into_iter()
            .filter(|_| state.settings.mode.has_demand())
        {
            add(
                name,
                vec![("pool", usage.pool.clone()), family.clone()],
                value,
            );
        }
    }
    gauges
}
