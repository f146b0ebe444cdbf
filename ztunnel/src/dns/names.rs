// SPDX-License-Identifier: Apache-2.0
//! Resolves a queried name to a mesh service and its addresses, for a given client. No I/O.
//!
//! Candidate names are tried in a fixed order, and the first that matches a service wins:
//!
//! ```text
//!  the name itself ─► its expansions by the Kubernetes search path ─► the same, with a search domain stripped
//!       for each candidate: exact host ─► *.parent domain ─► … ─► *.last label
//! ```
//!
//! Kubernetes Services and the client's own ServiceEntries are tried first, by their exact hosts. Otherwise another
//! namespace's entry could answer for a search-path expansion of a Service's name.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use mesh::{Service, Store, Workload};
use rand::Rng;
use rand::seq::SliceRandom as _;

use super::answer::Answer;
use super::message::{Family, Query};
use crate::config::Ipv6;

/// Settings for search path expansion, and for choosing between services with the same hostname.
#[derive(Debug, Clone)]
pub struct Domains {
    /// `cluster.local`, in lower case.
    pub cluster: Arc<str>,
    /// Tie-breaker: services in this namespace are preferred.
    pub preferred_namespace: Option<Arc<str>>,
}

/// The pod that sent the query.
#[derive(Debug, Clone, Copy)]
pub struct Client<'a> {
    pub namespace: &'a str,
    pub network: &'a str,
    pub cluster: &'a str,
    pub ipv6: Ipv6,
}

/// Whether a query is answered locally or forwarded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    Answer(Answer),
    /// The mesh has no records for it.
    Forward(NameScope),
}

/// Whether a forwarded name belongs to a mesh service. If so, it exists even if the upstream returns NXDOMAIN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameScope {
    Mesh,
    External,
}

/// The service that a name resolves to.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ServiceMatch<'a> {
    service: &'a Arc<Service>,
    kind: MatchKind,
    /// The endpoints that have the name, if it is that of a headless Service's pod.
    members: Option<Vec<&'a Arc<Workload>>>,
}

impl ServiceMatch<'_> {
    /// The name that the cluster's resolver would have answered for. A wildcard has none.
    fn full_name(&self, queried: &str) -> Option<String> {
        let service = &self.service.hostname;
        match (self.kind, &self.members) {
            (MatchKind::Wildcard, _) => None,
            (MatchKind::Exact, None) => Some(service.to_string()),
            (MatchKind::Exact, Some(_)) => {
                Some(format!("{}.{service}", queried.split('.').next()?))
            }
        }
    }
}

/// Decides whether to answer or forward a query. Addresses are shuffled.
pub fn decide(
    store: &Store,
    domains: &Domains,
    client: Client<'_>,
    query: &Query,
    rng: &mut impl Rng,
) -> Decision {
    let Some(host) = query.host().filter(|_| query.is_internet_class()) else {
        return Decision::Forward(NameScope::External);
    };
    let Some(found) = find(store, domains, client, &host) else {
        return Decision::Forward(NameScope::External);
    };
    // The cluster's DNS has no name for a headless Service without a ready pod, and init containers wait for the name to appear.
    let service = found.service;
    let mut endpoints = store.endpoints(service).iter();
    if service.vips.is_empty() && !endpoints.any(|endpoint| service.counts_as_ready(endpoint)) {
        return Decision::Forward(NameScope::External);
    }

    let Some(family) = query.family() else {
        return Decision::Forward(NameScope::Mesh);
    };
    let mut addresses = addresses(store, &found, client, family);
    addresses.shuffle(rng);
    Decision::Answer(Answer {
        alias_of: found.full_name(&host).filter(|name| *name != *host),
        addresses,
    })
}

/// Picks a random address from those that [`decide`] would return. `None` if the name is not a mesh name.
pub fn pick(
    store: &Store,
    domains: &Domains,
    client: Client<'_>,
    host: &str,
    family: Family,
    rng: &mut impl Rng,
) -> Option<Option<IpAddr>> {
    let found = find(store, domains, client, host)?;
    let mut addresses = addresses(store, &found, client, family);
    addresses.shuffle(rng);
    Some(addresses.first().copied())
}

fn find<'a>(
    store: &'a Store,
    domains: &Domains,
    client: Client<'_>,
    host: &str,
) -> Option<ServiceMatch<'a>> {
    let exact = |name: &str| {
        let service = by_host(store, domains, client, name)?;
        (has_addresses(domains, service) && is_trusted(domains, client, service))
            .then_some((service, MatchKind::Exact))
    };
    let any = |name: &str| by_name(store, domains, client, name);
    let member = || {
        let label = host.split('.').next()?;
        let of_member = |name: &str| {
            let (service, kind) = exact(name.split_once('.')?.1)?;
            (!members_named(store, service, client, label).is_empty()).then_some((service, kind))
        };
        let found = search(domains, client, host, of_member)?;
        Some(ServiceMatch {
            members: Some(members_named(store, found.service, client, label)),
            ..found
        })
    };
    search(domains, client, host, exact)
        .or_else(member)
        .or_else(|| {
            let found = search(domains, client, host, any)?;
            // The cluster's resolver may know more pods of a headless Service, such as `db-0.db.shop`.
            let is_pod = |name: &str| {
                let (service, _) = exact(name.split_once('.')?.1)?;
                (service.vips.is_empty() && service.namespace != found.service.namespace)
                    .then_some((service, MatchKind::Exact))
            };
            search(domains, client, host, is_pod)
                .is_none()
                .then_some(found)
        })
}

/// Looks up a name, and then the name without each search domain.
fn search<'a>(
    domains: &Domains,
    client: Client<'_>,
    host: &str,
    lookup: impl Fn(&str) -> Option<(&'a Arc<Service>, MatchKind)> + Copy,
) -> Option<ServiceMatch<'a>> {
    if let Some((service, kind)) = with_expansions(domains, client, host, lookup) {
        return Some(ServiceMatch {
            service,
            kind,
            members: None,
        });
    }
    let cluster = &domains.cluster;
    let search_domains = [
        format!(".{}.svc.{cluster}", client.namespace),
        format!(".svc.{cluster}"),
        format!(".{cluster}"),
    ];
    search_domains
        .iter()
        .enumerate()
        .filter_map(|(position, domain)| Some((position, host.strip_suffix(domain.as_str())?)))
        .filter(|(_, stripped)| !stripped.is_empty())
        .find_map(|(position, stripped)| {
            let (service, kind) = with_expansions(domains, client, stripped, lookup)?;
            // Stripping only saves queries: after NXDOMAIN, the client asks for the name itself. With a later domain,
            // the rest may end in a label of the search path that the application never wrote.
            if !is_trusted(domains, client, service)
                && (position > 0 || may_be_external_name(stripped, kind))
            {
                return None;
            }
            Some(ServiceMatch {
                service,
                kind,
                members: None,
            })
        })
}

/// Whether Kubernetes or the client's own namespace has given a service its name.
fn is_trusted(domains: &Domains, client: Client<'_>, service: &Service) -> bool {
    *service.namespace == *client.namespace
        || (service.entry.is_none() && is_kubernetes_service(domains, service))
}

/// Whether a name may be a short form of an ExternalName Service, which proxies do not know. The control plane hides the
/// entries whose exact host is such a form with a namespace.
fn may_be_external_name(name: &str, kind: MatchKind) -> bool {
    let labels = name.strip_suffix(".svc").unwrap_or(name).split('.').count();
    match kind {
        MatchKind::Exact => !name.contains('.'),
        MatchKind::Wildcard => labels <= 2,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MatchKind {
    Exact,
    Wildcard,
}

/// Looks up a name, and then its expansions by the Kubernetes search path.
fn with_expansions<T>(
    domains: &Domains,
    client: Client<'_>,
    name: &str,
    lookup: impl Fn(&str) -> Option<T>,
) -> Option<T> {
    if let Some(found) = lookup(name) {
        return Some(found);
    }
    let (cluster, namespace) = (&domains.cluster, client.namespace);
    let has_svc_suffix = name.ends_with(".svc");
    let expansions = match name.split('.').count() {
        1 => vec![format!("{name}.{namespace}.svc.{cluster}")],
        2 => vec![
            format!("{name}.svc.{cluster}"),
            format!("{name}.{namespace}.svc.{cluster}"),
        ],
        3 if has_svc_suffix => vec![format!("{name}.{cluster}"), format!("{name}.svc.{cluster}")],
        3 => vec![format!("{name}.svc.{cluster}")],
        4 if has_svc_suffix => vec![format!("{name}.{cluster}")],
        _ => Vec::new(),
    };
    expansions.iter().find_map(|name| lookup(name))
}

/// The service with exactly this name, or else the most specific wildcard match. `None` if that one has no address, so that a
/// wider wildcard does not answer in its place.
fn by_name<'a>(
    store: &'a Store,
    domains: &Domains,
    client: Client<'_>,
    name: &str,
) -> Option<(&'a Arc<Service>, MatchKind)> {
    let service = mesh::egress::matching_hosts(name).find_map(|host| {
        let service = by_host(store, domains, client, &host);
        service.filter(|service| may_answer(domains, client, service, name))
    })?;
    let kind = if *service.hostname == *name {
        MatchKind::Exact
    } else {
        MatchKind::Wildcard
    };
    has_addresses(domains, service).then_some((service, kind))
}

/// In the cluster's domain, a service of another namespace than the client's answers only for names in its namespace's
/// subdomain, and for a host of the form `name.namespace.svc.domain` that it names exactly.
fn may_answer(domains: &Domains, client: Client<'_>, service: &Service, name: &str) -> bool {
    let subdomain = name.strip_suffix(&*domains.cluster);
    let Some(subdomain) = subdomain.and_then(|subdomain| subdomain.strip_suffix('.')) else {
        return true;
    };
    match subdomain.rsplit('.').collect::<Vec<_>>()[..] {
        _ if *service.namespace == *client.namespace => true,
        ["svc", namespace, ..] if namespace == &*service.namespace => true,
        ["svc", _, _] => *service.hostname == *name,
        _ => false,
    }
}

/// Chooses among the services of a host that are visible to the client. In order of preference: one with addresses,
/// the client's namespace, a canonical service, the preferred namespace, the oldest.
fn by_host<'a>(
    store: &'a Store,
    domains: &Domains,
    client: Client<'_>,
    host: &str,
) -> Option<&'a Arc<Service>> {
    store
        .services_by_host(host)
        .filter(|service| service.is_visible_to(Some(client.namespace)))
        .min_by_key(|service| {
            Reverse((
                has_addresses(domains, service),
                *service.namespace == *client.namespace,
                service.canonical,
                domains.preferred_namespace.as_ref() == Some(&service.namespace),
                Reverse(service.entry.as_ref().map(|entry| entry.created)),
            ))
        })
}

/// An entry has none if it has only ranges, or `resolution: NONE` and no `addresses`.
fn has_addresses(domains: &Domains, service: &Service) -> bool {
    !service.vips.is_empty() || is_kubernetes_service(domains, service)
}

/// Whether the hostname is that of a Kubernetes Service. Without a VIP, such a service is headless.
fn is_kubernetes_service(domains: &Domains, service: &Service) -> bool {
    service
        .hostname
        .strip_suffix(&*domains.cluster)
        .is_some_and(|rest| rest.ends_with(".svc."))
}

/// The ready pods that have a name under a Service. If several clusters have the name, the client's or else the first keeps it.
fn members_named<'a>(
    store: &'a Store,
    service: &Service,
    client: Client<'_>,
    label: &str,
) -> Vec<&'a Arc<Workload>> {
    let endpoints = store.endpoints(service).iter();
    let mut named = Vec::from_iter(
        endpoints.filter(|endpoint| endpoint.member_name(&service.name) == Some(label)),
    );

    let clusters = named
        .iter()
        .map(|endpoint| Arc::clone(&endpoint.cluster_id));
    let cluster =
        clusters.min_by_key(|cluster| (**cluster != *client.cluster, Arc::clone(cluster)));
    named.retain(|endpoint| {
        Some(&endpoint.cluster_id) == cluster.as_ref() && service.counts_as_ready(endpoint)
    });
    named
}

/// All addresses of a family at which the client's network reaches the service or its members.
fn addresses(
    store: &Store,
    found: &ServiceMatch<'_>,
    client: Client<'_>,
    family: Family,
) -> Vec<IpAddr> {
    if family == Family::V6 && client.ipv6 == Ipv6::Disabled {
        return Vec::new();
    }
    let service = found.service;
    let is_usable =
        |address: &IpAddr| Family::of(*address) == family && service.ip_families.accepts(*address);
    let vips = |service: &Service| {
        let on_network = service
            .vips
            .iter()
            .filter(|vip| *vip.network == *client.network);
        Vec::from_iter(on_network.map(|vip| vip.address).filter(is_usable))
    };

    // An address in another network may belong to a different workload here, so such an endpoint has a generated one.
    let address_of = |endpoint: &Arc<Workload>| {
        if *endpoint.network == *client.network {
            return endpoint.addresses.iter().copied().find(is_usable);
        }
        let names = endpoint
            .services
            .iter()
            .map(|membership| &membership.service);
        let mut services = names.filter_map(|name| store.service(&name.namespace, &name.hostname));
        let own = services.find(|own| own.member_of.as_deref() == Some(&*service.hostname))?;
        vips(own).pop()
    };

    let addresses: BTreeSet<IpAddr> = match &found.members {
        Some(members) => members.iter().copied().filter_map(address_of).collect(),
        None if service.vips.is_empty() => {
            let endpoints = store.endpoints(service).iter();
            endpoints
                .filter(|endpoint| service.counts_as_ready(endpoint))
                .filter_map(address_of)
                .collect()
        }
        None => vips(service).into_iter().collect(),
    };
    addresses.into_iter().collect()
}

#[cfg(test)]
mod tests;
