// SPDX-License-Identifier: Apache-2.0
//! Waypoint bypass prevention: finds the waypoints that a workload requires, and derives the policy that allows only them.

use std::sync::Arc;

use kinds::Kind;

use crate::index::derived::{Derived, Resource};
use crate::index::engine::{Derivation, Links, Work};
use crate::index::state::{Component, State};
use crate::index::workloads::binding::waypoints_of_backend;
use crate::input::kubernetes::service::Service;
use crate::input::waypoint::Bypass;
use crate::object::{Labels, NamespacedName};
use crate::output::xds::bypass;

/// The pods and WorkloadEntries that require each set of waypoints.
#[derive(Debug, Default)]
pub(crate) struct RequiredWaypoints {
    workloads: Links<Arc<[NamespacedName]>, (Kind, NamespacedName)>,
}

impl RequiredWaypoints {
    pub(crate) fn set(
        &mut self,
        kind: Kind,
        name: &NamespacedName,
        waypoints: Option<Arc<[NamespacedName]>>,
        work: &mut Work,
    ) {
        if let Some(waypoints) = &waypoints {
            work.ensure(BypassPolicy(waypoints.clone()));
        }
        self.workloads.set(&(kind, name.clone()), waypoints, work);
    }
}

impl Component for RequiredWaypoints {}

/// The only waypoints that may send traffic to a workload. `None` if bypass is allowed or it has no waypoint.
///
/// They include unusable ones, so traffic that requires a missing waypoint is denied.
pub(crate) fn required_waypoints<'s>(
    state: &State,
    name: &NamespacedName,
    labels: &Labels,
    own_setting: Option<Bypass>,
    services: impl Iterator<Item = (&'s NamespacedName, &'s Service)> + Clone,
) -> Option<Arc<[NamespacedName]>> {
    let namespaces = &state.workloads.namespaces;
    let setting = Bypass::for_pod(
        own_setting,
        services.clone().map(|(_, service)| service.bypass),
        namespaces.get(&name.namespace).bypass,
        namespaces.mesh_bypass(),
    );
    if setting == Bypass::Allowed {
        return None;
    }

    let waypoints = waypoints_of_backend(state, name, labels, services);
    (!waypoints.is_empty()).then(|| waypoints.into_iter().collect())
}

/// The policy that denies all sources but these waypoints. It exists while a workload requires them.
#[derive(Debug, PartialEq, Eq, Hash)]
struct BypassPolicy(Arc<[NamespacedName]>);

impl Derivation for BypassPolicy {
    type Stored = ();

    fn derive(&self, state: &State) -> Option<Derived> {
        if !state
            .policy
            .required_waypoints
            .workloads
            .contains_key(&self.0)
        {
            return None;
        }

        let name = bypass::name(state.root_namespace(), &self.0);
        let accounts = self
            .0
            .iter()
            .flat_map(|waypoint| state.workloads.pods.gateway_accounts(waypoint));

        // A linked cluster's waypoint with the Gateway's identity sends here directly, also while this one has no pod.
        let linked = self.0.iter().filter(|_| state.is_multi_cluster());
        let accounts = accounts.chain(linked.filter_map(|waypoint| {
            let gateway = state.workloads.gateways.get(waypoint)?;
            Some((&*waypoint.namespace, &*gateway.service_account))
        }));
        let authorization = bypass::authorization(state.mesh(), &name, &accounts.collect());
        Some(Derived::from_resources([Resource::authorization(
            &name,
            &authorization,
        )]))
    }
}
