// SPDX-License-Identifier: Apache-2.0
//! The waypoints of a remote cluster's mesh pods. The reducer does not keep those pods, so it must list them again when a Namespace
//! or a Gateway changes their waypoint.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use proto::workload::GatewayAddress;

use crate::index::state::State;
use crate::index::workloads::binding::{bind_workload, instance_of};
use crate::input::waypoint::WaypointChoice;
use crate::object::{Labels, NamespacedName};

/// What each label of a namespace's pods has been resolved to.
#[derive(Debug, Default)]
pub(super) struct WorkloadWaypoints(HashMap<(Arc<str>, WaypointChoice), Option<GatewayAddress>>);

impl WorkloadWaypoints {
    pub(super) fn resolve(
        &mut self,
        state: &State,
        pod: &NamespacedName,
        labels: &Labels,
    ) -> Option<GatewayAddress> {
        if instance_of(state, labels, pod).is_some() {
            return None;
        }
        // An outdated result stays, so that the earlier pods with this label are listed again too.
        let choice = WaypointChoice::parse(labels);
        let address = bind_workload(state, &choice, pod).address();
        self.0
            .entry((pod.namespace.clone(), choice))
            .or_insert_with(|| address.clone());
        address
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Forgets the results that have changed, and returns their namespaces.
    pub(super) fn take_outdated(&mut self, state: &State) -> BTreeSet<Arc<str>> {
        let outdated = self.0.extract_if(|(namespace, choice), address| {
            bind_workload(state, choice, &NamespacedName::new(namespace.clone(), "")).address()
                != *address
        });
        outdated.map(|((namespace, _), _)| namespace).collect()
    }
}
