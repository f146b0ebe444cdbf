// SPDX-License-Identifier: Apache-2.0
//! Routes with a Gateway or ListenerSet parent: the listeners that they attach to, their GatewayRoute resources and their
//! status.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;

use kinds::Kind;
use proto::waypoint as wire;
use proto::waypoint::listener::Kind as Protocol;

use super::gateway::is_ingress;
use super::gateway_policy::{RouteResource, add_route_policies};
use super::listeners::Owner;
use crate::index::budget::{self, Charges};
use crate::index::consent::{admits, permit_authenticated_backend, permit_backend};
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{Links, Table, Work};
use crate::index::routes::admission::{Admission, Place, RouteCopies};
use crate::index::routes::backends::{SubsetCache, backend_host, resolve_at_gateway};
use crate::index::routes::destination_rule::client_certificate;
use crate::index::routes::route::{GatewayApiRoutes, RouteUse, unresolved, with_refused_backends};
use crate::index::routes::size::is_oversized;
use crate::index::routes::size::route_item;
use crate::index::state::{Change, Component, State};
use crate::input::gateway_api::attachment::{self, Attachment, GatewayParent, shared_hostnames};
use crate::input::gateway_api::listener::{Listener, Refusal};
use crate::input::gateway_api::report::{ACCEPTED, holds};
use crate::input::route::status::ParentStatus;
use crate::input::route::tables::{Resolver, ServedService};
use crate::input::route::{
    Host, Reference, ResolveError, Route, RouteId, TrafficKind, status, tables,
};
use crate::input::route::{HttpRule, Reachability, Rules};
use crate::object::{NamespacedName, Problem};
use crate::output::xds::ResourceType;

/// The routes that have a Gateway or ListenerSet parent, and what the accepted ones use.
#[derive(Debug, Default)]
pub(crate) struct GatewayRoutes {
    attachments: Table<RouteId, Attachment>,
    /// By gateway and listener name.
    by_listener: Links<(NamespacedName, String), RouteId>,
    /// Each route with the gateways that connect to a host for it.
    by_backend: Links<Host, RouteId>,
    gateways: Table<RouteId, BTreeSet<NamespacedName>>,
}

/// What a route uses at the gateways that accept it.
#[derive(Debug, Default)]
pub(crate) struct GatewayUse {
    gateways: BTreeSet<NamespacedName>,
    /// Each with its gateway.
    listeners: Vec<(NamespacedName, String)>,
    backends: Vec<Host>,
}

impl GatewayUse {
    /// For a route that attaches to no listener of the Gateway API.
    pub(crate) fn without_listeners(
        state: &State,
        id: &RouteId,
        route: &Route,
        gateways: BTreeSet<NamespacedName>,
    ) -> Self {
        Self {
            backends: permitted_hosts(state, id, route, &gateways),
            gateways,
            listeners: Vec::new(),
        }
    }
}

impl GatewayRoutes {
    pub(crate) fn attachments(&self) -> &Table<RouteId, Attachment> {
        &self.attachments
    }

    /// The number of accepted routes at a listener.
    pub(crate) fn count_at(&self, gateway: &NamespacedName, listener: String) -> usize {
        self.by_listener.get(&(gateway.clone(), listener)).len()
    }

    /// The accepted routes at a listener.
    pub(super) fn at_listener(
        &self,
        gateway: &NamespacedName,
        listener: &str,
    ) -> impl Iterator<Item = &RouteId> + use<'_> {
        self.by_listener
            .get(&(gateway.clone(), listener.to_owned()))
    }

    /// Whether any gateway accepts a route.
    pub(crate) fn is_served(&self, route: &RouteId) -> bool {
        self.gateways.contains_key(route)
    }

    /// The gateways that have an accepted route to a host.
    pub(crate) fn gateways_using(&self, host: &str) -> BTreeSet<&NamespacedName> {
        self.by_backend
            .get(host)
            .filter_map(|route| self.gateways.get(route))
            .flatten()
            .collect()
    }

    /// The accepted routes to a host.
    pub(crate) fn routes_to(&self, host: &str) -> Vec<&RouteId> {
        self.by_backend.get(host).collect()
    }

    /// The gateways that accept a route.
    pub(crate) fn gateways_of(
        &self,
        route: &RouteId,
    ) -> impl Iterator<Item = &NamespacedName> + use<'_> {
        self.gateways.get(route).into_iter().flatten()
    }

    pub(crate) fn set_use(&mut self, route: &RouteId, used: GatewayUse, work: &mut Work) {
        self.by_listener.set(route, used.listeners, work);
        self.by_backend.set(route, used.backends, work);
        self.gateways.set(
            route,
            Some(used.gateways).filter(|gateways| !gateways.is_empty()),
            work,
        );
    }
}

impl Component for GatewayRoutes {
    const KINDS: &[Kind] = GatewayApiRoutes::KINDS;

    fn apply(&mut self, change: &mut Change<'_>) {
        let id = RouteId {
            kind: change.kind,
            name: change.name.clone(),
        };
        self.attachments
            .set(&id, change.object.and_then(attachment::parse), change.work);
    }
}

/// A gateway, a port and a protocol. Each has one GatewayRoute, because the protocol decides whether TLS may be originated.
type GroupKey<'a> = (&'a NamespacedName, u16, Protocol);

/// A route's hostnames at each listener.
type Hostnames = BTreeMap<String, Vec<String>>;

/// A Gateway or ListenerSet that a route names, with the listeners that the route attaches to.
struct ParentListeners<'a> {
    parent: &'a GatewayParent,
    gateway: &'a NamespacedName,
    listeners: Result<Vec<(&'a Listener, Vec<String>)>, Refusal>,
}

/// The namespaces that decide how many copies of a route a parent needs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Owners<'a> {
    gateway: &'a str,
    listeners: &'a str,
}

impl<'a> ParentListeners<'a> {
    fn owners(&self) -> Owners<'a> {
        Owners {
            gateway: &self.gateway.namespace,
            listeners: &self.parent.name.namespace,
        }
    }

    fn listener_name(&self, listener: &Listener) -> String {
        let owner = Owner {
            kind: self.parent.kind,
            name: &self.parent.name,
        };
        owner.listener_name(listener)
    }
}

impl<'a> Owners<'a> {
    fn place(self) -> Place<'a> {
        let mut description = format!("at the gateways in {}", self.gateway);
        if self.listeners != self.gateway {
            description = format!("{description} with ListenerSets in {}", self.listeners);
        }
        Place {
            description,
            namespaces: vec![self.gateway, self.listeners],
            gateway_namespace: Some(self.gateway),
        }
    }
}

/// Adds the resources and the status of a route for its Gateway and ListenerSet parents.
pub(crate) fn derive_gateway_route(
    state: &State,
    id: &RouteId,
    route: &Route,
    derived: &mut Derived<RouteUse>,
) {
    let Some(attachment) = state.ingress.routes.attachments.get(id) else {
        return;
    };
    derived.problems.extend(attachment.problems.iter().cloned());

    let parents = attachment.parents.iter().filter_map(|parent| {
        let gateway = state.ingress.gateways.gateway_of(parent);
        let gateway = gateway.filter(|gateway| is_ingress(state, gateway))?;
        Some(ParentListeners {
            parent,
            gateway,
            listeners: attach(state, id, attachment, parent, gateway),
        })
    });
    let parents: Vec<_> = parents.collect();
    let (groups, refused) = admit(state, id, route, &parents, &mut derived.charges);

    let mut unresolved_by_namespace = BTreeMap::new();
    for attached in &parents {
        let namespace = &*attached.gateway.namespace;
        let unresolved = unresolved_by_namespace
            .entry(namespace)
            .or_insert_with(|| unresolved_at_gateways(state, id, route, [namespace].into()));
        let refusal = match &attached.listeners {
            Err(refusal) => Some((refusal.reason, refusal.message.clone())),
            Ok(_) => refused
                .contains(&attached.owners())
                .then(|| (budget::REASON, budget::exceeded(state, &id.name.namespace))),
        };
        let place = attached.owners().place().description;
        let unresolved = with_refused_backends(state, id, &place, unresolved);
        let conditions = status::parent_conditions(route, refusal, &unresolved);

        if holds(&conditions, ACCEPTED) {
            let gateway = attached.gateway;
            let used = &mut derived.stored.at_gateways;
            used.gateways.insert(gateway.clone());
            for (listener, _) in attached.listeners.iter().flatten() {
                used.listeners
                    .push((gateway.clone(), attached.listener_name(listener)));
            }
        }
        derived.parents.push(ParentStatus {
            reference: attached.parent.reference.clone(),
            conditions,
        });
    }

    let used = &mut derived.stored.at_gateways;
    used.backends = permitted_hosts(state, id, route, &used.gateways);

    let gateways = groups.keys().map(|(gateway, ..)| *gateway);
    derived
        .problems
        .extend(plain_http_warnings(state, id, route, gateways));

    // A route whose rules are all invalid is still sent, so that its requests get an error and no other route.
    add_route_resources(state, id, groups, derived);
}

/// The references of a route that the gateways in any of these namespaces cannot resolve. Without a gateway, those that one
/// in the route's namespace could not.
pub(crate) fn unresolved_at_gateways<'a>(
    state: &State,
    id: &'a RouteId,
    route: &Route,
    mut namespaces: BTreeSet<&'a str>,
) -> Vec<(String, ResolveError)> {
    if namespaces.is_empty() {
        namespaces.insert(&id.name.namespace);
    }
    let mut found: Vec<(String, ResolveError)> = Vec::new();
    for namespace in namespaces {
        let resolver = GatewayResolver {
            state,
            namespace,
            protocol: None,
            subsets: Default::default(),
        };
        let known = BTreeSet::from_iter(found.iter().map(|(field, _)| field.clone()));
        let errors = unresolved(state, id, route, &resolver).into_iter();
        found.extend(errors.filter(|(field, _)| !known.contains(field)));
    }
    found
}

/// Names the backends that get plain HTTP from one of these gateways, although their port's name says TLS.
pub(crate) fn plain_http_warnings<'a>(
    state: &State,
    id: &RouteId,
    route: &Route,
    gateways: impl Iterator<Item = &'a NamespacedName>,
) -> Vec<Problem> {
    let clients = BTreeSet::from_iter(gateways.map(|gateway| &gateway.namespace));
    let targets = route
        .targets()
        .filter(|(traffic, _)| *traffic == TrafficKind::Http && !is_oversized(state, id));
    let mut known = HashMap::new();
    let warnings = targets.filter_map(|(traffic, target)| {
        let mut resolved = clients.iter().flat_map(|client| resolve_at_gateway(state, client, id, &target.reference, (None, traffic)));
        let find = || resolved.find(|to| to.protocol() == wire::Protocol::Tls);
        let to = known.entry(&target.reference).or_insert_with(find).as_ref()?;
        let reason = format!(
            "port {} of {} is named for TLS, but gets plain HTTP: rename it, or configure TLS with a BackendTLSPolicy or a DestinationRule",
            to.port, to.hostname
        );
        Some(Problem::new(&target.field, reason))
    });
    warnings.collect()
}

/// What is admitted of a route at each group of listeners.
type AdmittedGroups<'a> = BTreeMap<GroupKey<'a>, (Rc<Cow<'a, Route>>, Hostnames)>;

/// Charges a route for the parents of each namespace. Also returns those at which it is refused.
fn admit<'a>(
    state: &State,
    id: &'a RouteId,
    route: &'a Route,
    parents: &[ParentListeners<'a>],
    charges: &mut Charges,
) -> (AdmittedGroups<'a>, BTreeSet<Owners<'a>>) {
    let mut by_owners = BTreeMap::<_, BTreeMap<GroupKey<'a>, Hostnames>>::new();
    for attached in parents {
        for (listener, hostnames) in attached.listeners.iter().flatten() {
            if let Ok(protocol) = listener.protocol {
                let groups = by_owners.entry(attached.owners()).or_default();
                let group = groups
                    .entry((attached.gateway, listener.port, protocol))
                    .or_default();
                group.insert(attached.listener_name(listener), hostnames.clone());
            }
        }
    }

    let mut admitted = AdmittedGroups::new();
    let mut refused = BTreeSet::new();
    for (owners, groups) in by_owners {
        let listeners = groups.values().flatten();
        let names = listeners.flat_map(|(listener, hostnames)| hostnames.iter().chain([listener]));
        let copies = RouteCopies {
            id,
            route: Cow::Borrowed(route),
            ports: groups.keys().map(|(_, port, _)| *port).collect(),
            per_port: 1,
            added_bytes: names.map(String::len).sum(),
        };
        let ports = copies.ports.len();
        let names_bytes = copies.added_bytes;
        let within_budget = Admission::new(state, owners.place()).admit_one(copies, charges);
        let Some(route) = within_budget.or_else(|| {
            refused.insert(owners);
            let (guard, rule_bytes) = closed_guards(route)?;
            let item = route_item(id, route, owners.place().description).for_claims();
            charges
                .admit(state, item, rule_bytes * ports + names_bytes)
                .then_some(Cow::Owned(guard))
        }) else {
            continue;
        };

        let route = Rc::new(route);
        for (key, hostnames) in groups {
            let (shared, all) = admitted
                .entry(key)
                .or_insert_with(|| (route.clone(), Hostnames::new()));
            all.extend(hostnames);

            // The listeners of a port share one copy, which is complete if it is admitted in full for any of them.
            if matches!(*route, Cow::Borrowed(_)) {
                shared.clone_from(&route);
            }
        }
    }
    (admitted, refused)
}

/// What stays of a route over its budget, with its size: the rules with an ExternalAuth filter, which respond with an error.
/// Otherwise an open route would serve their requests.
fn closed_guards(route: &Route) -> Option<(Route, usize)> {
    let guarded = route
        .http_rules()
        .filter(|rule| rule.has_authorizer() && rule.reachability == Reachability::Reachable);
    let close = |rule: &HttpRule| {
        let mut closed = HttpRule::reject_all(&[]);
        closed.message.matches.clone_from(&rule.message.matches);
        "the route is over the budget of its namespace".clone_into(&mut closed.message.invalid);
        closed
    };
    let rules: Vec<_> = guarded.map(close).collect();
    let bytes = rules
        .iter()
        .map(|rule| prost::Message::encoded_len(&rule.message))
        .sum();

    let closed = Route {
        created: route.created,
        parents: Vec::new(),
        hosts: Vec::new(),
        rules: Rules::Http(rules),
        rate_limit: None,
        errors: Vec::new(),
    };
    (bytes > 0).then_some((closed, bytes))
}

fn add_route_resources(
    state: &State,
    id: &RouteId,
    groups: AdmittedGroups<'_>,
    derived: &mut Derived<RouteUse>,
) {
    let mut previous = None;
    for ((gateway, port, protocol), (route, listeners)) in groups {
        let attachments =
            listeners
                .into_iter()
                .map(|(listener, hostnames)| wire::gateway_route::Attachment {
                    listener_id: String::new(),
                    listener,
                    hostnames,
                });
        let resolver = GatewayResolver {
            state,
            namespace: &gateway.namespace,
            protocol: Some(protocol),
            subsets: Default::default(),
        };

        let mut message = wire::GatewayRoute {
            attachments: attachments.collect(),
            route: tables::route(id, &route, port, &resolver),
            in_order: false,
            ..Default::default()
        };
        if let Some(wire::gateway_route::Route::Http(http)) = &mut message.route {
            state.mesh_defaults().add_route_retry(http);
        }

        // The first group of a port has the plain name.
        let mut name = format!("{}/{}/{port}", id.kind, id.name);
        if previous.replace((gateway, port)) == Some((gateway, port)) {
            name = format!("{name}/{}", protocol.as_str_name());
        }
        let resource = RouteResource {
            id,
            gateway,
            name: &name,
            bound_to: None,
            merged_from: &[],
        };
        add_route_policies(state, &resource, &mut message, &mut derived.charges);
        derived.resources.push(Resource::for_proxy(
            ResourceType::GatewayRoute,
            gateway,
            &name,
            &message,
        ));
    }
}

/// The listeners of one parent that a route attaches to, each with the route's hostnames there. As the Gateway API
/// requires, this does not depend on the listeners' conditions.
fn attach<'s>(
    state: &'s State,
    id: &RouteId,
    attachment: &Attachment,
    parent: &GatewayParent,
    gateway: &NamespacedName,
) -> Result<Vec<(&'s Listener, Vec<String>)>, Refusal> {
    let gateways = &state.ingress.gateways;
    let GatewayParent { kind, name, .. } = parent;
    let declared = match kind {
        Kind::ListenerSet => {
            let status = gateways.resolved(gateway).and_then(|of| of.sets.get(name));
            let is_attached = status.is_some_and(|status| !status.listeners.is_empty());
            let set = gateways.sets().get(name).filter(|_| is_attached);
            set.map(|set| &set.listeners)
        }
        _ => gateways
            .objects()
            .get(name)
            .map(|gateway| &gateway.listeners),
    };
    let refuse = |reason, why: &str| Err(Refusal::new(reason, format!("{kind} {name} {why}")));
    let Some(declared) = declared else {
        return refuse("NoMatchingParent", "is not attached to its Gateway");
    };

    let mut listeners: Vec<_> = declared.iter().filter(|one| parent.selects(one)).collect();
    if listeners.is_empty() {
        return refuse(
            "NoMatchingParent",
            "has no listener with this name and port",
        );
    }
    listeners.retain(|listener| listener.kinds.contains(&id.kind));
    if listeners.is_empty() {
        return refuse(
            "NotAllowedByListeners",
            "does not allow this route kind here",
        );
    }

    listeners.retain(|listener| admits(state, &listener.namespaces, name, &id.name.namespace));
    if listeners.is_empty() {
        return refuse(
            "NotAllowedByListeners",
            "does not allow this namespace here",
        );
    }
    let hostnames = attachment.hostnames.as_ref().map_err(Refusal::clone)?;
    let attached = listeners
        .into_iter()
        .filter_map(|listener| Some((listener, shared_hostnames(hostnames, &listener.hostname)?)));
    match attached.collect::<Vec<_>>() {
        none if none.is_empty() => refuse(
            "NoMatchingListenerHostname",
            "has no listener here whose hostname intersects the route's",
        ),
        attached => Ok(attached),
    }
}

/// The hosts that a route is permitted to send traffic to, whether they resolve or not.
fn permitted_hosts(
    state: &State,
    id: &RouteId,
    route: &Route,
    gateways: &BTreeSet<NamespacedName>,
) -> Vec<Host> {
    let namespaces = BTreeSet::from_iter(gateways.iter().map(|gateway| &*gateway.namespace));
    let hosts = route.targets().filter_map(|(_, target)| {
        namespaces
            .iter()
            .find(|namespace| permit_backend(state, id, &target.reference, namespace).is_ok())?;
        backend_host(state, &target.reference)
    });
    hosts.collect()
}

/// Resolves backends for an ingress gateway. Unlike at a waypoint, one in another namespace needs a ReferenceGrant.
pub(crate) struct GatewayResolver<'a> {
    pub(crate) state: &'a State,
    /// The gateway's namespace.
    pub(crate) namespace: &'a str,
    /// The protocol of the listener, if the result is for one.
    pub(crate) protocol: Option<Protocol>,
    pub(crate) subsets: SubsetCache,
}

impl Resolver for GatewayResolver<'_> {
    fn is_at_gateway(&self) -> bool {
        true
    }

    fn resolve(
        &self,
        route: &RouteId,
        reference: &Reference,
        traffic: (Option<u16>, TrafficKind),
    ) -> Result<wire::Destination, ResolveError> {
        permit_backend(self.state, route, reference, self.namespace)?;

        // As in Istio, the DestinationRules of the gateway's namespace come first.
        let resolve = || resolve_at_gateway(self.state, self.namespace, route, reference, traffic);
        let mut destination = self
            .subsets
            .get_or_resolve(route, reference, traffic, resolve)?;
        if traffic.1 == TrafficKind::Http
            && matches!(
                destination.protocol(),
                wire::Protocol::Detect | wire::Protocol::Tls
            )
        {
            // As in Istio, the version that an outside client negotiates says nothing about the backend's.
            destination.set_protocol(match route.kind {
                Kind::GRPCRoute => wire::Protocol::Grpc,
                _ => wire::Protocol::Http1,
            });
        }
        if self.protocol == Some(Protocol::TlsPassthrough)
            && let Some(policy) = &mut destination.traffic_policy
        {
            // The backend terminates the client's own TLS.
            policy.tls = None;
            if let Some(header) = &mut policy.proxy_protocol {
                header.tls = None;
            }
        }
        if destination
            .traffic_policy
            .as_deref()
            .and_then(client_certificate)
            .is_some()
        {
            permit_authenticated_backend(
                self.state,
                route,
                &destination.hostname,
                &destination.namespace,
            )?;
        }
        Ok(destination)
    }

    fn policy(
        &self,
        service: &ServedService<'_>,
        port: u16,
    ) -> Result<Option<Box<wire::TrafficPolicy>>, ResolveError> {
        Resolver::policy(self.state, service, port)
    }
}
