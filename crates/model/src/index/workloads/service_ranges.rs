// SPDX-License-Identifier: Apache-2.0
//! The ranges from which Services get their cluster IPs.
//!
//! The node leads a Service's address to a pod before ztunnel has heard of that Service. With the ranges, ztunnel does not
//! take such an address for an outside host, and so sends no plaintext to a mesh pod.

use std::sync::Arc;

use ipnet::IpNet;
use kinds::Kind;

use crate::index::engine::Table;
use crate::index::state::{Change, Component, State};
use crate::input::kubernetes::pod::{Pod, Tunnel};

/// The ServiceCIDRs.
#[derive(Debug, Default)]
pub(crate) struct ServiceRanges {
    by_name: Table<Arc<str>, Vec<IpNet>>,
}

impl Component for ServiceRanges {
    const KINDS: &[Kind] = &[Kind::ServiceCIDR];

    fn apply(&mut self, change: &mut Change<'_>) {
        let after = change.object::<kinds::ServiceCIDR>().map(|object| {
            let texts = object.spec.iter().flat_map(|spec| &spec.cidrs).flatten();
            // The API server has validated them.
            texts.filter_map(|text| text.parse().ok()).collect()
        });
        self.by_name.set(&change.name.name, after, change.work);
    }
}

/// The field of the pod's Workload. With discovery selectors, ztunnel never hears of some Services.
pub(super) fn of_pod(state: &State, pod: &Pod) -> Vec<String> {
    let selectors = &state.settings.startup.config.discovery_selectors;
    if pod.tunnel != Tunnel::Captured || !selectors.is_empty() {
        return Vec::new();
    }
    let all = state.workloads.service_ranges.by_name.values().flatten();
    let ranges = IpNet::aggregate(&all.copied().collect());
    ranges.iter().map(IpNet::to_string).collect()
}
