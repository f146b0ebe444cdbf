// SPDX-License-Identifier: Apache-2.0
//! Handles one DNS query: parses it, identifies the client, answers from the mesh or forwards it, and records the
//! result.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tracing::warn;

use super::telemetry::{QueryLabels, ResponseSource};
use super::{DnsProxy, MAX_QUERIES_PER_POD, outbound};
use crate::dns::MAX_QUERIES_PER_NODE;
use crate::dns::answer::{self, ExtendedError, Transport};
use crate::dns::cache::Cache;
use crate::dns::message::{self, Query, QueryError, Rcode};
use crate::dns::names::{Decision, NameScope};
use crate::dns::upstreams::{
    SocketContext, UpstreamError, query_over, query_server, relay_datagram, single_exchange,
};
use crate::failure::Failure;
use crate::proxy::context::PodContext;
use crate::proxy::udp::exchange;

/// Why a query failed in the DNS proxy.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryFailure {
    #[error("{0}")]
    Invalid(QueryError),
    #[error("{MAX_QUERIES_PER_POD} queries of this pod are in flight")]
    PodBusy,
    #[error("{MAX_QUERIES_PER_NODE} queries of this node's pods are in flight")]
    NodeBusy,
    #[error("{0}")]
    UnknownSource(Failure),
    #[error("{0}")]
    Upstream(UpstreamError),
}

impl QueryFailure {
    /// The response code, or `None` if no response can be sent.
    pub(crate) fn rcode(&self) -> Option<Rcode> {
        match self {
            Self::Invalid(error) => error.rcode(),
            Self::PodBusy | Self::NodeBusy | Self::UnknownSource(_) | Self::Upstream(_) => {
                Some(Rcode::SERVER_FAILURE)
            }
        }
    }

    pub(super) fn label(&self) -> &'static str {
        match self {
            Self::Invalid(_) => "unreadable",
            Self::PodBusy => "pod_busy",
            Self::NodeBusy => "node_busy",
            Self::UnknownSource(_) => "unknown_source",
            Self::Upstream(_) => "upstream",
        }
    }

    fn extended_error(&self) -> ExtendedError {
        match self {
            Self::Invalid(_) => ExtendedError::NotSupported,
            Self::PodBusy | Self::NodeBusy => ExtendedError::NotReady,
            Self::UnknownSource(_) => ExtendedError::Prohibited,
            Self::Upstream(UpstreamError::NoServer(_)) => ExtendedError::Other,
            Self::Upstream(UpstreamError::NoResponse(_)) => ExtendedError::NoReachableAuthority,
        }
    }
}

/// The transport and addresses of a received query.
#[derive(Debug, Clone, Copy)]
pub(super) struct QueryOrigin {
    pub(super) transport: Transport,
    pub(super) peer: SocketAddr,
    pub(super) listener: SocketAddr,
    /// The original destination of a TCP connection. For UDP it is looked up on demand.
    pub(super) original: Option<SocketAddr>,
}

/// The server that the pod addressed, unless it is this proxy itself.
pub(super) fn addressed_server(pod: &PodContext, origin: QueryOrigin) -> Option<SocketAddr> {
    let port = origin.listener.port();
    let original = match origin.transport {
        Transport::Tcp => origin.original,
        Transport::Udp => capture::conntrack::original_udp_dst(&pod.netns, origin.peer, port)
            .inspect_err(|error| warn!(%error, "a DNS query's destination is unknown, using the node's servers"))
            .ok()?,
    };
    original.filter(|server| server.port() != port)
}

/// Sockets with the source address of the pod's own, for the server that it addressed.
fn sockets_like(pod: &PodContext, origin: QueryOrigin) -> SocketContext<'_> {
    let source = origin.peer.ip().to_canonical();
    SocketContext {
        source: pod.has_address(source).then_some(source),
        ..pod.dns_sockets()
    }
}

/// Sends a datagram unchanged to a server whose UDP the mesh captures.
async fn relay_in_tunnel(
    pod: &Arc<PodContext>,
    server: SocketAddr,
    request: &[u8],
) -> Result<Vec<u8>, UpstreamError> {
    let is_reply = |response: &[u8]| message::is_reply_to(request, response);
    single_exchange(server, exchange::exchange(pod, server, request, is_reply)).await
}

impl DnsProxy {
    /// Returns the response to a pod's message, or `None` if no response can be sent.
    pub(super) async fn respond(
        &self,
        pod: &Arc<PodContext>,
        cache: &Mutex<Cache>,
        origin: QueryOrigin,
        message: &[u8],
    ) -> Option<Vec<u8>> {
        if origin.transport == Transport::Udp
            && message.len() <= message::MAX_QUERY_SIZE
            && message::is_for_zone_server(message)
            && let Some(server) = addressed_server(pod, origin)
        {
            let relayed = if exchange::needs_tunnel(pod, server).await {
                Box::pin(relay_in_tunnel(pod, server, message)).await
            } else {
                relay_datagram(sockets_like(pod, origin), server, message).await
            };
            return match relayed {
                Ok(response) => Some(response),
                Err(error) => self.reject(pod, origin, message, QueryFailure::Upstream(error)),
            };
        }

        let query = match Query::parse(message) {
            Ok(query) => query,
            Err(error) => {
                return self.reject(pod, origin, message, QueryFailure::Invalid(error));
            }
        };
        let transport = origin.transport;
        let workload = match pod.wait_for_workload().await {
            Ok(workload) => workload,
            Err(failure) => {
                self.telemetry
                    .record_request(&QueryLabels::new(&query, transport, None));
                return Some(self.fail(pod, origin, &query, &QueryFailure::UnknownSource(failure)));
            }
        };
        let labels = QueryLabels::new(&query, transport, Some(&workload));
        self.telemetry.record_request(&labels);
        let (mesh, telemetry) = (&pod.shared.mesh, &self.telemetry);
        let scope = match self.resolver.decide(mesh, &workload, &query) {
            Decision::Answer(answer) => {
                let (endpoints, source) = (answer.addresses.len(), ResponseSource::Mesh);
                telemetry.record_response(&pod.info, &query, Rcode::NO_ERROR, endpoints, source);
                return Some(answer::answer(&query, transport, &answer));
            }
            Decision::Forward(scope) => scope,
        };
        // A machine's own servers know no SRV record or ExternalName Service of the cluster.
        let is_machine = workload.is_declared();
        let of_cluster = is_machine.then(|| self.resolver.cluster_server(mesh, &workload, &query));
        let (server, sockets) = match of_cluster.flatten() {
            Some(server) => (Some(server), pod.dns_sockets()),
            None => match self.custom_server(pod, origin) {
                Some(server) => (Some(server), sockets_like(pod, origin)),
                None => (None, pod.dns_sockets()),
            },
        };
        // The cache holds only the responses of the node's upstreams.
        let cache = server.is_none().then_some(cache);
        let cached = cache.and_then(|cache| cache.lock().get(&query, transport, Instant::now()));
        if let Some(response) = cached {
            self.resolver
                .record_name(mesh, &workload, &pod.names, &query, &response);
            let source = ResponseSource::Cache;
            return Some(self.finish_forwarded(pod, &query, response, scope, source));
        }
        let response = match self
            .forward(pod, origin, server, sockets, &query, &labels)
            .await
        {
            Ok(response) => response,
            Err(error) => {
                return Some(self.fail(pod, origin, &query, &QueryFailure::Upstream(error)));
            }
        };
        if let Some(cache) = cache {
            cache
                .lock()
                .insert(&query, transport, &response, Instant::now());
        }
        if server.is_none_or(|server| self.is_trusted(pod, server)) {
            self.resolver
                .record_name(mesh, &workload, &pod.names, &query, &response);
        }
        Some(self.finish_forwarded(pod, &query, response, scope, ResponseSource::Upstream))
    }

    /// Whether an addressed server is one of the node's, at an address that no ServiceEntry can claim. Any other could map an
    /// allowed name to any address.
    fn is_trusted(&self, pod: &PodContext, server: SocketAddr) -> bool {
        let network = &pod.shared.settings.network;
        let owner = pod
            .shared
            .mesh
            .read()
            .kubernetes_owner(network, server.ip());
        owner.is_some() && self.resolver.upstreams.contains(server)
    }

    /// The server that the pod addressed, unless it is this proxy itself, or one of the node's upstreams that needs no tunnel.
    fn custom_server(&self, pod: &PodContext, origin: QueryOrigin) -> Option<SocketAddr> {
        addressed_server(pod, origin).filter(|server| {
            !self.resolver.upstreams.contains(*server)
                || match origin.transport {
                    Transport::Tcp => outbound::is_in_mesh(pod, *server),
                    Transport::Udp => exchange::is_tunnelled(pod, *server),
                }
        })
    }

    /// Records an upstream response, and turns NXDOMAIN into NODATA for a mesh name.
    fn finish_forwarded(
        &self,
        pod: &PodContext,
        query: &Query,
        mut response: Vec<u8>,
        scope: NameScope,
        source: ResponseSource,
    ) -> Vec<u8> {
        if scope == NameScope::Mesh {
            message::nxdomain_to_nodata(&mut response);
        }
        let rcode = message::rcode_of(&response);
        let answers = usize::from(message::answer_count(&response));
        self.telemetry
            .record_response(&pod.info, query, rcode, answers, source);
        response
    }

    /// Forwards a query to `server`, or else to the node's upstreams, and records the upstream metrics.
    async fn forward(
        &self,
        pod: &Arc<PodContext>,
        origin: QueryOrigin,
        server: Option<SocketAddr>,
        sockets: SocketContext<'_>,
        query: &Query,
        labels: &QueryLabels,
    ) -> Result<Vec<u8>, UpstreamError> {
        self.telemetry.record_forward(labels);
        let start = Instant::now();
        let result = match (server, origin.transport) {
            (Some(server), Transport::Udp) if exchange::needs_tunnel(pod, server).await => {
                Box::pin(relay_in_tunnel(pod, server, query.bytes())).await
            }
            // A pod's connections to itself are not captured.
            (Some(server), transport)
                if transport == Transport::Udp
                    || server.ip().to_canonical() == origin.peer.ip().to_canonical() =>
            {
                query_server(sockets, server, query, transport).await
            }
            (Some(server), _) => {
                query_over(outbound::connect(pod, origin.peer, server), server, query).await
            }
            (None, transport) => {
                self.resolver
                    .upstreams
                    .query(sockets, query, transport)
                    .await
            }
        };
        self.telemetry
            .record_upstream_duration(labels, start.elapsed());
        let rcode = result.as_deref().map(message::rcode_of);
        if !matches!(rcode, Ok(Rcode::NO_ERROR | Rcode::NAME_ERROR)) {
            self.telemetry.record_upstream_failure(labels);
        }
        result
    }

    fn fail(
        &self,
        pod: &PodContext,
        origin: QueryOrigin,
        query: &Query,
        error: &QueryFailure,
    ) -> Vec<u8> {
        self.telemetry
            .record_failure(pod, origin, Some(query), error);
        let rcode = error.rcode().unwrap_or(Rcode::SERVER_FAILURE);
        let reason = error.to_string();
        answer::error_response(
            query,
            origin.transport,
            rcode,
            error.extended_error(),
            &reason,
        )
    }

    /// Records the error and builds the response for a message that is not looked up.
    pub(super) fn reject(
        &self,
        pod: &PodContext,
        origin: QueryOrigin,
        message: &[u8],
        error: QueryFailure,
    ) -> Option<Vec<u8>> {
        if let Ok(query) = Query::parse(message) {
            return Some(self.fail(pod, origin, &query, &error));
        }
        self.telemetry.record_failure(pod, origin, None, &error);
        let rcode = error.rcode()?;
        message::header_only_response(message, rcode)
    }
}
