// SPDX-License-Identifier: Apache-2.0
//! Ingress Gateways and ListenerSets, and the Gateway and GatewaySecret resources of each gateway.

use std::collections::BTreeSet;
use std::sync::Arc;

use kinds::Kind;
use proto::waypoint as wire;

use super::findings::{check_certificate_names, check_parents};
use super::gateway_policy::add_listener_policies;
use super::held_hosts::add_refusing_listeners;
use super::listeners::{ResolvedGateway, resolve_gateway};
use super::references::Referenced;
use super::reports::Report;
use super::rollout::is_awaited;
use super::workload::{GatewayWorkload, gateway_workload};
use crate::index::budget::Charges;
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{Derivation, Links, Priority, Table, Work};
use crate::index::findings::Findings;
use crate::index::policy::proxy_settings::ProxySettings;
use crate::index::state::{Change, Component, State};
use crate::input::gateway_api::attachment::GatewayParent;
use crate::input::gateway_api::ingress::{self, Ingress, ListenerSet};
use crate::object::NamespacedName;
use crate::output::xds::{ResourceKey, ResourceType};
use crate::wellknown;

/// Gateways and ListenerSets as written, and as resolved.
#[derive(Debug, Default)]
pub(crate) struct IngressGateways {
    /// The Gateways of all classes.
    objects: Table<NamespacedName, Ingress>,
    /// Whether each GatewayClass names the ingress controller.
    classes: Table<Arc<str>, bool>,
    sets: Table<NamespacedName, ListenerSet>,
    sets_by_gateway: Links<NamespacedName, NamespacedName>,
    set_statuses: Table<NamespacedName, kinds::ListenerSetStatus>,
    /// The gateways that this control plane serves.
    resolved: Table<NamespacedName, ResolvedGateway>,
}

impl IngressGateways {
    pub(crate) fn objects(&self) -> &Table<NamespacedName, Ingress> {
        &self.objects
    }

    pub(crate) fn sets(&self) -> &Table<NamespacedName, ListenerSet> {
        &self.sets
    }

    pub(crate) fn sets_of(
        &self,
        gateway: &NamespacedName,
    ) -> impl Iterator<Item = (&NamespacedName, &ListenerSet)> {
        self.sets_by_gateway
            .get(gateway)
            .filter_map(|name| self.sets.get_key_value(name))
    }

    /// The current status of a ListenerSet.
    pub(crate) fn set_status(&self, name: &NamespacedName) -> Option<&kinds::ListenerSetStatus> {
        self.set_statuses.get(name)
    }

    pub(crate) fn resolved(&self, gateway: &NamespacedName) -> Option<&ResolvedGateway> {
        self.resolved.get(gateway)
    }

    /// The listeners that a gateway is sent.
    pub(crate) fn served_listeners(&self, gateway: &NamespacedName) -> &[wire::Listener] {
        self.resolved(gateway)
            .map_or(&[], |resolved| &resolved.message.listeners)
    }

    /// The Secrets and ConfigMaps of each gateway.
    pub(crate) fn references(&self) -> impl Iterator<Item = &Referenced> {
        self.resolved.values().map(|gateway| &gateway.referenced)
    }

    /// The Secrets whose key pairs any gateway uses.
    pub(crate) fn used_secrets(&self) -> impl Iterator<Item = NamespacedName> {
        self.resolved
            .values()
            .flat_map(|gateway| used_secrets(&gateway.message))
    }

    /// The Gateway that a parent is or belongs to.
    pub(crate) fn gateway_of<'a>(
        &'a self,
        parent: &'a GatewayParent,
    ) -> Option<&'a NamespacedName> {
        match parent.kind {
            Kind::ListenerSet => Some(&self.sets.get(&parent.name)?.gateway),
            _ => Some(&parent.name),
        }
    }

    /// A Gateway, if it has an ingress class, or is an east-west gateway with passthrough listeners. The default class
    /// needs no GatewayClass object.
    fn of_ingress_class(&self, state: &State, name: &NamespacedName) -> Option<&Ingress> {
        let gateway = self.objects.get(name)?;
        if gateway.class == wellknown::EAST_WEST_CLASS {
            return (state.is_multi_cluster() && !gateway.listeners.is_empty()).then_some(gateway);
        }

        let is_ingress_class = self.classes.get(gateway.class.as_str()).copied();
        is_ingress_class
            .unwrap_or(gateway.class == wellknown::GATEWAY_CLASS)
            .then_some(gateway)
    }
}

impl Component for IngressGateways {
    const KINDS: &[Kind] = &[Kind::Gateway, Kind::GatewayClass, Kind::ListenerSet];

    fn apply(&mut self, change: &mut Change<'_>) {
        let name = change.name;
        match change.kind {
            Kind::GatewayClass => {
                let class = change.object::<kinds::GatewayClass>();
                let is_ours =
                    class.map(|class| class.spec.controller_name == wellknown::GATEWAY_CONTROLLER);
                self.classes.set(&name.name, is_ours, change.work);
            }
            Kind::ListenerSet => {
                let object = change.object::<kinds::ListenerSet>();
                let after = object.and_then(|object| ingress::parse_set(object));
                self.set_statuses.set(
                    name,
                    object.and_then(|object| object.status.clone()),
                    change.work,
                );

                self.sets_by_gateway.set(
                    name,
                    after.as_ref().map(|set| set.gateway.clone()),
                    change.work,
                );
                self.sets.set(name, after, change.work);
            }
            _ => {
                let after = change
                    .object::<kinds::Gateway>()
                    .map(|object| ingress::parse(object));
                self.objects.set(name, after, change.work);
                change.work.ensure(GatewayListeners(name.clone()));
            }
        }
    }

    fn check(&self, state: &State, findings: &mut Findings) {
        check_parents(state, findings);
        check_certificate_names(state, findings);
    }
}

/// Whether a Gateway has an ingress class, or the name is that of a gateway without a Gateway object.
pub(crate) fn is_ingress(state: &State, gateway: &NamespacedName) -> bool {
    let ingress = &state.ingress;
    state.settings.serves_ingress
        && (ingress.gateways.of_ingress_class(state, gateway).is_some()
            || ingress.workloads.has_no_object(gateway))
}

/// Resolves the listeners of a gateway, and derives its Gateway resource and its GatewaySecrets.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct GatewayListeners(pub(crate) NamespacedName);

impl Derivation for GatewayListeners {
    type Stored = Option<(GatewayWorkload, ResolvedGateway)>;

    const PRIORITY: Priority = Priority::Early;

    fn derive(&self, state: &State) -> Option<Derived<Self::Stored>> {
        let name = &self.0;
        let gateways = &state.ingress.gateways;
        if !is_ingress(state, name) {
            // Its class may become an ingress class.
            return gateways.objects.contains_key(name).then(Derived::default);
        }

        let mut charges = Charges::default();
        let spec = gateways.of_ingress_class(state, name);
        let mut resolved = spec
            .map(|spec| resolve_gateway(state, name, spec, &mut charges))
            .unwrap_or_default();
        let workload = gateway_workload(state, name, &resolved, &mut charges);

        let message = &mut resolved.message;
        message.namespace = name.namespace.to_string();
        message.name = name.name.to_string();
        message.proxy_protocol = workload.topology.proxy_protocol;
        message.drain_millis = workload.drain_millis;
        message
            .listeners
            .extend(workload.listeners.messages.iter().cloned());
        add_refusing_listeners(
            &mut message.listeners,
            &(&resolved.held_hosts | &workload.listeners.held_hosts),
        );

        add_listener_policies(state, name, &workload, &mut resolved, &mut charges);

        let message = &mut resolved.message;
        let secrets = used_secrets(message);
        let awaited = secrets
            .iter()
            .filter(|secret| is_awaited(state, name, secret));
        message.unread_certificates = awaited.map(ToString::to_string).collect();

        let mut resources = vec![Resource::for_proxy(
            ResourceType::Gateway,
            name,
            &name.to_string(),
            &*message,
        )];
        resources.extend(secrets.iter().map(|secret| Resource {
            key: ResourceKey::new(
                ResourceType::GatewaySecret,
                Some(name.clone()),
                secret.to_string(),
            ),
            content: state.ingress.secrets.content(secret),
        }));
        Some(Derived {
            resources,
            charges,
            ..Derived::from_stored(Some((workload, resolved)))
        })
    }

    fn store(&self, stored: Self::Stored, state: &mut State, work: &mut Work) {
        let (workload, resolved) = stored.unzip();
        state.ingress.workloads.set(&self.0, workload, work);
        state.ingress.gateways.resolved.set(&self.0, resolved, work);
        work.ensure(ProxySettings(self.0.clone()));
        work.ensure(Report(self.0.clone()));
    }
}

/// The keys that a gateway uses. A Secret that only provides CA certificates is not among them.
fn used_secrets(message: &wire::Gateway) -> BTreeSet<NamespacedName> {
    let settings = message
        .listeners
        .iter()
        .filter_map(|listener| listener.tls.as_ref());
    let names = settings
        .flat_map(|tls| &tls.certificates)
        .chain([&message.backend_certificate]);
    names
        .filter_map(|secret| secret.split_once('/'))
        .map(|(namespace, name)| NamespacedName::new(namespace, name))
        .collect()
}
