// SPDX-License-Identifier: Apache-2.0
//! Multi-network routing. A remote endpoint is reached through its gateway by service name and must present one of the
//! service's identities. Otherwise the route is rejected with a reason that names what is missing.

use mesh::service::{IpFamilies, Scope};
use proptest::prelude::*;

use super::*;

/// The gateway of the network "elsewhere", at 10.9.0.1.
fn gateway() -> Workload {
    plain(on_other_network(pod("gw", &["10.9.0.1"])))
}

fn at_gateway(address: &str, port: u16) -> Option<Arc<GatewayAddress>> {
    Some(
        GatewayAddress {
            destination: GatewayDestination::Address(NetworkAddress {
                network: "elsewhere".into(),
                address: ip(address),
            }),
            hbone_mtls_port: port,
        }
        .into(),
    )
}

/// A cart endpoint on the other network, without an address.
fn remote() -> Workload {
    on_other_network(
        endpoint_of(pod("remote", &[]), SERVICE, &[(80, 8080)])
            .with_template(|t| t.network_gateway = at_gateway("10.9.0.1", 15009)),
    )
}

/// The cart service with the SANs `far` and `further`.
fn cart_with_sans() -> Service {
    Service {
        subject_alt_names: vec![identity("far"), identity("further")],
        ..cart()
    }
}

fn unhealthy(workload: Workload) -> Workload {
    Workload {
        status: HealthStatus::Unhealthy,
        ..workload
    }
}

const VIA_GATEWAY: &str = "gateway 10.9.0.1:15009 of gw (gw) CONNECT cart.shop.svc.cluster.local:80 \
                       of far+further (remote) for cart";
const LOCAL: &str =
    "hbone 10.0.0.2:15008 CONNECT 10.0.0.2:8080 of server+far+further (server) for cart";

#[test]
fn remote_endpoint_is_reached_through_its_gateway_by_service_name() {
    let mesh = Mesh::new([remote(), gateway()]).with(cart_with_sans());
    check(&mesh, "10.96.0.2:80", VIA_GATEWAY);
}

#[test]
fn remote_endpoint_address_is_ignored() {
    let addressed = Workload {
        // The same address as a pod on this network.
        addresses: [ip("10.0.0.2")].into(),
        ..remote()
    };
    let mesh = Mesh::new([addressed, gateway()]).with(cart_with_sans());
    check(&mesh, "10.96.0.2:80", VIA_GATEWAY);
}

#[test]
fn remote_endpoint_uses_the_gateway_regardless_of_protocol() {
    let mesh = Mesh::new([plain(remote()), gateway()]).with(cart_with_sans());
    check(&mesh, "10.96.0.2:80", VIA_GATEWAY);
}

#[test]
fn remote_endpoint_without_a_gateway_is_rejected() {
    let remote_pod = on_other_network(server());
    check(
        &Mesh::new([remote_pod, gateway()]).with(cart_with_sans()),
        "10.96.0.2:80",
        "refused for cart: workload c1//Pod/shop/server is on network \"elsewhere\" and has no network gateway",
    );
    let unreachable = remote().with_template(|t| t.network_gateway = None);
    check(
        &Mesh::new([unreachable, gateway()]).with(cart_with_sans()),
        "10.96.0.2:80",
        "refused for cart: service shop/cart.shop.svc.cluster.local cannot take the connection: none of its ready \
         endpoints has an address or a gateway that leads to it",
    );
}

#[test]
fn unknown_gateway_is_rejected_even_if_its_address_could_be_dialed() {
    check(
        &Mesh::new([remote()]).with(cart_with_sans()),
        "10.96.0.2:80",
        "refused for cart: network gateway elsewhere/10.9.0.1 is unknown",
    );
    let local = gateway().with_template(|t| t.network = "".into());
    check(
        &Mesh::new([remote(), local]).with(cart_with_sans()),
        "10.96.0.2:80",
        "refused for cart: network gateway elsewhere/10.9.0.1 is unknown",
    );
}

#[test]
fn a_gateway_may_be_a_service_which_maps_the_port_and_adds_identities() {
    const EAST_WEST: &str = "ew.shop.svc.cluster.local";
    let remote_via = |destination, port| {
        remote().with_template(|t| {
            t.network_gateway = Some(
                GatewayAddress {
                    destination,
                    hbone_mtls_port: port,
                }
                .into(),
            )
        })
    };
    let by_host = GatewayDestination::Hostname(NamespacedHostname::new("shop", EAST_WEST));
    let by_vip = GatewayDestination::Address(NetworkAddress {
        network: "".into(),
        address: ip("10.96.0.9"),
    });
    let east_west = || Service {
        subject_alt_names: vec![identity("ew-old")],
        ..service(EAST_WEST, "10.96.0.9", &[(15008, 15009)])
    };
    let instance = || endpoint_of(gateway(), EAST_WEST, &[(15008, 15009)]);
    let via_gateway = VIA_GATEWAY.replace("of gw (gw)", "of gw+ew-old (gw)");
    for reference in [by_host.clone(), by_vip] {
        let mesh = Mesh::new([remote_via(reference, 15008), instance()])
            .with(cart_with_sans())
            .with(east_west());
        check(&mesh, "10.96.0.2:80", &via_gateway);
    }

    let missing = Mesh::new([remote_via(by_host.clone(), 15010), instance()])
        .with(cart_with_sans())
        .with(east_west());
    check(
        &missing,
        "10.96.0.2:80",
        "refused for cart: network gateway shop/ew.shop.svc.cluster.local cannot take the connection: it has no endpoint \
         for port 15010",
    );
    let unready = Mesh::new([remote_via(by_host, 15008), unhealthy(instance())])
        .with(cart_with_sans())
        .with(east_west());
    check(
        &unready,
        "10.96.0.2:80",
        "refused for cart: network gateway shop/ew.shop.svc.cluster.local cannot take the connection: none of its 1 \
         endpoints is ready",
    );
}

#[test]
fn service_without_sans_is_rejected_before_dialing_the_gateway() {
    check(
        &Mesh::new([remote(), gateway()]).with(cart()),
        "10.96.0.2:80",
        "refused for cart: service shop/cart.shop.svc.cluster.local names no identity that its endpoints on network \
         \"elsewhere\" may have",
    );
}

#[test]
fn other_network_is_not_reachable_by_workload_address() {
    // Possible only for a source on the other network, because addresses are looked up on the source's network.
    let mut source = client();
    source.network = "elsewhere".into();
    let local = on_other_network(server()).with_template(|t| t.waypoint = at_host(WAYPOINT));
    let waypoint = waypoint().with_template(|t| t.network_gateway = at_gateway("10.9.0.1", 15009));
    let mesh = Mesh::new([local, waypoint, gateway()]).with(service(
        WAYPOINT,
        "10.96.0.8",
        &[(15008, 15008)],
    ));
    let input = RouteInput {
        source: &source,
        source_ip: source.addresses[0],
        destination: "10.0.0.2:8080".parse().unwrap(),
        network: "elsewhere",
        proxy_ports: PROXY_PORTS,
        pick_context: empty_pick_context(),
    };
    let route = route(&mesh.0, input, &mut StdRng::seed_from_u64(3));
    assert_eq!(
        format_route(&route),
        "refused: workload c1//Pod/shop/wp is on network \"\", which is reachable only by service name"
    );
}

#[test]
fn remote_waypoint_is_reached_through_its_gateway_with_its_own_identities() {
    let remote_pod = on_other_network(
        waypoint().with_template(|t| t.network_gateway = at_gateway("10.9.0.1", 15008)),
    );
    let waypoint = |subject_alt_names| Service {
        subject_alt_names,
        ..service(WAYPOINT, "10.96.0.8", &[(15008, 15008)])
    };
    let mesh = |names| {
        Mesh::new([server(), remote_pod.clone(), gateway()])
            .with(Service {
                waypoint: at_host(WAYPOINT),
                ..cart_with_sans()
            })
            .with(waypoint(names))
    };
    check(
        &mesh(vec![identity("wp")]),
        "10.96.0.2:80",
        "gateway 10.9.0.1:15008 of gw (gw) CONNECT cart.shop.svc.cluster.local:80 of wp (wp) for cart",
    );
    // The cart's SANs do not apply to its waypoint.
    check(
        &mesh(vec![]),
        "10.96.0.2:80",
        "refused for cart: service shop/wp.shop.svc.cluster.local names no identity that its endpoints on network \
         \"elsewhere\" may have",
    );
}

#[test]
fn failover_leaves_the_network_only_if_no_local_endpoint_is_ready() {
    let mut cart = cart_with_sans();
    cart.load_balancer.mode = Mode::Failover;
    cart.load_balancer.routing_preferences = vec![Scope::Network];
    let mesh = |local| Mesh::new([local, remote(), gateway()]).with(cart.clone());
    check(&mesh(server()), "10.96.0.2:80", LOCAL);
    check(&mesh(unhealthy(server())), "10.96.0.2:80", VIA_GATEWAY);
    let recovered = Mesh::new([server(), unhealthy(remote()), gateway()]).with(cart.clone());
    check(&recovered, "10.96.0.2:80", LOCAL);
}

#[test]
fn without_preference_networks_are_weighted_by_capacity() {
    let remote = Workload {
        capacity: 3,
        ..remote()
    };
    let mesh = Mesh::new([server(), remote, gateway()]).with(cart_with_sans());
    let client = client();
    let input = RouteInput {
        source: &client,
        source_ip: client.addresses[0],
        destination: "10.96.0.2:80".parse().unwrap(),
        network: "",
        proxy_ports: PROXY_PORTS,
        pick_context: empty_pick_context(),
    };
    let mut rng = StdRng::seed_from_u64(7);
    let remote_count = (0..4000)
        .filter(|_| matches!(route(&mesh.0, input, &mut rng), Route::Gateway { .. }))
        .count();
    assert!(
        (2800..3200).contains(&remote_count),
        "{remote_count} of 4000"
    );
}

#[test]
fn local_network_gateway_is_not_used() {
    let local = server().with_template(|t| t.network_gateway = at_gateway("10.9.0.1", 15009));
    let mesh = Mesh::new([local, gateway()]).with(cart_with_sans());
    check(&mesh, "10.96.0.2:80", LOCAL);
}

#[test]
fn service_ip_families_do_not_restrict_the_gateway() {
    let gateway = Workload {
        addresses: [ip("fd09::1"), ip("10.9.0.1")].into(),
        ..gateway()
    };
    let cart = Service {
        ip_families: IpFamilies::V6Only,
        vips: vec![NetworkAddress {
            network: "".into(),
            address: ip("fd96::2"),
        }],
        ..cart_with_sans()
    };
    let mesh = Mesh::new([remote(), gateway]).with(cart);
    check(&mesh, "[fd96::2]:80", VIA_GATEWAY);
}

/// A generated service endpoint.
#[derive(Debug, Clone)]
struct Endpoint {
    is_remote: bool,
    addressed: bool,
    ready: bool,
    hbone: bool,
    /// Its gateway: none, known (`true`) or unknown (`false`).
    gateway: Option<bool>,
}

fn endpoint() -> impl Strategy<Value = Endpoint> {
    (
        any::<bool>(),
        any::<bool>(),
        any::<bool>(),
        any::<bool>(),
        any::<Option<bool>>(),
    )
        .prop_map(|(is_remote, addressed, ready, hbone, gateway)| Endpoint {
            is_remote,
            addressed,
            ready,
            hbone,
            gateway,
        })
}

impl Endpoint {
    fn workload(&self, number: usize) -> Workload {
        let address = format!("10.0.1.{number}");
        let addresses: &[&str] = if self.addressed { &[&address] } else { &[] };
        let workload = endpoint_of(
            pod(&format!("e{number}"), addresses),
            SERVICE,
            &[(80, 8080)],
        );
        Workload {
            status: if self.ready {
                HealthStatus::Healthy
            } else {
                HealthStatus::Unhealthy
            },
            protocol: if self.hbone {
                TunnelProtocol::Hbone
            } else {
                TunnelProtocol::None
            },
            ..workload
        }
        .with_template(|t| {
            t.network = if self.is_remote { "elsewhere" } else { "" }.into();
            t.network_gateway = self
                .gateway
                .and_then(|known| at_gateway(if known { "10.9.0.1" } else { "10.9.0.7" }, 15008));
        })
    }

    /// Whether load balancing may pick it.
    fn is_candidate(&self) -> bool {
        self.ready && (self.addressed || (self.is_remote && self.gateway.is_some()))
    }
}

proptest! {
    /// For any set of endpoints: a remote endpoint is reached only through a known gateway, by name and with expected
    /// identities; a local one never uses a gateway; and no usable endpoint is ignored.
    #[test]
    fn networks_are_never_mixed_up(
        endpoints in proptest::collection::vec(endpoint(), 0..6),
        has_sans in any::<bool>(),
        failover in any::<bool>(),
        seed in any::<u64>(),
    ) {
        let mut cart = if has_sans { cart_with_sans() } else { cart() };
        if failover {
            cart.load_balancer.mode = Mode::Failover;
            cart.load_balancer.routing_preferences = vec![Scope::Network, Scope::Region];
        }
        let workloads = endpoints.iter().enumerate().map(|(n, e)| e.workload(n + 10));
        let mesh = Mesh::new(workloads.chain([gateway()])).with(cart);
        let client = client();
        let input = RouteInput {
            source: &client,
            source_ip: client.addresses[0],
            destination: "10.96.0.2:80".parse().unwrap(),
            network: "",
            proxy_ports: PROXY_PORTS,
            pick_context: empty_pick_context(),
        };
        let result = route(&mesh.0, input, &mut StdRng::seed_from_u64(seed));
        let endpoint_for = |workload: &Workload| {
            let number: usize = workload.name.trim_start_matches('e').parse().unwrap();
            endpoints[number - 10].clone()
        };
        let local_is_ready = endpoints.iter().any(|e| !e.is_remote && e.is_candidate());
        match result {
            Route::Gateway { tunnel, authority, expected, gateway, expected_inner, workload, .. } => {
                let picked = endpoint_for(&workload);
                prop_assert!(picked.is_remote && picked.is_candidate() && has_sans);
                prop_assert_eq!(picked.gateway, Some(true));
                prop_assert!(!failover || !local_is_ready);
                prop_assert_eq!(tunnel, "10.9.0.1:15008".parse::<SocketAddr>().unwrap());
                prop_assert_eq!(authority.to_string(), format!("{SERVICE}:80"));
                prop_assert_eq!(&expected[..], &[identity("gw")]);
                prop_assert_eq!(&*gateway.name, "gw");
                prop_assert_eq!(&expected_inner[..], &[identity("far"), identity("further")]);
            }
            Route::Hbone { workload, tunnel, .. } => {
                let picked = endpoint_for(&workload);
                prop_assert!(!picked.is_remote && picked.hbone && picked.is_candidate());
                prop_assert!(workload.addresses.contains(&tunnel.ip()));
            }
            Route::Direct { workload, .. } => {
                let picked = endpoint_for(&workload);
                prop_assert!(!picked.is_remote && !picked.hbone && picked.is_candidate());
            }
            Route::Rejected { reason, .. } => match reason {
                RouteError::NoEndpoint { .. } => {
                    prop_assert!(!endpoints.iter().any(Endpoint::is_candidate), "{}", reason);
                }
                RouteError::NoGateway { .. }
                | RouteError::NoIdentities { .. }
                | RouteError::UnknownHop { .. } => {
                    prop_assert!(endpoints.iter().any(|e| e.is_remote && e.is_candidate()));
                    prop_assert!(!failover || !local_is_ready);
                }
                other => prop_assert!(false, "{}", other),
            },
            other => prop_assert!(false, "{:?}", other),
        }
    }
}
