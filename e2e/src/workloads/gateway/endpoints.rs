// SPDX-License-Identifier: Apache-2.0
//! Endpoint selection for the east-west gateway. No I/O.

use std::net::SocketAddr;

use hbone::wire::PORT;
use http::StatusCode;
use mesh::balance::target_port;
use mesh::workload::{HealthStatus, TunnelProtocol};
use mesh::{PortRule, Store};
use rand::{Rng, RngExt as _};

/// Why no endpoint can be selected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SelectError {
    /// The authority is an IP address. Only service host names are valid across networks.
    NotAHostname(String),
    /// The service is not exposed to other networks.
    NotExposed(String),
    /// No service has this host name.
    UnknownService(String),
    /// This network has no healthy HBONE endpoint for the port.
    NoEndpoint { host: String, port: u16 },
}

impl std::fmt::Display for SelectError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NotAHostname(text) => write!(f, "{text} is not a service host name and port"),
            Self::NotExposed(host) => write!(f, "service {host} is not exposed to other networks"),
            Self::UnknownService(host) => write!(f, "there is no service {host}"),
            Self::NoEndpoint { host, port } => {
                write!(
                    f,
                    "no HBONE endpoint of {host} on this network serves port {port}"
                )
            }
        }
    }
}

impl SelectError {
    /// The status of the CONNECT response.
    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::NotAHostname(_) => StatusCode::BAD_REQUEST,
            Self::NotExposed(_) | Self::UnknownService(_) => StatusCode::NOT_FOUND,
            Self::NoEndpoint { .. } => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

/// Picks an endpoint at random, weighted by capacity. Only endpoints on `network` qualify: forwarding to a third
/// network could loop.
pub(super) fn pick_endpoint(
    store: &Store,
    network: &str,
    host: &str,
    port: u16,
    rng: &mut impl Rng,
) -> Result<SocketAddr, SelectError> {
    let service = store
        .service_by_host(host, None)
        .ok_or_else(|| SelectError::UnknownService(host.into()))?;
    let usable: Vec<_> = store
        .endpoints(service)
        .iter()
        .filter(|workload| {
            *workload.network == *network
                && workload.status == HealthStatus::Healthy
                && workload.protocol == TunnelProtocol::Hbone
                && target_port(service, workload, port, PortRule::Defined).is_some()
        })
        .filter_map(|workload| Some((workload.addresses.first()?, u64::from(workload.capacity))))
        .collect();
    let total: u64 = usable.iter().map(|(_, weight)| weight).sum();
    let mut ticket = match total {
        0 => 0,
        total => rng.random_range(0..total),
    };
    let picked = usable.iter().find(|(_, weight)| {
        let hit = ticket < *weight;
        ticket = ticket.saturating_sub(*weight);
        hit
    });
    picked
        .map(|(address, _)| SocketAddr::new(**address, PORT))
        .ok_or_else(|| SelectError::NoEndpoint {
            host: host.into(),
            port,
        })
}

#[cfg(test)]
mod tests {
    use mesh::workload::Membership;
    use mesh::{NamespacedHostname, Service, Workload};
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    use super::*;

    const HOST: &str = "cart.shop.svc.cluster.local";

    fn pod(name: &str, address: &str) -> Workload {
        let id = "spiffe://cluster.local/ns/shop/sa/cart".parse().unwrap();
        let mut pod = Workload::new(name, "shop", id);
        pod.network = "here".into();
        pod.protocol = TunnelProtocol::Hbone;
        pod.addresses = [address.parse().unwrap()].into();
        pod.services = vec![Membership {
            service: NamespacedHostname::new("shop", HOST),
            ports: [(80, 8080)].into_iter().collect(),
        }]
        .into();
        pod
    }

    fn pick(pods: impl IntoIterator<Item = Workload>, host: &str, port: u16) -> String {
        let mut store = Store::new(None);
        let mut cart = Service::new("shop", HOST);
        cart.ports = [(80, 8080)].into_iter().collect();
        store.upsert_service(cart);
        for pod in pods {
            store.upsert_workload(pod);
        }
        match pick_endpoint(&store, "here", host, port, &mut StdRng::seed_from_u64(1)) {
            Ok(address) => address.to_string(),
            Err(error) => format!("{} {error}", error.status().as_u16()),
        }
    }

    #[test]
    fn healthy_hbone_endpoint_on_the_local_network_is_picked() {
        let remote = pod("b", "10.0.0.2").with_template(|t| t.network = "elsewhere".into());
        let unhealthy = Workload {
            status: HealthStatus::Unhealthy,
            ..pod("c", "10.0.0.3")
        };
        let plain = Workload {
            protocol: TunnelProtocol::None,
            ..pod("d", "10.0.0.4")
        };
        let zero_capacity = Workload {
            capacity: 0,
            ..pod("e", "10.0.0.5")
        };
        let others = [remote, unhealthy, plain, zero_capacity];
        let with_a = others.iter().cloned().chain([pod("a", "10.0.0.1")]);
        assert_eq!(pick(with_a, HOST, 80), "10.0.0.1:15008");
        let none =
            "503 no HBONE endpoint of cart.shop.svc.cluster.local on this network serves port 80";
        assert_eq!(pick(others, HOST, 80), none);
    }

    #[test]
    fn unknown_service_is_404_and_unknown_port_is_503() {
        let missing = "404 there is no service missing.shop.svc.cluster.local";
        assert_eq!(pick([], "missing.shop.svc.cluster.local", 80), missing);
        let port =
            "503 no HBONE endpoint of cart.shop.svc.cluster.local on this network serves port 81";
        assert_eq!(pick([pod("a", "10.0.0.1")], HOST, 81), port);
    }
}
