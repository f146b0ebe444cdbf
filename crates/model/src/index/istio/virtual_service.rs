// SPDX-License-Identifier: Apache-2.0
//! VirtualServices in the index: the ones that apply to a service, and their condition. A delegating VirtualService is
//! translated again whenever one of its delegates changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use kinds::Kind;

use crate::index::links::relink;
use crate::index::{Derived, DirtyKey, Index};
use crate::input::istio::virtual_service;
use crate::input::istio::virtual_service::delegates;
use crate::input::route::tables::AttachedRoute;
use crate::input::route::{ResolveError, Route, RouteId, Rules, is_exported, matching_names};
use crate::input::waypoint::binding::Binding;
use crate::object::{NamespacedName, Problem};
use crate::status;
use crate::status::{Verdict, summarize};

const NO_EFFECT_MESSAGE: &str =
    "it names no hosts, and no other VirtualService delegates to it: it has no effect";

impl Index {
    pub(in crate::index) fn set_virtual_service(
        &mut self,
        name: &NamespacedName,
        object: Option<&kinds::VirtualService>,
        problems: &mut Vec<Problem>,
    ) {
        let delegates_of = |source: &kinds::VirtualService| -> BTreeSet<NamespacedName> {
            delegates(source).collect()
        };
        let before = self.store.delegation_sources.remove(name);
        let before = before.map_or_else(BTreeSet::new, |source| delegates_of(&source));
        let after = object.map_or_else(BTreeSet::new, delegates_of);
        if let Some(object) = object
            && (object.spec.hosts.is_empty() || !after.is_empty())
        {
            let sources = &mut self.store.delegation_sources;
            sources.insert(name.clone(), Arc::new(object.clone()));
        }
        relink(&mut self.store.delegated_by, name, &before, &after);
        // A delegate's status depends on whether any VirtualService delegates to it.
        let changed = before.symmetric_difference(&after).cloned().map(route_id);
        self.dirty.extend(changed.map(DirtyKey::Route));
        match object {
            Some(object) => {
                let route = self.translate_virtual_service(object);
                self.link_istio_gateways(&route_id(name.clone()), Some(&route));
                self.apply_route(&route_id(name.clone()), route, problems);
            }
            None => {
                self.link_istio_gateways(&route_id(name.clone()), None);
                self.set_route(&route_id(name.clone()), None);
            }
        }
        let roots = self.store.delegated_by.get(name).into_iter().flatten();
        let roots: Vec<_> = roots.filter(|root| *root != name).cloned().collect();
        for root in roots {
            if let Some(source) = self.store.delegation_sources.get(&root).cloned() {
                let route = self.translate_virtual_service(&source);
                let mut problems = Vec::new();
                self.apply_route(&route_id(root.clone()), route, &mut problems);
                problems.extend(source.defects.iter().map(Problem::from));
                self.set_problems(&root.key(Kind::VirtualService), problems);
            }
        }
    }

    fn translate_virtual_service(&self, object: &kinds::VirtualService) -> Route {
        let lookup = |name: &NamespacedName| {
            let source = self.store.delegation_sources.get(name)?;
            Some(&**source)
        };
        virtual_service::translate(object, lookup, &self.mesh)
    }

    /// The VirtualServices for a host, from the service's namespace and its waypoints' namespaces.
    pub(in crate::index) fn virtual_services_for(
        &self,
        host: &str,
        namespace: &str,
        binding: &Binding,
    ) -> Vec<AttachedRoute<'_>> {
        let in_scope = |route_ns: &str| {
            route_ns == namespace
                || binding
                    .gateways()
                    .any(|gateway| *gateway.namespace == *route_ns)
        };
        let is_visible = |id: &RouteId, route: &Route| {
            let Rules::VirtualService(rules) = &route.rules else {
                return false;
            };
            let route_ns = &id.name.namespace;
            let mut gateways = binding.gateways();
            gateways.any(|gateway| is_exported(&rules.export_to, route_ns, &gateway.namespace))
        };
        let by_host = &self.store.virtual_services_by_host;
        // A VirtualService may match the host more than once.
        let ids: BTreeSet<&RouteId> = matching_names(host)
            .filter_map(|name| by_host.get(&*name))
            .flatten()
            .filter(|id| in_scope(&id.name.namespace))
            .collect();
        let attached = ids.into_iter().filter_map(|id| {
            let route = self.route(id).filter(|route| is_visible(id, route))?;
            Some(AttachedRoute {
                id,
                route,
                parents: Vec::new(),
            })
        });
        attached.collect()
    }

    /// Adds the conditions of a VirtualService, and its routes at gateways.
    pub(in crate::index) fn derive_virtual_service(
        &self,
        id: &RouteId,
        unresolved: &[(String, ResolveError)],
        derived: &mut Derived,
    ) {
        if let Some(validity) = self.virtual_service_condition(id, unresolved) {
            derived
                .conditions
                .push(self.with_unrouted_hosts(id, validity.clone()));
            self.derive_gateway_routes(id, &validity, derived);
        }
    }

    /// The condition of a VirtualService, regardless of where it applies.
    fn virtual_service_condition(
        &self,
        id: &RouteId,
        unresolved: &[(String, ResolveError)],
    ) -> Option<status::Condition> {
        let route = self.route(id)?;
        let (broken, total) = route.count_invalid_rules();
        let errors = route.errors.iter().map(ToString::to_string);
        let unresolved_refs = unresolved
            .iter()
            .map(|(field, error)| format!("{field}: {}", error.message));
        let messages: Vec<String> = errors.chain(unresolved_refs).collect();
        let message = summarize(&messages);
        let unused = route.hosts.is_empty() && !self.store.delegated_by.contains_key(&id.name);
        Some(if messages.is_empty() {
            let message = match unused {
                true => NO_EFFECT_MESSAGE.to_owned(),
                false => message,
            };
            status::waypoint_accepted(Verdict::True, "Accepted", message)
        } else if broken > 0 && broken == total {
            status::waypoint_accepted(Verdict::False, "UnsupportedValue", message)
        } else {
            status::waypoint_accepted(Verdict::True, "PartiallyInvalid", message)
        })
    }
}

fn route_id(name: NamespacedName) -> RouteId {
    RouteId {
        kind: Kind::VirtualService,
        name,
    }
}
