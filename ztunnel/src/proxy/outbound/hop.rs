// SPDX-License-Identifier: Apache-2.0
//! The next hop of an outbound connection: the address to dial, the transport, the CONNECT request and the telemetry
//! labels.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use hbone::wire::{Authority, ConnectRequest, Forwarded, TraceParent};
use hbone::{BoxFuture, Dial, PoolKey, Stream};
use linkerd_bridge::Payload;
use mesh::failover::FailureDomain;
use mesh::workload::Linkerd;
use mesh::{Endpoint, Service};
use ops::workers::WorkerId;
use proxy_core::telemetry::baggage;
use spiffe::SpiffeId;
use tokio::net::TcpStream;

use super::retry::HopRole;
use super::same_node::{SameNodeConnection, Shortcut};
use super::{ClientSocket, OutboundContext, gateway, labels};
use crate::dns::hostnames::HostError;
use crate::endpoints::endpoint_of;
use crate::failure::Failure;
use crate::proxy::connections::{
    ConnectionView, DOUBLE_HBONE, HBONE, LINKERD, RequestedDestination, SAME_NODE, TCP,
};
use crate::proxy::context::{ConnectTarget, PodContext};
use crate::route::{Route, RouteError};
use crate::telemetry::{ConnectionInfo, PeerLabels, Security};

pub(super) struct Hop {
    /// The address to dial.
    pub(super) to: SocketAddr,
    pub(super) role: HopRole,
    /// The endpoint at that address; `None` if it is unknown to the mesh.
    pub(super) endpoint: Option<Endpoint>,
    /// The final endpoint behind a network gateway.
    pub(super) inner_endpoint: Option<Endpoint>,
    /// The remote cluster or network gateway that the hop leads through.
    pub(super) domain: Option<FailureDomain>,
    /// What the client's NetworkPolicies must allow.
    pub(super) flow: Option<Box<network_policy::Flow>>,
    pub(super) service: Option<Arc<Service>>,
    peer: PeerLabels,
    transport: Transport,
}

enum Transport {
    Plain,
    SameNode(Shortcut),
    /// Linkerd's mutual TLS to the sidecar of the application at `destination`.
    Linkerd {
        sidecar: Arc<Linkerd>,
        destination: SocketAddr,
    },
    Tunnel {
        authority: Authority,
        expected: Arc<[SpiffeId]>,
    },
    Gateway {
        authority: Authority,
        expected: Arc<[SpiffeId]>,
        inner: gateway::InnerTunnel,
    },
}

/// A routing error, with the addressed service if there is one.
pub(super) struct RejectedRoute {
    pub(super) reason: RouteError,
    pub(super) service: Option<Arc<Service>>,
}

impl RejectedRoute {
    pub(super) fn is_unannounced(&self) -> bool {
        matches!(self.reason, RouteError::UnknownService(_))
    }
}

/// The upstream side of a connection.
pub(crate) enum Upstream {
    Plain(TcpStream),
    Tunnel(Stream),
    SameNode(Box<SameNodeConnection>),
    Linkerd(Box<linkerd_bridge::Stream>),
}

/// A connected upstream, with the peer's labels if they were unknown before the handshake.
pub(super) struct Established {
    pub(super) upstream: Upstream,
    pub(super) verified_peer: Option<PeerLabels>,
}

impl From<Upstream> for Established {
    fn from(upstream: Upstream) -> Self {
        Self {
            upstream,
            verified_peer: None,
        }
    }
}

impl Hop {
    pub(super) fn from_route(route: Route) -> Result<Self, RejectedRoute> {
        let endpoint = endpoint_of(&route);
        let hop = match route {
            Route::Passthrough { destination } => Self {
                to: destination,
                role: HopRole::Destination,
                endpoint,
                inner_endpoint: None,
                domain: None,
                flow: None,
                service: None,
                peer: PeerLabels::default(),
                transport: Transport::Plain,
            },
            Route::Direct {
                destination,
                workload,
                service,
            } => {
                let (to, transport) = match workload.sidecar_for(destination.port()).cloned() {
                    None => (destination, Transport::Plain),
                    Some(sidecar) => (
                        SocketAddr::new(destination.ip(), sidecar.inbound_port),
                        Transport::Linkerd {
                            sidecar,
                            destination,
                        },
                    ),
                };
                Self {
                    to,
                    role: HopRole::Destination,
                    endpoint,
                    inner_endpoint: None,
                    domain: None,
                    flow: None,
                    service,
                    peer: PeerLabels::with_identity_of(&workload),
                    transport,
                }
            }
            Route::Hbone {
                tunnel,
                authority,
                expected,
                workload,
                service,
            } => Self {
                to: tunnel,
                role: HopRole::Destination,
                endpoint,
                inner_endpoint: None,
                domain: None,
                flow: None,
                service,
                peer: PeerLabels::with_identity_of(&workload),
                transport: Transport::Tunnel {
                    authority,
                    expected,
                },
            },
            Route::Waypoint {
                tunnel,
                authority,
                expected,
                waypoint,
                service,
            } => Self {
                to: tunnel,
                role: HopRole::Intermediary,
                endpoint,
                inner_endpoint: None,
                domain: None,
                flow: None,
                service,
                peer: PeerLabels::with_identity_of(&waypoint),
                transport: Transport::Tunnel {
                    authority,
                    expected,
                },
            },
            Route::Gateway {
                tunnel,
                authority,
                expected,
                gateway,
                expected_inner,
                workload,
                port,
                service,
            } => Self {
                to: tunnel,
                role: HopRole::Gateway,
                endpoint,
                inner_endpoint: Some(Endpoint {
                    workload: workload.uid.clone(),
                    port,
                }),
                domain: None,
                flow: None,
                service: Some(service),
                peer: PeerLabels::with_identity_of(&gateway),
                transport: Transport::Gateway {
                    authority,
                    expected,
                    inner: gateway::InnerTunnel {
                        expected: expected_inner,
                        endpoint: workload.remote_name.clone(),
                        gateway_host: gateway.hostname.clone(),
                    },
                },
            },
            Route::Rejected { reason, service } => return Err(RejectedRoute { reason, service }),
            Route::Unresolved(unresolved) => {
                let rejected = unresolved.reject(HostError::NotResolved);
                return Self::from_route(rejected);
            }
        };
        Ok(hop)
    }

    /// Replaces the tunnel with the same-node shortcut.
    pub(super) fn with_shortcut(self, shortcut: Shortcut) -> Self {
        Self {
            to: shortcut.to,
            transport: Transport::SameNode(shortcut),
            ..self
        }
    }

    /// Whether this plain hop leads back to the address that accepted the client. Such a client was not redirected: it
    /// dialed our port directly, on a pod address unknown to the mesh, and would loop forever.
    pub(super) fn is_loop(&self, client: &ClientSocket) -> bool {
        matches!(self.transport, Transport::Plain) && client.local_addr() == Some(self.to)
    }

    /// Whether the hop needs the source's certificate.
    pub(super) fn is_tunnel(&self) -> bool {
        matches!(
            self.transport,
            Transport::Tunnel { .. } | Transport::Gateway { .. } | Transport::Linkerd { .. }
        )
    }

    /// Whether the endpoint was presumably picked by load balancing.
    pub(super) fn is_load_balanced(&self) -> bool {
        self.service.is_some() || self.role != HopRole::Destination
    }

    /// Whether the hop leads to an endpoint that has not been tried.
    pub(super) fn is_untried(&self, tried: &[Endpoint]) -> bool {
        let mut endpoints = self.endpoint.iter().chain(&self.inner_endpoint);
        self.endpoint.is_some() && !endpoints.any(|endpoint| tried.contains(endpoint))
    }

    /// Whether the final peer is known before connecting. A record must not name any other peer.
    pub(super) fn is_peer_known(&self) -> bool {
        !matches!(self.transport, Transport::Gateway { .. })
    }

    /// The data for the record. Uses the verified peer if there is one, otherwise the dialed one.
    pub(super) fn connection_info(
        &self,
        ctx: &OutboundContext<'_>,
        verified_peer: Option<PeerLabels>,
    ) -> ConnectionInfo {
        let (security, authority) = match &self.transport {
            Transport::Plain => (Security::Unknown, None),
            Transport::SameNode(_) => (Security::SameNode, None),
            Transport::Linkerd { destination, .. } => {
                (Security::MutualTls, Some((*destination).into()))
            }
            Transport::Tunnel { authority, .. } | Transport::Gateway { authority, .. } => {
                (Security::MutualTls, Some(authority.clone()))
            }
        };
        let peer = verified_peer.unwrap_or_else(|| self.peer.clone());
        ConnectionInfo {
            labels: labels(ctx.source, peer, self.service.as_deref(), security),
            source: ctx.peer,
            destination: self.to,
            authority,
        }
    }

    pub(super) fn view(&self, ctx: &OutboundContext<'_>) -> ConnectionView {
        let (original, protocol) = match self.transport {
            Transport::Plain => (self.to, TCP),
            Transport::SameNode(_) => (ctx.original, SAME_NODE),
            Transport::Linkerd { .. } => (ctx.original, LINKERD),
            Transport::Tunnel { .. } => (ctx.original, HBONE),
            Transport::Gateway { .. } => (ctx.original, DOUBLE_HBONE),
        };
        ConnectionView {
            src: ctx.peer,
            original_dst: Some(RequestedDestination::Address(original)),
            actual_dst: self.to,
            protocol,
            verdict: None,
            direct_to: (self.role == HopRole::Destination).then_some(ctx.original),
        }
    }

    /// A plaintext connection keeps the client's source address, which may select its route.
    fn plain_target(&self, ctx: &OutboundContext<'_>, client: &ClientSocket) -> ConnectTarget {
        let source = ctx.peer.ip();
        // The kernel's choice for a Service's address says nothing about the way to its endpoint.
        let was_bound = || {
            !ctx.source.addresses.contains(&source) && {
                let unbound = ctx.pod.dns_sockets().udp_connect(ctx.original);
                let chosen = unbound.and_then(|socket| socket.local_addr());
                !chosen.is_ok_and(|chosen| chosen.ip() == source)
            }
        };
        let is_kept = !matches!(client, ClientSocket::Socks5(_))
            && source.is_ipv4() == self.to.is_ipv4()
            && !source.is_loopback()
            && ctx.pod.has_address(source)
            && (self.to.ip() == ctx.original.ip() || was_bound());
        if is_kept {
            ConnectTarget::Bound { source }
        } else {
            ConnectTarget::Other
        }
    }

    pub(super) async fn connect(
        &self,
        ctx: &OutboundContext<'_>,
        client: &ClientSocket,
    ) -> Result<Established, Failure> {
        let pod = ctx.pod;
        let (authority, expected, inner) = match &self.transport {
            Transport::Plain => {
                let connected = pod
                    .connect_with_timeout(self.to, self.plain_target(ctx, client))
                    .await;
                return connected.map(|socket| Upstream::Plain(socket).into());
            }
            Transport::SameNode(shortcut) => {
                let request = self.request(&shortcut.to.into(), ctx);
                let local = shortcut.open(ctx, &request).await?;
                return Ok(Upstream::SameNode(Box::new(local)).into());
            }
            Transport::Linkerd {
                sidecar,
                destination,
            } => {
                // Boxed, so that it does not enlarge the future of the other transports.
                let stream = Box::pin(connect_to_sidecar(ctx, sidecar, *destination)).await?;
                return Ok(Upstream::Linkerd(stream).into());
            }
            Transport::Tunnel {
                authority,
                expected,
            } => (authority, expected, None),
            Transport::Gateway {
                authority,
                expected,
                inner,
            } => (authority, expected, Some(inner)),
        };
        let key = self.pool_key(ctx, expected);
        let request = self.request(authority, ctx);
        let opened = match inner {
            None => {
                let pool = pod.pool(ctx.worker);
                let opened = pool.open(&key, &PodDialer(pod, ctx.worker), request).await;
                opened.map(|(stream, _peer)| Upstream::Tunnel(stream).into())
            }
            Some(inner) => {
                let opened =
                    gateway::open(ctx, &key, &PodDialer(pod, ctx.worker), request, inner).await;
                opened.map(|(stream, peer)| Established {
                    upstream: Upstream::Tunnel(stream),
                    verified_peer: Some(peer),
                })
            }
        };
        opened.map_err(Failure::Tunnel)
    }

    /// Checks that the hop is reachable, with a new TCP connection and, for a tunnel, a handshake.
    pub(super) fn probe(
        &self,
        ctx: &OutboundContext<'_>,
    ) -> impl Future<Output = Result<(), Failure>> + use<> {
        let key = match &self.transport {
            Transport::Plain | Transport::SameNode(_) | Transport::Linkerd { .. } => None,
            Transport::Tunnel { expected, .. } | Transport::Gateway { expected, .. } => {
                Some(self.pool_key(ctx, expected))
            }
        };
        let (pod, worker, to) = (Arc::clone(ctx.pod), ctx.worker, self.to);
        async move {
            let Some(key) = key else {
                let connected = pod.connect_with_timeout(to, ConnectTarget::Other).await;
                return connected.map(drop);
            };
            let probed = pod.pool(worker).probe(&key, &PodDialer(&pod, worker)).await;
            probed.map_err(Failure::Tunnel)
        }
    }

    fn pool_key(&self, ctx: &OutboundContext<'_>, expected: &Arc<[SpiffeId]>) -> PoolKey {
        PoolKey {
            source: ctx.source.identity.clone(),
            destination: Arc::clone(expected),
            address: self.to,
            source_ip: ctx
                .reported_source()
                .map_or(std::net::Ipv4Addr::UNSPECIFIED.into(), |source| source.ip()),
        }
    }

    /// Builds the CONNECT request for this hop.
    fn request(&self, authority: &Authority, ctx: &OutboundContext<'_>) -> ConnectRequest {
        let host = self.service.as_ref();
        ConnectRequest {
            baggage: Some(baggage(ctx.source)),
            forwarded: Some(Forwarded {
                source: ctx.reported_source(),
                host: host.map(|service| service.hostname.to_string()),
            }),
            traceparent: Some(TraceParent::new(ctx.trace, rand::random())),
            ..ConnectRequest::new(authority.clone())
        }
    }
}

async fn connect_to_sidecar(
    ctx: &OutboundContext<'_>,
    sidecar: &Linkerd,
    destination: SocketAddr,
) -> Result<Box<linkerd_bridge::Stream>, Failure> {
    let pod = ctx.pod;
    let source = (&ctx.source.identity, pod.certificate_source());
    let client =
        linkerd_bridge::Client::new(source, (sidecar, destination), &pod.shared.settings.hbone);
    let client = client.await.map_err(Failure::Tunnel)?;
    let socket = pod
        .connect_with_timeout(client.address(), ConnectTarget::Other)
        .await?;
    let connected = client.connect(socket, Payload::Unknown).await;
    connected.map_err(Failure::Tunnel)
}

/// Dials tunnels from inside the pod, so that their source is the pod's address without an explicit bind.
pub(crate) struct PodDialer<'a>(pub &'a Arc<PodContext>, pub WorkerId);

impl Dial for PodDialer<'_> {
    fn dial(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<TcpStream>> {
        let (pod, worker) = (Arc::clone(self.0), self.1);
        Box::pin(async move { pod.connect(to, ConnectTarget::Tunnel(worker)).await })
    }
}
