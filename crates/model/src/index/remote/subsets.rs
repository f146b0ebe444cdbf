// SPDX-License-Identifier: Apache-2.0
//! The endpoints of other clusters in a DestinationRule's subset, and the topology labels that every endpoint has.

use std::borrow::Cow;

use super::derive::remote_members;
use super::exports::Endpoint;
use super::gateways::Entrances;
use crate::index::state::State;
use crate::object::{Labels, NamespacedName, selects};
use crate::wellknown;

/// The labels that an endpoint of this cluster and network must have itself.
pub(crate) fn without_topology<'l>(
    subset: &'l Labels,
    cluster: &str,
    network: &str,
) -> Cow<'l, Labels> {
    let mut rest = Cow::Borrowed(subset);
    for (key, own) in [(wellknown::CLUSTER, cluster), (wellknown::NETWORK, network)] {
        if subset.get(key).is_some_and(|wanted| wanted == own) {
            rest.to_mut().remove(key);
        }
    }
    rest
}

/// The UIDs of a service's remote workloads that have these labels. `key` names the service's resource.
pub(crate) fn remote_subset(
    state: &State,
    name: &NamespacedName,
    key: &str,
    labels: &Labels,
) -> Vec<String> {
    let mut uids = Vec::new();
    for member in remote_members(state, name) {
        let labels = without_topology(labels, member.cluster.id, &member.cluster.topology.network);
        let matches = |endpoint: &&Endpoint| selects(&labels, &endpoint.labels);
        if member.cluster.is_flat {
            let endpoints = member.endpoints().filter(|endpoint| !endpoint.has_sidecar);
            uids.extend(
                endpoints
                    .filter(matches)
                    .map(|endpoint| endpoint.workload.uid.clone()),
            );
            continue;
        }

        // If the gateway or a waypoint behind it picks any endpoint, the cluster counts only if all of them match.
        let entrances = Entrances::to(state, member.cluster);
        let passes_waypoint = !member.service.waypoints.is_empty()
            && !state.settings.startup.installation.single_waypoint;
        let is_picked_there = passes_waypoint || !entrances.select_endpoints;
        if is_picked_there && !member.serving().all(|endpoint| matches(&endpoint)) {
            continue;
        }

        if entrances.select_endpoints {
            let endpoints = member.behind_gateway().filter(matches);
            uids.extend(endpoints.flat_map(|endpoint| entrances.uids(&endpoint.workload.uid)));
        } else {
            uids.extend(
                entrances
                    .split_horizon(state, key, member)
                    .into_iter()
                    .map(|workload| workload.uid),
            );
        }
    }
    uids
}
