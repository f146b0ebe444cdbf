// SPDX-License-Identifier: Apache-2.0
//! User-declared endpoints whose address is that of a mesh pod or a cluster IP. No I/O.
//!
//! A mesh pod is reached over mutual TLS, never in plaintext. The tunnel uses this waypoint's identity, so only a service in
//! the pod's or the waypoint's namespace may point there.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use mesh::balance::{self, EndpointAddress, PortRule};
use mesh::{AddressOwner, EndpointHealth, PickContext, Store, Workload};
use rand::Rng;

use super::transport::{ResolvedEndpoint, UpstreamTransport, direct_transport};
use crate::failure::Failure;

/// Switches a declared endpoint to the transport of the mesh pod at its address.
///
/// # Errors
/// The endpoint would lend the waypoint's identity to another namespace, or bypass another waypoint.
pub(crate) fn resolve(
    mesh: &Store,
    waypoint_pod: &Workload,
    resolved: ResolvedEndpoint,
    rng: &mut impl Rng,
) -> Result<ResolvedEndpoint, Failure> {
    let endpoint = &resolved.workload;
    let reject = |reason| Failure::Unreachable {
        workload: endpoint.uid.clone(),
        reason,
    };
    let ip = resolved.address.ip().to_canonical();
    let port = resolved.address.port();
    let (pod, address) = match mesh.kubernetes_owner(&endpoint.network, ip) {
        None => return Ok(resolved),
        Some(AddressOwner::Workload(pod)) => (pod, SocketAddr::new(ip, port)),
        Some(AddressOwner::Service(service)) if service.waypoints().next().is_some() => {
            return Err(reject(
                "it is the cluster IP of a Service that has a waypoint; route to that Service instead",
            ));
        }
        Some(AddressOwner::Service(service)) => {
            let context = PickContext {
                health: &EndpointHealth::default(),
                tried: &[],
                now: Instant::now(),
            };
            let rule = PortRule::Defined;
            let picked = balance::pick(mesh, &service, waypoint_pod, port, rule, context, rng);
            let picked = picked.map_err(|reason| Failure::no_endpoint(&service, reason))?;
            let EndpointAddress::Ip(ip) =
                balance::choose_address(&picked.workload, Some(&service), ip)
            else {
                return Ok(resolved);
            };
            // A hand-written EndpointSlice of that Service may in turn point to a mesh pod.
            let pod = mesh.workload_by_ip(&endpoint.network, ip).cloned();
            let pod = pod.unwrap_or(picked.workload);
            (pod, SocketAddr::new(ip, picked.port))
        }
    };
    let transport = direct_transport(&pod, None, address.port());
    if transport == UpstreamTransport::Plain {
        return Ok(resolved);
    }
    if endpoint.namespace != pod.namespace && endpoint.namespace != waypoint_pod.namespace {
        return Err(reject(
            "its address is that of a mesh pod in another namespace",
        ));
    }
    Ok(ResolvedEndpoint {
        address,
        transport,
        // Retries and outlier detection identify an endpoint by the uid under which it was picked.
        workload: Arc::new(Workload {
            uid: endpoint.uid.clone(),
            ..Workload::clone(&pod)
        }),
        ..resolved
    })
}

/// For an ingress gateway in the mesh, whose ztunnel routes every connection with the gateway's identity.
///
/// # Errors
/// The endpoint is of another namespace, and its address is that of a third namespace's mesh workload, or of any service:
/// ztunnel would choose that service's endpoint, which can be anything.
pub(crate) fn check_captured(
    mesh: &Store,
    gateway_pod: &Workload,
    resolved: &ResolvedEndpoint,
) -> Result<(), Failure> {
    let (endpoint, ip) = (&resolved.workload, resolved.address.ip().to_canonical());
    let is_foreign = match mesh.find(&gateway_pod.network, ip, Some(&gateway_pod.namespace)) {
        Some(AddressOwner::Service(service)) => {
            service.ports.is_empty() || service.ports.target(resolved.address.port()).is_some()
        }
        Some(AddressOwner::Workload(owner)) => {
            owner.is_protected() && owner.namespace != endpoint.namespace
        }
        None => false,
    };
    if is_foreign && endpoint.namespace != gateway_pod.namespace {
        return Err(Failure::Unreachable {
            workload: endpoint.uid.clone(),
            reason: "its address is that of a service, or of a mesh workload in another namespace",
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use mesh::workload::{Membership, TunnelProtocol};
    use mesh::{GatewayAddress, GatewayDestination, NetworkAddress, Service};

    use super::*;

    fn workload(kind: &str, namespace: &str, address: &str) -> Workload {
        let identity = format!("spiffe://td/ns/{namespace}/sa/app")
            .parse()
            .unwrap();
        let mut workload = Workload::new(format!("c/{kind}/{namespace}/w"), namespace, identity);
        workload.addresses = [address.parse().unwrap()].into();
        workload
    }

    #[test]
    fn a_captured_gateway_dials_a_service_only_for_its_own_namespace() {
        let mut mesh = Store::new(None);
        let mut entry = Service::new("strict", "ledger.example");
        entry.vips = vec![NetworkAddress {
            network: "".into(),
            address: [240, 240, 0, 1].into(),
        }];
        mesh.upsert_service(entry);
        let gateway_pod = workload("/Pod", "shop", "10.0.0.9");

        for (namespace, ip, is_allowed) in [
            ("acme", "240.240.0.1", false),
            ("acme", "192.0.2.1", true),
            ("strict", "240.240.0.1", false),
            ("shop", "240.240.0.1", true),
        ] {
            let resolved = ResolvedEndpoint {
                proxy_header: None,
                workload: workload("networking.istio.io/ServiceEntry", namespace, ip).into(),
                port: 80,
                address: SocketAddr::new(ip.parse().unwrap(), 80),
                transport: UpstreamTransport::Plain,
                tls: None,
            };
            let checked = check_captured(&mesh, &gateway_pod, &resolved);
            assert_eq!(checked.is_ok(), is_allowed, "{namespace}, {ip}");
        }
    }

    #[test]
    fn a_mesh_pod_is_reached_by_a_tunnel_or_not_at_all() {
        let mut mesh = Store::new(None);
        let mut pod = workload("/Pod", "shop", "10.0.0.2");
        pod.protocol = TunnelProtocol::Hbone;
        for (name, vip) in [("open", "10.96.0.1"), ("guarded", "10.96.0.2")] {
            let mut service = Service::new("shop", format!("{name}.shop.svc.cluster.local"));
            let address = NetworkAddress {
                network: "".into(),
                address: vip.parse().unwrap(),
            };
            service.name = name.into();
            service.vips = vec![address.clone()];
            service.ports = [(80, 8080)].into_iter().collect();
            service.waypoint = (name == "guarded").then(|| {
                Arc::new(GatewayAddress {
                    destination: GatewayDestination::Address(address),
                    hbone_mtls_port: 15008,
                })
            });
            let membership = Membership {
                service: service.key(),
                ports: service.ports.clone(),
            };
            pod.services = pod.services.iter().cloned().chain([membership]).collect();
            mesh.upsert_service(service);
        }
        mesh.upsert_workload(pod);
        let waypoint_pod = workload("/Pod", "egress", "10.0.0.9");
        for (namespace, ip, expected) in [
            ("acme", "192.0.2.1", "plain 192.0.2.1:80"),
            ("shop", "10.0.0.2", "tunnel 10.0.0.2:80"),
            ("egress", "10.0.0.2", "tunnel 10.0.0.2:80"),
            ("shop", "10.96.0.1", "tunnel 10.0.0.2:8080"),
            ("acme", "10.0.0.2", "in another namespace"),
            ("acme", "10.96.0.1", "in another namespace"),
            ("shop", "10.96.0.2", "has a waypoint"),
        ] {
            let resolved = ResolvedEndpoint {
                proxy_header: None,
                workload: workload("networking.istio.io/ServiceEntry", namespace, ip).into(),
                port: 80,
                address: SocketAddr::new(ip.parse().unwrap(), 80),
                transport: UpstreamTransport::Plain,
                tls: None,
            };
            let outcome = match resolve(&mesh, &waypoint_pod, resolved, &mut rand::rng()) {
                Ok(resolved) if resolved.transport == UpstreamTransport::Plain => {
                    format!("plain {}", resolved.address)
                }
                Ok(resolved) => format!("tunnel {}", resolved.address),
                Err(failure) => failure.to_string(),
            };
            assert!(outcome.contains(expected), "{namespace}, {ip}: {outcome}");
        }
    }
}
