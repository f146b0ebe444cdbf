// SPDX-License-Identifier: Apache-2.0
//! The Gateway API's routes, and the status of a route of any kind. A route's rules for waypoints are derived with its
//! parent services, and those for ingress gateways with its status.

use std::borrow::Cow;

use kinds::{Kind, Object, ObjectKey};

use super::backend_policies::backends_that_need_http;
use super::backends::backend_host;
use super::siblings::{MAX_ROUTES, Siblings, attached_routes};
use super::size::{RouteSize, is_oversized};
use super::virtual_service::derive_virtual_service;
use super::waypoint_budget::place_of;
use crate::index::budget;
use crate::index::derived::Derived;
use crate::index::engine::{Derivation, Links, Table, Work};
use crate::index::ingress::istio_routes::{bound_rules, gateway_namespaces};
use crate::index::ingress::kubernetes::routes::derive_ingress_routes;
use crate::index::ingress::routes::{GatewayUse, derive_gateway_route, unresolved_at_gateways};
use crate::index::linkerd::egress::{egress_binding, egress_ports};
use crate::index::linkerd::policy::report::server_parents;
use crate::index::linkerd::routes::NEEDS_WAYPOINT;
use crate::index::linkerd::workload::declared_ports;
use crate::index::state::{Change, Component, State};
use crate::index::workloads::binding::parent_service;
use crate::input::gateway_api::routes;
use crate::input::kubernetes::service::ServicePort;
use crate::input::linkerd;
use crate::input::route::status::{ParentService, ParentStatus};
use crate::input::route::tables::Resolver;
use crate::input::route::{Host, Parent, ParentKey, ResolveError, Route, RouteId, status, tables};
use crate::input::waypoint::binding::Binding;
use crate::object::Problem;
use crate::status::Verdict;

/// HTTPRoutes, GRPCRoutes, TLSRoutes, TCPRoutes, UDPRoutes and Linkerd's HTTPRoutes.
#[derive(Debug, Default)]
pub(crate) struct GatewayApiRoutes {
    objects: Table<RouteId, Route>,
    by_parent: Links<ParentKey, RouteId>,
}

impl GatewayApiRoutes {
    pub(crate) fn of_parent(&self, parent: &ParentKey) -> impl Iterator<Item = &RouteId> {
        self.by_parent.get(parent)
    }
}

impl Component for GatewayApiRoutes {
    const KINDS: &[Kind] = &[
        Kind::HTTPRoute,
        Kind::LinkerdHTTPRoute,
        Kind::GRPCRoute,
        Kind::TLSRoute,
        Kind::TCPRoute,
        Kind::UDPRoute,
    ];

    fn apply(&mut self, change: &mut Change<'_>) {
        let id = RouteId {
            kind: change.kind,
            name: change.name.clone(),
        };
        let after = change.object.and_then(|object| match object {
            Object::UDPRoute(route) => Some(routes::udp(route, &mut change.problems)),
            _ if change.settings.linkerd().is_some() => linkerd::route::parse(object),
            Object::HTTPRoute(route) => Some(routes::http(route)),
            Object::GRPCRoute(route) => Some(routes::grpc(route)),
            Object::TLSRoute(route) => Some(routes::tls(route)),
            Object::TCPRoute(route) => Some(routes::tcp(route)),
            _ => None,
        });
        change
            .problems
            .extend(after.iter().flat_map(route_problems));

        let parents = after
            .iter()
            .flat_map(|route| &route.parents)
            .map(|parent| parent.object.clone());
        for parent in parents.clone() {
            change.work.ensure(Siblings(parent));
        }
        self.by_parent.set(&id, parents, change.work);
        self.objects.set(&id, after, change.work);
        change.work.ensure(RouteSize(id.clone()));
        change.work.ensure(RouteStatus(id));
    }
}

/// The hosts that routes send traffic to, including the targets of ExternalName Services.
#[derive(Debug, Default)]
pub(crate) struct RouteBackends {
    routes: Links<Host, RouteId>,
}

impl RouteBackends {
    pub(crate) fn contains(&self, host: &str) -> bool {
        self.routes.contains_key(host)
    }
}

impl Component for RouteBackends {}

/// Looks up a route of any kind.
pub(crate) fn find_route<'s>(state: &'s State, id: &RouteId) -> Option<&'s Route> {
    match id.kind {
        Kind::VirtualService => state.routes.virtual_services.get(id),
        Kind::Ingress => state.ingress.kubernetes.route(&id.name),
        Kind::ServiceProfile => state.linkerd.outbound.profile_route(id),
        _ => state.routes.gateway_api.objects.get(id),
    }
}

/// A route's invalid or unsupported fields.
pub(crate) fn route_problems(route: &Route) -> impl Iterator<Item = Problem> {
    route
        .errors
        .iter()
        .map(|error| Problem::new(&error.field, &error.message))
}

/// The field and the error of each reference of a route that cannot be resolved.
pub(crate) fn unresolved(
    state: &State,
    id: &RouteId,
    route: &Route,
    resolver: &impl Resolver,
) -> Vec<(String, ResolveError)> {
    if is_oversized(state, id) {
        return Vec::new();
    }
    tables::unresolved(id, route, resolver)
}

/// Why a whole route is refused at a place, if it is.
fn budget_refusal(state: &State, id: &RouteId, place: &str) -> Option<String> {
    let mut refused = state.budgets.refused(&id.name.key(id.kind));
    let item = refused.find(|item| item.place() == place && item.part().is_none())?;
    Some(item.exceeded(state))
}

/// Adds the backends that are over the budget at a place to a route's unresolved references.
pub(crate) fn with_refused_backends(
    state: &State,
    id: &RouteId,
    place: &str,
    unresolved: &[(String, ResolveError)],
) -> Vec<(String, ResolveError)> {
    let refused = state.budgets.refused(&id.name.key(id.kind));
    let parts = refused.filter(|item| item.place() == place && item.part().is_some());
    let errors = parts.map(|item| {
        let error = ResolveError::new(budget::REASON, item.refusal(state));
        ("spec.rules".to_owned(), error)
    });
    unresolved.iter().cloned().chain(errors).collect()
}

/// The status of a route, and its resources for ingress gateways.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct RouteStatus(pub(crate) RouteId);

/// What a route uses. The status of other objects depends on it.
#[derive(Debug, Default)]
pub(crate) struct RouteUse {
    backends: Vec<Host>,
    pub(crate) at_gateways: GatewayUse,
}

impl Derivation for RouteStatus {
    type Stored = RouteUse;

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.name.key(self.0.kind))
    }

    fn derive(&self, state: &State) -> Option<Derived<RouteUse>> {
        let id = &self.0;
        let route = find_route(state, id)?;
        let unresolved =
            if id.kind == Kind::Ingress || route.hosts.is_empty() && bound_rules(route).is_some() {
                unresolved_at_gateways(state, id, route, gateway_namespaces(state, id, route))
            } else {
                unresolved(state, id, route, state)
            };
        let mut derived = Derived::<RouteUse>::default();
        derived.stored.backends = backends_with_aliases(state, route);

        derived
            .problems
            .extend(routes::filters::unsupported_variables(route));

        // Other routes must not be derived again when the mesh configuration changes.
        if let Some(name) = route.rate_limit_server() {
            let error = state.mesh_config().rate_limit_server_error(name);
            let error = error.map(|reason| format!("{reason}, so the route's requests get 500"));
            let error =
                error.or_else(|| super::clusters::unreachable_rate_limit_server(state, name));
            derived.problems.extend(
                error.map(|reason| crate::input::route::rate_limit::server_problem(name, &reason)),
            );
        }

        match id.kind {
            // These have no conditions.
            Kind::ServiceProfile | Kind::Ingress => {
                let problems = unresolved
                    .into_iter()
                    .map(|(field, error)| Problem::new(field, error.message));
                derived.problems.extend(problems);
                derive_ingress_routes(state, id, route, &mut derived);
            }
            Kind::VirtualService => {
                derive_virtual_service(state, id, route, &unresolved, &mut derived)
            }
            _ => {
                if let Some(excess @ 1..) = route.parents.len().checked_sub(status::MAX_PARENTS) {
                    let message = format!("exceeds the status size limit by {excess} entries");
                    derived
                        .problems
                        .push(Problem::new("spec.parentRefs", message));
                }

                for parent in &route.parents {
                    self.add_service_parent(state, route, parent, &unresolved, &mut derived);
                }
                derived.parents.extend(server_parents(state, id, route));
                derive_gateway_route(state, id, route, &mut derived);
            }
        }
        Some(derived)
    }

    fn store(&self, used: RouteUse, state: &mut State, work: &mut Work) {
        state
            .routes
            .backends
            .routes
            .set(&self.0, used.backends, work);
        state
            .ingress
            .routes
            .set_use(&self.0, used.at_gateways, work);
    }
}

impl RouteStatus {
    /// Adds the status for one parent that is a service.
    fn add_service_parent(
        &self,
        state: &State,
        route: &Route,
        parent: &Parent,
        unresolved: &[(String, ResolveError)],
        derived: &mut Derived<RouteUse>,
    ) {
        let id = &self.0;
        let siblings = state.routes.siblings.get(&parent.object);
        let competing = attached_routes(
            state,
            siblings
                .into_iter()
                .flat_map(|all| all.first_of(&id.name.namespace)),
            &parent.object,
        );

        let service = ports_and_binding(state, &parent.object);
        let service = service.as_ref().map(|(ports, binding)| ParentService {
            namespace: &parent.object.name().namespace,
            ports,
            binding,
            routes: &competing,
        });
        let place = place_of(&parent.object);
        let mut unresolved = with_refused_backends(state, id, &place, unresolved);
        if let Some(service) = &service
            && !is_oversized(state, id)
        {
            unresolved.extend(backends_that_need_http(state, id, route, service));
            let error = tables::external_auth_at_waypoint();
            for target in route.authorizers() {
                let filter = target.field.trim_end_matches(".backendRef");
                derived.problems.push(Problem::new(filter, &error.message));
                unresolved.push((filter.to_owned(), error.clone()));
            }
        }
        let mut conditions = status::conditions(id, route, parent, service, &unresolved);

        // A Linkerd sidecar applies routes without a waypoint.
        if state.linkerd().is_some() {
            for condition in &mut conditions {
                if condition.kind == status::RESOLVED_WAYPOINTS && condition.is_negative() {
                    condition.message = format!("{NEEDS_WAYPOINT}: {}", condition.message);
                }
            }
        }

        if siblings.is_some_and(|all| all.is_excess(id)) {
            let service = parent.object.name();
            let message = format!(
                "a namespace may attach {MAX_ROUTES} routes to service {service}; this one is left out"
            );
            derived
                .problems
                .push(Problem::new("spec.parentRefs", &message));
            conditions = vec![status::accepted(Verdict::False, "TooManyRoutes", message)];
        } else if let Some(message) = budget_refusal(state, id, &place) {
            conditions = vec![status::accepted(Verdict::False, budget::REASON, message)];
        }
        derived.parents.push(ParentStatus {
            reference: parent.reference.clone(),
            conditions,
        });
    }
}

/// The ports and the waypoint binding of a route's parent, if it exists.
pub(crate) fn ports_and_binding<'s>(
    state: &'s State,
    parent: &ParentKey,
) -> Option<(Cow<'s, [ServicePort]>, Binding)> {
    if let ParentKey::EgressNetwork(name) = parent {
        let binding = egress_binding(state, name)?;
        return Some((egress_ports(state, name).into(), binding));
    }
    let (ports, binding) = parent_service(state, parent)?;
    if let ParentKey::Service(name) = parent {
        let service = state.workloads.services.get(name)?;
        return Some((declared_ports(state, &name.namespace, service), binding));
    }
    Some((ports.into(), binding))
}

fn backends_with_aliases(state: &State, route: &Route) -> Vec<Host> {
    let mut hosts = Vec::new();
    for (_, target) in route.targets() {
        if let Some(host) = backend_host(state, &target.reference) {
            hosts.extend(state.workloads.services.alias_targets(&host).cloned());
            hosts.push(host);
        }
    }
    hosts
}
