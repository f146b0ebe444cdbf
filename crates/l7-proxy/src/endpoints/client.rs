// SPDX-License-Identifier: Apache-2.0
//! The fields of a Kubernetes Service that refer to the client, not to the waypoint: `sessionAffinity` and
//! `internalTrafficPolicy`.

use std::borrow::Cow;
use std::net::IpAddr;

use mesh::hash::Key;
use mesh::service::Mode;
use mesh::{Service, Store, Workload};

/// The hash key that pins a client to one endpoint, if the service has `ClientIP` session affinity.
pub(super) fn affinity_key(service: &Service, client: Option<IpAddr>) -> Option<Key> {
    let client = client.filter(|_| service.load_balancer.client_ip_affinity)?;
    Some(match client.to_canonical() {
        IpAddr::V4(ip) => Key::new(&ip.octets()),
        IpAddr::V6(ip) => Key::new(&ip.octets()),
    })
}

/// The workload whose locality is used: the waypoint's pod, on the client's node if the service is node-local.
pub(super) fn locality_source<'p>(
    store: &Store,
    service: &Service,
    pod: &'p Workload,
    client: Option<IpAddr>,
) -> Cow<'p, Workload> {
    let client = client.filter(|_| service.load_balancer.mode == Mode::Strict);
    match client.and_then(|ip| store.workload_by_ip(&pod.network, ip.to_canonical())) {
        Some(client) if client.node != pod.node => Cow::Owned(Workload {
            node: client.node.clone(),
            ..pod.clone()
        }),
        _ => Cow::Borrowed(pod),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_local_service_uses_the_clients_node() {
        let pod_on = |node: &str, last: u8| Workload {
            node: node.into(),
            addresses: [[10, 0, 0, last].into()].into(),
            ..Workload::new(
                node,
                "shop",
                "spiffe://cluster.local/ns/shop/sa/a".parse().unwrap(),
            )
        };
        let (waypoint, mut store) = (pod_on("node-a", 1), Store::new(None));
        store.upsert_workload(pod_on("node-b", 2));
        let node = |mode, last: u8| {
            let mut service = Service::new("shop", "web");
            service.load_balancer.mode = mode;
            locality_source(&store, &service, &waypoint, Some([10, 0, 0, last].into()))
                .node
                .to_string()
        };
        assert_eq!(node(Mode::Strict, 2), "node-b");
        assert_eq!(node(Mode::Strict, 3), "node-a", "the client is unknown");
        assert_eq!(node(Mode::Failover, 2), "node-a");
    }
}
