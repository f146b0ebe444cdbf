// SPDX-License-Identifier: Apache-2.0
//! Linkerd's outbound configuration in the index: annotations, ServiceProfiles and EgressNetworks, what a change marks
//! dirty, and the lookups that waypoints and sidecars share.
//!
//! Routes are stored with all other routes. A ServiceProfile is also stored there, as a route of its service, so that a
//! change of its backends marks that service.

use std::collections::BTreeMap;

use kinds::{Kind, Object, ObjectKey};
use proto::waypoint::gateway_route::Route as WireRoute;

use crate::index::store::replace;
use crate::index::{Derived, DirtyKey, Findings, Index};
use crate::input::linkerd::egress::{self, EgressNetwork};
use crate::input::linkerd::profile::{self, Profile};
use crate::input::linkerd::route;
use crate::input::linkerd::traffic::Annotations;
use crate::input::route::tables::{self, AttachedRoute};
use crate::input::route::{ParentKey, RouteId, tcp_ports};
use crate::input::waypoint::binding::Binding;
use crate::object::{NamespacedName, Problem};

/// The start of the reason for configuration that only sidecars and waypoints apply.
pub(in crate::index) const NEEDS_WAYPOINT: &str =
    "needs a waypoint, except for clients with a Linkerd sidecar";

#[derive(Debug, Default)]
pub(in crate::index) struct OutboundStore {
    /// Of Services, EgressNetworks and routes. Objects without any are left out.
    annotations: BTreeMap<ObjectKey, Annotations>,
    /// Of HTTP and gRPC routes that have some.
    hostnames: BTreeMap<RouteId, Vec<String>>,
    profiles: BTreeMap<NamespacedName, Profile>,
    pub(in crate::index) egress_networks: BTreeMap<NamespacedName, EgressNetwork>,
}

/// What a sidecar applies to its requests to one port, unless a ServiceProfile takes precedence.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Outbound {
    /// The annotations of the Service or EgressNetwork.
    pub annotations: Annotations,
    /// The routes of one kind, oldest first.
    pub routes: Vec<OutboundRoute>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct OutboundRoute {
    pub id: ObjectKey,
    /// The hostnames of an HTTP or gRPC route.
    pub hostnames: Vec<String>,
    pub annotations: Annotations,
    /// The resolved route, without the effect of any annotation. A valid rule without backends is for the parent.
    pub route: WireRoute,
}

impl OutboundStore {
    pub(super) fn annotations(&self, object: &ObjectKey) -> Option<&Annotations> {
        self.annotations.get(object)
    }

    pub(super) fn hostnames(&self, route: &RouteId) -> &[String] {
        self.hostnames.get(route).map_or(&[], Vec::as_slice)
    }
}

impl Index {
    /// Applies what an object means for outbound traffic. A route itself has already been applied.
    pub(super) fn apply_linkerd_outbound(
        &mut self,
        kind: Kind,
        name: &NamespacedName,
        object: Option<&Object>,
        problems: &mut Vec<Problem>,
    ) {
        let id = RouteId {
            kind,
            name: name.clone(),
        };
        match kind {
            // No EgressNetwork depends on these, except through the backends of its routes.
            Kind::Pod | Kind::Node | Kind::EndpointSlice => return,
            Kind::Service => {
                if self.set_annotations(&id, object, problems) {
                    self.dirty.insert(DirtyKey::Service(name.clone()));
                }
                return;
            }
            Kind::HTTPRoute
            | Kind::LinkerdHTTPRoute
            | Kind::GRPCRoute
            | Kind::TLSRoute
            | Kind::TCPRoute => {
                let parents = self.route(&id).into_iter().flat_map(|route| &route.parents);
                let parents: Vec<_> = parents
                    .map(|parent| DirtyKey::from_parent(&parent.object))
                    .collect();
                let hostnames = object
                    .map(route::hostnames)
                    .filter(|names| !names.is_empty());
                let before = replace(
                    &mut self.store.linkerd_outbound.hostnames,
                    &id,
                    hostnames.map(<[_]>::to_vec),
                );
                if self.set_annotations(&id, object, problems) || before.as_deref() != hostnames {
                    self.dirty.extend(parents);
                }
                return;
            }
            Kind::ServiceProfile => return self.set_profile(&id, object, problems),
            Kind::EgressNetwork => {
                self.set_annotations(&id, object, problems);
                let network = match (object, self.linkerd()) {
                    (Some(Object::EgressNetwork(o)), Some(settings)) => {
                        Some(egress::parse(o, &settings.cluster_networks, problems))
                    }
                    _ => None,
                };
                replace(
                    &mut self.store.linkerd_outbound.egress_networks,
                    name,
                    network,
                );
                self.dirty.insert(DirtyKey::EgressNetwork(name.clone()));
                self.dirty_parents
                    .insert(ParentKey::EgressNetwork(name.clone()));
            }
            _ => {}
        }
        // EgressNetworks are few, and depend on each other, on namespaces and on all that configures their waypoints.
        for name in self.store.linkerd_outbound.egress_networks.keys() {
            self.dirty.insert(DirtyKey::EgressNetwork(name.clone()));
            self.dirty_parents
                .insert(ParentKey::EgressNetwork(name.clone()));
        }
    }

    /// Returns whether they changed.
    fn set_annotations(
        &mut self,
        id: &RouteId,
        object: Option<&Object>,
        problems: &mut Vec<Problem>,
    ) -> bool {
        let after = object.map(|object| Annotations::parse(object, problems));
        let after = after.filter(|after| *after != Annotations::default());
        let annotations = &mut self.store.linkerd_outbound.annotations;
        replace(annotations, &id.name.key(id.kind), after.clone()) != after
    }

    fn set_profile(&mut self, id: &RouteId, object: Option<&Object>, problems: &mut Vec<Problem>) {
        let Some(service) = self.parse_service_host(&id.name.name) else {
            let example = self.mesh.hostname("NAMESPACE", "NAME");
            let reason =
                format!("is not the host name of a Service ({example}): the profile has no effect");
            return problems.push(Problem::new("metadata.name", reason));
        };
        let after = match object {
            Some(Object::ServiceProfile(o)) => Some(profile::parse(&o.spec, problems)),
            _ => None,
        };
        self.set_route(
            id,
            after
                .as_ref()
                .map(|profile| profile.default_route(service.clone())),
        );
        replace(&mut self.store.linkerd_outbound.profiles, &id.name, after);
        self.dirty.insert(DirtyKey::Service(service));
    }

    /// A ServiceProfile has no status, so only its problems are derived.
    pub(in crate::index) fn derive_profile(&self, id: &RouteId) -> Option<Derived> {
        let unresolved = tables::unresolved(id, self.route(id)?, self).into_iter();
        Some(Derived {
            problems: unresolved
                .map(|(field, error)| Problem::new(field, error.message))
                .collect(),
            ..Derived::default()
        })
    }

    /// The ServiceProfiles of a service, in all namespaces.
    pub(in crate::index) fn profiles_for(&self, parent: &ParentKey) -> Vec<AttachedRoute<'_>> {
        let ids = self
            .store
            .routes_by_parent
            .get(parent)
            .into_iter()
            .flatten();
        self.attached(ids.filter(|id| id.kind == Kind::ServiceProfile), parent)
    }

    /// The ServiceProfile for a client: that of its own namespace, or else that of the service's.
    pub fn linkerd_profile(
        &self,
        service: &NamespacedName,
        client_ns: &str,
    ) -> Option<(&NamespacedName, &Profile)> {
        let host = self.mesh.hostname(&service.namespace, &service.name);
        [client_ns, &service.namespace]
            .into_iter()
            .find_map(|namespace| {
                let name = NamespacedName::new(namespace, host.as_str());
                self.store.linkerd_outbound.profiles.get_key_value(&name)
            })
    }

    /// The routes and annotations for a client of a Service or an EgressNetwork.
    pub fn linkerd_outbound(&self, parent: &ObjectKey, port: u16, client_ns: &str) -> Outbound {
        let store = &self.store.linkerd_outbound;
        let annotations =
            |object: &ObjectKey| store.annotations(object).cloned().unwrap_or_default();
        let namespace = parent.namespace.as_deref().unwrap_or_default();
        let name = NamespacedName::new(namespace, parent.name.as_str());
        let (ports, key) = match parent.kind {
            Kind::EgressNetwork => (self.egress_ports(&name), ParentKey::EgressNetwork(name)),
            _ => {
                let ports = self.service(&name).map(|service| service.ports.clone());
                (ports.unwrap_or_default(), ParentKey::Service(name))
            }
        };
        let found = tcp_ports(&ports).find(|(candidate, _)| candidate.port == port);
        let mut attached = self.routes_for(&key);
        attached
            .retain(|route| found.is_some_and(|(port, protocol)| route.applies_to(port, protocol)));
        let is_in =
            |route: &AttachedRoute<'_>, namespace: &str| *route.id.name.namespace == *namespace;
        let has_own = attached.iter().any(|route| is_in(route, client_ns));
        attached.retain(|route| is_in(route, if has_own { client_ns } else { namespace }));
        let highest = attached.iter().map(|route| route.id.precedence()).max();
        attached.retain(|route| Some(route.id.precedence()) == highest);
        attached.sort_by_key(|attached| (attached.route.created, &attached.id.name));
        let routes = attached.iter().filter_map(|attached| {
            let id = attached.id.name.key(attached.id.kind);
            Some(OutboundRoute {
                route: tables::route(attached.id, attached.route, port, self)?,
                hostnames: store.hostnames(attached.id).to_vec(),
                annotations: annotations(&id),
                id,
            })
        });
        Outbound {
            annotations: annotations(parent),
            routes: routes.collect(),
        }
    }

    /// Reports the profiles and annotations that no waypoint applies, and what a profile replaces.
    pub(in crate::index) fn check_linkerd_outbound(&self, findings: &mut Findings) {
        let store = &self.store.linkerd_outbound;
        let mut add = |object: ObjectKey, field: &str, reason: String| {
            findings
                .entry(object)
                .or_default()
                .push(Problem::new(field, reason));
        };
        let without_waypoint = |service: &NamespacedName| match self
            .parent_service(&ParentKey::Service(service.clone()), &mut Vec::new())
        {
            Some((_, Binding::Bound { .. })) => None,
            Some(_) => Some(format!("{NEEDS_WAYPOINT}: Service {service} has none")),
            None => Some(format!("there is no Service {service}")),
        };
        for object in store
            .annotations
            .keys()
            .filter(|object| object.kind == Kind::Service)
        {
            let namespace = object.namespace.as_deref().unwrap_or_default();
            let name = NamespacedName::new(namespace, object.name.as_str());
            if let Some(reason) = self.service(&name).and_then(|_| without_waypoint(&name)) {
                let reason =
                    format!("Linkerd's retry, timeout and failure accrual configuration {reason}");
                add(object.clone(), "metadata.annotations", reason);
            }
        }
        for (name, profile) in &store.profiles {
            let service = self.parse_service_host(&name.name);
            let Some(service) = service.filter(|_| profile.takes_precedence()) else {
                continue;
            };
            if let Some(reason) = without_waypoint(&service) {
                add(name.key(Kind::ServiceProfile), "metadata.name", reason);
            }
            let replaced = || format!("ServiceProfile {name} takes precedence");
            for route in self.routes_for(&ParentKey::Service(service.clone())) {
                let applies = self.linkerd_profile(&service, &route.id.name.namespace);
                if applies.is_some_and(|(applies, _)| applies == name) {
                    add(
                        route.id.name.key(route.id.kind),
                        "spec.parentRefs",
                        replaced(),
                    );
                }
            }
            let object = service.key(Kind::Service);
            if name.namespace == service.namespace && store.annotations.contains_key(&object) {
                let reason = format!(
                    "{} over Linkerd's retry, timeout and failure accrual annotations",
                    replaced()
                );
                add(object, "metadata.annotations", reason);
            }
        }
    }
}
