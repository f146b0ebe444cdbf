// SPDX-License-Identifier: Apache-2.0
//! Routes with a Gateway or ListenerSet parent: the listeners that they attach to, their GatewayRoute resources and their
//! status.

use std::collections::{BTreeMap, BTreeSet};

use kinds::Kind;
use proto::waypoint as wire;
use proto::waypoint::listener::Kind as Protocol;

use super::gateway::is_ingress;
use super::listeners::Owner;
use crate::index::budget;
use crate::index::consent::{admits, permit_backend};
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{Links, Table, Work};
use crate::index::routes::backends::{backend_host, resolve_from};
use crate::index::routes::route::{GatewayApiRoutes, RouteUse, unresolved};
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
use crate::object::NamespacedName;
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

impl GatewayRoutes {
    pub(crate) fn attachments(&self) -> &Table<RouteId, Attachment> {
        &self.attachments
    }

    /// The number of accepted routes at a listener.
    pub(crate) fn count_at(&self, gateway: &NamespacedName, listener: String) -> usize {
        self.by_listener.get(&(gateway.clone(), listener)).len()
    }

    /// The gateways that have an accepted route to a host.
    pub(crate) fn gateways_using(&self, host: &str) -> BTreeSet<&NamespacedName> {
        self.by_backend
            .get(host)
            .filter_map(|route| self.gateways.get(route))
            .flatten()
            .collect()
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

/// A route's hostnames at each listener, by gateway, port and protocol. Each group becomes one GatewayRoute, because the
/// protocol decides whether TLS may be originated.
type ListenerGroups<'a> =
    BTreeMap<(&'a NamespacedName, u16, Protocol), BTreeMap<String, Vec<String>>>;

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
    let resolver = GatewayResolver {
        state,
        listener: None,
    };
    let unresolved = unresolved(state, id, route, &resolver);
    let first_parent = derived.parents.len();

    let mut groups = ListenerGroups::new();
    for parent in &attachment.parents {
        let gateway = state.ingress.gateways.gateway_of(parent);
        let Some(gateway) = gateway.filter(|gateway| is_ingress(state, gateway)) else {
            continue;
        };
        let attached = attach(state, id, attachment, parent, gateway);
        let refusal = attached.as_ref().err();
        let refusal = refusal.map(|refusal| (refusal.reason, refusal.message.clone()));
        let conditions = status::parent_conditions(route, refusal, &unresolved);
        let owner = Owner {
            kind: parent.kind,
            name: &parent.name,
        };
        let is_accepted = holds(&conditions, ACCEPTED);
        let used = &mut derived.stored.at_gateways;
        if is_accepted {
            used.gateways.insert(gateway.clone());
            used.backends = permitted_hosts(state, id, route);
        }

        // A route whose rules are all invalid is still sent, so that its requests get an error and no other route.
        for (listener, hostnames) in attached.into_iter().flatten() {
            let name = owner.listener_name(listener);
            if is_accepted {
                used.listeners.push((gateway.clone(), name.clone()));
            }
            if let Ok(protocol) = listener.protocol {
                let group = (gateway, listener.port, protocol);
                groups.entry(group).or_default().insert(name, hostnames);
            }
        }
        derived.parents.push(ParentStatus {
            reference: parent.reference.clone(),
            conditions,
        });
    }
    if groups.is_empty() {
        return;
    }

    let item = route_item(id, route, "at its gateways".to_owned());
    if derived
        .charges
        .admit(state, item, expanded_bytes(state, id, &groups))
    {
        return add_route_resources(state, id, route, groups, derived);
    }
    derived.stored.at_gateways = GatewayUse::default();
    for parent in &mut derived.parents[first_parent..] {
        let refusal = (budget::REASON, budget::exceeded(state, &id.name.namespace));
        parent.conditions = status::parent_conditions(route, Some(refusal), &unresolved);
    }
}

fn expanded_bytes(state: &State, id: &RouteId, groups: &ListenerGroups<'_>) -> usize {
    let listeners = groups.values().flatten();
    let names = listeners.flat_map(|(listener, hostnames)| hostnames.iter().chain([listener]));
    let copies = state.routes.sizes.get(id).saturating_mul(groups.len());
    copies.saturating_add(names.map(String::len).sum())
}

fn add_route_resources(
    state: &State,
    id: &RouteId,
    route: &Route,
    groups: ListenerGroups<'_>,
    derived: &mut Derived<RouteUse>,
) {
    let mut previous = None;
    for ((gateway, port, protocol), listeners) in groups {
        let attachments =
            listeners
                .into_iter()
                .map(|(listener, hostnames)| wire::gateway_route::Attachment {
                    listener,
                    hostnames,
                });
        let resolver = GatewayResolver {
            state,
            listener: Some((gateway, protocol)),
        };

        let mut message = wire::GatewayRoute {
            attachments: attachments.collect(),
            route: tables::route(id, route, port, &resolver),
            in_order: false,
        };
        if let Some(wire::gateway_route::Route::Http(http)) = &mut message.route {
            state.mesh_defaults().add_route_retry(http);
        }

        // The first group of a port has the plain name.
        let mut name = format!("{}/{}/{port}", id.kind, id.name);
        if previous.replace((gateway, port)) == Some((gateway, port)) {
            name = format!("{name}/{}", protocol.as_str_name());
        }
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
fn permitted_hosts(state: &State, id: &RouteId, route: &Route) -> Vec<Host> {
    let hosts = route.targets().filter_map(|(_, target)| {
        permit_backend(state, id, &target.reference).ok()?;
        backend_host(state, &target.reference)
    });
    hosts.collect()
}

/// Resolves backends for an ingress gateway. Unlike at a waypoint, one in another namespace needs a ReferenceGrant.
pub(crate) struct GatewayResolver<'a> {
    pub(crate) state: &'a State,
    /// The gateway and the protocol of the listener, if the result is for one.
    pub(crate) listener: Option<(&'a NamespacedName, Protocol)>,
}

impl Resolver for GatewayResolver<'_> {
    fn resolve(
        &self,
        route: &RouteId,
        reference: &Reference,
        traffic: (Option<u16>, TrafficKind),
    ) -> Result<wire::Destination, ResolveError> {
        permit_backend(self.state, route, reference)?;

        // As in Istio, the DestinationRules of the gateway's namespace come first.
        let client = self.listener.map_or(&route.name, |(gateway, _)| gateway);
        let mut destination =
            resolve_from(self.state, &client.namespace, route, reference, traffic)?;
        if traffic.1 == TrafficKind::Http && destination.protocol() == wire::Protocol::Detect {
            // As in Istio, the version that an outside client negotiates says nothing about the backend's.
            destination.set_protocol(match route.kind {
                Kind::GRPCRoute => wire::Protocol::Grpc,
                _ => wire::Protocol::Http1,
            });
        }
        if matches!(self.listener, Some((_, Protocol::TlsPassthrough)))
            && let Some(policy) = &mut destination.traffic_policy
        {
            // The backend terminates the client's own TLS.
            policy.tls = None;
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
