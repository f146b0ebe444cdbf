// SPDX-License-Identifier: Apache-2.0
//! The policy resources of a cluster, and the effective policy that follows from them.

use std::collections::{BTreeMap, HashMap};

use kinds::linkerd::PortSet;
use kinds::{
    GRPCRouteMatch, GRPCRouteRule, HTTPRouteMatch, HTTPRouteRule, Kind, PathMatchType, Problem,
    RoutePathMatch,
};

use crate::inbound::{
    Authentication, Authorization, IdentityMatch, Inbound, Network, Protocol, RateLimit, Reference,
    Route, Rules,
};
use crate::ports::{complement, difference, first_common, union};
use crate::problem::Problems;
use crate::resource::{AuthorizationPolicy, PortReference, Resource, Server, ServerAuthorization};
use crate::route::ServerRoute;
use crate::settings::{DefaultPolicy, Settings};
use crate::size::{PolicySize, Size, count_rules};
use crate::store::{ByKind, Resources, Target};
use crate::workload::{Defaults, Workload, WorkloadKind};

/// A workload that more Servers select denies all connections.
pub const MAX_SERVERS: usize = 128;

const ROUTE_KINDS: [Kind; 3] = [Kind::HTTPRoute, Kind::LinkerdHTTPRoute, Kind::GRPCRoute];

/// All valid resources, by namespace, kind and name.
#[derive(Debug, Default)]
pub struct Policies(HashMap<String, ByKind>);

/// What decides the policy of a port.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Source {
    Server(String),
    Default(DefaultPolicy),
}

impl Policies {
    /// Stores or removes a resource, and returns the previous one.
    pub fn set(
        &mut self,
        namespace: &str,
        kind: Kind,
        name: &str,
        resource: Option<Resource>,
    ) -> Option<Resource> {
        let kinds = self.0.entry(namespace.to_owned()).or_default();
        let named = kinds.entry(kind).or_default();
        let before = named.remove(name);
        if let Some(resource) = resource {
            named.insert(name, resource);
        }
        if kinds.values().all(Resources::is_empty) {
            self.0.remove(namespace);
        }
        before
    }

    /// The namespaces that have a resource, in arbitrary order.
    pub fn namespaces(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    pub fn namespace<'p>(&'p self, name: &'p str, settings: &'p Settings) -> NamespacePolicies<'p> {
        NamespacePolicies {
            all: self,
            name,
            settings,
        }
    }

    fn of_kind(&self, namespace: &str, kind: Kind) -> Option<&Resources> {
        self.0.get(namespace)?.get(&kind)
    }
}

/// The view of one namespace.
#[derive(Debug, Clone, Copy)]
pub struct NamespacePolicies<'p> {
    all: &'p Policies,
    name: &'p str,
    settings: &'p Settings,
}

impl<'p> NamespacePolicies<'p> {
    pub fn get(self, kind: Kind, name: &str) -> Option<&'p Resource> {
        Some(&self.all.of_kind(self.name, kind)?.get(name)?.resource)
    }

    /// The resources of a kind, by name.
    pub fn list(self, kind: Kind) -> impl Iterator<Item = (&'p str, &'p Resource)> {
        self.all
            .of_kind(self.name, kind)
            .into_iter()
            .flat_map(Resources::iter)
    }

    /// The resources of a kind that may apply to one of these targets, by name.
    fn candidates(
        self,
        kind: Kind,
        targets: impl IntoIterator<Item = Target>,
    ) -> impl Iterator<Item = (&'p str, &'p Resource)> {
        let resources = self.all.of_kind(self.name, kind);
        let found = resources.map(|resources| resources.candidates(targets.into_iter()));
        BTreeMap::from_iter(found.into_iter().flatten()).into_iter()
    }

    /// The routes that name a Server as a parent.
    pub fn routes(self) -> impl Iterator<Item = (Kind, &'p str, &'p ServerRoute)> {
        ROUTE_KINDS.into_iter().flat_map(move |kind| {
            self.list(kind)
                .filter_map(move |(name, resource)| match resource {
                    Resource::Route(route) => Some((kind, name, route)),
                    _ => None,
                })
        })
    }

    /// The Servers that select a workload, oldest first, each with the ports that it names.
    /// `None` if they are more than [`MAX_SERVERS`].
    pub fn servers_of(self, workload: &Workload) -> Option<Vec<(&'p str, PortSet)>> {
        let all = self.all.of_kind(self.name, Kind::LinkerdServer).into_iter();
        let mut servers = Vec::new();
        for (name, resource) in
            all.flat_map(|all| all.candidates(Target::of_labels(&workload.labels)))
        {
            let Resource::Server(server) = resource else {
                continue;
            };
            let selector = match workload.kind {
                WorkloadKind::Pod | WorkloadKind::SidecarPod => &server.pods,
                WorkloadKind::External => &server.external_workloads,
            };
            if selector
                .as_ref()
                .is_some_and(|selector| selector.matches(&workload.labels))
            {
                let ports = match &server.port {
                    None => PortSet::from(1..=u16::MAX),
                    Some(PortReference::Number(port)) => PortSet::from(*port..=*port),
                    Some(PortReference::Name(name)) => {
                        let named = workload.ports.iter().filter(|(own, _)| own == name);
                        named.map(|(_, port)| *port..=*port).collect()
                    }
                };
                servers.push((server.created, name, ports));
            }
            if servers.len() > MAX_SERVERS {
                return None;
            }
        }

        servers.sort_by_key(|(created, name, _)| (*created, *name));
        Some(
            servers
                .into_iter()
                .map(|(_, name, ports)| (name, ports))
                .collect(),
        )
    }

    /// Divides all ports of a workload among its Servers and default policies. No set is empty.
    pub fn sources(self, workload: &Workload, namespace: &Defaults) -> Vec<(Source, PortSet)> {
        let mut sources = Vec::new();
        let mut taken = PortSet::default();
        let Some(servers) = self.servers_of(workload) else {
            return vec![(Source::Default(DefaultPolicy::Deny), complement(&taken))];
        };
        for (name, ports) in servers {
            sources.push((Source::Server(name.to_owned()), difference(&ports, &taken)));
            taken = union(&taken, &ports);
        }
        // The injector has copied the namespace's annotations to a sidecar pod.
        let inherited = (workload.kind == WorkloadKind::Pod).then_some(namespace);
        let defaults = || std::iter::once(&workload.defaults).chain(inherited);
        let policy = defaults().find_map(|defaults| defaults.policy);
        let policy = policy.unwrap_or(self.settings.default_policy);
        let required = defaults().find_map(|defaults| defaults.require_identity.as_ref());
        if let Some(ports) = required.filter(|_| policy.authenticated() != policy) {
            sources.push((
                Source::Default(policy.authenticated()),
                difference(ports, &taken),
            ));
            taken = union(&taken, ports);
        }
        sources.push((Source::Default(policy), complement(&taken)));
        sources.retain(|(_, ports)| !ports.is_empty());
        sources
    }

    /// The ports on which a Linkerd proxy does not parse HTTP.
    pub fn opaque_ports(self, workload: &Workload, namespace: &Defaults) -> PortSet {
        let named = |name: &str| Some(workload.ports.iter().find(|(own, _)| own == name)?.1);
        let annotation = workload.defaults.opaque_ports.as_ref();
        let mut opaque = match annotation.or(namespace.opaque_ports.as_ref()) {
            Some(text) => PortSet::parse(text, &named).0,
            None => self.settings.opaque_ports.iter().cloned().collect(),
        };
        // The oldest Server is applied last.
        for (name, ports) in self.servers_of(workload).into_iter().flatten().rev() {
            opaque = match self.protocol(name) {
                Some(Protocol::Opaque | Protocol::Tls) => union(&opaque, &ports),
                _ => difference(&opaque, &ports),
            };
        }
        opaque
    }

    /// What decides the policy of one port of a workload.
    pub fn source(self, workload: &Workload, namespace: &Defaults, port: u16) -> Source {
        let mut sources = self.sources(workload, namespace).into_iter();
        let source = sources.find(|(_, ports)| ports.contains(port));
        source.map_or(Source::Default(DefaultPolicy::Deny), |(source, _)| source)
    }

    /// The effective policy of one port of a workload.
    pub fn inbound(self, workload: &Workload, namespace: &Defaults, port: u16) -> Inbound {
        let source = self.source(workload, namespace, port);
        let mut inbound = self.policy(&source);
        if inbound.server.is_default() && self.opaque_ports(workload, namespace).contains(port) {
            inbound.protocol = Protocol::Opaque;
        }
        let probes = workload.probes.iter().filter(|(own, _)| *own == port);
        let probes: Vec<_> = probes.map(|(_, path)| probe_match(path)).collect();
        if !probes.is_empty()
            && !self.settings.probe_networks.is_empty()
            && inbound
                .http_routes
                .iter()
                .all(|route| route.reference.is_default())
        {
            let mut route = default_route("probe", http_rules(probes));
            route.authorizations.push(Authorization {
                reference: Reference::default_named("probe"),
                networks: Network::list(&self.settings.probe_networks),
                authentication: Authentication::Unauthenticated,
            });
            inbound.http_routes.push(route);
        }
        inbound
    }

    /// The part of the effective policy that all workloads share: all but the probe route and opaque default ports.
    pub fn policy(self, source: &Source) -> Inbound {
        let grpc_rule = GRPCRouteRule {
            matches: vec![GRPCRouteMatch::default()],
            ..GRPCRouteRule::default()
        };
        let mut inbound = Inbound {
            server: match source {
                Source::Server(name) => Reference::policy("Server", name),
                Source::Default(policy) => Reference::default_named(policy.as_str()),
            },
            protocol: Protocol::Detect,
            authorizations: Vec::new(),
            http_routes: vec![default_route(
                "default",
                http_rules(vec![HTTPRouteMatch::default()]),
            )],
            grpc_routes: vec![default_route("default", Rules::Grpc(vec![grpc_rule]))],
            rate_limit: None,
        };
        match source {
            Source::Server(name) => self.add_server(name, &mut inbound),
            Source::Default(policy) => inbound.authorizations.extend(self.by_default(*policy)),
        }
        inbound
    }

    fn add_server(self, name: &str, inbound: &mut Inbound) {
        let Some(server) = self.server(name) else {
            return;
        };
        inbound.protocol = server.protocol;
        let denying = [None, Some(name.to_owned())].map(Target::Denying);
        if server.is_invalid
            || denying
                .into_iter()
                .any(|target| self.routes_for(&ROUTE_KINDS, target).next().is_some())
        {
            return;
        }

        inbound.rate_limit = self.rate_limit(name).cloned();
        for (own, authorization) in self.server_authorizations(name, server) {
            inbound.authorizations.push(Authorization {
                reference: Reference::policy("ServerAuthorization", own),
                networks: authorization.networks.clone(),
                authentication: authorization.authentication.clone(),
            });
        }
        inbound
            .authorizations
            .extend(self.targeting(Kind::LinkerdServer, name));
        inbound
            .authorizations
            .extend(self.by_default(server.access_policy));

        let mut attached: Vec<_> = self.attached(name).collect();
        attached.sort_by_key(|(kind, name, route)| {
            (route.created.is_none(), route.created, kind.group(), *name)
        });
        let has_grpc = self.has_grpc_routes(name);
        attached.retain(|(kind, ..)| (*kind == Kind::GRPCRoute) == has_grpc);
        let routes = attached.iter().map(|&(kind, name, route)| Route {
            reference: Reference {
                group: kind.group(),
                kind: kind.name(),
                name: name.to_owned(),
            },
            hostnames: route.hostnames.clone(),
            rules: route.rules.clone(),
            authorizations: self.targeting(kind, name),
        });
        if has_grpc {
            inbound.grpc_routes = routes.collect();
        } else if !attached.is_empty() {
            inbound.http_routes = routes.collect();
        }
    }

    fn server_authorizations(
        self,
        name: &str,
        server: &Server,
    ) -> impl Iterator<Item = (&'p str, &'p ServerAuthorization)> {
        let targets = Target::of_labels(&server.labels).chain([Target::Name(name.to_owned())]);
        self.candidates(Kind::ServerAuthorization, targets)
            .filter_map(move |(own, resource)| {
                let Resource::ServerAuthorization(authorization) = resource else {
                    return None;
                };
                let is_named = authorization
                    .server
                    .as_ref()
                    .is_none_or(|only| only == name);
                (is_named && authorization.selector.matches(&server.labels))
                    .then_some((own, authorization))
            })
    }

    /// An upper bound for what [`Self::policy`] expands to in a proxy, where each rule of a route repeats the
    /// authorizations of the route and of the Server. It copies nothing.
    pub fn size(self, source: &Source) -> PolicySize<'p> {
        let mut size = PolicySize::default();
        let server = match source {
            Source::Server(name) => self.server(name).map(|server| (name, server)),
            Source::Default(_) => None,
        };
        let Some((name, server)) = server else {
            size.add_lists(2, 0);
            return size;
        };

        let mut shared = self.authorization_bytes(Kind::LinkerdServer, name, &mut size);
        for (own, _) in self.server_authorizations(name, server) {
            let own = self.size_of(Kind::ServerAuthorization, own);
            shared = shared.saturating_add(own.paired_with(own));
        }
        size.bytes = self.rate_limit(name).map_or(0, |limit| {
            self.size_of(Kind::HTTPLocalRateLimitPolicy, &limit.name)
                .bytes
        });

        // One list is for ztunnels, and one for waypoints.
        size.add_lists(2, shared);
        for (kind, name, route) in self.attached(name) {
            let own = self.authorization_bytes(kind, name, &mut size);
            let hostnames = route.hostnames.iter().map(String::len).sum();
            let per_rule = shared.saturating_add(own).saturating_add(hostnames);
            size.add_lists(count_rules(&route.rules).max(1), per_rule);
            size.bytes = size.bytes.saturating_add(self.size_of(kind, name).bytes);
        }
        size
    }

    fn size_of(self, kind: Kind, name: &str) -> Size {
        let stored = self
            .all
            .of_kind(self.name, kind)
            .and_then(|all| all.get(name));
        stored.map_or(Size::MINIMAL, |entry| entry.size)
    }

    /// The size of [`Self::targeting`]. Adds the namespaces of the authentications to `total`.
    fn authorization_bytes(self, kind: Kind, name: &str, total: &mut PolicySize<'p>) -> usize {
        let mut bytes = 0_usize;
        for (_, policy) in self.policies_of_target(kind, name) {
            let mut identities = Size::MINIMAL;
            let mut networks = Size::MINIMAL;
            for reference in &policy.authentications {
                let all = self.all.of_kind(&reference.namespace, reference.kind);
                match all.and_then(|all| all.get(&reference.name)) {
                    Some(entry) if matches!(entry.resource, Resource::MeshTls(_)) => {
                        identities = entry.size
                    }
                    Some(entry) => networks = entry.size,
                    None => continue,
                }
                total.namespaces.insert(&reference.namespace);
            }
            bytes = bytes.saturating_add(identities.paired_with(networks));
        }
        bytes
    }

    /// The creation time of a Server.
    pub fn created(self, server: &str) -> Option<i64> {
        self.server(server)?.created
    }

    /// The protocol of a Server. `None` if it does not exist.
    pub fn protocol(self, server: &str) -> Option<Protocol> {
        Some(self.server(server)?.protocol)
    }

    /// Whether a GRPCRoute is attached to a Server. It displaces all HTTPRoutes.
    pub fn has_grpc_routes(self, server: &str) -> bool {
        self.routes_for(&[Kind::GRPCRoute], Target::Name(server.to_owned()))
            .next()
            .is_some()
    }

    /// Whether a Server has routes that apply under its protocol.
    pub fn has_route_rules(self, server: &str) -> bool {
        let kind = if self.has_grpc_routes(server) {
            Kind::GRPCRoute
        } else {
            Kind::HTTPRoute
        };
        self.protocol(server).and_then(Protocol::route_kind) == Some(kind.name())
            && self.attached(server).next().is_some()
    }

    /// Each Server that loses a port of the workload, with an older Server that selects it and the port.
    pub fn conflicts(self, workload: &Workload) -> Vec<(&'p str, &'p str, u16)> {
        let servers = self.servers_of(workload).unwrap_or_default();
        let conflicts = servers
            .iter()
            .enumerate()
            .filter_map(|(index, (name, ports))| {
                let mut older = servers[..index].iter();
                older.find_map(|(older, taken)| Some((*name, *older, first_common(ports, taken)?)))
            });
        conflicts.collect()
    }

    fn server(self, name: &str) -> Option<&'p Server> {
        match self.get(Kind::LinkerdServer, name)? {
            Resource::Server(server) => Some(server),
            _ => None,
        }
    }

    fn routes_for(
        self,
        kinds: &'static [Kind],
        target: Target,
    ) -> impl Iterator<Item = (Kind, &'p str, &'p ServerRoute)> {
        let stored = kinds
            .iter()
            .filter_map(move |&kind| Some((kind, self.all.of_kind(self.name, kind)?)));
        stored.flat_map(move |(kind, routes)| {
            routes
                .candidates(std::iter::once(target.clone()))
                .filter_map(move |(name, resource)| match resource {
                    Resource::Route(route) => Some((kind, name, route)),
                    _ => None,
                })
        })
    }

    fn attached(self, server: &str) -> impl Iterator<Item = (Kind, &'p str, &'p ServerRoute)> {
        self.routes_for(&ROUTE_KINDS, Target::Name(server.to_owned()))
    }

    /// The oldest valid HTTPLocalRateLimitPolicy of a Server.
    pub fn rate_limit(self, server: &str) -> Option<&'p RateLimit> {
        let limits = self.candidates(
            Kind::HTTPLocalRateLimitPolicy,
            [Target::Name(server.to_owned())],
        );
        let limits = limits.filter_map(|(_, resource)| match resource {
            Resource::RateLimit(limit) if limit.server == server => Some(limit),
            _ => None,
        });
        Some(&limits.min_by_key(|limit| limit.created)?.limit)
    }

    fn policies_of_target(
        self,
        kind: Kind,
        name: &str,
    ) -> impl Iterator<Item = (&'p str, &'p AuthorizationPolicy)> {
        let candidates = self.candidates(
            Kind::LinkerdAuthorizationPolicy,
            [Target::Name(name.to_owned())],
        );
        candidates.filter_map(move |(own, resource)| {
            let Resource::AuthorizationPolicy(policy) = resource else {
                return None;
            };
            let target = policy
                .target
                .as_ref()
                .map_or(Kind::LinkerdServer, |(kind, _)| *kind);
            (target == kind).then_some((own, policy))
        })
    }

    /// The AuthorizationPolicies of a Server or route. One with a missing authentication is left out.
    fn targeting(self, kind: Kind, name: &str) -> Vec<Authorization> {
        let policies = self.policies_of_target(kind, name);
        let resolve = |(name, policy): (&str, &AuthorizationPolicy)| {
            let mut identities = policy.account.clone().map(|account| vec![account]);
            let mut networks = Network::all();
            for reference in &policy.authentications {
                let all = self.all.of_kind(&reference.namespace, reference.kind)?;
                match &all.get(&reference.name)?.resource {
                    Resource::MeshTls(listed) => identities = Some(listed.clone()),
                    Resource::Networks(listed) => networks.clone_from(listed),
                    _ => return None,
                }
            }
            Some(Authorization {
                reference: Reference::policy("AuthorizationPolicy", name),
                networks,
                authentication: identities
                    .map_or(Authentication::Unauthenticated, Authentication::Identities),
            })
        };
        policies.filter_map(resolve).collect()
    }

    fn by_default(self, policy: DefaultPolicy) -> Option<Authorization> {
        use DefaultPolicy::*;
        let networks = match policy {
            Deny => return None,
            ClusterAuthenticated | ClusterUnauthenticated => {
                Network::list(&self.settings.cluster_networks)
            }
            AllAuthenticated | AllUnauthenticated | Audit => Network::all(),
        };
        let any_identity = vec![IdentityMatch::Suffix(Vec::new())];
        Some(Authorization {
            reference: Reference::default_named(policy.as_str()),
            networks,
            authentication: match policy {
                AllAuthenticated | ClusterAuthenticated => Authentication::Identities(any_identity),
                _ => Authentication::Unauthenticated,
            },
        })
    }

    /// The references of an authorization to objects that are missing or invalid.
    pub fn unresolved(self, resource: &Resource) -> Vec<Problem> {
        let mut problems = Problems::default();
        let mut check = |field: String, kind: Kind, namespace: &str, name: &str| {
            let resources = self.all.of_kind(namespace, kind);
            if resources
                .and_then(|resources| resources.get(name))
                .is_none()
            {
                let parent = if kind.name().ends_with("Route") {
                    " with a Server as its parent, so the Server's other routes decide its requests"
                } else {
                    ""
                };
                problems.add(
                    field,
                    format!("there is no valid {kind} {namespace}/{name}{parent}"),
                );
            }
        };
        match resource {
            Resource::AuthorizationPolicy(policy) => {
                if let Some((kind, name)) = &policy.target {
                    check("spec.targetRef".to_owned(), *kind, self.name, name);
                }
                for reference in &policy.authentications {
                    let field = format!("spec.requiredAuthenticationRefs[{}]", reference.index);
                    check(field, reference.kind, &reference.namespace, &reference.name);
                }
            }
            Resource::ServerAuthorization(authorization) => {
                if let Some(name) = &authorization.server {
                    check(
                        "spec.server.name".to_owned(),
                        Kind::LinkerdServer,
                        self.name,
                        name,
                    );
                }
            }
            _ => {}
        }
        problems.set_effect("the object admits no client");
        problems.0
    }
}

fn default_route(name: &str, rules: Rules) -> Route {
    Route {
        reference: Reference::default_named(name),
        hostnames: Vec::new(),
        rules,
        authorizations: Vec::new(),
    }
}

fn http_rules(matches: Vec<HTTPRouteMatch>) -> Rules {
    Rules::Http(vec![HTTPRouteRule {
        matches,
        ..HTTPRouteRule::default()
    }])
}

fn probe_match(path: &str) -> HTTPRouteMatch {
    HTTPRouteMatch {
        path: Some(RoutePathMatch {
            match_type: Some(PathMatchType::Exact),
            value: Some(path.to_owned()),
        }),
        method: Some("GET".to_owned()),
        ..HTTPRouteMatch::default()
    }
}
