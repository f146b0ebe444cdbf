// SPDX-License-Identifier: Apache-2.0
//! Linkerd's outbound configuration: annotations, ServiceProfiles, and the lookups that waypoints and sidecars share.

use kinds::{Kind, ObjectKey};
use proto::waypoint::Protocol;
use proto::waypoint::gateway_route::Route as WireRoute;

use super::destinations::{Declared, declared_protocol};
use super::egress::{self, egress_ports};
use super::sidecar_backends::SidecarResolver;
use crate::finding::Code;
use crate::index::engine::{Links, Table};
use crate::index::findings::Findings;
use crate::index::routes::route::RouteStatus;
use crate::index::routes::siblings::{attached_routes, routes_for};
use crate::index::routes::size::RouteSize;
use crate::index::state::{Change, Component, State};
use crate::index::workloads::binding::parent_service;
use crate::input::linkerd::profile::Profile;
use crate::input::linkerd::traffic::Annotations;
use crate::input::linkerd::{profile, route};
use crate::input::route::tables::AttachedRoute;
use crate::input::route::{ParentKey, Route, RouteId, tables, tcp_ports};
use crate::input::waypoint::binding::Binding;
use crate::object::{NamespacedName, Problem};

/// The start of the reason for configuration that only sidecars and waypoints apply.
pub(crate) const NEEDS_WAYPOINT: &str =
    "needs a waypoint, except for clients with a Linkerd sidecar";

/// Linkerd's configuration of the clients of a service, apart from routes.
#[derive(Debug, Default)]
pub(crate) struct OutboundConfig {
    /// Of Services, EgressNetworks and routes. Objects without any are left out.
    annotations: Table<ObjectKey, Annotations>,
    /// Of HTTP and gRPC routes that have some.
    hostnames: Table<RouteId, Vec<String>>,
    profiles: Table<NamespacedName, Profile>,
    /// Each profile as a route of its service, so that its backends resolve like those of any route.
    profile_routes: Table<RouteId, Route>,
    profiles_by_service: Links<NamespacedName, RouteId>,
}

/// What a sidecar applies to its requests to one port, unless a ServiceProfile takes precedence.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Outbound {
    /// The annotations of the Service or EgressNetwork.
    pub annotations: Annotations,
    /// The routes of one kind, oldest first.
    pub routes: Vec<OutboundRoute>,
    /// Whether connections are relayed without protocol detection.
    pub is_opaque: bool,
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

impl Component for OutboundConfig {
    const KINDS: &[Kind] = &[
        Kind::Service,
        Kind::EgressNetwork,
        Kind::ServiceProfile,
        Kind::HTTPRoute,
        Kind::LinkerdHTTPRoute,
        Kind::GRPCRoute,
        Kind::TLSRoute,
        Kind::TCPRoute,
    ];

    fn apply(&mut self, change: &mut Change<'_>) {
        let id = RouteId {
            kind: change.kind,
            name: change.name.clone(),
        };
        if id.kind == Kind::ServiceProfile {
            return self.apply_profile(id, change);
        }

        let annotations = change
            .object
            .map(|object| Annotations::parse(object, &mut change.problems));
        let annotations = annotations.filter(|annotations| *annotations != Annotations::default());
        self.annotations
            .set(&id.name.key(id.kind), annotations, change.work);

        let hostnames = change
            .object
            .map(route::hostnames)
            .filter(|names| !names.is_empty());
        self.hostnames
            .set(&id, hostnames.map(<[_]>::to_vec), change.work);
    }

    fn check(&self, state: &State, findings: &mut Findings) {
        check_linkerd_outbound(state, findings);
    }
}

impl OutboundConfig {
    fn apply_profile(&mut self, id: RouteId, change: &mut Change<'_>) {
        let mesh = &change.settings.mesh;
        let Some(service) = mesh.parse_hostname(&id.name.name) else {
            let example = mesh.hostname("NAMESPACE", "NAME");
            let reason =
                format!("is not the host name of a Service ({example}): the profile has no effect");
            return change
                .problems
                .extend(change.object.map(|_| Problem::new("metadata.name", reason)));
        };
        let object = change.object::<kinds::linkerd::ServiceProfile>();
        let after = object.map(|object| profile::parse(&object.spec, &mut change.problems));
        let work = &mut *change.work;

        self.profile_routes.set(
            &id,
            after
                .as_ref()
                .map(|profile| profile.default_route(service.clone())),
            work,
        );
        self.profiles_by_service
            .set(&id, after.as_ref().map(|_| service), work);
        self.profiles.set(&id.name, after, work);
        work.ensure(RouteSize(id.clone()));
        work.ensure(RouteStatus(id));
    }

    pub(crate) fn profile_route(&self, id: &RouteId) -> Option<&Route> {
        self.profile_routes.get(id)
    }
    pub(crate) fn annotations(&self, object: &ObjectKey) -> Option<&Annotations> {
        self.annotations.get(object)
    }

    pub(crate) fn hostnames(&self, route: &RouteId) -> &[String] {
        self.hostnames.get(route).map_or(&[], Vec::as_slice)
    }
}

/// The ServiceProfiles of a service, in all namespaces.
pub(crate) fn profiles_for<'s>(state: &'s State, parent: &ParentKey) -> Vec<AttachedRoute<'s>> {
    let ParentKey::Service(service) = parent else {
        return Vec::new();
    };
    attached_routes(
        state,
        state.linkerd.outbound.profiles_by_service.get(service),
        parent,
    )
}

/// The ServiceProfile for a client: that of its own namespace, or else that of the service's.
pub(crate) fn linkerd_profile<'s>(
    state: &'s State,
    service: &NamespacedName,
    client_ns: &str,
) -> Option<(&'s NamespacedName, &'s Profile)> {
    let host = state.mesh().hostname(&service.namespace, &service.name);
    [client_ns, &service.namespace]
        .into_iter()
        .find_map(|namespace| {
            let name = NamespacedName::new(namespace, host.as_str());
            state.linkerd.outbound.profiles.get_key_value(&name)
        })
}

/// The routes and annotations for a client of a Service or an EgressNetwork.
pub(crate) fn linkerd_outbound(
    state: &State,
    parent: &ObjectKey,
    port: u16,
    client_ns: &str,
) -> Outbound {
    let store = &state.linkerd.outbound;
    let annotations = |object: &ObjectKey| store.annotations(object).cloned().unwrap_or_default();
    let namespace = parent.namespace.as_deref().unwrap_or_default();
    let name = NamespacedName::new(namespace, parent.name.as_str());
    let (ports, key) = match parent.kind {
        Kind::EgressNetwork if state.linkerd.egress.is_refused(&name) => {
            (Vec::new(), ParentKey::EgressNetwork(name))
        }
        Kind::EgressNetwork => (egress_ports(state, &name), ParentKey::EgressNetwork(name)),
        _ => {
            let ports = state
                .workloads
                .services
                .get(&name)
                .map(|service| service.ports.clone());
            (ports.unwrap_or_default(), ParentKey::Service(name))
        }
    };

    let service = state
        .workloads
        .services
        .get(key.name())
        .filter(|_| parent.kind == Kind::Service);
    let protocol = match service.map(|service| declared_protocol(state, namespace, service, port)) {
        None => egress::is_opaque(state, key.name(), port).then_some(Protocol::Tcp),
        Some(Declared::None) => Some(Protocol::Detect),
        Some(Declared::Http1) => Some(Protocol::Http1),
        Some(Declared::Http2) => Some(Protocol::Http2),
        Some(Declared::Opaque) => Some(Protocol::Tcp),
    };

    let found = tcp_ports(&ports).find(|(candidate, _)| candidate.port == port);
    let mut attached = routes_for(state, &key);
    attached.retain(|route| {
        found.is_some_and(|(port, own)| route.applies_to(port, protocol.unwrap_or(own)))
    });
    attached.retain(|route| [client_ns, namespace].contains(&&*route.id.name.namespace));
    let highest = attached.iter().map(|route| route.id.precedence()).max();
    attached.retain(|route| Some(route.id.precedence()) == highest);
    attached.sort_by_key(|attached| (attached.route.created, &attached.id.name));
    let routes = attached.iter().filter_map(|attached| {
        let id = attached.id.name.key(attached.id.kind);
        Some(OutboundRoute {
            route: tables::route(attached.id, attached.route, port, &SidecarResolver(state))?,
            hostnames: store.hostnames(attached.id).to_vec(),
            annotations: annotations(&id),
            id,
        })
    });

    Outbound {
        annotations: annotations(parent),
        routes: routes.collect(),
        is_opaque: protocol == Some(Protocol::Tcp),
    }
}

/// Reports the profiles and annotations that no waypoint applies, and what a profile replaces.
fn check_linkerd_outbound(state: &State, findings: &mut Findings) {
    let store = &state.linkerd.outbound;
    let mut add = |object: ObjectKey, field: &str, reason: String| {
        findings
            .entry(object)
            .or_default()
            .push(Code::NoEffect.at(field, reason));
    };
    let without_waypoint = |service: &NamespacedName| match parent_service(
        state,
        &ParentKey::Service(service.clone()),
    ) {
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
        if let Some(reason) = state
            .workloads
            .services
            .get(&name)
            .and_then(|_| without_waypoint(&name))
        {
            let reason =
                format!("Linkerd's retry, timeout and failure accrual configuration {reason}");
            add(object.clone(), "metadata.annotations", reason);
        }
    }

    for (name, profile) in store.profiles.iter() {
        let service = state.mesh().parse_hostname(&name.name);
        let Some(service) = service.filter(|_| profile.takes_precedence()) else {
            continue;
        };

        if let Some(reason) = without_waypoint(&service) {
            add(name.key(Kind::ServiceProfile), "metadata.name", reason);
        }
        let replaced = || format!("ServiceProfile {name} takes precedence");
        for route in routes_for(state, &ParentKey::Service(service.clone())) {
            let applies = linkerd_profile(state, &service, &route.id.name.namespace);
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
