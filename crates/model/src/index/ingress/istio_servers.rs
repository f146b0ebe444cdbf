// SPDX-License-Identifier: Apache-2.0
//! Finds the listeners at which the hosts of a VirtualService arrive, in time that is linear in the hosts that match.

use std::collections::{BTreeMap, BTreeSet};

use proto::waypoint as wire;
use proto::waypoint::gateway_route::Attachment;
use proto::waypoint::listener::Kind;

use super::host_owners::{Claimant, HostOwners};
use super::istio_listeners::{Listeners, host_pattern};
use crate::input::istio::gateway::{IndexedHost, IstioGateway, narrower};
use crate::input::route::{Host, matching_names};
use crate::object::NamespacedName;

/// The servers of one Istio Gateway that get the same rules of a VirtualService, and so share one copy of them.
pub(super) struct ServerGroup<'a> {
    pub(super) port: u16,
    pub(super) kind: Kind,
    /// The position of its first server in `spec.servers`.
    pub(super) index: usize,
    https_redirect: bool,
    parts: Vec<Part<'a>>,
    /// If they terminate TLS: all their listeners that admit the namespace.
    admitting: Vec<&'a wire::Listener>,
    target_port: u16,
    owners: &'a HostOwners,
    route: Claimant,
}

/// Hosts of a VirtualService, and listeners that they may use.
#[derive(Default)]
struct Part<'a> {
    hosts: BTreeSet<&'a str>,
    /// By hostname, with `*` for any.
    listeners: BTreeMap<&'a str, &'a wire::Listener>,
}

/// The hosts of an Istio Gateway that intersect those of a VirtualService. They are counted before they are read.
pub(super) struct MatchingHosts<'a> {
    gateway: &'a IstioGateway,
    /// Each with the VirtualService's host.
    runs: Vec<(&'a str, &'a [IndexedHost])>,
}

impl<'a> MatchingHosts<'a> {
    pub(super) fn new(gateway: &'a IstioGateway, namespace: &str, hosts: &'a [Host]) -> Self {
        let mut runs = Vec::new();
        for host in hosts {
            let found = gateway.hosts.intersecting(namespace, host);
            runs.extend(found.into_iter().map(|run| (&**host, run)));
        }
        Self { gateway, runs }
    }

    pub(super) fn count(&self) -> usize {
        self.runs.iter().map(|(_, run)| run.len()).sum()
    }

    /// The hosts that the VirtualService gets, by the position of their server.
    fn by_server(&self) -> BTreeMap<usize, BTreeSet<&'a str>> {
        let mut bound = BTreeMap::<_, BTreeSet<_>>::new();
        for &(host, run) in &self.runs {
            for entry in run {
                bound
                    .entry(entry.server)
                    .or_default()
                    .extend(narrower(&entry.host, host));
            }
        }
        bound
    }
}

/// The servers of the Istio Gateway `object` that a VirtualService may use.
pub(super) fn server_groups<'a>(
    plan: &'a Listeners,
    object: &NamespacedName,
    matching: &MatchingHosts<'a>,
    route: &Claimant,
) -> Vec<ServerGroup<'a>> {
    let namespace = &route.name.namespace;
    let mut groups = BTreeMap::new();
    for (position, hosts) in matching.by_server() {
        let server = &matching.gateway.servers[position];
        let Some(placed) = plan.objects.get(object).and_then(|all| all.get(position)) else {
            continue;
        };
        let Some(first) = plan.of(placed).next().filter(|_| !hosts.is_empty()) else {
            continue;
        };

        // Plain HTTP servers share a port's hosts, as in Istio, unless they require HTTPS.
        let shares_port = server.kind == Kind::Http && !server.https_redirect;
        let group = groups
            .entry((server.port, server.kind, shares_port))
            .or_insert(ServerGroup {
                port: server.port,
                kind: server.kind,
                index: server.index,
                https_redirect: server.https_redirect,
                parts: Vec::new(),
                admitting: Vec::new(),
                target_port: u16::try_from(first.target_port).unwrap_or_default(),
                owners: &plan.owners,
                route: route.clone(),
            });

        if server.kind == Kind::TlsTerminate {
            let entries = server
                .hosts
                .iter()
                .filter(|entry| entry.bind(namespace, &entry.host).is_some());
            let admitted: BTreeSet<&str> = entries.map(|entry| &*entry.host).collect();
            let listeners = plan
                .of(placed)
                .filter(|listener| admitted.contains(host_pattern(&listener.hostname)));
            group.admitting.extend(listeners);
        }

        // Only the listeners that cover a host are looked up, so the servers of others cost a route nothing.
        let covering = hosts
            .iter()
            .flat_map(|host| plan.covering(first.target_port, host));
        let has_policies = |other: &wire::Listener| {
            !placed.is_restricted || plan.enforces_policies_of(object, other)
        };
        let neighbours =
            covering.filter(|other| shares_port || needs_copy(other, first) && has_policies(other));
        let listeners: Vec<_> = plan
            .intersecting(placed, &hosts)
            .chain(neighbours)
            .collect();
        match group.parts.first_mut() {
            Some(shared) if shares_port => shared.extend(hosts, listeners),
            _ => {
                let mut part = Part::default();
                part.extend(hosts, listeners);
                group.parts.push(part);
            }
        }
    }
    groups.into_values().collect()
}

/// Whether the proxy would share the routes of `own` with a listener, if that admitted all namespaces.
fn needs_copy(other: &wire::Listener, own: &wire::Listener) -> bool {
    other.own_routes_only
        && matches!(own.kind(), Kind::Https | Kind::TlsPassthrough)
        && other.kind == own.kind
        && other.tls == own.tls
}

impl<'a> Part<'a> {
    fn extend(&mut self, hosts: BTreeSet<&'a str>, listeners: Vec<&'a wire::Listener>) {
        self.hosts.extend(hosts);
        self.listeners.extend(
            listeners
                .into_iter()
                .map(|listener| (host_pattern(&listener.hostname), listener)),
        );
    }
}

impl<'a> ServerGroup<'a> {
    /// Why hosts of the VirtualService are left out.
    pub(super) fn refusals(&self) -> impl Iterator<Item = String> {
        let hosts = self.parts.iter().flat_map(|part| &part.hosts);
        hosts.filter_map(|host| {
            let owner = self.refusing(host)?;
            let port = self.port;
            Some(format!(
                "spec.hosts: {owner} has {host} on port {port}, and does not admit this namespace"
            ))
        })
    }

    /// The hosts that these servers would serve in plaintext, if a Gateway outside `namespace` did not redirect exactly that host.
    pub(super) fn foreign_redirects(&self, namespace: &str) -> Vec<String> {
        let mut reasons = Vec::new();
        if self.https_redirect {
            return reasons;
        }
        for part in &self.parts {
            for listener in part
                .hosts
                .iter()
                .filter_map(|host| part.listeners.get(host))
            {
                if listener.https_redirect && listener.name.split('/').next() != Some(namespace) {
                    let host = host_pattern(&listener.hostname);
                    reasons.push(format!(
                        "spec.hosts: listener {} redirects {host} to HTTPS",
                        listener.name
                    ));
                }
            }
        }
        reasons
    }

    /// Gives a route the `httpsRedirect` of these servers, at the listeners that have the other value.
    pub(super) fn set_redirect(&self, route: &mut wire::GatewayRoute) {
        let listeners = self.parts.iter().flat_map(|part| part.listeners.values());
        let differing: BTreeSet<_> = listeners
            .filter(|listener| listener.https_redirect != self.https_redirect)
            .map(|listener| &listener.name)
            .collect();
        if self.https_redirect {
            let moved = route
                .attachments
                .extract_if(.., |attachment| differing.contains(&attachment.listener));
            route.redirected_attachments = moved.collect();
        } else {
            route.serves_plain_http = !differing.is_empty();
        }
    }

    fn refusing(&self, host: &str) -> Option<&'a NamespacedName> {
        let host = match self.kind {
            Kind::Tcp => "",
            _ if host == "*" => return None,
            _ => host,
        };
        self.owners.refusing(self.target_port, host, &self.route)
    }

    /// As in Istio, a `tcp` rule for one host of a server that terminates TLS gets the connections of its other hosts too.
    pub(super) fn other_attachments(&self, attached: &[Attachment]) -> Vec<Attachment> {
        let mut seen: BTreeSet<_> = attached
            .iter()
            .map(|attachment| &attachment.listener)
            .collect();
        let others = self.admitting.iter().filter(|listener| {
            seen.insert(&listener.name) && self.refusing(host_pattern(&listener.hostname)).is_none()
        });
        others
            .map(|listener| Attachment {
                listener: listener.name.clone(),
                listener_id: listener.id.clone(),
                hostnames: Vec::new(),
            })
            .collect()
    }

    /// The listeners at which clients arrive. `narrow` chooses the hosts to attach from those that a server admits.
    pub(super) fn attachments(
        &self,
        mut narrow: impl FnMut(&BTreeSet<&'a str>) -> BTreeSet<&'a str>,
    ) -> Vec<Attachment> {
        // An attachment for any host has no hostnames, so it is apart from the listener's other hosts.
        let mut by_listener = BTreeMap::<_, BTreeSet<&str>>::new();
        for part in &self.parts {
            let hostnames = part.listeners.keys().copied().collect();
            for shared in intersections(&hostnames, &narrow(&part.hosts)) {
                if self.refusing(shared.narrower).is_some() {
                    continue;
                }
                let is_any = shared.right == "*" || self.kind == Kind::Tcp;
                let listener = part.listeners[shared.left];
                let hosts = by_listener
                    .entry((&listener.name, &listener.id, is_any))
                    .or_default();
                hosts.extend((!is_any).then_some(shared.right));
            }
        }

        let attachments = by_listener
            .into_iter()
            .map(|((name, id, _), hosts)| Attachment {
                listener: name.clone(),
                listener_id: id.clone(),
                hostnames: hosts.into_iter().map(str::to_owned).collect(),
            });
        attachments.collect()
    }
}

/// Two hosts of which one matches the other.
pub(super) struct Intersection<'a> {
    left: &'a str,
    right: &'a str,
    pub(super) narrower: &'a str,
}

/// The pairs of hosts that intersect. Each host looks up its own wildcards, so no host is compared with all others.
pub(super) fn intersections<'a>(
    left: &BTreeSet<&'a str>,
    right: &BTreeSet<&'a str>,
) -> Vec<Intersection<'a>> {
    let mut pairs = Vec::new();
    for &narrower in left {
        for wider in matching_names(narrower).filter_map(|name| right.get(&*name)) {
            pairs.push(Intersection {
                left: narrower,
                right: wider,
                narrower,
            });
        }
    }
    for &narrower in right {
        for wider in matching_names(narrower).filter_map(|name| left.get(&*name)) {
            pairs.push(Intersection {
                left: wider,
                right: narrower,
                narrower,
            });
        }
    }
    pairs
}
