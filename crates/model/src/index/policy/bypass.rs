// SPDX-License-Identifier: Apache-2.0
//! Waypoint bypass prevention: finds the waypoints that a pod requires, and derives the policy that allows only them.

use std::sync::Arc;

use crate::index::derived::{Derived, Resource};
use crate::index::engine::{Derivation, Links, Work};
use crate::index::state::{Component, State};
use crate::index::workloads::binding::waypoints_of;
use crate::index::workloads::pod::BackedService;
use crate::input::kubernetes::pod::Pod;
use crate::input::waypoint::Bypass;
use crate::object::NamespacedName;
use crate::output::xds::bypass;

/// The pods that require each set of waypoints.
#[derive(Debug, Default)]
pub(crate) struct RequiredWaypoints {
    pods: Links<Arc<[NamespacedName]>, NamespacedName>,
}

impl RequiredWaypoints {
    pub(crate) fn set(
        &mut self,
        pod: &NamespacedName,
        waypoints: Option<Arc<[NamespacedName]>>,
        work: &mut Work,
    ) {
        if let Some(waypoints) = &waypoints {
            work.ensure(BypassPolicy(waypoints.clone()));
        }
        self.pods.set(pod, waypoints, work);
    }
}

impl Component for RequiredWaypoints {}

/// The only waypoints that may send traffic to a pod. `None` if bypass is allowed or the pod has no waypoint.
///
/// They include unusable ones, so traffic that requires a missing waypoint is denied.
pub(crate) fn required_waypoints(
    state: &State,
    name: &NamespacedName,
    pod: &Pod,
    services: &[BackedService<'_>],
) -> Option<Arc<[NamespacedName]>> {
    let namespaces = &state.workloads.namespaces;
    let setting = Bypass::for_pod(
        pod.bypass,
        services.iter().map(|backed| backed.service.bypass),
        namespaces.get(&name.namespace).bypass,
        namespaces.mesh_bypass(),
    );
    if setting == Bypass::Allowed {
        return None;
    }

    let waypoints = waypoints_of(state, name, pod);
    (!waypoints.is_empty()).then(|| waypoints.into_iter().collect())
}

/// The policy that denies all sources but these waypoints. It exists while a pod requires them.
#[derive(Debug, PartialEq, Eq, Hash)]
struct BypassPolicy(Arc<[NamespacedName]>);

impl Derivation for BypassPolicy {
    type Stored = ();

    fn derive(&self, state: &State) -> Option<Derived> {
        if !state.policy.required_waypoints.pods.contains_key(&self.0) {
            return None;
        }

        let name = bypass::name(state.root_namespace(), &self.0);
        let accounts = self
            .0
            .iter()
            .flat_map(|waypoint| state.workloads.pods.gateway_accounts(waypoint));
        let authorization = bypass::authorization(state.mesh(), &name, &accounts.collect());
        Some(Derived::from_resources([Resource::authorization(
            &name,
            &authorization,
        )]))
    }
}
