// SPDX-License-Identifier: Apache-2.0
//! The waypoints of a remote cluster's mesh pods. A call to such a pod's address passes the waypoint in that cluster, which has the
//! pod's policies.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use proto::workload as wire;
use wire::gateway_address::Destination;

use crate::index::derived::{Derived, Resource};
use crate::index::engine::Derivation;
use crate::index::state::State;
use crate::index::workloads::binding::{bind_workload, instance_of, requested_gateways};
use crate::input::waypoint::WaypointChoice;
use crate::input::waypoint::binding::HBONE_PORT;
use crate::object::{Labels, NamespacedName};
use crate::output::xds::workload;

/// A generated service whose endpoints are the pods of a remote waypoint. It exists while a pod has that waypoint.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct WaypointService {
    pub(super) cluster: Arc<str>,
    pub(super) gateway: NamespacedName,
}

impl WaypointService {
    /// No Service or ServiceEntry can have a host with an `@`.
    fn hostname(&self) -> String {
        format!("{}@{}", self.gateway.name, self.cluster)
    }

    fn key(&self) -> String {
        workload::host_key(&self.gateway.namespace, &self.hostname())
    }

    fn ports() -> Vec<wire::Port> {
        vec![wire::Port {
            service_port: HBONE_PORT.into(),
            target_port: HBONE_PORT.into(),
            app_protocol: 0,
        }]
    }

    pub(super) fn address(&self) -> wire::GatewayAddress {
        wire::GatewayAddress {
            destination: Some(Destination::Hostname(wire::NamespacedHostname {
                namespace: self.gateway.namespace.to_string(),
                hostname: self.hostname(),
            })),
            hbone_mtls_port: HBONE_PORT.into(),
        }
    }

    pub(super) fn add_endpoint(&self, pod: &mut wire::Workload) {
        let ports = Self::ports();
        pod.services.insert(self.key(), wire::PortList { ports });
    }
}

impl Derivation for WaypointService {
    type Stored = ();

    fn derive(&self, state: &State) -> Option<Derived> {
        if !state.remote.clusters.mesh_pods().has_user_of(self) {
            return None;
        }
        let service = wire::Service {
            name: self.gateway.name.to_string(),
            namespace: self.gateway.namespace.to_string(),
            hostname: self.hostname(),
            ports: Self::ports(),
            ..wire::Service::default()
        };
        Some(Derived::from_resources([Resource::service(
            &self.key(),
            service,
        )]))
    }
}

/// What each label of a namespace's pods has been resolved to. The reducer does not keep those pods, so it must list them again when
/// a Namespace or a Gateway changes their waypoint.
#[derive(Debug, Default)]
pub(super) struct WorkloadWaypoints(HashMap<(Arc<str>, WaypointChoice), Option<NamespacedName>>);

impl WorkloadWaypoints {
    pub(super) fn resolve(
        &mut self,
        state: &State,
        pod: &NamespacedName,
        labels: &Labels,
    ) -> Option<NamespacedName> {
        if instance_of(state, labels, pod).is_some() {
            return None;
        }
        // An outdated result stays, so that the earlier pods with this label are listed again too.
        let choice = WaypointChoice::parse(labels);
        let gateway = gateway_of(state, &choice, pod);
        self.0
            .entry((pod.namespace.clone(), choice))
            .or_insert_with(|| gateway.clone());
        gateway
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Forgets the results that have changed, and returns their namespaces.
    pub(super) fn take_outdated(&mut self, state: &State) -> BTreeSet<Arc<str>> {
        let outdated = self.0.extract_if(|(namespace, choice), gateway| {
            gateway_of(state, choice, &NamespacedName::new(namespace.clone(), "")) != *gateway
        });
        outdated.map(|((namespace, _), _)| namespace).collect()
    }
}

/// The Gateway to which the pod's own cluster sends its traffic. One that does not serve the pod refuses that.
fn gateway_of(
    state: &State,
    choice: &WaypointChoice,
    pod: &NamespacedName,
) -> Option<NamespacedName> {
    let binding = bind_workload(state, choice, pod);
    binding.address()?;
    requested_gateways(&binding).next().cloned()
}
