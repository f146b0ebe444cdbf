// SPDX-License-Identifier: Apache-2.0
//! Gateways and GatewayClasses, as far as waypoints and network gateways need them.

use std::sync::Arc;

use kinds::Kind;

use super::networks::NetworkResources;
use crate::finding::Code;
use crate::index::engine::{Links, Table};
use crate::index::findings::{Findings, add_finding};
use crate::index::policy::proxy_settings::ProxySettings;
use crate::index::state::{Change, Component, State};
use crate::input::gateway_api::gateway::{self, Class, Gateway, Readiness};
use crate::input::gateway_api::names::label_value;
use crate::input::gateway_api::network_gateway::{GatewayRole, NetworkGateway};
use crate::input::waypoint::binding::GatewayWithClass;
use crate::object::{NamespacedName, Problem};
use crate::wellknown;

/// The Gateways of all classes, and their classes.
#[derive(Debug, Default)]
pub(crate) struct Gateways {
    objects: Table<NamespacedName, Gateway>,
    classes: Table<Arc<str>, Class>,
    by_class: Links<String, NamespacedName>,
    /// The names that are too long for a label, by the value that their pods have instead.
    long_names: Table<NamespacedName, NamespacedName>,
    // All workloads of a network read its gateways, so these are apart from the other fields.
    network_gateways: Table<NamespacedName, NetworkGateway>,
    by_network: Links<String, NamespacedName>,
}

impl Gateways {
    pub(crate) fn get(&self, name: &NamespacedName) -> Option<&Gateway> {
        self.objects.get(name)
    }

    pub(crate) fn objects(&self) -> &Table<NamespacedName, Gateway> {
        &self.objects
    }

    pub(crate) fn with_class(&self, name: &NamespacedName) -> Option<GatewayWithClass<'_>> {
        let gateway = self.get(name)?;
        Some(GatewayWithClass {
            gateway,
            class: self.classes.get(gateway.class.as_str()),
        })
    }

    /// The Gateway whose pods have this value as their Gateway's name.
    pub(crate) fn of_label(&self, label: &NamespacedName) -> Option<GatewayWithClass<'_>> {
        self.with_class(label)
            .or_else(|| self.with_class(self.long_names.get(label)?))
    }

    pub(crate) fn of_class(&self, class: &str) -> impl Iterator<Item = &NamespacedName> {
        self.by_class.get(class)
    }

    /// The Gateways of a class are served even if the GatewayClass object is missing.
    pub(crate) fn knows_class(&self, class: &str) -> bool {
        self.classes.contains_key(class) || self.by_class.contains_key(class)
    }

    /// The network gateways of a network, by name.
    pub(crate) fn of_network(
        &self,
        network: &str,
    ) -> impl Iterator<Item = (&NamespacedName, &NetworkGateway)> {
        self.by_network
            .get(network)
            .filter_map(|name| self.network_gateways.get_key_value(name))
    }

    /// A Gateway that has an address, or another product's class, belongs to another controller and is not reported.
    fn unsupported_class(&self, state: &State, gateway: &Gateway) -> Option<String> {
        let class = gateway.class.as_str();
        let waypoint = wellknown::WAYPOINT_CLASS;
        if gateway.readiness == Readiness::Ready
            || [waypoint, wellknown::GATEWAY_CLASS, wellknown::REMOTE_CLASS].contains(&class)
        {
            return None;
        }
        if class == wellknown::EAST_WEST_CLASS {
            return (!state.is_multi_cluster()).then(|| format!(
                "class {class:?} is not served: set AMBIENT_ENABLE_MULTI_NETWORK=true (chart: multiCluster.enabled)"
            ));
        }

        let is_hbone = gateway
            .listeners
            .iter()
            .any(|listener| listener.protocol == "HBONE");
        let is_misspelt =
            !self.classes.contains_key(class) && (is_hbone || class.starts_with("istio"));
        is_misspelt.then(|| {
            format!("there is no GatewayClass {class:?}; a waypoint has the class {waypoint}")
        })
    }
}

impl Component for Gateways {
    const KINDS: &[Kind] = &[Kind::Gateway, Kind::GatewayClass];

    fn apply(&mut self, change: &mut Change<'_>) {
        let name = change.name;
        if change.kind == Kind::GatewayClass {
            let after = change.parse(gateway::parse_class);
            return self.classes.set(&name.name, after, change.work);
        }
        let mut after = change.parse(gateway::parse);
        if let Some(gateway) = &mut after
            && GatewayRole::from_class(&gateway.class).is_some()
            && let Err(reason) = change
                .settings
                .consent()
                .check_network_gateway(&name.namespace)
        {
            gateway.network_gateway = None;
            change
                .problems
                .push(Problem::new("metadata.namespace", reason));
        }
        let work = &mut *change.work;

        let network_gateway = after
            .as_ref()
            .and_then(|gateway| gateway.network_gateway.clone());
        let network = network_gateway
            .as_ref()
            .map(|gateway| gateway.network.clone());
        if let Some(network) = &network {
            work.ensure(NetworkResources(network.clone()));
        }
        self.by_network.set(name, network, work);
        self.network_gateways.set(name, network_gateway, work);

        self.by_class.set(
            name,
            after.as_ref().map(|gateway| gateway.class.clone()),
            work,
        );
        let label = NamespacedName::new(name.namespace.clone(), label_value(&name.name));
        if label != *name {
            self.long_names
                .set(&label, after.as_ref().map(|_| name.clone()), work);
        }
        self.objects.set(name, after, work);
        work.ensure(ProxySettings(name.clone()));
    }

    fn check(&self, state: &State, findings: &mut Findings) {
        for (name, gateway) in self.objects.iter() {
            if let Some(reason) = self.unsupported_class(state, gateway) {
                add_finding(
                    findings,
                    Code::UnresolvedReference,
                    name.key(Kind::Gateway),
                    Problem::new("spec.gatewayClassName", reason),
                );
            }
        }
    }
}
