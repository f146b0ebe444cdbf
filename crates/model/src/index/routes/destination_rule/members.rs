// SPDX-License-Identifier: Apache-2.0
//! The workloads of a subset.

use super::DestinationPort;
use crate::index::remote::entries::shared_name;
use crate::index::remote::subsets::{remote_subset, without_topology};
use crate::index::state::State;
use crate::object::{Labels, selects};
use crate::output::xds::workload::{self, EndpointSource};

/// The UIDs of the host's workloads that have these labels.
pub(super) fn of_subset(
    state: &State,
    destination: DestinationPort<'_>,
    subset: &Labels,
) -> Vec<String> {
    let workloads = &state.workloads;
    let mesh = state.mesh();
    let service_name = destination.service_name(state);
    let mut uids = service_name.as_ref().map_or_else(Vec::new, |name| {
        remote_subset(state, name, &workload::service_key(mesh, name), subset)
    });
    let matches = |labels: &Labels, network: Option<&str>| {
        let network = network.unwrap_or(state.network());
        selects(&without_topology(subset, &mesh.cluster_id, network), labels)
    };

    let selector =
        if let Some(service) = service_name.and_then(|name| workloads.services.get(&name)) {
            &service.selector
        } else if let Some((name, entry)) = workloads
            .entries
            .claimants_in(destination.host, destination.namespace)
            .next()
        {
            let key = workload::host_key(destination.namespace, destination.host);
            uids.extend(remote_subset(state, &shared_name(name), &key, subset));

            // Inline endpoints match by their own labels.
            for endpoint in entry
                .endpoints
                .iter()
                .filter(|endpoint| matches(&endpoint.labels, endpoint.network.as_deref()))
            {
                uids.push(workload::endpoint_uid(
                    mesh,
                    EndpointSource::ServiceEntry(name),
                    &endpoint.address,
                ));
            }

            &entry.selector
        } else {
            return uids;
        };
    if selector.is_empty() {
        return uids;
    }

    // With the subset's labels in the selector, a small subset of a large service is found quickly.
    let mut narrowed = without_topology(subset, &mesh.cluster_id, state.network()).into_owned();
    narrowed.extend(selector.clone());

    // Only the labels of pods are read, so a change of their readiness derives no route.
    for (name, labels) in workloads
        .pods
        .labels()
        .selected(destination.namespace, &narrowed)
    {
        if matches(labels, None) {
            uids.push(workload::pod_uid(mesh, name));
        }
    }

    for (name, entry) in workloads
        .workload_entries
        .selected(destination.namespace, selector)
    {
        if matches(&entry.endpoint.labels, entry.endpoint.network.as_deref()) {
            uids.push(workload::endpoint_uid(
                mesh,
                EndpointSource::WorkloadEntry(name),
                &entry.endpoint.address,
            ));
        }
    }
    uids.sort_unstable();
    uids
}
