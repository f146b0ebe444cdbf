// SPDX-License-Identifier: Apache-2.0
//! Resolves the authority that the client dialled to a destination and checks that it is bound to this waypoint.
//! No I/O.
//!
//! ```text
//!  authority ─► workload IP ─────────────► bound to this waypoint? ─► Workload: authorize, then forward directly
//!            ├► service VIP or hostname ─► bound to this waypoint? ─► service config received? ─► Service
//!            └► unknown, not bound, or config missing ─► UnservedError
//! ```

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};

use hbone::wire::Authority;
use l7_rules::attributes::TlsSession;
use l7_rules::gateway::{Handshake, Listener};
use l7_rules::plugin::PluginKind;
use l7_rules::route;
use l7_rules::route::{Port, Protocol};
use l7_rules::traffic::TrafficPolicy;
use mesh::guard::{CheckedPort, Checks};
use mesh::{AddressOwner, GatewayAddress, Service, Store, Workload};
use spiffe::SpiffeId;

use crate::local::{HttpLimits, LocalInfo};
use crate::state::{UnservedError, XdsState, own_workload};

/// The destination of a connection or request.
#[derive(Debug, Clone)]
pub enum Destination {
    /// A service, addressed by VIP or hostname. Its traffic is routed and load balanced.
    Service {
        service: Arc<Service>,
        config: Arc<route::Service>,
        port: u16,
    },
    /// The backend service of a route. It need not be bound to this waypoint.
    Routed {
        service: Arc<Service>,
        port: u16,
        policy: Arc<TrafficPolicy>,
        /// The client of a cross-namespace route, which the endpoint's L4 policies must allow.
        caller: Option<Caller>,
        /// The route's namespace, if it owns neither this proxy nor the service. Its timeouts and traffic policy must
        /// not eject an endpoint for others, so it has its own load balancing state.
        consumer: Option<Arc<str>>,
    },
    /// A single workload, addressed by IP.
    Workload {
        workload: Arc<Workload>,
        address: SocketAddr,
        /// Set if its ztunnel sends the connection here only for policies.
        detour: Option<Arc<Detour>>,
    },
    /// A listener of an ingress gateway. Only its routes lead to endpoints.
    Listener(Arc<ListenerClient>),
}

/// The checks that a workload's ztunnel asks for. No route, retry or limit of a Service applies.
#[derive(Debug)]
pub struct Detour {
    pub(crate) checks: Checks,
    /// One for each of [`Checks::views`], of which there is at least one.
    pub(crate) services: Vec<Option<Arc<Service>>>,
    /// That of the first view.
    pub(crate) port: u16,
    /// As the first Service declares it.
    pub(crate) protocol: Protocol,
}

/// A connection from outside the mesh to a listener.
#[derive(Debug)]
pub struct ListenerClient {
    /// Whether it is a pod of this gateway, to which a route has led.
    pub(crate) is_own_pod: bool,
    pub(crate) listener: Arc<Listener>,
    pub(crate) server_name: Option<Box<str>>,
    pub(crate) tls: Option<Arc<TlsSession>>,
    pub(crate) limits: HttpLimits,
}

impl ListenerClient {
    pub(crate) fn handshake(&self) -> Handshake<'_> {
        Handshake {
            listener: &self.listener,
            server_name: self.server_name.as_deref(),
        }
    }
}

impl Destination {
    pub(crate) fn consumer(&self) -> Option<&Arc<str>> {
        match self {
            Self::Routed { consumer, .. } => consumer.as_ref(),
            _ => None,
        }
    }

    /// Resolves `authority` for a client in `client_namespace`.
    ///
    /// # Errors
    /// If this waypoint does not serve the destination.
    pub fn resolve(
        xds: &XdsState,
        local: &LocalInfo,
        authority: &Authority,
        client_namespace: &str,
    ) -> Result<Self, UnservedError> {
        let pod = own_workload(&xds.mesh, local)?;
        if xds.settings.is_none() {
            return Err(UnservedError::SettingsMissing);
        }
        let owner = match authority {
            Authority::Addr(address) => {
                let ip = address.ip().to_canonical();
                let owner = xds.mesh.find(&local.network, ip, Some(client_namespace));
                owner.ok_or(UnservedError::UnknownAddress(*address))?
            }
            Authority::Host(host, _) => resolve_host(&xds.mesh, pod, host, client_namespace)?,
        };
        let not_bound = |destination: String| UnservedError::NotBound {
            destination,
            waypoint: format!("{}/{}", local.namespace, local.gateway),
        };
        match (owner, authority) {
            (AddressOwner::Workload(workload), Authority::Addr(address)) => {
                let mut waypoints = workload.waypoint.iter();
                if !waypoints.any(|waypoint| points_to(&xds.mesh, waypoint, pod)) {
                    return Err(not_bound(format!("workload {}", workload.uid)));
                }
                Ok(Self::Workload {
                    workload,
                    address: *address,
                    detour: None,
                })
            }
            (AddressOwner::Workload(workload), Authority::Host(..)) => {
                Err(not_bound(format!("workload {}", workload.uid)))
            }
            (AddressOwner::Service(service), authority) => {
                if !is_bound(&xds.mesh, &service, pod) {
                    return Err(not_bound(format!("service {}", service.key())));
                }
                let key = service.key();
                let config = xds.service(&key)?;
                let port = authority.port();
                if config.port(port).is_none() {
                    return Err(UnservedError::NoPort { service: key, port });
                }
                Ok(Self::Service {
                    service,
                    config,
                    port,
                })
            }
        }
    }

    /// A port of the workload that has connected from `address` with `identity`.
    ///
    /// # Errors
    /// If there is no such workload, or this waypoint serves neither it nor one of its services.
    pub fn of_sender(
        xds: &XdsState,
        local: &LocalInfo,
        identity: &SpiffeId,
        address: SocketAddr,
    ) -> Result<Self, UnservedError> {
        let mesh = &xds.mesh;
        let pod = own_workload(mesh, local)?;
        let address = SocketAddr::new(address.ip().to_canonical(), address.port());
        let workload = mesh.workload_by_ip(&local.network, address.ip());
        let workload = workload
            .filter(|workload| workload.identity == *identity)
            .ok_or(UnservedError::UnknownAddress(address))?;

        if !serves(mesh, workload, pod) {
            return Err(UnservedError::NotBound {
                destination: format!("workload {}", workload.uid),
                waypoint: format!("{}/{}", local.namespace, local.gateway),
            });
        }
        Ok(Self::Workload {
            workload: Arc::clone(workload),
            address,
            detour: None,
        })
    }

    /// The same for a detour that the workload starts for a port of its own.
    ///
    /// # Errors
    /// Also if `checks` name a Service that is not the workload's, or not served here.
    pub fn of_detour(
        xds: &XdsState,
        local: &LocalInfo,
        (identity, from): (&SpiffeId, IpAddr),
        authority: &Authority,
        checks: &Checks,
    ) -> Result<Self, UnservedError> {
        let not_bound = |destination: String| UnservedError::NotBound {
            destination,
            waypoint: format!("{}/{}", local.namespace, local.gateway),
        };
        let refused = || not_bound(format!("the detour of {from} for {authority}"));
        let Authority::Addr(address) = authority else {
            return Err(refused());
        };
        let Self::Workload {
            workload, address, ..
        } = Self::of_sender(xds, local, identity, *address)?
        else {
            return Err(refused());
        };
        let port = checks.views().next().ok_or_else(refused)?.port;
        if !workload.addresses.contains(&from.to_canonical()) {
            return Err(refused());
        }

        let pod = own_workload(&xds.mesh, local)?;
        let mut services = Vec::new();
        let mut first = None;
        for CheckedPort { service, port } in checks.views() {
            let Some(key) = service else {
                services.push(None);
                continue;
            };
            let service = xds.mesh.service(&key.namespace, &key.hostname);
            let service = service.filter(|service| {
                is_bound(&xds.mesh, service, pod)
                    && workload.ports_for(&key.namespace, &key.hostname).is_some()
            });
            let service = service.ok_or_else(|| not_bound(format!("service {key}")))?;
            let config = xds.service(key)?;
            let protocol = config.port(*port).map(|port| port.protocol);
            let protocol = protocol.ok_or_else(|| UnservedError::NoPort {
                service: key.clone(),
                port: *port,
            })?;

            // Only the first Service's network plugins see the connection.
            let network_plugins = config.plugins.select(PluginKind::Network, *port);
            let network_plugins = Vec::from_iter(network_plugins.map(|plugin| plugin.name.clone()));
            let (_, running) = first.get_or_insert((protocol, network_plugins.clone()));
            if let Some(skipped) = network_plugins.iter().find(|name| !running.contains(name)) {
                return Err(UnservedError::Rejected(format!(
                    "several Services guard the port, and only {key} has the network plugin {skipped}"
                )));
            }
            services.push(Some(Arc::clone(service)));
        }

        let detour = Detour {
            checks: checks.clone(),
            services,
            port,
            protocol: first.map_or(Protocol::Detect, |(protocol, _)| protocol),
        };
        Ok(Self::Workload {
            workload,
            address,
            detour: Some(Arc::new(detour)),
        })
    }

    pub(crate) fn detour(&self) -> Option<&Detour> {
        match self {
            Self::Workload { detour, .. } => detour.as_deref(),
            _ => None,
        }
    }

    /// The service that the client has called, or the first that guards the port of a detour.
    pub(crate) fn called_service(&self) -> Option<&Arc<Service>> {
        self.service()
            .or_else(|| self.detour()?.services.first()?.as_ref())
    }

    /// The service, unless the destination is a workload or a listener.
    pub fn service(&self) -> Option<&Arc<Service>> {
        match self {
            Self::Service { service, .. } | Self::Routed { service, .. } => Some(service),
            Self::Workload { .. } | Self::Listener(_) => None,
        }
    }

    /// The port's configuration. Only [`Self::Service`] has one.
    pub fn port(&self) -> Option<&Port> {
        match self {
            Self::Service { config, port, .. } => config.port(*port),
            Self::Routed { .. } | Self::Workload { .. } | Self::Listener(_) => None,
        }
    }

    /// The load balancing, circuit breaker and outlier detection settings.
    pub fn policy(&self) -> &Arc<TrafficPolicy> {
        static DEFAULT: LazyLock<Arc<TrafficPolicy>> = LazyLock::new(Arc::default);
        match self {
            Self::Service { .. } => self.port().map_or(&DEFAULT, |port| &port.policy),
            Self::Routed { policy, .. } => policy,
            Self::Workload { .. } | Self::Listener(_) => &DEFAULT,
        }
    }

    /// The requested port.
    pub(crate) fn port_number(&self) -> u16 {
        match self {
            Self::Service { port, .. } | Self::Routed { port, .. } => *port,
            Self::Workload {
                detour: Some(detour),
                ..
            } => detour.port,
            Self::Workload { address, .. } => address.port(),
            Self::Listener(client) => client.listener.port,
        }
    }
}

/// Resolves a hostname for a client, preferring services that are bound to this waypoint.
fn resolve_host(
    mesh: &Store,
    pod: &Workload,
    host: &str,
    client_namespace: &str,
) -> Result<AddressOwner, UnservedError> {
    let service = mesh
        .services_by_host(host)
        .filter(|service| service.is_visible_to(Some(client_namespace)))
        .min_by_key(|service| {
            let is_same_namespace = *service.namespace == *client_namespace;
            (
                !is_bound(mesh, service, pod),
                !is_same_namespace,
                !service.canonical,
            )
        });
    let service = service.ok_or_else(|| UnservedError::UnknownHost(host.to_owned()))?;
    Ok(AddressOwner::Service(service.clone()))
}

/// Whether the workload or one of its services is bound to a waypoint that this pod belongs to.
pub(crate) fn serves(mesh: &Store, workload: &Workload, pod: &Workload) -> bool {
    let keys = workload
        .services
        .iter()
        .map(|membership| &membership.service);
    let mut services = keys.filter_map(|key| mesh.service(&key.namespace, &key.hostname));
    services.any(|service| is_bound(mesh, service, pod))
        || workload
            .waypoint
            .iter()
            .any(|waypoint| points_to(mesh, waypoint, pod))
}

/// Whether the service is bound to a waypoint that this pod belongs to.
pub(crate) fn is_bound(mesh: &Store, service: &Service, pod: &Workload) -> bool {
    let mut waypoints = service.waypoints();
    waypoints.any(|waypoint| points_to(mesh, waypoint, pod))
}

/// Whether a waypoint address refers to this pod, or to a service that selects it.
fn points_to(mesh: &Store, waypoint: &GatewayAddress, pod: &Workload) -> bool {
    match mesh.gateway(&waypoint.destination, None) {
        Some(AddressOwner::Service(service)) => pod
            .ports_for(&service.namespace, &service.hostname)
            .is_some(),
        Some(AddressOwner::Workload(workload)) => workload.uid == pod.uid,
        None => false,
    }
}

/// The client of a cross-namespace route.
#[derive(Debug, Clone)]
pub struct Caller {
    pub identity: Option<SpiffeId>,
    pub ip: IpAddr,
}
