// SPDX-License-Identifier: Apache-2.0
//! DNS proxy (port 15053). Answers queries for mesh services and forwards all others unchanged.
//!
//! ```text
//!  app ── UDP or TCP 53 ──► 15053 ─► lookup ─┬─ names (pure): a mesh service ─► answer (pure)
//!                                            └─ anything else ─► upstreams: the pod's chosen server, queried from the pod
//! ```
//! A forwarded response differs from the upstream's only in its ID, with two exceptions. For a mesh name, NXDOMAIN for
//! another record type becomes NODATA, since the name exists. A repeated query is served from the pod's cache, with
//! reduced TTLs.
//!
//! Names of individual pods of a headless service (`web-0.web.shop.svc.cluster.local`) are forwarded too: the control
//! plane sends the pods, but not these names.
//!
//! Limits: [`MAX_QUERIES_PER_POD`], [`MAX_QUERIES_PER_NODE`], [`MAX_CONNECTIONS_PER_POD`],
//! [`MAX_QUERIES_PER_CONNECTION`], [`message::MAX_QUERY_SIZE`] and those of [`cache`]. Idle connections are closed
//! after `DNS_TCP_IDLE_TIMEOUT`. The listeners are on the pod's loopback, so only the pod can query them.

pub mod answer;
pub mod cache;
mod lookup;
pub mod message;
pub mod names;
pub mod resolv_conf;
mod serve;
mod telemetry;
pub mod upstreams;

use std::net::IpAddr;
use std::sync::Arc;

use mesh::Workload;
use ops::metrics::Metrics;
use tokio::sync::Semaphore;

use self::answer::Transport;
pub use self::lookup::QueryFailure;
use self::message::{Family, Query};
use self::names::{Client, Domains};
pub use self::serve::{Listeners, listen, serve};
use self::telemetry::DnsTelemetry;
use self::upstreams::{SocketContext, Upstreams};
use crate::config;
use crate::mesh_state::MeshState;
use crate::proxy::PodProxy;

/// Maximum in-flight queries per pod.
pub const MAX_QUERIES_PER_POD: usize = 256;
/// Maximum in-flight queries of all pods. Each forwarded query holds a socket.
pub const MAX_QUERIES_PER_NODE: usize = 4096;
/// Maximum TCP connections per pod. Further ones wait in the listen backlog.
pub const MAX_CONNECTIONS_PER_POD: usize = 32;
/// Maximum in-flight queries per TCP connection. Further ones wait in the socket buffer.
pub const MAX_QUERIES_PER_CONNECTION: usize = 16;

/// DNS proxy state shared by all pods of the node.
pub struct Resolver {
    settings: config::DnsConfig,
    domains: Domains,
    network: Arc<str>,
    ipv6: config::Ipv6,
    pub upstreams: Arc<Upstreams>,
    telemetry: DnsTelemetry,
    in_flight: Arc<Semaphore>,
}

/// Why a host could not be resolved.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    #[error("{0:?} is not a valid host name")]
    InvalidName(String),
    #[error("{0} can't be resolved: DNS is switched off (ISTIO_META_DNS_CAPTURE)")]
    Disabled(String),
    #[error("{host} has no {family:?} address")]
    NoAddress { host: String, family: Family },
    #[error(
        "{host} can't be resolved: {MAX_QUERIES_PER_NODE} queries of this node's pods are in flight"
    )]
    Busy { host: String },
    #[error("{host} can't be resolved: {error}")]
    Upstream {
        host: String,
        error: upstreams::UpstreamError,
    },
}

impl Resolver {
    pub fn new(
        settings: config::DnsConfig,
        upstreams: Arc<Upstreams>,
        network: Arc<str>,
        ipv6: config::Ipv6,
        metrics: Metrics,
    ) -> Arc<Self> {
        Arc::new(Self {
            domains: Domains {
                cluster: settings.cluster_domain.clone(),
                preferred_namespace: settings.preferred_namespace.clone(),
            },
            network,
            ipv6,
            upstreams,
            telemetry: DnsTelemetry::new(metrics),
            in_flight: Arc::new(Semaphore::new(MAX_QUERIES_PER_NODE)),
            settings,
        })
    }

    /// The listen address inside each pod.
    pub fn listen_address(&self) -> config::DnsListen {
        self.settings.listen
    }

    /// Resolves a host to one address, as a DNS query from the pod would.
    ///
    /// # Errors
    /// The name is invalid or has no address, the query limit is reached, or no upstream server responded.
    pub async fn resolve(
        &self,
        pod: &PodProxy,
        workload: &Workload,
        host: &str,
        family: Family,
    ) -> Result<IpAddr, ResolveError> {
        let query = Query::for_host(host, family.record_type())
            .ok_or_else(|| ResolveError::InvalidName(host.to_owned()))?;
        let no_address = || ResolveError::NoAddress {
            host: host.to_owned(),
            family,
        };
        let name = query
            .host()
            .ok_or_else(|| ResolveError::InvalidName(host.to_owned()))?;
        if let Some(address) = self.pick_mesh_address(&pod.shared.mesh, workload, &name, family) {
            return address.ok_or_else(no_address);
        }
        let _permit = self
            .in_flight
            .try_acquire()
            .map_err(|_| ResolveError::Busy {
                host: host.to_owned(),
            })?;
        let forward = async |transport| {
            let result = self
                .upstreams
                .query(self.socket_context(pod), &query, transport)
                .await;
            result.map_err(|error| ResolveError::Upstream {
                host: host.to_owned(),
                error,
            })
        };
        let mut response = forward(Transport::Udp).await?;
        if message::is_truncated(&response) {
            response = forward(Transport::Tcp).await?;
        }
        let addresses = message::addresses_in(&response, family);
        addresses.first().copied().ok_or_else(no_address)
    }

    fn pick_mesh_address(
        &self,
        mesh: &MeshState,
        workload: &Workload,
        name: &str,
        family: Family,
    ) -> Option<Option<IpAddr>> {
        let client = self.client(&workload.namespace);
        names::pick(
            &mesh.read(),
            &self.domains,
            client,
            name,
            family,
            &mut rand::rng(),
        )
    }

    fn client<'a>(&'a self, namespace: &'a str) -> Client<'a> {
        Client {
            namespace,
            network: &self.network,
            ipv6: self.ipv6,
        }
    }

    fn socket_context<'a>(&self, pod: &'a PodProxy) -> SocketContext<'a> {
        SocketContext {
            netns: &pod.netns,
            mark: Some(pod.shared.settings.inpod.mark),
        }
    }
}
