// SPDX-License-Identifier: Apache-2.0
//! Authorization of cross-namespace routes. A route is cross-namespace if it is in another namespace than its parent
//! service, or if its namespace shares this waypoint and a backend is outside that namespace. No I/O.
//!
//! A backend sees the waypoint's identity, so a cross-namespace route could lend that identity to its clients. It must give them
//! only what they would get by calling the backend themselves:
//!
//! | the backend is | what is checked, as the original caller |
//! |---|---|
//! | served by this waypoint | the policies of the waypoint and of the backend |
//! | served by another waypoint | the policies of that waypoint and of the backend, then the endpoint's L4 policies |
//! | without a waypoint | the endpoint's L4 policies |
//!
//! The backend's HTTP plugins run with its policies. Its network plugins must be among those of the client's connection.
//! Opaque TCP would skip those and the removal of forged headers, so it is refused at an HTTP port behind a waypoint.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use l7_rules::plugin::PluginKind;
use l7_rules::route;
use l7_rules::route::Protocol;
use mesh::{AddressOwner, Connection, Decision, Service, Workload};
use spiffe::SpiffeId;

use crate::destination::Caller;
use crate::endpoints::{ResolvedEndpoint, UpstreamTransport};
use crate::failure::Denial;
use crate::policy::{ConnectionAttrs, EffectivePolicies};
use crate::state::XdsState;

/// A backend or mirror of a cross-namespace route.
#[derive(Debug, Clone)]
pub(crate) struct CrossNamespaceBackend {
    /// The L7 policies that would apply to a direct call.
    pub policies: EffectivePolicies,
    /// The client's connection, as if it had been made to the backend.
    pub attrs: ConnectionAttrs,
    /// Set if the endpoint's L4 policies must also allow the caller.
    pub caller: Option<Caller>,
    service: Arc<Service>,
    /// Whether a waypoint would treat a direct call as HTTP, and so check and edit its requests.
    needs_http: bool,
}

/// The backend and endpoint of an open TCP connection on a cross-namespace route, so that a policy change can close it.
#[derive(Debug, Clone)]
pub struct CrossNamespaceTcpRoute {
    /// Whether a waypoint would detect the protocol of a direct call, so that requests must not pass.
    pub may_be_http: bool,
    pub to: route::Destination,
    pub endpoint: ResolvedEndpoint,
}

impl CrossNamespaceBackend {
    /// Looks up the policies that apply to the client of `connection` at the backend `to`.
    ///
    /// # Errors
    /// If the client may not reach the backend at all.
    pub(crate) fn lookup(
        xds: &XdsState,
        connection: &ConnectionAttrs,
        to: &route::Destination,
    ) -> Result<Self, Denial> {
        let client_namespace = connection.identity.as_ref().map(SpiffeId::namespace);
        let deny = |reason: &str| at_backend(&to.namespace, &to.hostname, Denial::other(reason));
        let service = xds.mesh.service(&to.namespace, &to.hostname);
        let service = service.filter(|service| service.is_visible_to(client_namespace));
        let service = service
            .ok_or_else(|| deny("it is unknown, or not exported to the client's namespace"))?;
        let key = service.key();
        let has_waypoint = service.waypoints().next().is_some();
        let config = xds.served.get(&key).filter(|_| has_waypoint);
        let parent = EffectivePolicies::lookup(xds, connection.service.as_ref());
        let parent = parent.map_err(|reason| deny(&reason.to_string()))?;
        let tls = to.policy.tls.as_ref();
        let policies = match config {
            Some(config) if config.port(to.port).is_none_or(route::Port::rejects_all) => {
                return Err(deny("its port is closed to all clients"));
            }
            Some(config) => parent.clone().for_service(config),
            None if tls.is_some_and(|tls| tls.client_cert.is_some()) => {
                return Err(deny(
                    "the connection would use this waypoint's client certificate",
                ));
            }
            None if has_waypoint => parent
                .clone()
                .for_backend(&key)
                .ok_or_else(|| deny("the policies of its waypoint are not known here"))?,
            None => parent.clone().without_policies(),
        };
        let port = connection.destination.port();
        let required = policies.plugins();
        let bypassed = required
            .select(PluginKind::Network, to.port)
            .find(|plugin| {
                let mut running = parent.plugins().select(PluginKind::Network, port);
                running.all(|other| other.name != plugin.name)
            });
        if let Some(plugin) = bypassed {
            let name = &plugin.name;
            return Err(deny(&format!(
                "the connection has not passed its network plugin {name}"
            )));
        }
        let destination_ips: Arc<[_]> = service.vips.iter().map(|vip| vip.address).collect();
        let vip = destination_ips.first().copied();
        let ip = vip.unwrap_or(connection.destination.ip());
        let is_parent = connection.service.as_ref() == Some(&key);
        let attrs = ConnectionAttrs {
            source_ip: connection.source_ip,
            identity: connection.identity.clone(),
            address_owner: connection.address_owner.clone(),
            detour: None,
            destination: SocketAddr::new(ip, to.port),
            destination_ips: match is_parent {
                true => Arc::clone(&connection.destination_ips),
                false => destination_ips,
            },
            service: Some(key),
            server_name: connection.server_name.clone(),
            routed: OnceLock::new(),
            endpoint: OnceLock::new(),
            flow: OnceLock::new(),
            opaque: OnceLock::new(),
            protocol: network_policy::Protocol::Tcp,
        };
        let caller = config.is_none().then(|| Caller {
            identity: connection.identity.clone(),
            ip: connection.source_ip,
        });
        let needs_http = match to.protocol {
            Protocol::Tcp | Protocol::Tls => policies.guards_requests(&attrs),
            Protocol::Detect => policies.checks_requests(&attrs),
            Protocol::Http1 | Protocol::Http2 | Protocol::Grpc | Protocol::WebSocket => {
                has_waypoint
            }
        };
        let backend = Self {
            needs_http,
            policies,
            attrs,
            caller,
            service: Arc::clone(service),
        };
        // The policies of a TCP or TLS port apply to connections, even if the route is an HTTP route.
        if matches!(to.protocol, Protocol::Tcp | Protocol::Tls) {
            backend.check_connection()?;
        }
        Ok(backend)
    }

    /// Authorizes opaque TCP to this backend.
    ///
    /// # Errors
    /// The reason for the denial.
    pub(crate) fn check_connection(&self) -> Result<(), Denial> {
        if self.needs_http {
            return Err(self.denial(Denial::other(
                "its waypoint checks HTTP requests on this port, so it needs an HTTP route",
            )));
        }
        let decision = self.policies.authorize_tcp(&self.attrs);
        decision.map(drop).map_err(|denial| self.denial(denial))
    }

    /// Adds this backend to the text of a denial.
    pub(crate) fn denial(&self, denial: Denial) -> Denial {
        at_backend(&self.service.namespace, &self.service.hostname, denial)
    }
}

impl Caller {
    /// Authorizes the caller for an endpoint of `service` whose address has been resolved.
    ///
    /// # Errors
    /// The reason for the denial.
    pub(crate) fn check_endpoint(
        &self,
        xds: &XdsState,
        service: &Service,
        endpoint: &ResolvedEndpoint,
    ) -> Result<(), Denial> {
        let ip = endpoint.address.ip().to_canonical();
        // A declared endpoint may have the address of a pod, in which case the pod's policies apply.
        let owner = xds.mesh.kubernetes_owner(&endpoint.workload.network, ip);
        let pod = match (&endpoint.transport, owner) {
            (
                UpstreamTransport::Tunnel { .. } | UpstreamTransport::Linkerd(_),
                Some(AddressOwner::Workload(pod)),
            ) => Some(pod),
            _ => None,
        };
        let workload = pod
            .as_ref()
            .or_else(|| xds.mesh.workload(&endpoint.workload.uid));
        let workload = workload.unwrap_or(&endpoint.workload);
        let result = match endpoint.transport {
            UpstreamTransport::Plain => {
                check_address(xds, service, endpoint).map_err(Denial::other)
            }
            _ if workload.waypoint.is_some() && workload.namespace != service.namespace => {
                Err(Denial::other(format_args!(
                    "its endpoint {} is behind a waypoint",
                    workload.uid
                )))
            }
            UpstreamTransport::Tunnel { .. } | UpstreamTransport::Linkerd(_) if pod.is_some() => {
                self.check_policies(xds, service, workload, endpoint.address)
            }
            UpstreamTransport::Tunnel { .. } | UpstreamTransport::Linkerd(_) => {
                check_address(xds, service, endpoint)
                    .map_err(Denial::other)
                    .and_then(|()| self.check_policies(xds, service, workload, endpoint.address))
            }
            UpstreamTransport::Gateway(_) | UpstreamTransport::Waypoint(_) => {
                let ip = workload.addresses.first().copied().unwrap_or(ip);
                self.check_policies(xds, service, workload, SocketAddr::new(ip, endpoint.port))
            }
        };
        result.map_err(|denial| at_backend(&service.namespace, &service.hostname, denial))
    }

    fn check_policies(
        &self,
        xds: &XdsState,
        service: &Service,
        workload: &Workload,
        destination: SocketAddr,
    ) -> Result<(), Denial> {
        let connection = Connection {
            source_ip: self.ip,
            identity: self.identity.as_ref(),
            caller: None,
            destination,
        };

        // Only a call that a waypoint sees is exempt from these rules, which are then checked for each request.
        let mut policies = xds.mesh.policies_for(workload);
        if service.waypoints().next().is_some() {
            policies = policies.without_request_rules();
        }
        match mesh::authorize(&policies, &connection) {
            Decision::Allow { .. } => Ok(()),
            Decision::Deny { reason } => Err(Denial::new(reason.cause(&policies), reason)),
        }
    }
}

/// A declared endpoint or a DNS name can have the address of something else in the mesh, whose policies it would evade.
fn check_address(
    xds: &XdsState,
    service: &Service,
    endpoint: &ResolvedEndpoint,
) -> Result<(), String> {
    let ip = endpoint.address.ip().to_canonical();
    let is_protected = match xds.mesh.find(&endpoint.workload.network, ip, None) {
        Some(AddressOwner::Workload(owner)) => {
            owner.uid != endpoint.workload.uid && owner.is_protected()
        }
        Some(AddressOwner::Service(owner)) => {
            owner.key() != service.key()
                && (owner.entry.is_none() || owner.waypoints().next().is_some())
        }
        None => false,
    };
    match is_protected {
        true => Err(format!(
            "its endpoint {ip} is the address of another workload or service"
        )),
        false => Ok(()),
    }
}

impl CrossNamespaceTcpRoute {
    /// Authorizes the open connection again.
    ///
    /// # Errors
    /// The reason for the denial.
    pub fn check(&self, xds: &XdsState, connection: &ConnectionAttrs) -> Result<(), Denial> {
        let backend = CrossNamespaceBackend::lookup(xds, connection, &self.to)?;
        backend.check_connection()?;
        let mut callers = backend.caller.iter();
        callers.try_for_each(|caller| caller.check_endpoint(xds, &backend.service, &self.endpoint))
    }
}

fn at_backend(namespace: &str, hostname: &str, denial: Denial) -> Denial {
    Denial {
        text: format!("backend {namespace}/{hostname} of a route from another namespace: {denial}")
            .into(),
        ..denial
    }
}
