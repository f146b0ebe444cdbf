// SPDX-License-Identifier: Apache-2.0
//! Routes of all kinds in the index. A route change marks its parent services, from which the waypoint configuration is
//! derived; a route key derives the status, and the resources for ingress gateways.

mod cross_namespace;
pub(crate) mod siblings;

use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;
use std::sync::Arc;

use bytes::Bytes;
use kinds::Kind;
use prost::Message as _;
use proto::waypoint as wire;

use self::siblings::{MAX_ROUTES, SiblingCache};
use super::linkerd::routes::NEEDS_WAYPOINT;
use super::links::{link, unlink};
use super::{Derived, DirtyKey, Index};
use crate::input::istio::mesh_config::Visibility;
use crate::input::kubernetes::service::ServicePort;
use crate::input::linkerd::egress;
use crate::input::route::status::{ParentService, ParentStatus};
use crate::input::route::tables::{Resolver, ServedService};
use crate::input::route::{
    Host, ParentKey, Reference, ResolveError, Route, RouteId, TrafficKind, status, tables,
    tcp_ports,
};
use crate::input::waypoint::binding::Binding;
use crate::object::{NamespacedName, Problem};
use crate::output::xds::{ResourceType, workload};
use crate::status::Verdict;

impl Index {
    pub(super) fn set_route(&mut self, id: &RouteId, after: Option<Route>) {
        let namespace = &id.name.namespace;
        let key = (id.kind, id.name.name.clone());
        let ns = self.store.namespaces.entry(namespace.clone()).or_default();
        let before = ns.routes.remove(&key);
        if before == after {
            if let Some(after) = after {
                ns.routes.insert(key, after);
            }
            self.prune_namespace(namespace);
            return;
        }
        self.dirty.insert(DirtyKey::Route(id.clone()));
        let parents = before.iter().chain(&after).flat_map(|route| &route.parents);
        let parents: BTreeSet<ParentKey> = parents.map(|parent| parent.object.clone()).collect();
        if let Some(before) = &before {
            for parent in &before.parents {
                unlink(&mut self.store.routes_by_parent, &parent.object, id);
            }
            self.index_targets(id, before, IndexOp::Unlink);
            for host in &before.hosts {
                unlink(&mut self.store.virtual_services_by_host, host, id);
            }
        }
        let hosts = before.iter().chain(&after).flat_map(|route| &route.hosts);
        let hosts: BTreeSet<Host> = hosts.cloned().collect();
        if let Some(after) = after {
            for parent in &after.parents {
                link(&mut self.store.routes_by_parent, &parent.object, id);
            }
            self.index_targets(id, &after, IndexOp::Link);
            for host in &after.hosts {
                link(&mut self.store.virtual_services_by_host, host, id);
            }
            let ns = self.store.namespaces.entry(namespace.clone()).or_default();
            ns.routes.insert(key, after);
        }
        self.dirty.extend(parents.iter().map(DirtyKey::from_parent));
        // A different route kind may now take precedence.
        self.dirty_parents.extend(parents);
        for host in &hosts {
            self.mark_host(host);
        }
        self.prune_namespace(namespace);
    }

    /// Indexes a route by its backends, including the targets of ExternalName Services.
    fn index_targets(&mut self, id: &RouteId, route: &Route, op: IndexOp) {
        for (_, target) in route.targets() {
            let hosts: Vec<Host> = match &target.reference {
                Reference::Service { name, .. } => {
                    op.apply(&mut self.store.routes_by_service, name, id);
                    let host = self.mesh.hostname(&name.namespace, &name.name);
                    self.mark_rules_of(&host);
                    self.alias_targets(&host).cloned().collect()
                }
                Reference::Host { host, .. } | Reference::Destination { host, .. } => {
                    self.alias_targets(host).chain([host]).cloned().collect()
                }
                Reference::EgressNetwork { .. } | Reference::Invalid(_) => continue,
            };
            for host in &hosts {
                op.apply(&mut self.store.routes_by_backend_host, host, id);
                self.mark_rules_of(host);
            }
        }
    }

    /// Sets or removes the target of an ExternalName Service, and marks the routes that use it.
    pub(super) fn set_alias(&mut self, service: &NamespacedName, target: Option<&str>) {
        let host = Host::from(self.mesh.hostname(&service.namespace, &service.name));
        let target =
            target.map(|target| Host::from(target.trim_end_matches('.').to_ascii_lowercase()));
        if self.store.aliases.get(&host) == target.as_ref() {
            return;
        }
        let by_name = self.store.routes_by_service.get(service).into_iter();
        let ids: BTreeSet<RouteId> = by_name
            .chain(self.store.routes_by_backend_host.get(&host))
            .flatten()
            .cloned()
            .collect();
        let routes: Vec<_> = ids
            .iter()
            .filter_map(|id| Some((id, self.route(id)?.clone())))
            .collect();
        for (id, route) in &routes {
            self.index_targets(id, route, IndexOp::Unlink);
        }
        match target {
            Some(target) => self.store.aliases.insert(host, target),
            None => self.store.aliases.remove(&host),
        };
        for (id, route) in &routes {
            self.index_targets(id, route, IndexOp::Link);
        }
        let dirty = self.with_parents(&ids);
        self.dirty.extend(dirty);
    }

    /// Marks the status of the routes and policies that attach to a service.
    pub(super) fn mark_routes_for(&mut self, parent: &ParentKey) {
        self.mark_policies_for(&parent.target());
        self.mark_tls_policies_for(parent);
        self.dirty_parents.insert(parent.clone());
    }

    /// Marks the routes of each service in `dirty_parents`.
    pub(super) fn expand_dirty_parents(&mut self) {
        for parent in std::mem::take(&mut self.dirty_parents) {
            let ids = self.store.routes_by_parent.get(&parent);
            self.dirty
                .extend(ids.into_iter().flatten().cloned().map(DirtyKey::Route));
        }
    }

    /// Marks the status of the routes and policies that attach to any service in a namespace.
    pub(super) fn mark_routes_in(&mut self, namespace: &str) {
        self.mark_policies_in(namespace);
        let parents = self.store.routes_by_parent.iter();
        let in_namespace = parents.filter(|(parent, _)| *parent.name().namespace == *namespace);
        let routes = in_namespace.flat_map(|(_, routes)| routes.iter().cloned());
        self.dirty.extend(routes.map(DirtyKey::Route));
    }

    /// Marks the routes that have a Service as a backend, and their parents.
    pub(super) fn mark_routes_to(&mut self, service: &NamespacedName) {
        if let Some(routes) = self.store.routes_by_service.get(service) {
            let dirty = self.with_parents(routes);
            self.dirty.extend(dirty);
        }
    }

    /// Marks the routes that have a host as a backend, and their parents.
    pub(super) fn mark_routes_to_host(&mut self, host: &str) {
        if let Some(routes) = self.store.routes_by_backend_host.get(host) {
            let dirty = self.with_parents(routes);
            self.dirty.extend(dirty);
        }
    }

    fn with_parents(&self, routes: &BTreeSet<RouteId>) -> BTreeSet<DirtyKey> {
        let mut dirty = BTreeSet::new();
        for id in routes {
            dirty.insert(DirtyKey::Route(id.clone()));
            let Some(route) = self.route(id) else {
                continue;
            };
            let parents = route.parents.iter();
            dirty.extend(parents.map(|parent| DirtyKey::from_parent(&parent.object)));
            for host in &route.hosts {
                dirty.extend(self.keys_for_host(host));
            }
        }
        dirty
    }

    pub(super) fn apply_route(&mut self, id: &RouteId, route: Route, problems: &mut Vec<Problem>) {
        let errors = route.errors.iter();
        problems.extend(errors.map(|error| Problem::new(&error.field, &error.message)));
        self.set_route(id, Some(route));
    }

    /// Looks up a route.
    pub(super) fn route(&self, id: &RouteId) -> Option<&Route> {
        let ns = self.store.objects_in(&id.name.namespace)?;
        ns.routes.get(&(id.kind, id.name.name.clone()))
    }

    /// A service's resource for each waypoint that serves it: resource type, waypoint, resource name and body.
    pub(super) fn waypoint_resources(
        &self,
        parent: &ParentKey,
        hostname: &str,
        ports: &[ServicePort],
        binding: &Binding,
    ) -> Vec<(ResourceType, NamespacedName, String, Bytes)> {
        let waypoints: Vec<_> = binding.gateways().collect();
        if waypoints.is_empty() {
            return Vec::new();
        }
        let namespace = &parent.name().namespace;
        let target = parent.target();
        let mut routes = self.routes_for(parent);
        let mut virtual_services = self.virtual_services_for(hostname, namespace, binding);
        // A mirror without routes of its own has those of the Service that it mirrors.
        if let ParentKey::Service(name) = parent
            && let Some(original) = self.mirrored(name)
            && routes.is_empty()
            && virtual_services.is_empty()
        {
            let host = self.mesh.hostname(namespace, &original.name);
            routes = self.routes_for(&ParentKey::Service(original.clone()));
            virtual_services = self.virtual_services_for(&host, namespace, binding);
        }
        let input = ServedService {
            namespace,
            waypoint: waypoints[0],
            hostname,
            ports,
            routes: &routes,
            policies: self.policies_for(&target),
            token_rules: self.jwt_rules_for(&target),
            virtual_services: &virtual_services,
        };
        let mut backends = self.cross_namespace_backends(&input);
        let mut message = tables::service_config(&input, self);
        self.store.mesh_defaults.add_retry(&mut message);
        if self.linkerd().is_some() {
            self.add_linkerd_routes(parent, &input, &mut message);
            backends.extend(self.cross_namespace_backends(&ServedService {
                routes: &self.profiles_for(parent),
                ..input
            }));
        }
        let name = workload::host_key(namespace, hostname);
        let resources = waypoints.into_iter().map(|waypoint| {
            let mut config = message.clone();
            let policies = |backend| self.backend_policies(backend, waypoint);
            config.backends = backends.iter().filter_map(policies).collect();
            config.telemetry = self.telemetry_for(waypoint, Some(&target));
            let plugins = self.plugins_at_waypoint(Some(&target), waypoint);
            config.plugins = plugins.references;
            for block in plugins.blocks {
                block.apply(&mut config);
            }
            let kind = ResourceType::WaypointService;
            (
                kind,
                waypoint.clone(),
                name.clone(),
                config.encode_to_vec().into(),
            )
        });
        resources.collect()
    }

    pub(super) fn derive_route(
        &self,
        id: &RouteId,
        siblings: &mut SiblingCache,
    ) -> Option<Derived> {
        if id.kind == Kind::ServiceProfile {
            return self.derive_profile(id);
        }
        let route = self.route(id)?;
        let unresolved = tables::unresolved(id, route, self);
        let mut derived = Derived::default();
        if id.kind == Kind::VirtualService {
            self.derive_virtual_service(id, &unresolved, &mut derived);
        }
        if let Some(excess @ 1..) = route.parents.len().checked_sub(status::MAX_PARENTS) {
            let message = format!("exceeds the status size limit by {excess} entries");
            derived
                .problems
                .push(Problem::new("spec.parentRefs", message));
        }
        for parent in &route.parents {
            let egress_ports;
            let service = match &parent.object {
                ParentKey::EgressNetwork(name) => {
                    egress_ports = self.egress_ports(name);
                    let binding = self.egress_binding(name, &mut derived.gateways);
                    binding.map(|binding| (&egress_ports[..], binding))
                }
                other => self.parent_service(other, &mut derived.gateways),
            };
            let ports = service.as_ref().map_or(&[][..], |(ports, _)| ports);
            let siblings = siblings.summary(self, &parent.object, ports);
            let competing = siblings.first.get(&id.name.namespace).into_iter().flatten();
            let attached = self.attached(competing, &parent.object);
            let service = service.as_ref().map(|(ports, binding)| ParentService {
                namespace: &parent.object.name().namespace,
                ports,
                binding,
                routes: &attached,
            });
            let mut conditions = status::conditions(id, route, parent, service, &unresolved);
            for condition in conditions.iter_mut().filter(|_| self.linkerd().is_some()) {
                if condition.kind == status::RESOLVED_WAYPOINTS && condition.is_negative() {
                    condition.message = format!("{NEEDS_WAYPOINT}: {}", condition.message);
                }
            }
            if !siblings.admitted.contains(id) {
                let service = parent.object.name();
                let message = format!(
                    "a namespace may attach {MAX_ROUTES} routes to service {service}; this one is left out"
                );
                derived
                    .problems
                    .push(Problem::new("spec.parentRefs", &message));
                conditions = vec![status::accepted(Verdict::False, "TooManyRoutes", message)];
            }
            derived.parents.push(ParentStatus {
                reference: parent.reference.clone(),
                conditions,
            });
        }
        derived.parents.extend(self.server_parents(id, route));
        self.derive_gateway_route(id, route, &mut derived);
        Some(derived)
    }

    /// Resolves a route's backend host to a namespace, hostname and ports. As in Istio, an ExternalName Service
    /// resolves to the Service or ServiceEntry that it names.
    fn resolve_backend_host(
        &self,
        host: &str,
        route: &RouteId,
    ) -> Result<(&Arc<str>, String, &Vec<ServicePort>), ResolveError> {
        let mut hosts = std::iter::once(host).chain(self.alias_targets(host).map(|host| &**host));
        let backend = hosts.find_map(|host| {
            let (namespace, ports) = self.resolve_host(host, &route.name.namespace)?;
            Some((namespace, host.to_owned(), ports))
        });
        backend.ok_or_else(|| {
            let message = match self.alias_targets(host).last() {
                None => format!("no Service or ServiceEntry has the host {host}"),
                Some(target) => format!("{host} is an ExternalName Service for {target}, and no Service or ServiceEntry has that host"),
            };
            ResolveError::new(ResolveError::NOT_FOUND, message)
        })
    }

    /// The ports and waypoint binding of a service. `None` if it does not exist or is visible to no client.
    pub(super) fn parent_service(
        &self,
        parent: &ParentKey,
        gateways: &mut Vec<NamespacedName>,
    ) -> Option<(&[ServicePort], Binding)> {
        let name = parent.name();
        let ns = self.store.objects_in(&name.namespace)?;
        let (ports, config, visibility) = match parent {
            ParentKey::Service(_) => {
                let service = ns.services.get(&name.name)?;
                (&service.ports, &service.waypoint, Visibility::Public)
            }
            ParentKey::ServiceEntry(_) => {
                let entry = ns.entries.get(&name.name)?;
                (
                    &entry.ports,
                    &entry.waypoint,
                    self.visibility(&name.namespace),
                )
            }
            ParentKey::EgressNetwork(_) => return None,
        };
        if visibility == Visibility::None {
            return None;
        }
        Some((ports, self.bind_service(config, name, visibility, gateways)))
    }
}

/// A reverse index from a referenced key to routes.
type Routes<K> = HashMap<K, BTreeSet<RouteId>>;

#[derive(Clone, Copy)]
enum IndexOp {
    Link,
    Unlink,
}

impl IndexOp {
    fn apply<K: Hash + Eq + Clone>(self, routes: &mut Routes<K>, key: &K, id: &RouteId) {
        match self {
            Self::Link => link(routes, key, id),
            Self::Unlink => unlink(routes, key, id),
        }
    }
}

impl DirtyKey {
    pub(super) fn from_parent(parent: &ParentKey) -> Self {
        match parent {
            ParentKey::Service(name) => Self::Service(name.clone()),
            ParentKey::ServiceEntry(name) => Self::Entry(name.clone()),
            ParentKey::EgressNetwork(name) => Self::EgressNetwork(name.clone()),
        }
    }
}

impl Resolver for Index {
    fn policy(
        &self,
        input: &ServedService<'_>,
        port: u16,
    ) -> Result<Option<Box<wire::TrafficPolicy>>, ResolveError> {
        let namespaces = [&*input.waypoint.namespace, input.namespace];
        self.traffic_policy_for(input.hostname, &namespaces, port)
    }

    fn resolve(
        &self,
        route: &RouteId,
        reference: &Reference,
        traffic: (Option<u16>, TrafficKind),
    ) -> Result<wire::Destination, ResolveError> {
        self.resolve_from(&route.name.namespace, route, reference, traffic)
    }
}

impl Index {
    /// Resolves a backend with the DestinationRules that are visible in the namespace `client`.
    pub(super) fn resolve_from(
        &self,
        client: &str,
        route: &RouteId,
        reference: &Reference,
        (requested_port, traffic): (Option<u16>, TrafficKind),
    ) -> Result<wire::Destination, ResolveError> {
        let not_found = |message: String| ResolveError::new(ResolveError::NOT_FOUND, message);
        let mut subset_name = None;
        let (namespace, hostname, ports, port) = match reference {
            Reference::Invalid(error) => return Err(error.clone()),
            Reference::EgressNetwork { name, port } => {
                return Ok(wire::Destination {
                    namespace: name.namespace.to_string(),
                    hostname: egress::hostname(name),
                    port: port.or(requested_port).unwrap_or_default().into(),
                    ..wire::Destination::default()
                });
            }
            Reference::Service { name, port } => {
                let ns = self.store.objects_in(&name.namespace);
                let hostname = self.mesh.hostname(&name.namespace, &name.name);
                match ns.and_then(|ns| ns.services.get(&name.name)) {
                    Some(service) => (&name.namespace, hostname, &service.ports, *port),
                    None if self.store.aliases.contains_key(&*hostname) => {
                        let (namespace, host, ports) =
                            self.resolve_backend_host(&hostname, route)?;
                        (namespace, host, ports, *port)
                    }
                    None => return Err(not_found(format!("there is no Service {name}"))),
                }
            }
            Reference::Host { host, port } => {
                let (namespace, host, ports) = self.resolve_backend_host(host, route)?;
                (namespace, host, ports, *port)
            }
            Reference::Destination { host, port, subset } => {
                let (namespace, host, ports) = self.resolve_backend_host(host, route)?;
                subset_name = subset.as_deref();
                let mut numbers = tcp_ports(ports).map(|(port, _)| port.port);
                let only_port = numbers.next().filter(|_| numbers.next().is_none());
                // Without a requested port, the caller only checks that some port exists.
                let first = || tcp_ports(ports).next().map(|(port, _)| port.port);
                let port = port.or(only_port).or(requested_port).or_else(first);
                (namespace, host, ports, port.unwrap_or_default())
            }
        };
        let matched = tcp_ports(ports).find(|(candidate, _)| candidate.port == port);
        let Some((_, port_protocol)) = matched else {
            let message = format!("{hostname} has no TCP port {port}");
            return Err(not_found(message));
        };
        let namespaces = [client, &**namespace];
        let traffic_policy = match subset_name {
            Some(subset_name) => Some(self.subset_policy_for(
                (&hostname, namespace),
                subset_name,
                &namespaces,
                port,
            )?),
            None => self.traffic_policy_for(&hostname, &namespaces, port)?,
        };
        let originates_tls = traffic_policy
            .as_ref()
            .is_some_and(|policy| policy.tls.is_some());
        let protocol = match (traffic, port_protocol) {
            (TrafficKind::Http, wire::Protocol::Tls) if !originates_tls => {
                let message = format!(
                    "port {port} of {hostname} expects TLS, which waypoints originate only if a DestinationRule configures it"
                );
                return Err(ResolveError::new(ResolveError::PROTOCOL, message));
            }
            // The client's protocol is used inside the TLS connection.
            (TrafficKind::Http, wire::Protocol::Tls) => wire::Protocol::Detect,
            (_, port_protocol) => port_protocol,
        };
        Ok(wire::Destination {
            namespace: namespace.to_string(),
            hostname,
            port: port.into(),
            protocol: protocol.into(),
            traffic_policy,
        })
    }
}
