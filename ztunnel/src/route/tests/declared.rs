// SPDX-License-Identifier: Apache-2.0
//! Precedence between addresses that users declare and addresses that Kubernetes assigned.

use mesh::NetworkCidr;
use mesh::service::ServiceEntryInfo;

use super::*;

const ENTRY: &str = "partner.example";

fn cluster_service() -> Service {
    Service {
        name: "cart".into(),
        ..cart()
    }
}

fn entry(namespace: &str, vip: &str, created: i64) -> Service {
    Service {
        namespace: namespace.into(),
        entry: Some(Box::new(ServiceEntryInfo {
            created,
            ..ServiceEntryInfo::default()
        })),
        ..service(ENTRY, vip, &[(80, 8080)])
    }
}

fn range(cidr: &str) -> Service {
    let mut service = entry("shop", "240.0.0.1", 0);
    service.cidr_vips = vec![NetworkCidr {
        network: "".into(),
        cidr: cidr.parse().unwrap(),
    }];
    service.load_balancer.mode = Mode::Passthrough;
    service
}

fn declared(kind: &str, address: &str) -> Workload {
    Workload {
        uid: format!("c1/{kind}/shop/declared").into(),
        ..plain(pod("declared", &[address]))
    }
}

fn route_to(mesh: &Mesh, destination: &str) -> Route {
    route_from(mesh, &client(), destination)
}

const KINDS: [&str; 3] = [
    "networking.istio.io/WorkloadEntry",
    "networking.istio.io/ServiceEntry",
    "discovery.k8s.io/EndpointSlice",
];

#[test]
fn no_claim_changes_the_route_to_a_pod_or_a_cluster_ip() {
    let with_waypoint = Service {
        waypoint: at_address("10.0.0.8"),
        ..cluster_service()
    };
    let mesh = || Mesh::new([server(), waypoint()]).with(with_waypoint.clone());
    for address in ["10.0.0.2", "10.96.0.2", "10.0.0.8"] {
        let claims = [
            mesh().with(range("10.0.0.0/8")),
            mesh().with(entry("shop", address, 0)),
            mesh().with(entry("acme", address, 0)),
        ];
        let workloads = KINDS.map(|kind| {
            let mut mesh = mesh();
            mesh.0.upsert_workload(declared(kind, address));
            mesh
        });
        for claimed in claims.iter().chain(&workloads) {
            for destination in ["10.0.0.2:8080", "10.96.0.2:80"] {
                assert_eq!(
                    route_to(claimed, destination),
                    route_to(&mesh(), destination)
                );
            }
        }
    }
}

#[test]
fn an_entry_keeps_its_waypoint_when_its_address_is_also_its_endpoint() {
    let endpoint = endpoint_of(declared(KINDS[1], "192.0.2.1"), ENTRY, &[(80, 8080)]);
    for mut service in [entry("shop", "192.0.2.1", 0), range("192.0.2.0/24")] {
        service.waypoint = at_host(WAYPOINT);
        let mesh = Mesh::new([endpoint.clone()]).with_waypoint().with(service);
        assert!(matches!(
            route_to(&mesh, "192.0.2.1:80"),
            Route::Waypoint { .. }
        ));
    }
}

#[test]
fn cidr_entry_does_not_override_hbone_to_a_workload_entry() {
    let machine = Workload {
        protocol: TunnelProtocol::Hbone,
        ..declared(KINDS[0], "192.0.2.1")
    };
    let mesh = Mesh::new([machine]).with(range("192.0.2.0/24"));
    assert!(matches!(
        route_to(&mesh, "192.0.2.1:80"),
        Route::Hbone { .. }
    ));
}

#[test]
fn shared_vip_prefers_the_clients_namespace_then_the_oldest_visible_entry() {
    let selected = |entries: &[&Service]| {
        let with = |mesh: Mesh, entry: &&Service| mesh.with((*entry).clone());
        let mesh = entries.iter().fold(Mesh::new([]), with);
        let found = mesh.0.service_by_vip("", ip("192.0.2.1"), Some("shop"));
        found.map(|service| service.namespace.to_string())
    };
    let [new, old, own] = [("acme", 2), ("zoo", 1), ("shop", 3)]
        .map(|(namespace, created)| entry(namespace, "192.0.2.1", created));
    let exported = |to: &str| {
        let mut service = old.clone();
        service.entry.as_mut().unwrap().export_to = vec![to.to_owned()];
        service
    };
    assert_eq!(selected(&[&new, &old]).unwrap(), "zoo");
    assert_eq!(selected(&[&new, &old, &own]).unwrap(), "shop");
    assert_eq!(selected(&[&new, &exported("shop")]).unwrap(), "zoo");
    assert_eq!(selected(&[&new, &exported("other")]).unwrap(), "acme");
    assert_eq!(selected(&[&exported("other")]), None);
}

#[test]
fn a_declared_endpoint_at_a_mesh_pod_or_cluster_ip_is_reached_by_a_tunnel_to_the_pod() {
    for kind in KINDS {
        for (address, port) in [("10.0.0.2", 8080), ("10.96.0.2", 80)] {
            let endpoint = endpoint_of(declared(kind, address), ENTRY, &[(80, port)]);
            let mesh = Mesh::new([server(), endpoint])
                .with(cluster_service())
                .with(entry("shop", "240.0.0.1", 0));
            let Route::Hbone {
                authority,
                expected,
                ..
            } = route_to(&mesh, "240.0.0.1:80")
            else {
                panic!("no tunnel for {kind} at {address}");
            };
            assert_eq!(authority.to_string(), "10.0.0.2:8080");
            assert_eq!(*expected, [identity("server")]);
        }
    }
}

#[test]
fn service_whose_endpoint_is_its_own_cluster_ip_is_rejected() {
    let endpoint = endpoint_of(declared(KINDS[2], "10.96.0.2"), SERVICE, &[(80, 80)]);
    let mesh = Mesh::new([endpoint]).with(cluster_service());
    let Route::Rejected { reason, .. } = route_to(&mesh, "10.96.0.2:80") else {
        panic!("route was not rejected");
    };
    assert!(matches!(reason, RouteError::EndpointLoop(_)), "{reason}");
}
