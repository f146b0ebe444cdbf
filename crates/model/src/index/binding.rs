// SPDX-License-Identifier: Apache-2.0
//! Binds services and workloads to their waypoints, recording each Gateway looked up as a dependency.

use super::Index;
use crate::input::istio::mesh_config::Visibility;
use crate::input::kubernetes::namespace::Namespace;
use crate::input::kubernetes::service::ServiceWaypoint;
use crate::input::waypoint::binding::{BindTarget, Binding, DestinationKind, GatewayWithClass};
use crate::input::waypoint::{WaypointChoice, binding};
use crate::object::{Labels, NamespacedName};
use crate::wellknown;

impl Index {
    /// Binds a service to its waypoint and its canary waypoint.
    pub(super) fn bind_service(
        &self,
        config: &ServiceWaypoint,
        object: &NamespacedName,
        visibility: Visibility,
        gateways: &mut Vec<NamespacedName>,
    ) -> Binding {
        let ServiceWaypoint::Labels { choice, canary } = config else {
            return Binding::Unbound;
        };
        let kind = DestinationKind::Service;
        let binding = self.bind(choice, object, kind, visibility, gateways);
        let inherited = self.namespace_of(object).and_then(|n| n.canary.as_ref());
        let Some(requested) = binding::canary((choice, canary.as_ref()), inherited) else {
            return binding;
        };
        let gateway = requested.gateway(&object.namespace);
        let resolved = self.lookup_gateway(&gateway);
        gateways.push(gateway);
        let target = BindTarget {
            namespace: &object.namespace,
            labels: &self.namespace_labels(&object.namespace),
            kind,
            visibility,
        };
        binding::add_canary(binding, requested, resolved, target, self.network())
    }

    pub(super) fn bind_workload(
        &self,
        choice: &WaypointChoice,
        object: &NamespacedName,
        gateways: &mut Vec<NamespacedName>,
    ) -> Binding {
        let kind = DestinationKind::Workload;
        self.bind(choice, object, kind, Visibility::Public, gateways)
    }

    fn bind(
        &self,
        choice: &WaypointChoice,
        object: &NamespacedName,
        kind: DestinationKind,
        visibility: Visibility,
        gateways: &mut Vec<NamespacedName>,
    ) -> Binding {
        let default = WaypointChoice::Unset;
        let inherited = self.namespace_of(object).map_or(&default, |n| &n.waypoint);
        let Some(requested) = binding::requested_waypoint(choice, inherited, &object.namespace)
        else {
            return Binding::Unbound;
        };
        gateways.push(requested.gateway.clone());
        let resolved = self.lookup_gateway(&requested.gateway);
        let target = BindTarget {
            namespace: &object.namespace,
            labels: &self.namespace_labels(&object.namespace),
            kind,
            visibility,
        };
        binding::bind(requested, resolved, target, self.network())
    }

    /// The Gateway that a workload with these labels is an instance of, if any.
    pub(super) fn instance_of(
        &self,
        labels: &Labels,
        object: &NamespacedName,
        gateways: &mut Vec<NamespacedName>,
    ) -> Option<GatewayWithClass<'_>> {
        let gateway = labels.get(wellknown::GATEWAY_NAME)?;
        let gateway = NamespacedName::new(object.namespace.clone(), gateway.as_str());
        gateways.push(gateway.clone());
        self.lookup_gateway(&gateway)
    }

    fn lookup_gateway(&self, name: &NamespacedName) -> Option<GatewayWithClass<'_>> {
        self.store
            .gateway(name)
            .map(|(gateway, class)| GatewayWithClass { gateway, class })
    }

    fn namespace_of(&self, object: &NamespacedName) -> Option<&Namespace> {
        let ns = self.store.objects_in(&object.namespace)?;
        Some(&ns.namespace)
    }
}
