// SPDX-License-Identifier: Apache-2.0
//! DNS resolution: the message codec, mesh names, the response cache and the forwarder to upstream servers.
//!
//! The DNS proxy in each pod, SOCKS5 and endpoints that have only a host name all resolve through it.

pub mod answer;
pub mod cache;
pub(crate) mod hostnames;
pub mod message;
pub mod names;
pub mod resolv_conf;
pub(crate) mod resolved;
pub(crate) mod upstreams;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use mesh::{PortRule, Workload, balance};
use rand::seq::IndexedRandom as _;
use tokio::sync::Semaphore;

use self::message::{Family, Query};
use self::names::{Client, Decision, Domains};
use self::resolved::ResolvedNames;
use self::upstreams::{SocketContext, Upstreams};
use crate::config;
use crate::mesh_state::MeshState;

/// Maximum in-flight queries of all pods. Each forwarded query holds a socket.
pub(crate) const MAX_QUERIES_PER_NODE: usize = 4096;

/// Resolves names on behalf of all pods of the node.
pub(crate) struct Resolver {
    domains: Domains,
    network: Arc<str>,
    ipv6: config::Ipv6,
    pub upstreams: Arc<Upstreams>,
    /// Permits for [`MAX_QUERIES_PER_NODE`] queries.
    pub in_flight: Arc<Semaphore>,
}

/// Why a host could not be resolved.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResolveError {
    #[error("{0:?} is not a valid host name")]
    InvalidName(String),
    #[error("{0} can't be resolved: DNS is switched off (ISTIO_META_DNS_CAPTURE)")]
    Disabled(String),
    #[error("{host} has no {family:?} address")]
    NoAddress { host: String, family: Family },
    #[error(
        "{0} can't be resolved: {MAX_QUERIES_PER_NODE} queries of this node's pods are in flight"
    )]
    Busy(String),
    #[error("{host} can't be resolved: {error}")]
    Upstream {
        host: String,
        error: upstreams::UpstreamError,
    },
}

impl Resolver {
    pub(crate) fn new(
        settings: &config::DnsConfig,
        upstreams: Arc<Upstreams>,
        network: Arc<str>,
        ipv6: config::Ipv6,
    ) -> Arc<Self> {
        Arc::new(Self {
            domains: Domains {
                cluster: settings.cluster_domain.clone(),
                preferred_namespace: settings.preferred_namespace.clone(),
            },
            network,
            ipv6,
            upstreams,
            in_flight: Arc::new(Semaphore::new(MAX_QUERIES_PER_NODE)),
        })
    }

    /// Resolves a host to one address, as a DNS query from the pod would.
    ///
    /// # Errors
    /// The name is invalid or has no address, the query limit is reached, or no upstream server responded.
    pub(crate) async fn resolve(
        &self,
        mesh: &MeshState,
        sockets: SocketContext<'_>,
        resolved: &ResolvedNames,
        workload: &Workload,
        host: &str,
        family: Family,
    ) -> Result<IpAddr, ResolveError> {
        let invalid = || ResolveError::InvalidName(host.to_owned());
        let query = Query::for_host(host, family.record_type()).ok_or_else(invalid)?;
        let no_address = || ResolveError::NoAddress {
            host: host.to_owned(),
            family,
        };
        let name = query.host().ok_or_else(invalid)?;
        let (domains, client) = (&self.domains, self.client(workload));
        let picked = names::pick(
            &mesh.read(),
            domains,
            client,
            &name,
            family,
            &mut rand::rng(),
        );
        if let Some(address) = picked {
            return address.ok_or_else(no_address);
        }
        let permit = self.in_flight.try_acquire();
        let _permit = permit.map_err(|_| ResolveError::Busy(host.to_owned()))?;
        let response = self.upstreams.query_untruncated(sockets, &query).await;
        let response = response.map_err(|error| ResolveError::Upstream {
            host: host.to_owned(),
            error,
        })?;
        self.record_name(mesh, workload, resolved, &query, &response);
        let addresses = message::addresses_in(&response, family);
        addresses.first().copied().ok_or_else(no_address)
    }

    /// Records the name for which one of the node's servers has returned addresses. A name in the cluster's domain, as that
    /// of an ExternalName Service, stands for its first alias outside it.
    pub(crate) fn record_name(
        &self,
        mesh: &MeshState,
        workload: &Workload,
        resolved: &ResolvedNames,
        query: &Query,
        response: &[u8],
    ) {
        let Some((family, host)) = query.family().zip(query.host()) else {
            return;
        };
        let is_outside = |name: &String| {
            let prefix = name.strip_suffix(&*self.domains.cluster);
            !prefix.is_some_and(|prefix| prefix.ends_with('.'))
        };
        let name = Some(host)
            .filter(is_outside)
            .or_else(|| message::aliases_in(response).find(is_outside));
        if let Some(name) = name {
            // Locked before the table, as by those who read the table.
            let store = mesh.read();
            let is_listed = |name: &str| mesh::egress::is_listed_name(&store, workload, name);
            resolved.record(&name, &message::addresses_in(response, family), is_listed);
        }
    }

    /// Decides whether a query of a workload is answered from the mesh or forwarded.
    pub(crate) fn decide(&self, mesh: &MeshState, workload: &Workload, query: &Query) -> Decision {
        let client = self.client(workload);
        names::decide(&mesh.read(), &self.domains, client, query, &mut rand::rng())
    }

    /// A ready pod of the cluster's DNS Service, if the query is for a name in the cluster's domain.
    pub(crate) fn cluster_server(
        &self,
        mesh: &MeshState,
        workload: &Workload,
        query: &Query,
    ) -> Option<SocketAddr> {
        let domain = &*self.domains.cluster;
        query.host()?.strip_suffix(domain)?.strip_suffix('.')?;

        let store = mesh.read();
        let service =
            store.service("kube-system", &format!("kube-dns.kube-system.svc.{domain}"))?;
        let servers =
            balance::eligible_endpoints(&store, service, workload, 53, PortRule::Defined, &[])
                .ok()?;
        let (server, port) = servers.choose(&mut rand::rng())?;
        Some(SocketAddr::new(*server.addresses.first()?, *port))
    }

    fn client<'a>(&'a self, workload: &'a Workload) -> Client<'a> {
        Client {
            namespace: &workload.namespace,
            cluster: &workload.cluster_id,
            network: &self.network,
            ipv6: self.ipv6,
        }
    }
}
