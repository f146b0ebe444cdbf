// SPDX-License-Identifier: Apache-2.0
//! Endpoints that the client chooses: the original destination (`resolution: NONE`), or a hostname under a wildcard
//! (`DYNAMIC_DNS`). No I/O.
//!
//! Only the ServiceEntry's policies were applied to the client. So the endpoint must lie within the entry, and must not
//! be a mesh destination that has its own policies.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hbone::wire::Authority;
use mesh::service::Mode;
use mesh::{AddressOwner, Service, Store, Workload};
use rustls::pki_types::ServerName;

use super::transport::{EndpointLocation, PickedEndpoint, UpstreamTransport};
use crate::failure::Failure;
use crate::local::LocalInfo;

/// The destination that the client requested.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClientTarget<'a> {
    /// The address or hostname that it dialled.
    pub dialled: Option<&'a Authority>,
    /// The request's host without a port, or the TLS server name.
    pub host: Option<&'a str>,
}

/// Whether connections to a service go to the address that the client dialled.
pub(super) fn is_passthrough(mesh: &Store, service: &Service) -> bool {
    service.load_balancer.mode == Mode::Passthrough
        && !service.is_kubernetes()
        && mesh.endpoints(service).is_empty()
}

/// Whether connections to a service go to the host that the client requests.
pub(crate) fn is_dynamic(mesh: &Store, service: &Service) -> bool {
    service.hostname.starts_with('*')
        && mesh
            .endpoints(service)
            .iter()
            .any(|endpoint| endpoint.hostname == service.hostname)
}

impl ClientTarget<'_> {
    /// Returns the dialled address as the endpoint, with the service port mapped to its target port.
    pub(super) fn original_destination(
        self,
        local: &LocalInfo,
        service: &Service,
        port: u16,
    ) -> Result<PickedEndpoint, Failure> {
        let ip = match self.dialled {
            Some(Authority::Addr(address)) => Some(address.ip().to_canonical()),
            Some(Authority::Host(..)) | None => None,
        };
        let in_range = |ip: &IpAddr| service.cidr_vips.iter().any(|vip| vip.cidr.contains(ip));
        let ip = ip.filter(|ip| has_address(service, *ip) || in_range(ip));
        let reason = "its resolution is NONE, and the client dialled none of its addresses";
        let ip = ip.ok_or_else(|| denial(service, reason))?;
        let target = service.ports.target(port);
        let port = target.filter(|target| *target != 0).unwrap_or(port);
        // One uid for all addresses keeps the state per endpoint bounded.
        let uid = format!("{}/original-destination", service.key());
        let mut workload = Workload::new(uid, service.namespace.clone(), local.identity.clone());
        workload.name = (*service.name).into();
        workload.workload_name = service.name.clone();
        workload.network = local.network.clone();
        Ok(PickedEndpoint {
            domain: None,
            workload: Arc::new(workload),
            port,
            location: EndpointLocation::OriginalDst(SocketAddr::new(ip, port)),
            transport: UpstreamTransport::Plain,
            tls: None,
        })
    }

    /// Replaces a wildcard endpoint with the requested host. Other endpoints are unchanged.
    pub(super) fn resolve_wildcard(
        self,
        mesh: &Store,
        service: &Service,
        picked: &mut PickedEndpoint,
    ) -> Result<(), Failure> {
        let EndpointLocation::Hostname(wildcard, port) = &picked.location else {
            return Ok(());
        };
        let Some(suffix) = wildcard.strip_prefix('*') else {
            return Ok(());
        };
        let reason =
            "its resolution is DYNAMIC_DNS, which needs a Host header or a TLS server name";
        let host = self.host.ok_or_else(|| denial(service, reason))?;
        let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
        let is_name = matches!(ServerName::try_from(&*host), Ok(ServerName::DnsName(_)));
        if !host.ends_with(suffix) || !is_name {
            let service = service.key();
            let reason =
                format_args!("service {service}: {host:?} is not a name under its wildcard");
            return Err(Failure::no_route(reason));
        }
        // Check the host itself and each narrower wildcard.
        let narrower = host
            .match_indices('.')
            .map(|(index, _)| &host[index..])
            .take_while(|rest| rest.len() > suffix.len());
        for name in narrower
            .map(|rest| format!("*{rest}"))
            .chain([host.clone()])
        {
            let mut others = mesh.services_by_host(&name);
            if let Some(other) = others
                .find(|other| has_waypoint(other) && other.is_visible_to(Some(&service.namespace)))
            {
                let other = other.key();
                let reason = format!("{host} belongs to service {other}, which has a waypoint");
                return Err(denial(service, &reason));
            }
        }
        picked.location = EndpointLocation::ClientHost(host.into(), *port);
        Ok(())
    }
}

/// Checks the resolved address of an endpoint that the client chose.
///
/// # Errors
/// It belongs to a pod, a Kubernetes Service, a mesh workload, or another service that has a waypoint.
pub(crate) fn check_address(
    mesh: &Store,
    network: &str,
    service: &Service,
    ip: IpAddr,
) -> Result<(), Failure> {
    let ip = ip.to_canonical();
    let workload = mesh.workload_by_ip(network, ip);
    let has_other_owner = workload
        .is_some_and(|workload| !workload.is_declared() || workload.is_protected())
        || mesh.kubernetes_owner(network, ip).is_some()
        || matches!(
            mesh.find(network, ip, Some(&service.namespace)),
            Some(AddressOwner::Service(other)) if belongs_to_other(&other, service, ip)
        );
    if has_other_owner {
        let reason = format!("{ip} is the address of another workload or service");
        return Err(denial(service, &reason));
    }
    Ok(())
}

/// Whether `other` has a waypoint and lists this exact address, while the ServiceEntry does not.
fn belongs_to_other(other: &Service, service: &Service, ip: IpAddr) -> bool {
    has_waypoint(other) && has_address(other, ip) && !has_address(service, ip)
}

fn has_address(service: &Service, ip: IpAddr) -> bool {
    service.vips.iter().any(|vip| vip.address == ip)
}

fn has_waypoint(service: &Service) -> bool {
    service.waypoints().next().is_some()
}

fn denial(service: &Service, reason: &str) -> Failure {
    Failure::Denied(crate::failure::Denial::other(format_args!(
        "service {}: {reason}",
        service.key()
    )))
}

#[cfg(test)]
mod tests;
