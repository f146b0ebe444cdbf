// SPDX-License-Identifier: Apache-2.0
//! The client side of a connection: what a listener knows about it, and the state that its requests share.

mod transport;

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use hbone::wire::{Authority, Baggage, TraceParent};
use http::HeaderValue;
use l7_rules::attributes;
use mesh::guard::Checks;
use ops::workers::WorkerId;
use proxy_core::telemetry::WorkloadLabels;
use spiffe::{LinkerdDomain, SpiffeId};
use tokio::sync::Notify;

pub use self::transport::Transport;
use crate::destination::{Destination, ListenerClient};
use crate::endpoints::{ClientTarget, Reach};
use crate::failure::Denial;
use crate::failure::Failure;
use crate::labels::peer_attributes;
use crate::policy::endpoint::{self, Admission};
use crate::policy::tracker::TrackedConnection;
use crate::policy::{ConnectionAttrs, EffectivePolicies};
use crate::proxy::Proxy;
use crate::request_history::ServiceHistory;
use crate::state::own_workload;
use crate::telemetry::{ConnectionInfo, Rejected};

/// A client connection, as a listener describes it.
#[derive(Clone)]
pub struct Downstream {
    pub peer: DownstreamPeer,
    /// The SNI, if the listener terminated TLS that had one.
    pub server_name: Option<Box<str>>,
    /// The service port whose route tables apply, or the workload to forward to.
    pub destination: Destination,
}

/// The client of a connection.
#[derive(Debug, Clone)]
pub struct DownstreamPeer {
    /// The worker that serves the connection.
    pub worker: WorkerId,
    pub addr: SocketAddr,
    /// The client's identity, if the listener authenticated one.
    pub identity: Option<SpiffeId>,
    /// The address or hostname that the client dialled.
    pub authority: Authority,
    /// The scheme of the client's requests.
    pub scheme: &'static str,
    /// The client's telemetry labels.
    pub source: WorkloadLabels,
    pub propagated: PropagatedMetadata,
    pub reach: Reach,
}

/// Unverified metadata from the previous hop, which upstream tunnels pass on.
#[derive(Debug, Clone, Default)]
pub struct PropagatedMetadata {
    pub baggage: Option<Baggage>,
    /// The address of the original client, if the peer is a proxy.
    pub forwarded_for: Option<SocketAddr>,
    pub traceparent: Option<TraceParent>,
    /// The `Host` of a request without one. A Linkerd sidecar removes the header when it names the service itself.
    pub default_host: Option<HeaderValue>,
}

impl DownstreamPeer {
    /// The namespace that selects the client's route table; empty for a client without an identity.
    pub fn namespace(&self) -> &str {
        self.identity.as_ref().map_or("", SpiffeId::namespace)
    }

    /// The address that session affinity uses. All clients behind an east-west gateway have its addresses, so theirs is the one that they report.
    pub fn balancing_address(&self) -> IpAddr {
        let reported = self
            .propagated
            .forwarded_for
            .filter(|_| self.reach == Reach::OwnCluster);
        reported.unwrap_or(self.addr).ip()
    }

    /// The authority that the client dialled, with the host of one request or the SNI.
    pub(crate) fn requested<'a>(&'a self, host: Option<&'a str>) -> ClientTarget<'a> {
        ClientTarget {
            dialled: Some(&self.authority),
            host,
        }
    }

    pub fn connection_info(&self) -> ConnectionInfo {
        ConnectionInfo {
            source: self.addr,
            identity: self.identity.clone(),
            authority: self.authority.to_string().into(),
            scheme: self.scheme,
        }
    }

    pub fn connection_attrs(&self, local_ip: IpAddr) -> ConnectionAttrs {
        let destination = match &self.authority {
            Authority::Addr(address) => *address,
            Authority::Host(_, port) => SocketAddr::new(local_ip, *port),
        };
        ConnectionAttrs {
            source_ip: self.addr.ip(),
            identity: self.identity.clone(),
            address_owner: None,
            detour: None,
            destination,
            destination_ips: [destination.ip()].into(),
            service: None,
            server_name: OnceLock::new(),
            routed: OnceLock::new(),
            endpoint: OnceLock::new(),
            flow: OnceLock::new(),
            opaque: OnceLock::new(),
            protocol: network_policy::Protocol::Tcp,
        }
    }
}

/// A client connection: the state that its requests share.
pub(crate) struct DownstreamConnection {
    pub(crate) proxy: Arc<Proxy>,
    pub(crate) peer: DownstreamPeer,
    /// As resolved when the connection was accepted. Routes are looked up again for each request.
    pub(crate) destination: Destination,
    pub(crate) tracked: TrackedConnection,
    /// The service's request history, for policy dry runs. `None` if the destination is a workload.
    pub(crate) history: Option<Arc<ServiceHistory>>,
    /// Computed once, because each request needs it.
    pub(crate) info: ConnectionInfo,
    client_headers: OnceLock<ClientHeaders>,
    attributes: OnceLock<Arc<attributes::Connection>>,
    /// One for each [`Admission`].
    checks: [[OnceLock<Arc<Checks>>; 2]; 2],
    /// `None` while Linkerd support is off.
    pub(crate) linkerd_client: Option<Box<LinkerdClient>>,
    is_retired: AtomicBool,
    /// The proxy's count when the connection was accepted.
    retirements: u32,
    pub(crate) retired: Notify,
}

/// Precomputed header values that identify the client to the upstream.
pub(crate) struct ClientHeaders {
    /// For `x-forwarded-client-cert`.
    pub(crate) xfcc: Option<HeaderValue>,
    pub(crate) ip: IpAddr,
    /// `ip` as a header value.
    pub(crate) address: HeaderValue,
}

/// A client, as an application behind Linkerd expects it in `l5d-client-id`.
pub(crate) struct LinkerdClient {
    /// Its Linkerd name, or its SPIFFE ID if it has no such name. `None` if it has no identity.
    pub(crate) id: Option<HeaderValue>,
}

impl LinkerdClient {
    fn of(proxy: &Proxy, peer: &DownstreamPeer) -> Option<Box<Self>> {
        let xds = proxy.state.read();
        let linkerd = own_workload(&xds.mesh, &proxy.local)
            .ok()?
            .linkerd
            .as_ref()?;
        let domain = LinkerdDomain::from_pair(&linkerd.server_name, &proxy.local.identity);

        let id = peer.identity.as_ref().and_then(|client| {
            let name = domain.and_then(|domain| domain.name(client));
            HeaderValue::try_from(name.unwrap_or_else(|| client.to_string())).ok()
        });
        Some(Box::new(Self { id }))
    }
}

impl l7_rules::route::ConnectionSource for DownstreamConnection {
    fn connection(&self) -> &attributes::Connection {
        self.attributes()
    }

    fn skips(&self, route_namespace: &str, backend: &l7_rules::route::Destination) -> bool {
        backend.policy.skipped_if_unavailable && !self.is_available(route_namespace, backend)
    }
}

impl DownstreamConnection {
    /// Whether a route's backend has an endpoint for this client that is not ejected.
    #[cold]
    fn is_available(&self, route_namespace: &str, backend: &l7_rules::route::Destination) -> bool {
        let (proxy, xds) = (&self.proxy, self.proxy.state.read());
        let Some(service) = xds
            .mesh
            .service(&backend.namespace, &backend.hostname)
            .cloned()
        else {
            return false;
        };
        let destination = Destination::Routed {
            service,
            port: backend.port,
            policy: Arc::clone(&backend.policy),
            caller: None,
            consumer: self.consumer(route_namespace, backend),
        };
        let input = crate::endpoints::PickInput {
            destination: &destination,
            policy: &backend.policy,
            dest_state: &proxy.endpoints.destination_state(&destination),
            // With a key, the pick does not advance the round robin.
            key: Some(mesh::hash::Key::new(&[])),
            pin: None,
            tried: &[],
            caller: self.peer.identity.as_ref(),
            client: Some(self.peer.balancing_address()),
            requested: self.peer.requested(None),
            reach: self.peer.reach,
        };
        match proxy
            .endpoints
            .pick(&xds, &proxy.local, input, &mut rand::rng())
        {
            Ok(picked) => !proxy.endpoints.fails_to_connect(&picked),
            Err(failure) => !matches!(failure, Failure::NoEndpoint { .. }),
        }
    }

    /// Starts tracking the connection, so that a policy change can close it.
    pub(crate) fn new(proxy: Arc<Proxy>, downstream: Downstream) -> Self {
        let Downstream {
            peer,
            server_name,
            destination,
        } = downstream;
        let mut attrs = peer.connection_attrs(proxy.local.address);
        if server_name.is_some() || matches!(destination, Destination::Listener(_)) {
            attrs.server_name = server_name.into();
        }
        if let Destination::Listener(client) = &destination
            && client.listener.kind == proto::waypoint::listener::Kind::Udp
        {
            attrs.protocol = network_policy::Protocol::Udp;
        }
        if peer.identity.is_none() {
            let xds = proxy.state.read();
            attrs.address_owner =
                endpoint::address_owner(&xds, &proxy.local, (&attrs).into()).cloned();
        }
        if let Some(detour) = destination.detour() {
            attrs = endpoint::detour_views(&attrs, detour);
        }
        if let Some(service) = destination.service() {
            attrs.service = Some(service.key());
            if let Authority::Host(..) = &peer.authority {
                attrs.destination_ips = service.vips.iter().map(|vip| vip.address).collect();
            }
        }
        let tracked = proxy.connections.track(attrs);
        let service = destination.called_service();
        let history = service.and_then(|service| proxy.history.for_service(&service.key()));
        Self {
            info: peer.connection_info(),
            retirements: proxy.retirements.load(Ordering::Relaxed),
            linkerd_client: LinkerdClient::of(&proxy, &peer),
            proxy,
            peer,
            destination,
            tracked,
            history,
            client_headers: OnceLock::new(),
            attributes: OnceLock::new(),
            checks: Default::default(),
            is_retired: AtomicBool::new(false),
            retired: Notify::new(),
        }
    }

    /// What the endpoint is told of a call that this connection's policies have allowed. `None` at an ingress gateway.
    pub(crate) fn checks(&self, admission: Admission) -> Option<Arc<Checks>> {
        if self.outside().is_some() {
            return None;
        }
        let cached = &self.checks[usize::from(admission.is_allowed_by_source)]
            [usize::from(admission.is_by_waypoint)];
        let checks = cached.get_or_init(|| {
            let (local, attrs) = (&self.proxy.local, self.tracked.attrs());
            Arc::new(endpoint::checks(
                local,
                attrs,
                self.destination.detour(),
                admission,
            ))
        });
        Some(Arc::clone(checks))
    }

    /// The same for the connection, if it is relayed as TCP.
    pub(crate) fn connection_checks(&self) -> Option<Arc<Checks>> {
        let attrs = self.tracked.attrs();
        let xds = self.proxy.state.read();
        let policies = EffectivePolicies::of(&xds, attrs).ok();
        let admission = policies.map(|it| Admission::of(&it, &it.tcp_context(attrs), None));
        self.checks(admission.unwrap_or_default())
            .filter(|_| xds.listeners.is_none())
    }

    /// Set if the client is outside the mesh, and connected to an ingress gateway.
    pub(crate) fn outside(&self) -> Option<&ListenerClient> {
        match &self.destination {
            Destination::Listener(client) => Some(client),
            _ => None,
        }
    }

    /// The scheme of the client's requests.
    pub(crate) fn scheme(&self) -> &'static str {
        self.peer.scheme
    }

    /// Closes the connection after its in-flight requests, so that the client reconnects and is routed again.
    pub(crate) fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
        self.retired.notify_one();
    }

    /// Completes if this is a detour, once one of its guards is gone.
    pub(crate) async fn outdated(&self) {
        match &self.tracked.attrs().detour {
            // Boxed, to keep other connections small.
            Some(detour) => drop(Box::pin(detour.outdated.stopped()).await),
            None => std::future::pending().await,
        }
    }

    /// Applies [`Proxy::retire_connections`].
    pub(crate) fn retire_if_asked(&self) {
        if self.retirements != self.proxy.retirements.load(Ordering::Relaxed) {
            self.retire();
        }
    }

    /// Records that the connection failed before it reached an endpoint.
    pub(crate) fn record_rejection(&self, failure: &Failure) {
        let rejected = Rejected {
            conn: &self.info,
            source: &self.peer.source,
            service: self
                .destination
                .called_service()
                .map(|service| service.as_ref().into()),
            port: self.destination.port_number(),
            protocol: self.tracked.attrs().protocol,
        };
        self.proxy
            .recorder
            .record_rejected_connection(rejected, failure);
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.is_retired.load(Ordering::Relaxed) || self.proxy.draining.is_draining()
    }

    /// Whether a route of this namespace is cross-namespace: to the service that the client called, or to both this waypoint and
    /// one of its backends. An ingress gateway has no such routes: ReferenceGrants decide which backends it reaches.
    pub(crate) fn is_cross_namespace<'d>(
        &self,
        route_namespace: &str,
        mut backends: impl Iterator<Item = &'d l7_rules::route::Destination>,
    ) -> bool {
        if self.outside().is_some() {
            return false;
        }
        let is_other = |namespace: &str| namespace != route_namespace;
        let service = self.destination.service();
        service.is_some_and(|service| is_other(&service.namespace))
            || (is_other(&self.proxy.local.namespace) && backends.any(|to| is_other(&to.namespace)))
    }

    /// The namespace of a route, if it owns neither this proxy nor the backend.
    pub(crate) fn consumer(
        &self,
        route_namespace: &str,
        to: &l7_rules::route::Destination,
    ) -> Option<Arc<str>> {
        let is_owner =
            route_namespace == self.proxy.local.namespace || *route_namespace == *to.namespace;
        (!is_owner).then(|| route_namespace.into())
    }

    /// Refuses a backend of a cross-namespace route that would be reached with the identity of an ingress gateway, which
    /// needs a ReferenceGrant for each namespace. A gateway looks like any other client from another namespace.
    ///
    /// # Errors
    /// The reason for the denial.
    pub(crate) fn check_ingress(&self, to: &l7_rules::route::Destination) -> Result<(), Denial> {
        let Some(service) = self.destination.service() else {
            return Ok(());
        };
        let is_other = |namespace: &str| namespace != &*service.namespace;
        if service.ingress_use_waypoint
            && is_other(&self.proxy.local.namespace)
            && is_other(&to.namespace)
            && is_other(self.peer.namespace())
        {
            let (service, backend) = (service.key(), &to.hostname);
            return Err(Denial::other(format_args!(
                "{service} has ingress-use-waypoint at a shared waypoint, so only its own clients reach {backend} through it"
            )));
        }
        Ok(())
    }

    /// Computed on the first request.
    pub(crate) fn client_headers(&self) -> &ClientHeaders {
        self.client_headers.get_or_init(|| {
            let (local, client) = (&self.proxy.local.identity, self.peer.identity.as_ref());
            let xfcc =
                client.map(|client| HeaderValue::try_from(format!("By={local};URI={client}")));
            let ip = self.peer.addr.ip();
            let address = HeaderValue::try_from(ip.to_string());
            ClientHeaders {
                xfcc: xfcc
                    .and_then(Result::ok)
                    .or_else(|| self.outside()?.tls.as_ref()?.peer.as_ref()?.header()),
                ip,
                address: address.expect("broken invariant: an IP address is a valid header value"),
            }
        })
    }

    /// Computed once for all requests.
    pub(crate) fn attributes(&self) -> &Arc<attributes::Connection> {
        self.attributes
            .get_or_init(|| Arc::new(self.current_attributes()))
    }

    /// The server name of a TCP connection is known only after its first bytes.
    pub(crate) fn current_attributes(&self) -> attributes::Connection {
        let attrs = self.tracked.attrs();
        attributes::Connection {
            node: Arc::clone(&self.proxy.node),
            id: self.tracked.id(),
            source: self.peer.addr,
            destination: attrs.destination,
            peer: match self.outside() {
                // The labels are those of the gateway itself.
                Some(_) => attributes::Peer {
                    identity: self.peer.identity.clone(),
                    ..attributes::Peer::default()
                },
                None => attributes::Peer {
                    identity: self.peer.identity.clone(),
                    ..peer_attributes(&self.peer.source)
                },
            },
            local_identity: self.proxy.local.identity.clone(),
            server_name: attrs.server_name.get().cloned().flatten(),
            listener: self
                .outside()
                .map(|client| Arc::clone(&client.listener.name)),
            tls: self.outside().and_then(|client| client.tls.clone()),
        }
    }

    /// The route of a TCP connection to a service, as attributes show it.
    pub(crate) fn tcp_route(
        &self,
        service: Option<&Arc<mesh::Service>>,
        port: u16,
    ) -> Arc<attributes::Route> {
        let backend = service.map(|service| {
            self.proxy
                .state
                .read()
                .backend_attributes(service, port, None)
        });
        Arc::new(attributes::Route {
            rule: None,
            virtual_host: None,
            backend,
        })
    }
}
