// SPDX-License-Identifier: Apache-2.0
//! Default-deny egress: whether a connection leaves the cluster, which objects list its destination, and whether they count.
//! Also whether it would leave without the TLS that a DestinationRule asks for.
//!
//! A tunnel to a workload always ends in the mesh, so only plain connections and those to a waypoint are checked.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::service::Service;
use crate::store::{AddressOwner, Store};
use crate::workload::{EgressMode, EgressPolicy, TunnelProtocol, Workload};

/// A connection that may leave the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Call {
    /// What the client has dialled.
    pub original: SocketAddr,
    pub next_hop: NextHop,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextHop {
    Plain(SocketAddr),
    Waypoint,
}

/// A destination outside the cluster.
#[derive(Debug, Clone)]
pub struct Outside {
    /// The name by which the client knows it, or else its address.
    pub host: String,
    pub port: u16,
    /// The ServiceEntries that list its host and port, and the Services whose declared endpoints lead there.
    pub listed_by: Vec<Arc<Service>>,
    /// The ServiceEntries that list another name which the client has resolved to the same address.
    pub listed_by_other_name: Vec<Arc<Service>>,
}

/// A connection that would be plaintext, although an object asks for TLS.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{rule} asks for TLS to {host} port {port}, which only a waypoint originates, and no waypoint serves that address"
)]
pub struct MissingTls {
    /// KIND NAMESPACE/NAME.
    pub rule: String,
    host: Arc<str>,
    port: u16,
}

impl Call {
    /// `name` yields the name that the client has last resolved to the original address.
    pub fn missing_tls(
        self,
        store: &Store,
        client: &Workload,
        name: impl FnOnce() -> Option<String>,
    ) -> Option<MissingTls> {
        if self.next_hop == NextHop::Waypoint {
            return None;
        }

        let namespace = Some(&*client.namespace);
        let named = || {
            matching_hosts(&name()?).find_map(|host| {
                let services = store.services_by_host(&host);
                let visible = services.filter(|service| service.is_visible_to(namespace));
                visible.max_by_key(|service| {
                    (service.namespace == client.namespace, service.canonical)
                })
            })
        };
        let addressed = store.service_by_vip(&client.network, self.original.ip(), namespace);
        let port = self.original.port();
        let check_port = |service: &Arc<Service>, port| {
            Some(MissingTls {
                rule: service.tls_rule(&client.namespace, port)?.to_owned(),
                host: Arc::clone(&service.hostname),
                port,
            })
        };
        let check = |service: &Arc<Service>| check_port(service, port);
        // The clients of a headless Service dial its endpoints.
        let headless = || {
            let owner = store.workload_by_ip(&client.network, self.original.ip());
            let others = store.sharing_address(&client.network, self.original.ip());
            let endpoints = owner.into_iter().chain(others);
            endpoints
                .flat_map(|it| &it.services[..])
                .find_map(|member| {
                    let service =
                        store.service(&member.service.namespace, &member.service.hostname);
                    let service = service.filter(|it| it.vips.is_empty() && it.entry.is_none())?;
                    let mut ports = member.ports.iter().filter(|(_, target)| *target == port);
                    ports.find_map(|(own, _)| check_port(service, own))
                })
        };
        match addressed {
            Some(service) if service.cidr_vips.is_empty() => check(service),
            // A range may hold many hosts.
            _ => addressed
                .and_then(check)
                .or_else(|| named().and_then(check))
                .or_else(headless),
        }
    }

    /// `None` if the call stays in the cluster. `names` yields the names that the client has resolved to the original
    /// address, the latest first.
    pub fn outside(
        self,
        store: &Store,
        client: &Workload,
        names: impl FnOnce() -> Vec<String>,
    ) -> Option<Outside> {
        let Self { original, next_hop } = self;
        if let NextHop::Plain(to) = next_hop
            && store.is_pod_or_node(&client.network, to.ip())
        {
            return None;
        }

        let owner = store.find(&client.network, original.ip(), Some(&client.namespace));
        if next_hop == NextHop::Waypoint && owner.as_ref().is_some_and(|it| is_inside(store, it)) {
            return None;
        }
        let port = original.port();
        let mut listed_by = match &owner {
            Some(AddressOwner::Service(service)) => {
                Vec::from_iter(service.ports.target(port).map(|_| Arc::clone(service)))
            }
            Some(AddressOwner::Workload(endpoint)) => services_of(store, client, endpoint, port),
            None => Vec::new(),
        };

        // An entry may put its endpoints in the place of an address. What allows that address does not allow those.
        let is_direct = next_hop == NextHop::Plain(original);
        if is_direct {
            for endpoint in store.sharing_address(&client.network, original.ip()) {
                listed_by.extend(services_of(store, client, endpoint, port));
            }
        }
        if listed_by.iter().any(|service| is_api_server(service)) {
            return None;
        }

        let mut names = is_direct.then(names).into_iter().flatten();
        let host = match (names.next(), &owner) {
            (Some(name), _) => {
                listed_by.extend(listed_by_name(store, client, &name, port));
                name
            }
            (None, Some(AddressOwner::Service(service)))
                if !is_direct && service.cidr_vips.is_empty() =>
            {
                service.hostname.to_string()
            }
            (None, _) => original.ip().to_string(),
        };
        let others = names.flat_map(|name| listed_by_name(store, client, &name, port));
        Some(Outside {
            host,
            port,
            listed_by,
            listed_by_other_name: others.collect(),
        })
    }
}

/// Whether a destination behind a waypoint consists of pods and members of the mesh.
fn is_inside(store: &Store, destination: &AddressOwner) -> bool {
    let is_member =
        |workload: &Arc<Workload>| workload.is_pod() || workload.protocol == TunnelProtocol::Hbone;
    match destination {
        AddressOwner::Workload(workload) => is_member(workload),
        AddressOwner::Service(service) => {
            // An entry without endpoints leads to the address that the client has dialled.
            let endpoints = store.endpoints(service);
            endpoints.iter().all(is_member) && (service.is_kubernetes() || !endpoints.is_empty())
        }
    }
}

/// Its endpoints are declared, and in a managed cluster they are no nodes.
fn is_api_server(service: &Service) -> bool {
    service.is_kubernetes() && *service.namespace == *"default" && *service.name == *"kubernetes"
}

/// The services that lead to this port of an endpoint.
fn services_of(
    store: &Store,
    client: &Workload,
    endpoint: &Workload,
    port: u16,
) -> Vec<Arc<Service>> {
    let memberships = endpoint.services.iter();
    memberships
        .filter(|membership| membership.ports.iter().any(|(_, target)| target == port))
        .map(|membership| &membership.service)
        .filter_map(|key| store.service(&key.namespace, &key.hostname))
        .filter(|service| opens_direct_path(service, client))
        .cloned()
        .collect()
}

fn listed_by_name(store: &Store, client: &Workload, name: &str, port: u16) -> Vec<Arc<Service>> {
    let mut entries = Vec::new();
    for host in matching_hosts(name) {
        let lists_port = |service: &&Arc<Service>| {
            service.entry.is_some()
                && service.ports.target(port).is_some()
                && opens_direct_path(service, client)
        };
        entries.extend(store.services_by_host(&host).filter(lists_port).cloned());
    }
    entries
}

/// Whether a ServiceEntry that can count for the client lists this name, with any port.
pub fn is_listed_name(store: &Store, client: &Workload, name: &str) -> bool {
    let can_count = |service: &Service| {
        service.namespace == client.namespace
            || client.egress.as_ref().is_none_or(|policy| {
                let mut counted = policy.entry_namespaces.iter();
                policy.registry_only || counted.any(|namespace| *service.namespace == **namespace)
            })
    };
    matching_hosts(name).any(|host| {
        store.services_by_host(&host).any(|service| {
            service.entry.is_some() && opens_direct_path(service, client) && can_count(service)
        })
    })
}

/// A service with a waypoint must not let its clients go around that waypoint's policies.
fn opens_direct_path(service: &Service, client: &Workload) -> bool {
    service.is_visible_to(Some(&client.namespace)) && service.waypoints().next().is_none()
}

/// A name, and each wildcard that includes it.
pub fn matching_hosts(name: &str) -> impl Iterator<Item = String> {
    let wildcards = name
        .match_indices('.')
        .map(|(dot, _)| format!("*{}", &name[dot..]));
    std::iter::once(name.to_owned()).chain(wildcards)
}

impl EgressPolicy {
    /// `None` if the pods of `namespace` may connect to the destination.
    pub fn check(&self, namespace: &str, destination: &Outside) -> Option<Violation> {
        if self.registry_only
            && destination.listed_by.is_empty()
            && destination.listed_by_other_name.is_empty()
        {
            return Some(Violation {
                mode: EgressMode::Deny,
                set_by: SetBy::RegistryOnly,
                host: destination.host.clone(),
                port: destination.port,
                counted: Vec::new(),
                uncounted: None,
            });
        }

        let is_listed_in = |namespace: &str| {
            let by_host = destination.listed_by.iter();
            let mut services = by_host.chain(&destination.listed_by_other_name);
            services.any(|service| *service.namespace == *namespace)
        };
        if self.entry_namespaces.iter().any(|it| is_listed_in(it)) {
            return None;
        }

        let mut counted = self.entry_namespaces.clone();
        let (mode, set_by) = if self.namespace > self.mesh && !is_listed_in(namespace) {
            counted.insert(0, namespace.to_owned());
            (self.namespace, SetBy::Namespace(namespace.to_owned()))
        } else {
            (self.mesh, SetBy::Mesh)
        };
        (mode != EgressMode::Allow).then(|| Violation {
            mode,
            set_by,
            host: destination.host.clone(),
            port: destination.port,
            counted,
            uncounted: (destination.listed_by.first())
                .map(|service| format!("{}/{}", service.namespace, service.name)),
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum SetBy {
    Mesh,
    Namespace(String),
    RegistryOnly,
}

/// A connection that an egress mode denies or reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// Not [`EgressMode::Allow`].
    pub mode: EgressMode,
    set_by: SetBy,
    host: String,
    port: u16,
    /// The namespaces whose entries count.
    counted: Vec<String>,
    /// NAMESPACE/NAME of an object of another namespace that lists the destination.
    uncounted: Option<String>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port, .. } = self;
        let effect = match self.mode {
            EgressMode::Deny => "is denied",
            EgressMode::Audit | EgressMode::Allow => "would be denied",
        };
        write!(f, "egress to {host} port {port} {effect} by ")?;
        match &self.set_by {
            SetBy::Namespace(namespace) => write!(f, "the namespace {namespace}")?,
            SetBy::Mesh => f.write_str("the mesh")?,
            SetBy::RegistryOnly => {
                return f.write_str(
                    "REGISTRY_ONLY: no ServiceEntry that the client can see lists that host and port",
                );
            }
        }

        write!(
            f,
            ": no ServiceEntry in {} lists that host and port",
            self.counted.join(" or ")
        )?;
        match &self.uncounted {
            Some(service) => write!(f, "; {service} does, but its namespace does not count"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
