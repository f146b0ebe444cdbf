// SPDX-License-Identifier: Apache-2.0
//! Endpoints that a user declared at a mesh pod's address or a cluster IP. Pure.
//!
//! A mesh pod is reached by HBONE, never in plaintext. The tunnel carries this waypoint's identity, so only a service of the
//! pod's namespace, or of the waypoint's, may lead there.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use mesh::balance::{self, Address, PortRule};
use mesh::workload::TunnelProtocol;
use mesh::{Found, Seen, Standings, Store, Workload};
use rand::Rng;

use super::way::{Chosen, Way};
use crate::failure::Failure;

/// Replaces the way to a declared endpoint by a tunnel to the mesh pod at its address. `own` is the waypoint's pod.
///
/// # Errors
/// The endpoint would lend the waypoint's identity to another namespace, or skip another waypoint.
pub fn follow(
    mesh: &Store,
    own: &Workload,
    chosen: Chosen,
    rng: &mut impl Rng,
) -> Result<Chosen, Failure> {
    let endpoint = &chosen.workload;
    let refuse = |reason| Failure::Unreachable {
        workload: endpoint.uid.clone(),
        reason,
    };
    let (ip, port) = (chosen.address.ip().to_canonical(), chosen.address.port());
    let (pod, address) = match mesh.assigned(&endpoint.network, ip) {
        None => return Ok(chosen),
        Some(Found::Workload(pod)) => (pod, SocketAddr::new(ip, port)),
        Some(Found::Service(service)) if service.waypoints().next().is_some() => {
            return Err(refuse(
                "it is the cluster IP of a Service that has a waypoint; route to that Service instead",
            ));
        }
        Some(Found::Service(service)) => {
            let seen = Seen {
                standings: &Standings::default(),
                tried: &[],
                now: Instant::now(),
            };
            let picked = balance::pick(mesh, &service, own, port, PortRule::Defined, seen, rng);
            let picked = picked.map_err(|reason| Failure::NoEndpoint {
                name: format!("service {}", service.key()).into(),
                reason,
            })?;
            let Address::Ip(ip) = balance::choose_address(&picked.workload, Some(&service), ip)
            else {
                return Ok(chosen);
            };
            // A hand-written slice of that Service may name a mesh pod in turn.
            let pod = mesh.workload_by_ip(&endpoint.network, ip).cloned();
            (
                pod.unwrap_or(picked.workload),
                SocketAddr::new(ip, picked.port),
            )
        }
    };
    if pod.protocol != TunnelProtocol::Hbone {
        return Ok(chosen);
    }
    if endpoint.namespace != pod.namespace && endpoint.namespace != own.namespace {
        return Err(refuse(
            "its address is that of a mesh pod in another namespace",
        ));
    }
    Ok(Chosen {
        address,
        way: Way::Tunnel {
            expected: balance::identities(&pod, None),
            caller: None,
        },
        // Retries and outlier ejection know an endpoint by the uid under which it was picked.
        workload: Arc::new(Workload {
            uid: endpoint.uid.clone(),
            ..Workload::clone(&pod)
        }),
        ..chosen
    })
}

#[cfg(test)]
mod tests {
    use mesh::workload::Membership;
    use mesh::{GatewayAddress, GatewayDestination, NetworkAddress, Service};

    use super::*;

    fn workload(kind: &str, namespace: &str, address: &str) -> Workload {
        let identity = format!("spiffe://td/ns/{namespace}/sa/app")
            .parse()
            .unwrap();
        let mut workload = Workload::new(format!("c/{kind}/{namespace}/w"), namespace, identity);
        workload.addresses = vec![address.parse().unwrap()];
        workload
    }

    #[test]
    fn a_mesh_pod_is_reached_by_a_tunnel_or_not_at_all() {
        let mut mesh = Store::new(None);
        let mut pod = workload("/Pod", "shop", "10.0.0.2");
        pod.protocol = TunnelProtocol::Hbone;
        for (name, vip) in [("open", "10.96.0.1"), ("guarded", "10.96.0.2")] {
            let mut service = Service::new("shop", format!("{name}.shop.svc.cluster.local"));
            let at = NetworkAddress {
                network: "".into(),
                address: vip.parse().unwrap(),
            };
            service.name = name.into();
            service.vips = vec![at.clone()];
            service.ports = [(80, 8080)].into_iter().collect();
            service.waypoint = (name == "guarded").then(|| {
                Arc::new(GatewayAddress {
                    destination: GatewayDestination::Address(at),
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
        let own = workload("/Pod", "egress", "10.0.0.9");
        for (namespace, ip, expected) in [
            ("acme", "192.0.2.1", "plain 192.0.2.1:80"),
            ("shop", "10.0.0.2", "tunnel 10.0.0.2:80"),
            ("egress", "10.0.0.2", "tunnel 10.0.0.2:80"),
            ("shop", "10.96.0.1", "tunnel 10.0.0.2:8080"),
            ("acme", "10.0.0.2", "in another namespace"),
            ("acme", "10.96.0.1", "in another namespace"),
            ("shop", "10.96.0.2", "has a waypoint"),
        ] {
            let chosen = Chosen {
                workload: workload("networking.istio.io/ServiceEntry", namespace, ip).into(),
                port: 80,
                address: SocketAddr::new(ip.parse().unwrap(), 80),
                way: Way::Plain,
                tls: None,
            };
            let outcome = match follow(&mesh, &own, chosen, &mut rand::rng()) {
                Ok(chosen) if chosen.way == Way::Plain => format!("plain {}", chosen.address),
                Ok(chosen) => format!("tunnel {}", chosen.address),
                Err(failure) => failure.to_string(),
            };
            assert!(outcome.contains(expected), "{namespace}, {ip}: {outcome}");
        }
    }
}
