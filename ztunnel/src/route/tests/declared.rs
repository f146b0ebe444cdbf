// SPDX-License-Identifier: Apache-2.0
//! Addresses that users claim, against addresses that Kubernetes assigned.

use mesh::NetworkCidr;
use mesh::service::Entry;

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
        entry: Some(Box::new(Entry {
            created,
            ..Entry::default()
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

fn to(mesh: &Mesh, destination: &str) -> Route {
    routed(mesh, &client(), destination)
}

const KINDS: [&str; 3] = [
    "networking.istio.io/WorkloadEntry",
    "networking.istio.io/ServiceEntry",
    "discovery.k8s.io/EndpointSlice",
];

#[test]
fn no_claim_changes_the_route_to_a_pod_or_a_cluster_ip() {
    let guarded = Service {
        waypoint: at_address("10.0.0.8"),
        ..cluster_service()
    };
    let mesh = || Mesh::of([server(), waypoint()]).with(guarded.clone());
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
                assert_eq!(to(claimed, destination), to(&mesh(), destination));
            }
        }
    }
}

#[test]
fn an_entry_keeps_its_waypoint_when_its_address_is_also_its_endpoint() {
    let endpoint = backing(declared(KINDS[1], "192.0.2.1"), ENTRY, &[(80, 8080)]);
    for mut service in [entry("shop", "192.0.2.1", 0), range("192.0.2.0/24")] {
        service.waypoint = at_host(WAYPOINT);
        let mesh = Mesh::of([endpoint.clone()]).with_waypoint().with(service);
        assert!(matches!(to(&mesh, "192.0.2.1:80"), Route::Waypoint { .. }));
    }
}

#[test]
fn a_range_does_not_take_the_tunnel_from_a_workload_entry() {
    let machine = Workload {
        protocol: TunnelProtocol::Hbone,
        ..declared(KINDS[0], "192.0.2.1")
    };
    let mesh = Mesh::of([machine]).with(range("192.0.2.0/24"));
    assert!(matches!(to(&mesh, "192.0.2.1:80"), Route::Hbone { .. }));
}

#[test]
fn of_entries_at_one_address_a_client_gets_its_own_or_the_oldest_that_it_sees() {
    let meant = |entries: &[&Service]| {
        let with = |mesh: Mesh, entry: &&Service| mesh.with((*entry).clone());
        let mesh = entries.iter().fold(Mesh::of([]), with);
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
    assert_eq!(meant(&[&new, &old]).unwrap(), "zoo");
    assert_eq!(meant(&[&new, &old, &own]).unwrap(), "shop");
    assert_eq!(meant(&[&new, &exported("shop")]).unwrap(), "zoo");
    assert_eq!(meant(&[&new, &exported("other")]).unwrap(), "acme");
    assert_eq!(meant(&[&exported("other")]), None);
}

#[test]
fn a_declared_endpoint_at_a_mesh_pod_or_cluster_ip_is_reached_by_a_tunnel_to_the_pod() {
    for kind in KINDS {
        for (address, port) in [("10.0.0.2", 8080), ("10.96.0.2", 80)] {
            let endpoint = backing(declared(kind, address), ENTRY, &[(80, port)]);
            let mesh = Mesh::of([server(), endpoint])
                .with(cluster_service())
                .with(entry("shop", "240.0.0.1", 0));
            let Route::Hbone {
                authority,
                expected,
                ..
            } = to(&mesh, "240.0.0.1:80")
            else {
                panic!("no tunnel for {kind} at {address}");
            };
            assert_eq!(authority.to_string(), "10.0.0.2:8080");
            assert_eq!(*expected, [identity("server")]);
        }
    }
}

#[test]
fn a_service_whose_endpoint_is_its_own_cluster_ip_is_refused() {
    let endpoint = backing(declared(KINDS[2], "10.96.0.2"), SERVICE, &[(80, 80)]);
    let mesh = Mesh::of([endpoint]).with(cluster_service());
    let Route::Refused { reason, .. } = to(&mesh, "10.96.0.2:80") else {
        panic!("it was not refused");
    };
    assert!(matches!(reason, Refusal::EndpointLoop(_)), "{reason}");
}
