// SPDX-License-Identifier: Apache-2.0
//! Authorization of foreign routes: those from another namespace than the service that they are attached to, and
//! those of a namespace that shares this waypoint which lead out of that namespace. Pure.
//!
//! A backend sees the waypoint's identity, so a foreign route could lend that identity to its clients. It must give them
//! only what they would get by calling the backend themselves:
//!
//! | the backend is | what is checked, as the original caller |
//! |---|---|
//! | served by this waypoint | the policies of the waypoint and of the backend |
//! | served by another waypoint | the policies of that waypoint and of the backend, then the endpoint's L4 policies |
//! | without a waypoint | the endpoint's L4 policies |

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};

use mesh::workload::TunnelProtocol;
use mesh::{Connection, Decision, Found, Service, Workload};
use spiffe::SpiffeId;

use crate::authorize::{Facts, Rules};
use crate::endpoints::{Chosen, Way};
use crate::route::{self, Protocol};
use crate::state::Known;

/// A backend or mirror of a foreign route.
#[derive(Debug, Clone)]
pub struct Backend {
    /// The L7 policies that a direct call would meet.
    pub rules: Rules,
    /// The client's connection, as if it had been made to the backend.
    pub facts: Facts,
    /// Where the endpoint's L4 policies must allow the caller too.
    pub caller: Option<Caller>,
    service: Arc<Service>,
}

/// The client of a foreign route.
#[derive(Debug, Clone)]
pub struct Caller {
    identity: SpiffeId,
    ip: IpAddr,
}

/// Where a foreign route has sent an open TCP connection, so that a policy change can close it.
#[derive(Debug, Clone)]
pub struct Routed {
    pub to: route::Destination,
    pub chosen: Chosen,
}

impl Backend {
    /// Looks up what applies to the client of `connection` at `to`.
    ///
    /// # Errors
    /// Why the client may not be sent there at all.
    pub fn of(
        known: &Known,
        connection: &Facts,
        to: &route::Destination,
    ) -> Result<Self, Arc<str>> {
        let refusal = |why: &str| denial(&to.namespace, &to.hostname, why);
        let service = known.mesh.service(&to.namespace, &to.hostname);
        let service =
            service.filter(|service| service.is_visible_to(Some(connection.identity.namespace())));
        let service = service
            .ok_or_else(|| refusal("it is unknown, or not exported to the client's namespace"))?;
        let key = service.key();
        let has_waypoint = service.waypoints().next().is_some();
        let served = known.served.get(&key).filter(|_| has_waypoint);
        let parent = Rules::of(known, connection.service.as_ref());
        let parent = parent.map_err(|why| refusal(&why.to_string()))?;
        let rules = match served {
            Some(served) if served.port(to.port).is_none_or(route::Port::is_closed) => {
                return Err(refusal("its port is closed to all clients"));
            }
            Some(served) => parent.of_served(served),
            None if to
                .policy
                .tls
                .as_ref()
                .is_some_and(|tls| tls.has_client_certificate()) =>
            {
                return Err(refusal(
                    "it would be shown this waypoint's client certificate",
                ));
            }
            None if has_waypoint => parent
                .of_backend(&key)
                .ok_or_else(|| refusal("the policies of its waypoint are not known here"))?,
            None => parent.without_policies(),
        };
        let destination_ips: Arc<[_]> = service.vips.iter().map(|vip| vip.address).collect();
        let ip = destination_ips
            .first()
            .copied()
            .unwrap_or(connection.destination.ip());
        let is_parent = connection.service.as_ref() == Some(&key);
        let facts = Facts {
            source_ip: connection.source_ip,
            identity: connection.identity.clone(),
            destination: SocketAddr::new(ip, to.port),
            destination_ips: match is_parent {
                true => Arc::clone(&connection.destination_ips),
                false => destination_ips,
            },
            service: Some(key),
            server_name: connection.server_name.clone(),
            routed: OnceLock::new(),
        };
        let caller = served.is_none().then(|| Caller {
            identity: connection.identity.clone(),
            ip: connection.source_ip,
        });
        let backend = Self {
            rules,
            facts,
            caller,
            service: Arc::clone(service),
        };
        // The policies of such a port are written for connections, whatever the route carries.
        if matches!(to.protocol, Protocol::Tcp | Protocol::Tls) {
            backend.check_connection()?;
        }
        Ok(backend)
    }

    /// # Errors
    /// Why the client may not send it opaque bytes.
    pub fn check_connection(&self) -> Result<(), Arc<str>> {
        let decided = self.rules.carry(&self.facts);
        decided.map(drop).map_err(|why| self.denial(&why))
    }

    /// The reason for a refusal, naming this backend.
    pub fn denial(&self, why: &str) -> Arc<str> {
        denial(&self.service.namespace, &self.service.hostname, why)
    }
}

impl Caller {
    /// Checks an endpoint of `service` whose address has been resolved.
    ///
    /// # Errors
    /// Why the caller may not be sent there.
    pub fn check_endpoint(
        &self,
        known: &Known,
        service: &Service,
        chosen: &Chosen,
    ) -> Result<(), Arc<str>> {
        let ip = chosen.address.ip().to_canonical();
        // A declared endpoint may stand for a pod. The policies are then the pod's.
        let pod = match (
            &chosen.way,
            known.mesh.assigned(&chosen.workload.network, ip),
        ) {
            (Way::Tunnel { .. }, Some(Found::Workload(pod))) => Some(pod),
            _ => None,
        };
        let workload = pod
            .as_ref()
            .or_else(|| known.mesh.workload(&chosen.workload.uid));
        let workload = workload.unwrap_or(&chosen.workload);
        let checked = match chosen.way {
            Way::Plain => check_address(known, service, chosen),
            _ if workload.waypoint.is_some() && workload.namespace != service.namespace => Err(
                format!("its endpoint {} is behind a waypoint", workload.uid),
            ),
            Way::Tunnel { .. } if pod.is_some() => {
                self.check_policies(known, workload, chosen.address)
            }
            Way::Tunnel { .. } => check_address(known, service, chosen)
                .and_then(|()| self.check_policies(known, workload, chosen.address)),
            Way::Gateway(_) => {
                let ip = workload.addresses.first().copied().unwrap_or(ip);
                self.check_policies(known, workload, SocketAddr::new(ip, chosen.port))
            }
        };
        checked.map_err(|why| denial(&service.namespace, &service.hostname, &why))
    }

    fn check_policies(
        &self,
        known: &Known,
        workload: &Workload,
        destination: SocketAddr,
    ) -> Result<(), String> {
        let connection = Connection {
            source_ip: self.ip,
            identity: Some(&self.identity),
            caller: None,
            destination,
        };
        match mesh::authorize(&known.mesh.policies_for(workload), &connection) {
            Decision::Allow { .. } => Ok(()),
            Decision::Deny { reason } => Err(reason.to_string()),
        }
    }
}

/// A declared endpoint or a DNS name can have the address of something else in the mesh, whose policies it would evade.
fn check_address(known: &Known, service: &Service, chosen: &Chosen) -> Result<(), String> {
    let ip = chosen.address.ip().to_canonical();
    let is_protected = match known.mesh.find(&chosen.workload.network, ip, None) {
        Some(Found::Workload(owner)) => {
            owner.uid != chosen.workload.uid
                && (owner.protocol == TunnelProtocol::Hbone || owner.waypoint.is_some())
        }
        Some(Found::Service(owner)) => {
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

impl Routed {
    /// # Errors
    /// Why the connection is no longer allowed.
    pub fn check(&self, known: &Known, connection: &Facts) -> Result<(), Arc<str>> {
        let backend = Backend::of(known, connection, &self.to)?;
        backend.check_connection()?;
        let mut callers = backend.caller.iter();
        callers.try_for_each(|caller| caller.check_endpoint(known, &backend.service, &self.chosen))
    }
}

fn denial(namespace: &str, hostname: &str, why: &str) -> Arc<str> {
    format!("backend {namespace}/{hostname} of a route from another namespace: {why}").into()
}
