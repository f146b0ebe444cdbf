// SPDX-License-Identifier: Apache-2.0
//! Endpoints that the client chooses: the address that it dialled (`resolution: NONE`), or a name under a wildcard
//! (`DYNAMIC_DNS`). Pure.
//!
//! Only the ServiceEntry's policies were applied to the client. So such an endpoint must lie within the entry, and must not
//! be anything in the mesh that has policies of its own.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hbone::wire::Authority;
use mesh::service::Mode;
use mesh::{Found, Service, Store, Workload};
use rustls::pki_types::ServerName;

use super::way::{Choice, Place, Way};
use crate::config::Own;
use crate::failure::Failure;

/// What the client asked for.
#[derive(Debug, Clone, Copy, Default)]
pub struct Requested<'a> {
    /// The target of its CONNECT.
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

/// Whether connections to a service go to the host that the client names.
pub fn is_dynamic(mesh: &Store, service: &Service) -> bool {
    service.hostname.starts_with('*')
        && mesh
            .endpoints(service)
            .iter()
            .any(|endpoint| endpoint.hostname == service.hostname)
}

impl Requested<'_> {
    /// The dialled address, at the target port of a service port.
    pub(super) fn original_destination(
        self,
        own: &Own,
        service: &Service,
        port: u16,
    ) -> Result<Choice, Failure> {
        let ip = match self.dialled {
            Some(Authority::Addr(address)) => Some(address.ip().to_canonical()),
            Some(Authority::Host(..)) | None => None,
        };
        let in_range = |ip: &IpAddr| {
            service
                .cidr_vips
                .iter()
                .any(|range| range.cidr.contains(ip))
        };
        let ip = ip.filter(|ip| has_address(service, *ip) || in_range(ip));
        let ip = ip.ok_or_else(|| {
            denial(
                service,
                "its resolution is NONE, and the client dialled none of its addresses",
            )
        })?;
        let port = service
            .ports
            .target(port)
            .filter(|target| *target != 0)
            .unwrap_or(port);
        // One uid for all addresses keeps the state per endpoint bounded.
        let uid = format!("{}/original-destination", service.key());
        let workload = Workload {
            name: service.name.clone(),
            workload_name: service.name.clone(),
            network: own.network.clone(),
            ..Workload::new(uid, service.namespace.clone(), own.identity.clone())
        };
        Ok(Choice {
            workload: Arc::new(workload),
            port,
            place: Place::Original(SocketAddr::new(ip, port)),
            way: Way::Plain,
            tls: None,
        })
    }

    /// Replaces a wildcard endpoint by the host that the client named. Any other endpoint stays.
    pub(super) fn under_wildcard(
        self,
        mesh: &Store,
        service: &Service,
        choice: &mut Choice,
    ) -> Result<(), Failure> {
        let Place::Named(wildcard, port) = &choice.place else {
            return Ok(());
        };
        let Some(suffix) = wildcard.strip_prefix('*') else {
            return Ok(());
        };
        let host = self.host.ok_or_else(|| {
            denial(
                service,
                "its resolution is DYNAMIC_DNS, which needs a Host header or a TLS server name",
            )
        })?;
        let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
        if !host.ends_with(suffix)
            || !matches!(
                ServerName::try_from(host.as_str()),
                Ok(ServerName::DnsName(_))
            )
        {
            return Err(denial(
                service,
                &format!("{host:?} is not a name under its wildcard"),
            ));
        }
        // The host itself, and each narrower wildcard.
        let narrower = host
            .match_indices('.')
            .map(|(at, _)| &host[at..])
            .take_while(|rest| rest.len() > suffix.len());
        for name in narrower
            .map(|rest| format!("*{rest}"))
            .chain([host.clone()])
        {
            let mut others = mesh.services_by_host(&name);
            if let Some(other) = others
                .find(|other| has_waypoint(other) && other.is_visible_to(Some(&service.namespace)))
            {
                return Err(denial(
                    service,
                    &format!(
                        "{host} belongs to service {}, which has a waypoint",
                        other.key()
                    ),
                ));
            }
        }
        choice.place = Place::Requested(host.into(), *port);
        Ok(())
    }
}

/// Checks the address that a client's choice came to.
///
/// # Errors
/// It belongs to a pod, a Kubernetes Service, a mesh workload, or another service that has a waypoint.
pub fn check_address(
    mesh: &Store,
    network: &str,
    service: &Service,
    ip: IpAddr,
) -> Result<(), Failure> {
    let ip = ip.to_canonical();
    let workload = mesh.workload_by_ip(network, ip);
    let is_taken = workload
        .is_some_and(|workload| !workload.is_declared() || workload.is_protected())
        || mesh.assigned(network, ip).is_some()
        || matches!(
            mesh.find(network, ip, Some(&service.namespace)),
            Some(Found::Service(other)) if is_separate(&other, service, ip)
        );
    match is_taken {
        true => Err(denial(
            service,
            &format!("{ip} is the address of another workload or service"),
        )),
        false => Ok(()),
    }
}

/// Whether `other` has a waypoint and names this very address, which the entry itself does not.
fn is_separate(other: &Service, service: &Service, ip: IpAddr) -> bool {
    has_waypoint(other) && has_address(other, ip) && !has_address(service, ip)
}

fn has_address(service: &Service, ip: IpAddr) -> bool {
    service.vips.iter().any(|vip| vip.address == ip)
}

fn has_waypoint(service: &Service) -> bool {
    service.waypoints().next().is_some()
}

fn denial(service: &Service, why: &str) -> Failure {
    Failure::Denied(format!("service {}: {why}", service.key()).into())
}

#[cfg(test)]
mod tests;
