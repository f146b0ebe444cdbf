// SPDX-License-Identifier: Apache-2.0
//! Ingress Gateways and ListenerSets in the index: what a change marks dirty, and a gateway's own resources.
//!
//! ```text
//!  dirty gateways ─► listeners: resolve ─► derive the Gateway, its Secrets and each dirty route ─► reports
//! ```
//!
//! A route depends on the listeners of its parents, and a report on the number of routes per listener. Neither depends
//! on other routes, so a route's change derives only that route.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;
use std::sync::Arc;

use kinds::Kind;
use prost::Message as _;
use proto::waypoint as wire;

use super::listeners::ResolvedGateway;
use super::references::Secret;
use super::routes::Use;
use crate::index::links::{link, unlink};
use crate::index::store::replace;
use crate::index::{Derived, DirtyKey, Index};
use crate::input::gateway_api::attachment::Attachment;
use crate::input::gateway_api::ingress::{Ingress, ListenerSet};
use crate::input::gateway_api::report::GatewayReport;
use crate::input::route::RouteId;
use crate::object::NamespacedName;
use crate::output::xds::ResourceType;
use crate::wellknown;

/// The objects that configure ingress gateways, and the state derived from them.
#[derive(Debug, Default)]
pub(in crate::index) struct IngressStore {
    /// Whether no class counts as an ingress class.
    pub(in crate::index) disabled: bool,
    /// The Gateways of all classes.
    pub(super) gateways: BTreeMap<NamespacedName, Ingress>,
    /// Whether each GatewayClass names the ingress controller.
    classes: HashMap<String, bool>,
    pub(super) sets: BTreeMap<NamespacedName, ListenerSet>,
    pub(super) sets_by_gateway: HashMap<NamespacedName, BTreeSet<NamespacedName>>,
    /// The current status of each ListenerSet.
    pub(super) set_statuses: BTreeMap<NamespacedName, kinds::ListenerSetStatus>,
    pub(super) grants: BTreeMap<NamespacedName, kinds::ReferenceGrantSpec>,
    pub(super) secrets: HashMap<NamespacedName, Secret>,
    /// The routes that have a Gateway or ListenerSet parent, and the same by parent.
    pub(super) attachments: BTreeMap<RouteId, Attachment>,
    pub(super) routes_by_parent: HashMap<(Kind, NamespacedName), BTreeSet<RouteId>>,
    /// The Gateways of an ingress class.
    pub(super) resolved: BTreeMap<NamespacedName, ResolvedGateway>,
    /// The listeners and backends that each route uses, and the number of routes that use each.
    pub(super) uses: HashMap<RouteId, BTreeSet<Use>>,
    pub(super) use_counts: BTreeMap<Use, usize>,
    pub(super) reports: BTreeMap<NamespacedName, Arc<GatewayReport>>,
    /// The Gateways whose report must be built again.
    pub(super) stale_reports: BTreeSet<NamespacedName>,
}

impl Index {
    /// Leaves all ingress Gateways to another control plane: they get no resources, no report and no route status.
    #[must_use]
    pub fn without_ingress(mut self) -> Self {
        self.store.ingress.disabled = true;
        self
    }

    /// Without ingress gateways, the control plane has no right to read Secrets.
    pub(in crate::index) fn may_read_secrets(&self) -> bool {
        !self.store.ingress.disabled
    }

    pub(in crate::index) fn set_ingress(&mut self, name: &NamespacedName, after: Option<Ingress>) {
        if self.store.ingress.gateways.get(name) == after.as_ref() {
            return;
        }
        replace(&mut self.store.ingress.gateways, name, after);
        self.dirty_gateways.insert(name.clone());
        self.mark_routes_of(Kind::Gateway, name);
    }

    /// Sets the controller name of a GatewayClass. `None` means that the class does not exist.
    pub(in crate::index) fn set_class_controller(&mut self, class: &str, controller: Option<&str>) {
        let before = self.is_ingress_class(class);
        let classes = &mut self.store.ingress.classes;
        match controller {
            Some(name) => classes.insert(class.to_owned(), name == wellknown::GATEWAY_CONTROLLER),
            None => classes.remove(class),
        };
        if before != self.is_ingress_class(class) {
            let gateways = self.store.gateways_by_class.get(class);
            self.dirty_gateways
                .extend(gateways.into_iter().flatten().cloned());
        }
    }

    /// The default class needs no GatewayClass object.
    fn is_ingress_class(&self, class: &str) -> bool {
        let known = self.store.ingress.classes.get(class).copied();
        !self.store.ingress.disabled && known.unwrap_or(class == wellknown::GATEWAY_CLASS)
    }

    pub(in crate::index) fn set_listener_set(
        &mut self,
        name: &NamespacedName,
        after: Option<ListenerSet>,
        status: Option<kinds::ListenerSetStatus>,
    ) {
        let store = &mut self.store.ingress;
        replace(&mut store.set_statuses, name, status);
        store
            .stale_reports
            .extend(after.as_ref().map(|set| set.gateway.clone()));
        if store.sets.get(name) == after.as_ref() {
            return;
        }
        if let Some(before) = store.sets.remove(name) {
            unlink(&mut store.sets_by_gateway, &before.gateway, name);
            self.dirty_gateways.insert(before.gateway);
        }
        if let Some(after) = after {
            link(&mut store.sets_by_gateway, &after.gateway, name);
            self.dirty_gateways.insert(after.gateway.clone());
            store.sets.insert(name.clone(), after);
        }
        self.mark_routes_of(Kind::ListenerSet, name);
    }

    /// Marks what depends on the labels of a namespace, or on the ReferenceGrants for references from it.
    pub(in crate::index) fn mark_ingress_in(&mut self, namespace: &str) {
        let store = &self.store.ingress;
        let is_in = |name: &NamespacedName| *name.namespace == *namespace;
        let sets = store.sets.iter().filter(|(name, _)| is_in(name));
        let gateways = store.resolved.keys().filter(|name| is_in(name));
        self.dirty_gateways
            .extend(gateways.chain(sets.map(|(_, set)| &set.gateway)).cloned());
        let routes = store.attachments.keys().filter(|id| is_in(&id.name));
        self.dirty.extend(routes.cloned().map(DirtyKey::Route));
    }

    /// Resolves the dirty gateways, and marks the routes whose parents have changed as a result.
    pub(in crate::index) fn resolve_dirty_gateways(&mut self) {
        for name in mem::take(&mut self.dirty_gateways) {
            self.refresh_gateway_workload(&name);
            let spec = self.store.ingress.gateways.get(&name);
            let spec = spec.filter(|spec| self.is_ingress_class(&spec.class));
            let mut after = spec.map(|spec| self.resolve_gateway(&name, spec));
            if self.is_ingress(&name) {
                let ResolvedGateway {
                    message,
                    referenced,
                    ..
                } = after.get_or_insert_default();
                (message.namespace, message.name) =
                    (name.namespace.to_string(), name.name.to_string());
                self.add_istio_listeners(&name, message, &mut referenced.secrets);
            }
            let before = self.store.ingress.resolved.remove(&name);
            let listeners = |gateway: &ResolvedGateway| gateway.message.listeners.clone();
            let (old, new) = (before.as_ref(), after.as_ref());
            if old.is_some() != new.is_some() {
                self.mark_routes_of(Kind::Gateway, &name);
            }
            if old.map(listeners) != new.map(listeners) {
                // Gateway API routes are not among these: they depend only on the listeners that their parents declare.
                let dependents = self.gateway_dependents.get(&name).into_iter().flatten();
                self.dirty.extend(dependents.cloned());
            }
            let sets = old
                .into_iter()
                .chain(new)
                .flat_map(|gateway| gateway.sets.keys());
            for set in sets {
                let is_attached =
                    |gateway: &ResolvedGateway| Some(gateway.sets.get(set)?.listeners.is_empty());
                if old.and_then(is_attached) != new.and_then(is_attached) {
                    self.mark_routes_of(Kind::ListenerSet, set);
                }
            }
            let store = &mut self.store.ingress;
            store
                .resolved
                .extend(after.map(|after| (name.clone(), after)));
            store.stale_reports.insert(name.clone());
            self.dirty.insert(DirtyKey::Ingress(name));
        }
    }

    /// Whether a Gateway has an ingress class, or the name is that of a gateway without a Gateway object.
    pub fn is_ingress(&self, gateway: &NamespacedName) -> bool {
        let spec = self.store.ingress.gateways.get(gateway);
        spec.is_some_and(|spec| self.is_ingress_class(&spec.class))
            || (!self.store.ingress.disabled && self.is_workload_gateway(gateway))
    }

    /// The Gateways that have an ingress class.
    pub fn ingress_gateways(&self) -> impl Iterator<Item = &NamespacedName> {
        let gateways = self.store.ingress.gateways.iter();
        let gateways = gateways.filter(|(_, spec)| self.is_ingress_class(&spec.class));
        gateways.map(|(name, _)| name)
    }

    /// The listeners that a gateway is sent.
    pub(in crate::index) fn served_listeners(&self, gateway: &NamespacedName) -> &[wire::Listener] {
        let resolved = self.store.ingress.resolved.get(gateway);
        resolved.map_or(&[], |resolved| &resolved.message.listeners)
    }

    /// Derives the Gateway resource and its GatewaySecrets.
    pub(in crate::index) fn derive_ingress(&self, name: &NamespacedName) -> Option<Derived> {
        let resolved = self.store.ingress.resolved.get(name)?;
        let resource = |kind, resource: &NamespacedName, body: Vec<u8>| {
            (kind, name.clone(), resource.to_string(), body.into())
        };
        let secrets = resolved.referenced.secrets.iter().filter_map(|secret| {
            let body = self.key_pair(secret).ok()?.message.encode_to_vec();
            Some(resource(ResourceType::GatewaySecret, secret, body))
        });
        let gateway = resource(
            ResourceType::Gateway,
            name,
            resolved.message.encode_to_vec(),
        );
        Some(Derived {
            waypoint_resources: secrets.chain([gateway]).collect(),
            ..Derived::default()
        })
    }
}
