// SPDX-License-Identifier: Apache-2.0
//! The protocol and traffic policy with which a proxy calls a service itself: for a plugin, or as an extension provider.
//!
//! A plugin may name any service, and most namespaces see the same DestinationRules. So all proxies share one resource for
//! each host, and a namespace that sees other rules has a replacement.

use std::collections::BTreeSet;
use std::iter;

use kinds::{Kind, ObjectKey};
use prost::Message as _;
use proto::waypoint as wire;

use super::backends::originates_tls;
use super::destination_rule::DestinationPort;
use super::waypoint::WaypointService;
use crate::index::budget::{Charges, Item};
use crate::index::derived::Resource;
use crate::index::state::State;
use crate::index::workloads::hosts::{exported_entry, provider_namespace, resolve_host};
use crate::input::route::{ParentKey, matching_names, tcp_ports};
use crate::output::xds::{ResourceType, proxies_of, workload};

/// The limit on the clusters of one Service or ServiceEntry for one caller. It bounds the work before they are charged.
const MAX_BYTES: usize = 1 << 20;
/// The least that a cluster counts towards that limit.
const MIN_CLUSTER_BYTES: usize = 256;

/// Who calls. The default stands for a namespace that has no rules, and that no rule names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Caller<'a> {
    /// Whose rules apply: the namespace of the proxy, or of a foreign plugin.
    namespace: &'a str,
    proxy_namespace: &'a str,
}

/// The hosts of one Service or ServiceEntry that proxies may call.
struct Callee<'a> {
    state: &'a State,
    service: &'a WaypointService<'a>,
    namespace: &'a str,
    hosts: Vec<&'a str>,
}

/// The shared resource of each host of a service that proxies may call, and its replacements.
pub(crate) fn cluster_resources(
    state: &State,
    service: &WaypointService<'_>,
    charges: &mut Charges,
) -> Vec<Resource> {
    let has_plugins = state.plugins.placement.has_any();
    let hosts = service.hosts.iter().copied();
    let callee = Callee {
        state,
        service,
        namespace: &service.parent.name().namespace,
        hosts: hosts
            .filter(|host| has_plugins || state.mesh_config().is_provider(host))
            .collect(),
    };
    if callee.hosts.is_empty() {
        return Vec::new();
    }

    let mut resources = Vec::new();
    let shared = callee.clusters(Caller::default());
    for caller in callee.distinct_callers() {
        let own = callee.clusters(caller);
        if own == shared {
            continue;
        }
        for (host, clusters) in iter::zip(&callee.hosts, callee.admit(caller, own, charges)) {
            let name = format!("{}/{host}/{}", callee.namespace, caller.namespace);
            let message = wire::CallerClusters {
                clusters: Some(clusters),
            };
            resources.push(Resource::for_proxy(
                ResourceType::CallerClusters,
                &proxies_of(caller.proxy_namespace),
                &name,
                &message,
            ));
        }
    }

    for (host, clusters) in iter::zip(
        &callee.hosts,
        callee.admit(Caller::default(), shared, charges),
    ) {
        let name = workload::host_key(callee.namespace, host);
        resources.push(Resource::shared(ResourceType::Clusters, &name, &clusters));
    }
    resources
}

impl<'a> Callee<'a> {
    /// The callers that may see other rules than the default one does.
    fn distinct_callers(&self) -> BTreeSet<Caller<'a>> {
        let state = self.state;
        let rules = &state.routes.destination_rules;
        let mut namespaces = BTreeSet::from([self.namespace]);
        for name in self.matching_names() {
            namespaces.extend(rules.namespaces_for(&name));
            for owner in [self.namespace, state.root_namespace()] {
                let exports = rules
                    .of_host(owner, &name)
                    .flat_map(|(_, rule)| &rule.export_to);
                namespaces.extend(
                    exports
                        .map(String::as_str)
                        .filter(|to| !matches!(*to, "." | "*")),
                );
            }
        }

        let placement = &state.plugins.placement;
        if !self
            .hosts
            .iter()
            .any(|host| state.mesh_config().is_provider(host))
        {
            namespaces.retain(|namespace| placement.has_any_at(namespace));
        }
        let own = namespaces.into_iter().map(|namespace| Caller {
            namespace,
            proxy_namespace: namespace,
        });
        let foreign = placement
            .hosting(self.namespace)
            .map(|proxy_namespace| Caller {
                namespace: self.namespace,
                proxy_namespace,
            });
        own.chain(foreign).collect()
    }

    fn matching_names(&self) -> BTreeSet<std::borrow::Cow<'a, str>> {
        self.hosts
            .iter()
            .flat_map(|host| matching_names(host))
            .collect()
    }

    /// One message for each host.
    fn clusters(&self, caller: Caller<'_>) -> Vec<wire::Clusters> {
        let mut room = MAX_BYTES;
        let all = self
            .hosts
            .iter()
            .map(|host| self.clusters_of_host(caller, host, &mut room));
        let too_large = || self.refused("its ports and subsets expand to more than 1 MiB");
        all.collect::<Option<_>>().unwrap_or_else(too_large)
    }

    /// `None` if they take more than `room`.
    fn clusters_of_host(
        &self,
        caller: Caller<'_>,
        host: &str,
        room: &mut usize,
    ) -> Option<wire::Clusters> {
        // Newer ServiceEntries of the namespace may add ports to the host.
        let merged = resolve_host(self.state, host, self.namespace)
            .filter(|found| **found.namespace == *self.namespace);
        let ports = merged
            .as_ref()
            .map_or(self.service.ports, |found| &found.ports);

        // A provider is reached although its entry is hidden from the caller, and so may be its rule.
        let is_hidden_provider = matches!(self.service.parent, ParentKey::ServiceEntry(_))
            && self.state.mesh_config().is_provider(host)
            && exported_entry(self.state, host, self.namespace, caller.namespace).is_none();

        let mut message = wire::Clusters::default();
        for (port, protocol) in tcp_ports(ports) {
            let mut destination = DestinationPort {
                client: caller.namespace,
                waypoint: Some(caller.proxy_namespace),
                is_served: false,
                namespace: self.namespace,
                host,
                port: port.port,
            };
            if is_hidden_provider && allows_plaintext(self.state, destination) {
                destination.client = self.namespace;
            }
            for subset in iter::once("").chain(destination.subsets(self.state)) {
                let policy = match subset {
                    "" => destination.traffic_policy(self.state),
                    name => destination.subset_policy(self.state, name).map(Some),
                };
                let cluster = wire::Cluster {
                    port: port.port.into(),
                    subset: subset.to_owned(),
                    protocol: protocol.into(),
                    refusal: policy
                        .as_ref()
                        .err()
                        .map(|error| error.message.to_string())
                        .unwrap_or_default(),
                    traffic_policy: policy.ok().flatten().map(|policy| *policy),
                };
                *room = room.checked_sub(cluster.encoded_len().max(MIN_CLUSTER_BYTES))?;
                message.clusters.push(cluster);
            }
        }
        Some(message)
    }

    /// Charges the clusters to the caller if it has a rule for them, and otherwise to the service.
    fn admit(
        &self,
        caller: Caller<'_>,
        all: Vec<wire::Clusters>,
        charges: &mut Charges,
    ) -> Vec<wire::Clusters> {
        let rules = &self.state.routes.destination_rules;
        let rule = self
            .matching_names()
            .iter()
            .find_map(|name| rules.of_host(caller.namespace, name).next());
        let payer = rule.map_or_else(|| self.key(), |(name, _)| name.key(Kind::DestinationRule));

        let mut place = format!("to the calls of plugins and providers to {}", self.key());
        if caller != Caller::default() {
            place += &format!(
                " from namespace {} at the proxies of {}",
                caller.namespace, caller.proxy_namespace
            );
        }
        let item = Item::new(payer, self.service.created, place)
            .used_by(self.namespace)
            .for_clusters();
        if charges.admit(
            self.state,
            item,
            all.iter().map(wire::Clusters::encoded_len).sum(),
        ) {
            return all;
        }
        self.refused("it exceeds NAMESPACE_BUDGET_MIB")
    }

    fn refused(&self, reason: &str) -> Vec<wire::Clusters> {
        let message = wire::Clusters {
            clusters: Vec::new(),
            refusal: reason.to_owned(),
        };
        vec![message; self.hosts.len()]
    }

    fn key(&self) -> ObjectKey {
        match self.service.parent {
            ParentKey::Service(name) => name.key(Kind::Service),
            ParentKey::ServiceEntry(name) => name.key(Kind::ServiceEntry),
            ParentKey::EgressNetwork(name) => name.key(Kind::EgressNetwork),
        }
    }
}

/// Whether the settings of a port are usable, and ask for no TLS.
fn allows_plaintext(state: &State, destination: DestinationPort<'_>) -> bool {
    let policy = destination.traffic_policy(state);
    policy.is_ok_and(|policy| {
        policy.is_none_or(|policy| !originates_tls(&policy) && !policy.requires_mesh_tls)
    })
}

/// The port of an extension provider, as the root namespace sees it.
fn provider_port<'a>(
    state: &'a State,
    namespace: &'a str,
    host: &'a str,
    port: u32,
) -> DestinationPort<'a> {
    let client = state.root_namespace();
    let namespace = if namespace.is_empty() {
        client
    } else {
        namespace
    };
    DestinationPort {
        client,
        waypoint: None,
        is_served: false,
        namespace,
        host,
        port: u16::try_from(port).unwrap_or_default(),
    }
}

/// Whether a rule forbids plaintext to a collector, as its own namespace, the root namespace or that of the logs sees it.
pub(crate) fn needs_tls(
    state: &State,
    collector: &wire::Collector,
    logged_namespace: &str,
) -> bool {
    let port = provider_port(
        state,
        &collector.namespace,
        &collector.hostname,
        collector.port,
    );
    [port.namespace, port.client, logged_namespace]
        .into_iter()
        .any(|client| !allows_plaintext(state, DestinationPort { client, ..port }))
}

/// Why no proxy can call a rate limit server. With `failOpen`, only their logs would show that.
pub(super) fn unreachable_rate_limit_server(state: &State, name: &str) -> Option<String> {
    let server = state
        .mesh_config()
        .rate_limit_servers()
        .find(|server| server.name == name)?;
    let (host, port) = (&server.hostname, server.port);
    if state.workloads.entries.claimants(host).next().is_some() {
        return None;
    }
    let service = state
        .mesh()
        .parse_hostname(host)
        .and_then(|name| state.workloads.services.get(&name));
    let cause = match service {
        None => format!("no Service or ServiceEntry has the host {host}"),
        Some(service) if service.ports.iter().any(|own| u32::from(own.port) == port) => {
            return None;
        }
        Some(_) => format!("{host} has no port {port}"),
    };
    Some(format!("cannot be called: {cause}"))
}

/// Why the proxies of a namespace cannot call an ext_authz provider whose service exists.
pub(crate) fn unreachable_authorizer(state: &State, name: &str, client: &str) -> Option<String> {
    let authorizer = state
        .mesh_config()
        .authorizers()
        .find(|authorizer| authorizer.name == name)?;
    let host = &authorizer.hostname;
    if let Some(target) = state.workloads.services.alias_targets(host).last() {
        return Some(format!(
            "{host} is an ExternalName Service: name its target {target}"
        ));
    }
    let namespace = match &*authorizer.namespace {
        "" => provider_namespace(state, host, client),
        namespace => namespace.to_owned(),
    };
    let port = provider_port(state, &namespace, host, authorizer.port);
    let error = DestinationPort { client, ..port }
        .traffic_policy(state)
        .err()?;
    Some(error.message.to_string())
}
