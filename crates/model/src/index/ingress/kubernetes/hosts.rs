// SPDX-License-Identifier: Apache-2.0
//! Decides which namespace's Ingresses may use a host at one gateway.
//!
//! A host belongs to the namespace that has first named it, or a wildcard for its domain, in an Ingress, a VirtualService or an
//! Istio Gateway. The Gateway API's listeners keep their hosts whatever their age. The operator's namespaces and
//! the gateway's may use any host, and an Istio Gateway of theirs can assign one with `NAMESPACE/HOST`.

use std::collections::{BTreeMap, HashMap, HashSet};

use kinds::Kind;

use crate::index::ingress::host_owners::is_trusted;
use crate::index::ingress::istio_routes::bound_rules;
use crate::index::ingress::listeners::ResolvedGateway;
use crate::index::state::State;
use crate::input::istio::gateway::IstioGateway;
use crate::input::kubernetes::ingress::ANY_HOST;
use crate::input::route::matching_names;
use crate::object::NamespacedName;

/// An object that names a host. The order is that of precedence.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Claim<'a> {
    /// False for an assignment by a trusted Istio Gateway.
    is_by_age: bool,
    /// Since when the object's namespace names the host.
    since: i64,
    created: i64,
    name: &'a NamespacedName,
    kind: Kind,
    /// The namespace that it is made for.
    owner: &'a str,
}

/// What a namespace may do with a host.
pub(super) enum Permission {
    /// The host is its own.
    Owner,
    /// Another namespace has it too.
    Shared,
    /// With the reason.
    Refused(String),
}

/// The claims on hosts at one gateway.
pub(in crate::index::ingress) struct HostClaims<'a> {
    state: &'a State,
    gateway: &'a NamespacedName,
    istio_gateways: BTreeMap<&'a NamespacedName, &'a IstioGateway>,
    /// The first claim of those Istio Gateways on each host.
    by_servers: HashMap<&'a str, Claim<'a>>,
    /// A host, a namespace that an Istio Gateway admits to it by name, and that Gateway's namespace unless it is trusted.
    admissions: HashSet<(&'a str, &'a str, Option<&'a str>)>,
    listener_hostnames: HashSet<&'a str>,
    /// Many Ingresses may have the same host.
    first_claims: HashMap<String, Option<Claim<'a>>>,
}

impl<'a> HostClaims<'a> {
    /// `own` has the listeners of the Gateway API Gateway.
    pub(in crate::index::ingress) fn new(
        state: &'a State,
        gateway: &'a NamespacedName,
        own: &'a ResolvedGateway,
        istio_gateways: &[(&'a NamespacedName, &'a IstioGateway)],
    ) -> Self {
        let served = own
            .message
            .listeners
            .iter()
            .map(|listener| listener.hostname.as_str());
        let held = own.held_hosts.iter().map(|held| held.hostname.as_str());
        let mut claims = Self {
            state,
            gateway,
            istio_gateways: istio_gateways.iter().copied().collect(),
            by_servers: HashMap::new(),
            admissions: HashSet::new(),
            listener_hostnames: served.chain(held).collect(),
            first_claims: HashMap::new(),
        };
        for (name, object) in istio_gateways {
            claims.add_servers(name, object);
        }
        claims
    }

    fn add_servers(&mut self, name: &'a NamespacedName, object: &'a IstioGateway) {
        let is_trusted = self.is_trusted(&name.namespace);
        let of_servers = object.servers.iter().flat_map(|server| &server.hosts);
        let of_servers = of_servers.map(|entry| (&*entry.host, entry.namespace.as_deref()));
        // These include the servers that are left out.
        let exact = object
            .claims
            .iter()
            .map(|claim| (&*claim.host, claim.namespace.as_deref()));

        for (host, admitted) in of_servers.chain(exact) {
            if let Some(namespace) = admitted {
                self.admissions.insert((
                    host,
                    namespace,
                    (!is_trusted).then_some(&*name.namespace),
                ));
            } else if host == "*" || self.state.settings.consent().is_operator(&name.namespace) {
                // It is open to all, so the routes decide.
                continue;
            }

            let claim = Claim {
                is_by_age: !(is_trusted && admitted.is_some()),
                since: (self.state.ingress.host_ages).since(host, &name.namespace, object.created),
                created: object.created,
                name,
                kind: Kind::IstioGateway,
                owner: admitted.unwrap_or(&name.namespace),
            };
            let first = self.by_servers.entry(host).or_insert_with(|| claim.clone());
            *first = claim.min(first.clone());
        }
    }

    /// Whether it is the namespace of the gateway's pods, or the operator's.
    pub(super) fn is_trusted(&self, namespace: &str) -> bool {
        is_trusted(self.state, self.gateway, namespace)
    }

    pub(super) fn permission(&mut self, namespace: &str, host: &str) -> Permission {
        let is_trusted = self.is_trusted(namespace);
        if !is_trusted && matching_names(host).any(|name| self.listener_hostnames.contains(&*name))
        {
            return Permission::Refused(format!(
                "{host} belongs to a listener of Gateway {}",
                self.gateway
            ));
        }

        let claims: Vec<_> = matching_names(host)
            .filter_map(|name| self.protecting_claim(&name, host))
            .collect();
        let Some((name, first)) = claims.into_iter().min_by(|(_, a), (_, b)| a.cmp(b)) else {
            return Permission::Owner;
        };
        let is_admitted = |host: &str| {
            [None, Some(&*first.name.namespace)]
                .iter()
                .any(|by| self.admissions.contains(&(host, namespace, *by)))
        };

        if first.owner == namespace {
            Permission::Owner
        } else if is_trusted
            || *first.name.namespace == *namespace
            || is_admitted(host)
            || is_admitted(&name)
        {
            Permission::Shared
        } else {
            let Claim {
                kind, name, owner, ..
            } = first;
            Permission::Refused(format!(
                "{host} belongs to namespace {owner}, by {kind} {name}"
            ))
        }
    }

    /// Whether a VirtualService that may use a host has it at a server that redirects to HTTPS. As in Istio, that holds for
    /// the paths of Ingresses too.
    pub(super) fn is_redirected(&mut self, host: &str, port: u16) -> bool {
        let services = &self.state.routes.virtual_services;
        services.with_gateway_host(host).any(|id| {
            let namespace = &id.name.namespace;
            let bound_to = services
                .get(id)
                .and_then(bound_rules)
                .into_iter()
                .flat_map(|rules| &rules.gateways);
            let objects = bound_to.filter_map(|name| self.istio_gateways.get(name));
            let servers = objects.flat_map(|object| &object.servers);
            let mut hosts = servers
                .filter(|server| server.https_redirect && server.port == port)
                .flat_map(|server| &server.hosts);
            hosts.any(|entry| entry.bind(namespace, host) == Some(host))
                && !matches!(self.permission(namespace, host), Permission::Refused(_))
        })
    }

    /// The first claim on `name`, if that keeps others from `host`. A wildcard of the operator is a default for all, and
    /// no namespace owns a top-level domain, or by its age the rules without a host.
    fn protecting_claim(&mut self, name: &str, host: &str) -> Option<(String, Claim<'a>)> {
        if name != host && name.matches('.').count() < 2 {
            return None;
        }
        if !self.first_claims.contains_key(name) {
            self.first_claims
                .insert(name.to_owned(), self.first_claim(name));
        }
        let claim = self.first_claims.get(name)?.clone()?;
        let is_operators_wildcard =
            name != host && self.state.settings.consent().is_operator(claim.owner);
        let is_default = claim.is_by_age && (name == ANY_HOST || is_operators_wildcard);
        (!is_default).then(|| (name.to_owned(), claim))
    }

    fn first_claim(&self, host: &str) -> Option<Claim<'a>> {
        let claim = |kind, name: &'a NamespacedName, created| Claim {
            is_by_age: true,
            since: (self.state.ingress.host_ages).since(host, &name.namespace, created),
            created,
            name,
            kind,
            owner: &name.namespace,
        };
        let ingresses = &self.state.ingress.kubernetes;
        let of_ingresses = ingresses.by_host.get(host).filter_map(|name| {
            Some(claim(
                Kind::Ingress,
                name,
                ingresses.served.get(name)?.created,
            ))
        });
        let services = &self.state.routes.virtual_services;
        let of_services = services.with_gateway_host(host).filter_map(|id| {
            let route = services.get(id)?;
            let is_here = bound_rules(route)?
                .gateways
                .iter()
                .any(|name| self.istio_gateways.contains_key(name));
            is_here.then(|| claim(Kind::VirtualService, &id.name, route.created))
        });
        of_ingresses
            .chain(of_services)
            .chain(self.by_servers.get(host).cloned())
            .min()
    }
}
