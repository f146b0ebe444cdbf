// SPDX-License-Identifier: Apache-2.0
//! Routes with a Gateway or ListenerSet parent: the listeners that they attach to, their GatewayRoute resources and their
//! status.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kinds::{Kind, ParentReference};
use prost::Message as _;
use proto::waypoint as wire;
use proto::waypoint::listener::Kind as Protocol;

use super::listeners::Owner;
use super::references::{NOT_PERMITTED, Referrer};
use crate::index::links::{link, unlink};
use crate::index::{Derived, DirtyKey, Index};
use crate::input::gateway_api::attachment::{Attachment, GatewayParent, shared_hostnames};
use crate::input::gateway_api::listener::{Listener, Refusal};
use crate::input::gateway_api::report::{ACCEPTED, holds};
use crate::input::route::status::{self, ParentStatus};
use crate::input::route::tables::{self, Resolver, ServedService};
use crate::input::route::{Host, Reference, ResolveError, Route, RouteId, TrafficKind};
use crate::object::NamespacedName;
use crate::output::xds::ResourceType;

/// Something that the accepted routes of a gateway are counted for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::index) enum Use {
    /// A gateway and the name of one of its listeners.
    Listener(NamespacedName, String),
    /// A backend host and the gateway that connects to it.
    Backend(Host, NamespacedName),
}

/// A route's hostnames at each listener, by gateway, port and protocol. Each group becomes one GatewayRoute, because the
/// protocol decides whether TLS may be originated.
type ListenerGroups<'a> =
    BTreeMap<(&'a NamespacedName, u16, Protocol), BTreeMap<String, Vec<String>>>;

/// The resource of a route on one port of a gateway.
pub(in crate::index) fn route_resource(
    id: &RouteId,
    gateway: &NamespacedName,
    port: u16,
    message: &wire::GatewayRoute,
) -> (ResourceType, NamespacedName, String, Bytes) {
    let name = format!("{}/{}/{port}", id.kind, id.name);
    let body = message.encode_to_vec().into();
    (ResourceType::GatewayRoute, gateway.clone(), name, body)
}

impl Index {
    pub(in crate::index) fn set_attachment(&mut self, id: &RouteId, after: Option<Attachment>) {
        let store = &mut self.store.ingress;
        if store.attachments.get(id) == after.as_ref() {
            return;
        }
        let key = |parent: &GatewayParent| (parent.kind, parent.name.clone());
        if let Some(before) = store.attachments.remove(id) {
            for parent in &before.parents {
                unlink(&mut store.routes_by_parent, &key(parent), id);
            }
        }
        if let Some(after) = after {
            for parent in &after.parents {
                link(&mut store.routes_by_parent, &key(parent), id);
            }
            store.attachments.insert(id.clone(), after);
        }
        self.dirty.insert(DirtyKey::Route(id.clone()));
    }

    /// Marks the routes that name a Gateway or ListenerSet as a parent.
    pub(super) fn mark_routes_of(&mut self, kind: Kind, parent: &NamespacedName) {
        let routes = &self.store.ingress.routes_by_parent;
        let routes = routes.get(&(kind, parent.clone())).into_iter().flatten();
        self.dirty.extend(routes.cloned().map(DirtyKey::Route));
    }

    /// Replaces what a route uses, and marks the status that depends on the counts.
    pub(in crate::index) fn track_uses(&mut self, id: &RouteId, after: BTreeSet<Use>) {
        let store = &mut self.store.ingress;
        let before = store.uses.remove(id).unwrap_or_default();
        let mut hosts = Vec::new();
        for used in before.symmetric_difference(&after) {
            let count = store.use_counts.entry(used.clone()).or_default();
            let previous = *count;
            *count = match after.contains(used) {
                true => previous + 1,
                false => previous - 1,
            };
            let is_first_or_last = previous == 0 || *count == 0;
            if *count == 0 {
                store.use_counts.remove(used);
            }
            match used {
                Use::Listener(gateway, _) => {
                    store.stale_reports.insert(gateway.clone());
                }
                Use::Backend(host, _) => hosts.extend(is_first_or_last.then_some(host)),
            }
        }
        for host in hosts {
            self.mark_tls_policies_of_host(host);
        }
        if !after.is_empty() {
            self.store.ingress.uses.insert(id.clone(), after);
        }
    }

    /// The gateways that have an accepted route to a host.
    pub(super) fn gateways_using(&self, host: Host) -> impl Iterator<Item = &NamespacedName> {
        let first = Use::Backend(host.clone(), NamespacedName::new("", ""));
        let uses = self.store.ingress.use_counts.range(first..);
        uses.map_while(move |(used, _)| match used {
            Use::Backend(backend, gateway) if *backend == host => Some(gateway),
            _ => None,
        })
    }

    /// The Gateway that a parent is or belongs to.
    fn gateway_of<'a>(&'a self, parent: &'a GatewayParent) -> Option<&'a NamespacedName> {
        match parent.kind {
            Kind::ListenerSet => Some(&self.store.ingress.sets.get(&parent.name)?.gateway),
            _ => Some(&parent.name),
        }
    }

    /// Whether a status entry of an object in this namespace is about a Gateway that another control plane manages. That
    /// one writes entries under the same controller name.
    pub(in crate::index) fn is_managed_elsewhere(
        &self,
        reference: &ParentReference,
        namespace: &str,
    ) -> bool {
        let parent = GatewayParent::parse(reference, namespace);
        let gateway = parent.as_ref().and_then(|parent| self.gateway_of(parent));
        gateway.is_some_and(|gateway| {
            let key = gateway.key(Kind::Gateway);
            self.unmanaged.iter().any(|(object, _)| *object == key)
        }) || (parent.is_some() && self.store.ingress.disabled)
    }

    /// Adds the resources and the status of a route for its Gateway and ListenerSet parents.
    pub(in crate::index) fn derive_gateway_route(
        &self,
        id: &RouteId,
        route: &Route,
        derived: &mut Derived,
    ) {
        let Some(attachment) = self.store.ingress.attachments.get(id) else {
            return;
        };
        let resolver = GatewayResolver {
            index: self,
            listener: None,
        };
        let unresolved = tables::unresolved(id, route, &resolver);
        let mut groups = ListenerGroups::new();
        for parent in &attachment.parents {
            let gateway = self.gateway_of(parent);
            let Some(gateway) = gateway.filter(|gateway| self.is_ingress(gateway)) else {
                continue;
            };
            let attached = self.attach(id, attachment, parent, gateway);
            let refusal = attached.as_ref().err();
            let refusal = refusal.map(|refusal| (refusal.reason, refusal.message.clone()));
            let conditions = status::parent_conditions(route, refusal, &unresolved);
            let owner = Owner {
                kind: parent.kind,
                name: &parent.name,
            };
            let is_accepted = holds(&conditions, ACCEPTED);
            if is_accepted {
                let hosts = self.backend_hosts(id, route);
                let uses = hosts.map(|host| Use::Backend(host, gateway.clone()));
                derived.uses.extend(uses);
            }
            // A route whose rules are all invalid is still sent, so that its requests get an error and no other route.
            for (listener, hostnames) in attached.into_iter().flatten() {
                let name = owner.listener_name(listener);
                if is_accepted {
                    let used = Use::Listener(gateway.clone(), name.clone());
                    derived.uses.insert(used);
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
        self.add_route_resources(id, route, groups, derived);
    }

    fn add_route_resources(
        &self,
        id: &RouteId,
        route: &Route,
        groups: ListenerGroups<'_>,
        derived: &mut Derived,
    ) {
        let mut previous = None;
        for ((gateway, port, protocol), listeners) in groups {
            let attachments = listeners.into_iter().map(|(listener, hostnames)| {
                wire::gateway_route::Attachment {
                    listener,
                    hostnames,
                }
            });
            let resolver = GatewayResolver {
                index: self,
                listener: Some((gateway, protocol)),
            };
            let mut message = wire::GatewayRoute {
                attachments: attachments.collect(),
                route: tables::route(id, route, port, &resolver),
                in_order: false,
            };
            if let Some(wire::gateway_route::Route::Http(http)) = &mut message.route {
                self.store.mesh_defaults.add_route_retry(http);
            }
            let mut resource = route_resource(id, gateway, port, &message);
            if previous.replace((gateway, port)) == Some((gateway, port)) {
                resource.2 = format!("{}/{}", resource.2, protocol.as_str_name());
            }
            derived.waypoint_resources.push(resource);
        }
    }

    /// The listeners of one parent that a route attaches to, each with the route's hostnames there. As the Gateway API
    /// requires, this does not depend on the listeners' conditions.
    fn attach(
        &self,
        id: &RouteId,
        attachment: &Attachment,
        parent: &GatewayParent,
        gateway: &NamespacedName,
    ) -> Result<Vec<(&Listener, Vec<String>)>, Refusal> {
        let (store, kind, name) = (&self.store.ingress, parent.kind, &parent.name);
        let declared = match kind {
            Kind::ListenerSet => {
                let status = store.resolved.get(gateway).and_then(|of| of.sets.get(name));
                let is_attached = status.is_some_and(|status| !status.listeners.is_empty());
                let set = store.sets.get(name).filter(|_| is_attached);
                set.map(|set| &set.listeners)
            }
            _ => store.gateways.get(name).map(|gateway| &gateway.listeners),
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
        listeners.retain(|listener| self.admits(&listener.namespaces, name, &id.name.namespace));
        if listeners.is_empty() {
            return refuse(
                "NotAllowedByListeners",
                "does not allow this namespace here",
            );
        }
        let hostnames = attachment.hostnames.as_ref().map_err(Refusal::clone)?;
        let attached = listeners.into_iter().filter_map(|listener| {
            Some((listener, shared_hostnames(hostnames, &listener.hostname)?))
        });
        match attached.collect::<Vec<_>>() {
            none if none.is_empty() => refuse(
                "NoMatchingListenerHostname",
                "has no listener here whose hostname intersects the route's",
            ),
            attached => Ok(attached),
        }
    }

    /// The hosts that a route is permitted to send traffic to, whether they resolve or not.
    fn backend_hosts(&self, id: &RouteId, route: &Route) -> impl Iterator<Item = Host> {
        let targets = route.targets();
        targets.filter_map(|(_, target)| match &target.reference {
            Reference::Service { name, .. } => {
                self.check_backend_grant(id, name).ok()?;
                Some(self.mesh.hostname(&name.namespace, &name.name).into())
            }
            Reference::Host { host, .. } | Reference::Destination { host, .. } => {
                Some(host.clone())
            }
            Reference::EgressNetwork { .. } | Reference::Invalid(_) => None,
        })
    }

    fn check_backend_grant(&self, id: &RouteId, name: &NamespacedName) -> Result<(), ResolveError> {
        let from = Referrer {
            kind: id.kind,
            namespace: &id.name.namespace,
        };
        self.check_grant(from, Kind::Service, name)
            .map_err(|message| ResolveError::new(NOT_PERMITTED, message))
    }
}

/// Resolves backends for an ingress gateway. Unlike at a waypoint, a Service in another namespace needs a ReferenceGrant.
pub(in crate::index) struct GatewayResolver<'a> {
    pub index: &'a Index,
    /// The gateway and the protocol of the listener, if the result is for one.
    pub listener: Option<(&'a NamespacedName, Protocol)>,
}

impl Resolver for GatewayResolver<'_> {
    fn resolve(
        &self,
        route: &RouteId,
        reference: &Reference,
        traffic: (Option<u16>, TrafficKind),
    ) -> Result<wire::Destination, ResolveError> {
        if let Reference::Service { name, .. } = reference {
            self.index.check_backend_grant(route, name)?;
        }
        // As in Istio, the DestinationRules of the gateway's namespace come first.
        let client = self.listener.map_or(&route.name, |(gateway, _)| gateway);
        let mut destination =
            self.index
                .resolve_from(&client.namespace, route, reference, traffic)?;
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
        self.index.policy(service, port)
    }
}
