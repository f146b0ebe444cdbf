// SPDX-License-Identifier: Apache-2.0
//! A node with on-demand xDS must route exactly like a node that has the whole mesh.

use std::collections::BTreeSet;

use mesh::service::{Visibility, WeightedWaypoint};
use mesh::{EndpointHealth, NetworkCidr};
use proptest::prelude::*;

use super::*;
use crate::route::required_keys::{self, KeyState};

const LOCAL_NETWORK: &str = "";

/// Simulates the control plane's response for a key: the matching resources and the endpoints of matching services.
fn respond(all: &Store, key: &str, to: &mut Store) {
    let (first, second) = key.split_once('/').unwrap();
    let mut services: Vec<Arc<Service>> = all.service(first, second).cloned().into_iter().collect();
    let mut workloads = Vec::new();
    if let Ok(ip) = second.parse() {
        let has_ip = |w: &&Arc<Workload>| {
            *w.network == *first
                && w.network_mode == NetworkMode::Standard
                && w.addresses.contains(&ip)
        };
        workloads.extend(all.workloads().filter(has_ip).cloned());
        let has = |service: &Service| {
            let exact = service
                .vips
                .iter()
                .any(|v| *v.network == *first && v.address == ip);
            exact
                || service
                    .cidr_vips
                    .iter()
                    .any(|r| *r.network == *first && r.cidr.contains(&ip))
        };
        services.extend(all.services().map(|(s, _)| s).filter(|s| has(s)).cloned());
    }
    for service in services {
        workloads.extend(all.endpoints(&service).iter().cloned());
        to.upsert_service((*service).clone());
    }
    for workload in workloads {
        to.upsert_workload((*workload).clone());
    }
}

/// Requests the required keys until none is missing. Returns the requested keys and the resulting store.
fn fetch(all: &Store, source: &Workload, destination: SocketAddr) -> (BTreeSet<String>, Store) {
    let (mut requested, mut partial) = (BTreeSet::new(), Store::new(None));
    partial.upsert_workload(source.clone());
    for step in 0.. {
        let health = EndpointHealth::default();
        let required =
            required_keys::outbound(&partial, &route_input(source, destination, &health));
        let missing = required.iter().filter(|(key, _)| !requested.contains(*key));
        let missing: Vec<_> = missing.map(|(key, _)| key.to_owned()).collect();
        if missing.is_empty() {
            break;
        }
        assert!(step < 5, "lookups do not converge: {missing:?}");
        for key in missing {
            respond(all, &key, &mut partial);
            requested.insert(key);
        }
    }
    (requested, partial)
}

fn route_input<'a>(
    source: &'a Workload,
    destination: SocketAddr,
    health: &'a EndpointHealth,
) -> RouteInput<'a> {
    RouteInput {
        source,
        source_ip: source.addresses[0],
        destination,
        network: LOCAL_NETWORK,
        proxy_ports: PROXY_PORTS,
        pick_context: PickContext {
            health,
            tried: &[],
            now: Instant::now(),
        },
    }
}

fn route_text(store: &Store, source: &Workload, destination: SocketAddr) -> String {
    let health = EndpointHealth::default();
    let input = route_input(source, destination, &health);
    format_route(&route(store, input, &mut StdRng::seed_from_u64(7)))
}

/// Checks the keys that a connection requests, and that its route equals the route with the full store.
#[track_caller]
fn check(mesh: &Mesh, destination: &str, keys: &[&str]) {
    let destination = destination.parse().unwrap();
    let (requested, partial) = fetch(&mesh.0, &client(), destination);
    let requested: Vec<_> = requested.iter().map(String::as_str).collect();
    assert_eq!(requested, keys, "{destination}");
    let full = route_text(&mesh.0, &client(), destination);
    assert_eq!(
        route_text(&partial, &client(), destination),
        full,
        "{destination}"
    );
}

#[test]
fn destination_and_its_waypoints_are_requested() {
    let attached = Service {
        waypoint: at_host(WAYPOINT),
        ..cart()
    };
    let plain = || Mesh::new([server()]).with(cart());
    check(&plain(), "192.0.2.1:443", &["/192.0.2.1"]);
    check(&plain(), "10.0.0.2:8080", &["/10.0.0.2"]);
    check(&plain(), "10.96.0.2:80", &["/10.96.0.2"]);
    let mesh = Mesh::new([server()]).with(attached.clone()).with_waypoint();
    let waypoint = format!("shop/{WAYPOINT}");
    check(&mesh, "10.96.0.2:80", &["/10.96.0.2", &waypoint]);
    let unknown = Mesh::new([server()]).with(attached);
    check(&unknown, "10.96.0.2:80", &["/10.96.0.2", &waypoint]);
    let weighted = with_weighted_waypoints(&[(at_address("10.0.0.9"), 1), (at_host("none"), 0)]);
    let other = pod("other", &["10.0.0.9"]);
    let mesh = Mesh::new([server(), other]).with(weighted).with_waypoint();
    check(
        &mesh,
        "10.96.0.2:80",
        &["/10.0.0.9", "/10.96.0.2", &waypoint],
    );
    let of_pod = server().with_template(|t| t.waypoint = at_address("10.0.0.8"));
    let mesh = Mesh::new([of_pod]).with_waypoint();
    check(&mesh, "10.0.0.2:8080", &["/10.0.0.2", "/10.0.0.8"]);
}

#[test]
fn gateway_of_a_remote_endpoint_is_requested() {
    let far =
        on_other_network(server()).with_template(|t| t.network_gateway = at_address("10.0.0.8"));
    let service = Service {
        subject_alt_names: vec![identity("server")],
        ..cart()
    };
    let mesh = Mesh::new([far]).with(service).with_waypoint();
    check(&mesh, "10.96.0.2:80", &["/10.0.0.8", "/10.96.0.2"]);
}

#[test]
fn gateway_cycle_is_requested_once() {
    let far = |name: &str, ip: &str, gateway: &str| {
        endpoint_of(pod(name, &[ip]), SERVICE, &[(80, 8080)]).with_template(|t| {
            t.network_gateway = at_address(gateway);
            t.network = "elsewhere".into();
        })
    };
    let one = far("one", "10.0.0.2", "10.96.0.2");
    check(
        &Mesh::new([one]).with(cart()),
        "10.96.0.2:80",
        &["/10.96.0.2"],
    );
}

#[test]
fn key_state_reflects_the_store() {
    let destination = "10.96.0.2:80".parse().unwrap();
    let (client, health) = (client(), EndpointHealth::default());
    let input = route_input(&client, destination, &health);
    let states = |mesh: &Mesh| {
        required_keys::outbound(&mesh.0, &input)
            .iter()
            .map(|(_, state)| state)
            .collect::<Vec<_>>()
    };
    assert_eq!(states(&Mesh::new([])), [KeyState::Absent]);
    assert_eq!(states(&Mesh::new([]).with(cart())), [KeyState::Present]);
}

#[test]
fn inbound_requires_its_authority_unless_it_is_the_local_address() {
    let check = |requested: &str, expected: &[&str]| {
        let mesh = Mesh::new([server()])
            .with(with_weighted_waypoints(&[]))
            .with_waypoint();
        let requested: Authority = requested.parse().unwrap();
        let required = required_keys::inbound(
            &mesh.0,
            &waypoint(),
            ip("10.0.0.8"),
            LOCAL_NETWORK,
            &requested,
        );
        let keys: Vec<_> = required.iter().map(|(key, _)| key).collect();
        assert_eq!(keys, expected, "{requested}");
    };
    let waypoint = format!("shop/{WAYPOINT}");
    check("10.0.0.8:15008", &[]);
    check("10.96.0.2:80", &["/10.96.0.2", &waypoint]);
    check("192.0.2.1:80", &["/192.0.2.1"]);
    check(&format!("{WAYPOINT}:15008"), &[&waypoint]);
    check("other.example.com:80", &[]);
}

#[test]
fn shared_waypoint_address_is_resolved_by_client_namespace() {
    let range = |mut service: Service| {
        let network = LOCAL_NETWORK.into();
        let cidr = "10.96.0.0/16".parse().unwrap();
        service.cidr_vips = vec![NetworkCidr { network, cidr }];
        service
    };
    let ports = [(80, 8080), (15008, 15008)];
    let mut near = range(service("wp.host", "10.0.0.2", &ports));
    near.weighted_waypoints = vec![WeightedWaypoint {
        destination: Arc::unwrap_or_clone(at_address("10.96.0.2").unwrap()),
        weight: 1,
    }];
    let mut others = range(service("a.host", "10.0.0.2", &ports));
    others.namespace = "other".into();
    let far = endpoint_of(pod("w0", &["10.0.0.2"]), "wp.host", &ports).with_template(|t| {
        t.network = "far".into();
        t.network_gateway = at_host("a.host");
    });
    let mesh = Mesh::new(vec![far]).with(near).with(others);
    let mesh = mesh.with(service("a.host", "10.0.0.2", &ports));
    let destination = "10.96.0.2:80".parse().unwrap();
    let (requested, partial) = fetch(&mesh.0, &client(), destination);
    assert!(requested.contains("shop/a.host"), "{requested:?}");
    assert_eq!(
        route_text(&partial, &client(), destination),
        route_text(&mesh.0, &client(), destination)
    );
}

fn one_of<T: Clone + std::fmt::Debug + 'static>(all: Vec<T>) -> impl Strategy<Value = T> {
    prop::sample::select(all)
}

fn address() -> impl Strategy<Value = &'static str> {
    one_of(vec![
        "10.0.0.2",
        "10.0.0.3",
        "10.96.0.2",
        "10.96.0.3",
        "fd00::2",
        "192.0.2.1",
    ])
}

fn host() -> impl Strategy<Value = &'static str> {
    one_of(vec!["a.host", "b.host", "wp.host"])
}

fn reference() -> impl Strategy<Value = Option<Arc<GatewayAddress>>> {
    prop_oneof![
        3 => Just(None),
        1 => address().prop_map(at_address),
        2 => host().prop_map(at_host),
    ]
}

fn any_workload() -> impl Strategy<Value = Workload> {
    let backed = prop::collection::vec(host(), 0..3);
    let routing = (reference(), reference(), one_of(vec!["", "", "far"]));
    let modes = (
        one_of(vec![TunnelProtocol::Hbone, TunnelProtocol::None]),
        any::<bool>(),
    );
    (0..6_u8, address(), backed, routing, modes).prop_map(
        |(number, address, backed, (waypoint, network_gateway, network), (protocol, host))| {
            let mut workload = pod(&format!("w{number}"), &[address]);
            for host in backed {
                workload = endpoint_of(workload, host, &[(80, 8080), (15008, 15008)]);
            }
            Workload {
                protocol,
                network_mode: if host {
                    NetworkMode::HostNetwork
                } else {
                    NetworkMode::Standard
                },
                ..workload
            }
            .with_template(|t| {
                t.waypoint = waypoint;
                t.network_gateway = network_gateway;
                t.network = network.into();
            })
        },
    )
}

fn any_service() -> impl Strategy<Value = Service> {
    let addresses = (
        address(),
        prop::option::of(one_of(vec!["10.0.0.0/8", "192.0.2.0/24", "10.96.0.0/16"])),
    );
    let weighted = prop::collection::vec((reference(), 0..3_u32), 0..3);
    let flags = (
        any::<bool>(),
        any::<bool>(),
        one_of(vec![Mode::Standard, Mode::Passthrough]),
    );
    (
        one_of(vec!["shop", "other"]),
        host(),
        addresses,
        reference(),
        weighted,
        flags,
    )
        .prop_map(
            |(namespace, host, (vip, range), waypoint, weighted, (canonical, hidden, mode))| {
                let mut service = service(host, vip, &[(80, 8080), (15008, 15008)]);
                service.namespace = namespace.into();
                service.subject_alt_names = vec![identity("far")];
                service.load_balancer.mode = mode;
                let weighted = weighted.into_iter().filter_map(|(destination, weight)| {
                    let destination = destination?;
                    Some(WeightedWaypoint {
                        destination: Arc::unwrap_or_clone(destination),
                        weight,
                    })
                });
                Service {
                    cidr_vips: range
                        .map(|cidr| NetworkCidr {
                            network: LOCAL_NETWORK.into(),
                            cidr: cidr.parse().unwrap(),
                        })
                        .into_iter()
                        .collect(),
                    waypoint,
                    weighted_waypoints: weighted.collect(),
                    canonical,
                    visibility: if hidden {
                        Visibility::Namespace
                    } else {
                        Visibility::Public
                    },
                    ..service
                }
            },
        )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2048, ..ProptestConfig::default() })]

    #[test]
    fn on_demand_store_routes_like_the_full_store(
        workloads in prop::collection::vec(any_workload(), 0..5),
        services in prop::collection::vec(any_service(), 0..4),
        to in address(),
    ) {
        let mut mesh = Mesh::new(workloads);
        for service in services {
            mesh = mesh.with(service);
        }
        let destination = SocketAddr::new(to.parse().unwrap(), 80);
        let (_, partial) = fetch(&mesh.0, &client(), destination);
        prop_assert_eq!(
            route_text(&partial, &client(), destination),
            route_text(&mesh.0, &client(), destination)
        );
    }
}
