// SPDX-License-Identifier: Apache-2.0

mod declared;
mod gateway;
mod inbound;
mod required_keys;
mod udp_flows;

use std::sync::LazyLock;
use std::time::Instant;

use mesh::workload::{HealthStatus, Membership, NetworkMode};
use mesh::{EndpointHealth, NetworkAddress, Ports};
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::*;

const SERVICE: &str = "cart.shop.svc.cluster.local";
const WAYPOINT: &str = "wp.shop.svc.cluster.local";
const PROXY_PORTS: ProxyPorts = ProxyPorts(Some(Socks5::Off));

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn identity(account: &str) -> SpiffeId {
    format!("spiffe://cluster.local/ns/shop/sa/{account}")
        .parse()
        .unwrap()
}

/// A mesh pod whose service account has the same name.
fn pod(name: &str, addresses: &[&str]) -> Workload {
    let uid = format!("c1//Pod/shop/{name}");
    let mut pod = Workload::new(uid, "shop", identity(name));
    pod.name = name.into();
    pod.addresses = addresses.iter().map(|a| ip(a)).collect();
    pod.protocol = TunnelProtocol::Hbone;
    pod
}

fn plain(pod: Workload) -> Workload {
    Workload {
        protocol: TunnelProtocol::None,
        ..pod
    }
}

fn on_other_network(pod: Workload) -> Workload {
    pod.with_template(|t| t.network = "elsewhere".into())
}

fn endpoint_of(mut pod: Workload, host: &str, ports: &[(u16, u16)]) -> Workload {
    let membership = Membership {
        service: NamespacedHostname::new("shop", host),
        ports: ports.iter().copied().collect(),
    };
    pod.services = pod.services.iter().cloned().chain([membership]).collect();
    pod
}

fn service(host: &str, vip: &str, ports: &[(u16, u16)]) -> Service {
    let mut service = Service::new("shop", host);
    service.vips = vec![NetworkAddress {
        network: "".into(),
        address: ip(vip),
    }];
    service.ports = ports.iter().copied().collect::<Ports>();
    service
}

fn at_address(address: &str) -> Option<Arc<GatewayAddress>> {
    let destination = GatewayDestination::Address(NetworkAddress {
        network: "".into(),
        address: ip(address),
    });
    Some(
        GatewayAddress {
            destination,
            hbone_mtls_port: 15008,
        }
        .into(),
    )
}

fn at_host(host: &str) -> Option<Arc<GatewayAddress>> {
    let destination = GatewayDestination::Hostname(NamespacedHostname::new("shop", host));
    Some(
        GatewayAddress {
            destination,
            hbone_mtls_port: 15008,
        }
        .into(),
    )
}

/// A mesh with the client at 10.0.0.1 (and fd00::1).
struct Mesh(Store);

impl Mesh {
    fn new(workloads: impl IntoIterator<Item = Workload>) -> Self {
        let mut mesh = Self(Store::new(None));
        mesh.0.upsert_workload(client());
        for workload in workloads {
            mesh.0.upsert_workload(workload);
        }
        mesh
    }

    fn with(mut self, service: Service) -> Self {
        self.0.upsert_service(service);
        self
    }

    /// The waypoint at 10.0.0.8, behind its service at 10.96.0.8.
    fn with_waypoint(mut self) -> Self {
        self.0.upsert_workload(waypoint());
        self.with(service(WAYPOINT, "10.96.0.8", &[(15008, 15008)]))
    }
}

fn client() -> Workload {
    pod("client", &["10.0.0.1", "fd00::1"])
}

fn waypoint() -> Workload {
    endpoint_of(pod("wp", &["10.0.0.8"]), WAYPOINT, &[(15008, 15008)])
}

fn cart() -> Service {
    service(SERVICE, "10.96.0.2", &[(80, 8080)])
}

fn server() -> Workload {
    endpoint_of(pod("server", &["10.0.0.2"]), SERVICE, &[(80, 8080)])
}

/// The endpoint state of a node that has just started.
fn empty_pick_context() -> PickContext<'static> {
    static EMPTY: LazyLock<EndpointHealth> = LazyLock::new(EndpointHealth::default);
    PickContext {
        health: &EMPTY,
        tried: &[],
        now: Instant::now(),
    }
}

fn route_from(mesh: &Mesh, source: &Workload, destination: &str) -> Route {
    let input = RouteInput {
        source,
        source_ip: source.addresses[0],
        destination: destination.parse().unwrap(),
        network: "",
        proxy_ports: PROXY_PORTS,
        pick_context: empty_pick_context(),
    };
    route(&mesh.0, input, &mut StdRng::seed_from_u64(3))
}

/// Formats a route as: kind, dialed address, authority, accepted identities, workload, addressed service.
fn format_route(route: &Route) -> String {
    let names = |ids: &[SpiffeId]| {
        let accounts: Vec<_> = ids.iter().map(SpiffeId::service_account).collect();
        accounts.join("+")
    };
    let service_suffix = |service: &Option<Arc<Service>>| match service {
        Some(service) => format!(" for {}", service.hostname.split('.').next().unwrap()),
        None => String::new(),
    };
    match route {
        Route::Passthrough { destination } => format!("passthrough {destination}"),
        Route::Direct {
            destination,
            workload,
            service,
        } => {
            format!(
                "tcp {destination} ({}){}",
                workload.name,
                service_suffix(service)
            )
        }
        Route::Hbone {
            tunnel,
            authority,
            expected,
            workload,
            service,
        } => format!(
            "hbone {tunnel} CONNECT {authority} of {} ({}){}",
            names(expected),
            workload.name,
            service_suffix(service)
        ),
        Route::Waypoint {
            tunnel,
            authority,
            expected,
            waypoint,
            service,
        } => format!(
            "waypoint {tunnel} CONNECT {authority} of {} ({}){}",
            names(expected),
            waypoint.name,
            service_suffix(service)
        ),
        Route::Gateway {
            tunnel,
            authority,
            expected,
            gateway,
            expected_inner,
            workload,
            port: _,
            service,
        } => format!(
            "gateway {tunnel} of {} ({}) CONNECT {authority} of {} ({}){}",
            names(expected),
            gateway.name,
            names(expected_inner),
            workload.name,
            service_suffix(&Some(service.clone()))
        ),
        Route::Unresolved(unresolved) => {
            let inner = format_route(unresolved.route());
            format!("at {} {inner}", unresolved.host())
        }
        Route::Rejected { reason, service } => {
            format!("refused{}: {reason}", service_suffix(service))
        }
    }
}

#[track_caller]
fn check(mesh: &Mesh, destination: &str, expected: &str) {
    check_from(mesh, &client(), destination, expected);
}

#[track_caller]
fn check_from(mesh: &Mesh, source: &Workload, destination: &str, expected: &str) {
    assert_eq!(
        format_route(&route_from(mesh, source, destination)),
        expected
    );
}

// Every outcome that Istio documents for ztunnel's outbound, in its order.

#[test]
fn an_unknown_destination_is_passed_through() {
    check(&Mesh::new([]), "192.0.2.1:443", "passthrough 192.0.2.1:443");
}

#[test]
fn plain_pod_is_reached_by_tcp_and_identified() {
    let mesh = Mesh::new([plain(pod("server", &["10.0.0.2"]))]);
    check(&mesh, "10.0.0.2:8080", "tcp 10.0.0.2:8080 (server)");
}

#[test]
fn a_mesh_pod_is_reached_by_a_tunnel_to_itself() {
    let expected = "hbone 10.0.0.2:15008 CONNECT 10.0.0.2:8080 of server (server)";
    check(&Mesh::new([server()]), "10.0.0.2:8080", expected);
}

#[test]
fn service_is_reached_at_an_endpoints_target_port() {
    let expected = "hbone 10.0.0.2:15008 CONNECT 10.0.0.2:8080 of server (server) for cart";
    check(
        &Mesh::new([server()]).with(cart()),
        "10.96.0.2:80",
        expected,
    );
    let expected = "tcp 10.0.0.2:8080 (server) for cart";
    check(
        &Mesh::new([plain(server())]).with(cart()),
        "10.96.0.2:80",
        expected,
    );
}

#[test]
fn a_service_with_a_waypoint_is_reached_through_it_untranslated() {
    let expected = "waypoint 10.0.0.8:15008 CONNECT 10.96.0.2:80 of wp (wp) for cart";
    for waypoint in [
        at_host(WAYPOINT),
        at_address("10.96.0.8"),
        at_address("10.0.0.8"),
    ] {
        let cart = Service { waypoint, ..cart() };
        let mesh = Mesh::new([server()]).with(cart).with_waypoint();
        check(&mesh, "10.96.0.2:80", expected);
    }
}

#[test]
fn pod_addressed_directly_is_reached_through_its_waypoint() {
    let waypoint = at_host(WAYPOINT);
    let mesh = Mesh::new([server().with_template(|t| t.waypoint = waypoint)]).with_waypoint();
    let expected = "waypoint 10.0.0.8:15008 CONNECT 10.0.0.2:8080 of wp (wp)";
    check(&mesh, "10.0.0.2:8080", expected);
}

#[test]
fn a_private_waypoint_gets_only_the_calls_of_its_workloads_namespace() {
    let declared = server().with_template(|t| {
        t.waypoint = at_host(WAYPOINT);
        t.private_waypoint = true;
    });
    let mesh = Mesh::new([declared]).with_waypoint();
    let expected = "waypoint 10.0.0.8:15008 CONNECT 10.0.0.2:8080 of wp (wp)";
    check(&mesh, "10.0.0.2:8080", expected);

    let other = client().with_template(|t| t.namespace = "bank".into());
    let expected = "refused: c1//Pod/shop/server claims the address for its waypoint, but its namespace is not in egress.serviceEntryNamespaces";
    check_from(&mesh, &other, "10.0.0.2:8080", expected);
}

#[test]
fn a_waypoint_that_would_not_apply_the_clients_tls_gets_no_call() {
    let required = mesh::service::RequiredTls {
        namespace: "shop".into(),
        ports: vec![80],
        rule: "DestinationRule shop/tls".into(),
        unapplied_ports: vec![80],
    };
    let service = Service {
        waypoint: at_host(WAYPOINT),
        required_tls: [required].into(),
        ..cart()
    };
    let mesh = Mesh::new([server()]).with(service).with_waypoint();
    let expected = "refused for cart: DestinationRule shop/tls asks for TLS to shop/cart.shop.svc.cluster.local, \
                    but its waypoint does not apply that rule: move it to the service's namespace";
    check(&mesh, "10.96.0.2:80", expected);
}

#[test]
fn service_never_uses_the_waypoint_of_its_endpoint() {
    let waypoint = at_host(WAYPOINT);
    let mesh = Mesh::new([server().with_template(|t| t.waypoint = waypoint)])
        .with(cart())
        .with_waypoint();
    let expected = "hbone 10.0.0.2:15008 CONNECT 10.0.0.2:8080 of server (server) for cart";
    check(&mesh, "10.96.0.2:80", expected);
}

#[test]
fn the_waypoint_itself_goes_straight_to_the_pod() {
    let expected = "hbone 10.0.0.2:15008 CONNECT 10.0.0.2:8080 of server (server)";
    for reference in [
        at_host(WAYPOINT),
        at_address("10.96.0.8"),
        at_address("10.0.0.8"),
    ] {
        let mesh = Mesh::new([server().with_template(|t| t.waypoint = reference)]).with_waypoint();
        check_from(&mesh, &waypoint(), "10.0.0.2:8080", expected);
    }
    let reference = at_address("10.0.0.8");
    let mesh = Mesh::new([server().with_template(|t| t.waypoint = reference)]).with_waypoint();
    let other = client().with_template(|t| t.identity = identity("wp"));
    let through = "waypoint 10.0.0.8:15008 CONNECT 10.0.0.2:8080 of wp (wp)";
    check_from(&mesh, &other, "10.0.0.2:8080", through);
}

#[test]
fn the_waypoint_of_the_source_does_not_matter() {
    let source = client().with_template(|t| t.waypoint = at_host(WAYPOINT));
    let mesh = Mesh::new([server()]).with_waypoint();
    let expected = "hbone 10.0.0.2:15008 CONNECT 10.0.0.2:8080 of server (server)";
    check_from(&mesh, &source, "10.0.0.2:8080", expected);
}

#[test]
fn service_without_a_usable_endpoint_is_rejected() {
    let refused =
        "refused for cart: service shop/cart.shop.svc.cluster.local cannot take the connection:";
    let unhealthy = Workload {
        status: HealthStatus::Unhealthy,
        ..server()
    };
    let check =
        |mesh: &Mesh, to: &str, reason: &str| check(mesh, to, &format!("{refused} {reason}"));
    check(
        &Mesh::new([]).with(cart()),
        "10.96.0.2:80",
        "no workload backs it",
    );
    check(
        &Mesh::new([unhealthy]).with(cart()),
        "10.96.0.2:80",
        "none of its 1 endpoints is ready",
    );
    check(
        &Mesh::new([server()]).with(cart()),
        "10.96.0.2:81",
        "it has no endpoint for port 81",
    );
    let mut strict = cart();
    strict.load_balancer.mode = Mode::Strict;
    strict.load_balancer.routing_preferences = vec![mesh::service::Scope::Node];
    let far = Workload {
        node: "far".into(),
        ..server()
    };
    let reason = "none of its endpoints is in the required locality";
    check(&Mesh::new([far]).with(strict), "10.96.0.2:80", reason);
}

fn passthrough_service() -> Service {
    let mut cart = cart();
    cart.load_balancer.mode = Mode::Passthrough;
    cart
}

#[test]
fn passthrough_service_uses_its_waypoint_or_the_original_destination() {
    let mesh = Mesh::new([server()]).with(passthrough_service());
    check(&mesh, "10.96.0.2:80", "passthrough 10.96.0.2:80");
    let waypoint = at_host(WAYPOINT);
    let cart = Service {
        waypoint,
        ..passthrough_service()
    };
    let mesh = Mesh::new([server()]).with(cart).with_waypoint();
    let expected = "waypoint 10.0.0.8:15008 CONNECT 10.96.0.2:80 of wp (wp) for cart";
    check(&mesh, "10.96.0.2:80", expected);
}

#[test]
fn an_ipv6_request_reaches_a_waypoint_named_by_ipv4() {
    let waypoint = at_address("10.0.0.8");
    let server = pod("server", &["fd00::2"]);
    let mesh = Mesh::new([server.with_template(|t| t.waypoint = waypoint)]).with_waypoint();
    let expected = "waypoint 10.0.0.8:15008 CONNECT [fd00::2]:80 of wp (wp)";
    check(&mesh, "[fd00::2]:80", expected);
}

#[test]
fn host_network_pod_is_passthrough_by_address_but_usable_as_an_endpoint() {
    let host = Workload {
        network_mode: NetworkMode::HostNetwork,
        ..plain(server())
    };
    let mesh = Mesh::new([host]).with(cart());
    check(&mesh, "10.0.0.2:8080", "passthrough 10.0.0.2:8080");
    check(&mesh, "10.96.0.2:80", "tcp 10.0.0.2:8080 (server) for cart");
}

// Cases beyond that list.

#[test]
fn unknown_or_unavailable_waypoint_is_never_bypassed() {
    let with = |waypoint| Mesh::new([server()]).with(Service { waypoint, ..cart() });
    let unknown = with(at_host(WAYPOINT));
    let expected = "refused for cart: waypoint shop/wp.shop.svc.cluster.local is unknown";
    check(&unknown, "10.96.0.2:80", expected);
    let unknown = with(at_address("10.0.0.77"));
    check(
        &unknown,
        "10.96.0.2:80",
        "refused for cart: waypoint /10.0.0.77 is unknown",
    );
    let empty = with(at_host(WAYPOINT)).with(service(WAYPOINT, "10.96.0.8", &[(15008, 15008)]));
    check(
        &empty,
        "10.96.0.2:80",
        "refused for cart: waypoint shop/wp.shop.svc.cluster.local cannot take the connection: no workload backs it",
    );
    let mesh = Mesh::new([server().with_template(|t| t.waypoint = at_host(WAYPOINT))]);
    let expected = "refused: waypoint shop/wp.shop.svc.cluster.local is unknown";
    check(&mesh, "10.0.0.2:8080", expected);
}

#[test]
fn a_waypoint_may_be_a_workload_with_a_host_name() {
    let hostname = "wp.example.com".into();
    let standalone = pod("lone", &["10.0.0.7"]).with_template(|t| t.hostname = hostname);
    let waypoint = at_host("wp.example.com");
    let mesh = Mesh::new([server(), standalone]).with(Service { waypoint, ..cart() });
    let expected = "waypoint 10.0.0.7:15008 CONNECT 10.96.0.2:80 of lone (lone) for cart";
    check(&mesh, "10.96.0.2:80", expected);
}

#[test]
fn application_tunnel_allows_a_waypoint_port_that_the_service_lacks() {
    let tunnel = mesh::workload::ApplicationTunnel {
        protocol: mesh::workload::ApplicationProtocol::Proxy,
        port: Some(15088),
    };
    let sandwiched = waypoint().with_template(|t| t.application_tunnel = Some(tunnel));
    let sandwiched = sandwiched.with_template(|t| t.services = [].into());
    let sandwiched = endpoint_of(sandwiched, WAYPOINT, &[]);
    let waypoint = at_host(WAYPOINT);
    let mesh = Mesh::new([server(), sandwiched])
        .with(Service { waypoint, ..cart() })
        .with(service(WAYPOINT, "10.96.0.8", &[(80, 80)]));
    let expected = "waypoint 10.0.0.8:15008 CONNECT 10.96.0.2:80 of wp (wp) for cart";
    check(&mesh, "10.96.0.2:80", expected);
}

/// The cart service with a default waypoint and the given weighted waypoints.
fn with_weighted_waypoints(weighted: &[(Option<Arc<GatewayAddress>>, u32)]) -> Service {
    let weighted = weighted.iter().cloned().map(|(destination, weight)| {
        let destination = destination.unwrap();
        mesh::service::WeightedWaypoint {
            destination: Arc::unwrap_or_clone(destination),
            weight,
        }
    });
    Service {
        weighted_waypoints: weighted.collect(),
        waypoint: at_host(WAYPOINT),
        ..cart()
    }
}

#[test]
fn weighted_waypoint_is_picked_per_connection() {
    let other = pod("other", &["10.0.0.9"]);
    let weighted =
        with_weighted_waypoints(&[(at_host(WAYPOINT), 75), (at_address("10.0.0.9"), 25)]);
    let mesh = Mesh::new([server(), other]).with(weighted).with_waypoint();
    let mut rng = StdRng::seed_from_u64(5);
    let client = client();
    let input = RouteInput {
        source: &client,
        source_ip: client.addresses[0],
        destination: "10.96.0.2:80".parse().unwrap(),
        network: "",
        proxy_ports: PROXY_PORTS,
        pick_context: empty_pick_context(),
    };
    let picked = (0..1000).filter(|_| {
        let line = format_route(&route(&mesh.0, input, &mut rng));
        let own = "waypoint 10.0.0.8:15008 CONNECT 10.96.0.2:80 of wp (wp) for cart";
        let other = "waypoint 10.0.0.9:15008 CONNECT 10.96.0.2:80 of other (other) for cart";
        assert!(line == own || line == other, "{line}");
        line == other
    });
    let picked = picked.count();
    assert!((200..300).contains(&picked), "{picked} of 1000");
}

#[test]
fn zero_weight_waypoints_are_never_picked() {
    let expected = "waypoint 10.0.0.8:15008 CONNECT 10.96.0.2:80 of wp (wp) for cart";
    for weighted in [
        vec![(at_host("other"), 0)],
        vec![(at_host("other"), 0), (at_host(WAYPOINT), 1)],
    ] {
        let mesh = Mesh::new([server()])
            .with(with_weighted_waypoints(&weighted))
            .with_waypoint();
        check(&mesh, "10.96.0.2:80", expected);
    }
}

#[test]
fn unknown_weighted_waypoint_does_not_fall_back_to_the_default() {
    let mesh = Mesh::new([server()])
        .with(with_weighted_waypoints(&[(at_host("other"), 1)]))
        .with_waypoint();
    let expected = "refused for cart: waypoint shop/other is unknown";
    check(&mesh, "10.96.0.2:80", expected);
}

/// Checks a route to a host name, both when the name resolves and when it does not.
#[track_caller]
fn check_named(mesh: &Mesh, destination: &str, host: &str, resolved: &str, unresolvable: &str) {
    let named = || match route_from(mesh, &client(), destination) {
        Route::Unresolved(unresolved) => unresolved,
        other => panic!("{other:?} is not an unresolved route"),
    };
    assert_eq!(&**named().host(), host);
    assert_eq!(format_route(&named().with_ip(ip("192.0.2.9"))), resolved);
    assert_eq!(
        format_route(&named().reject(HostError::NoAddress)),
        unresolvable
    );
}

#[test]
fn hostname_endpoint_is_resolved_or_rejected() {
    let hostname = "db.example.com".into();
    let named = endpoint_of(pod("db", &[]), SERVICE, &[(80, 8080)])
        .with_template(|t| t.hostname = hostname);
    let refused =
        "refused for cart: workload c1//Pod/shop/db is at db.example.com, but it has no address";
    let tunnelled = "hbone 192.0.2.9:15008 CONNECT 192.0.2.9:8080 of db (db) for cart";
    let mesh = Mesh::new([named.clone()]).with(cart());
    check_named(&mesh, "10.96.0.2:80", "db.example.com", tunnelled, refused);
    let mesh = Mesh::new([plain(named)]).with(cart());
    let direct = "tcp 192.0.2.9:8080 (db) for cart";
    check_named(&mesh, "10.96.0.2:80", "db.example.com", direct, refused);
}

#[test]
fn hostname_waypoint_is_resolved_or_rejected() {
    let hostname = "wp.example.com".into();
    let standalone = pod("lone", &[]).with_template(|t| t.hostname = hostname);
    let waypoint = at_host("wp.example.com");
    let mesh = Mesh::new([server(), standalone]).with(Service { waypoint, ..cart() });
    check_named(
        &mesh,
        "10.96.0.2:80",
        "wp.example.com",
        "waypoint 192.0.2.9:15008 CONNECT 10.96.0.2:80 of lone (lone) for cart",
        "refused for cart: workload c1//Pod/shop/lone is at wp.example.com, but it has no address",
    );
}

#[test]
fn service_sans_are_also_accepted() {
    let subject_alt_names = vec![identity("extra"), identity("server")];
    let mesh = Mesh::new([server()]).with(Service {
        subject_alt_names,
        ..cart()
    });
    let expected = "hbone 10.0.0.2:15008 CONNECT 10.0.0.2:8080 of server+extra (server) for cart";
    check(&mesh, "10.96.0.2:80", expected);
}

#[test]
fn service_not_visible_to_the_client_is_passed_through() {
    let visibility = mesh::service::Visibility::Namespace;
    let mesh = Mesh::new([server()]).with(Service {
        visibility,
        ..cart()
    });
    let other_client = client().with_template(|t| t.namespace = "other".into());
    check_from(
        &mesh,
        &other_client,
        "10.96.0.2:80",
        "passthrough 10.96.0.2:80",
    );
}

#[test]
fn proxy_ports_are_rejected_only_on_the_pods_own_addresses() {
    let mesh = Mesh::new([server()]);
    for port in [15001, 15006, 15008] {
        for own in [
            "10.0.0.1",
            "127.0.0.1",
            "[::1]",
            "[fd00::1]",
            "0.0.0.0",
            "[::ffff:10.0.0.1]",
        ] {
            let route = route_from(&mesh, &client(), &format!("{own}:{port}"));
            let Route::Rejected {
                reason: RouteError::Loop(_),
                ..
            } = route
            else {
                panic!("{own}:{port} became {route:?}");
            };
        }
        let other = format!("10.0.0.2:{port}");
        let expected = format!("hbone 10.0.0.2:15008 CONNECT {other} of server (server)");
        check(&mesh, &other, &expected);
    }
    check(
        &mesh,
        "10.0.0.1:8080",
        "hbone 10.0.0.1:15008 CONNECT 10.0.0.1:8080 of client (client)",
    );
}

#[test]
fn ipv4_mapped_destination_is_routed_as_ipv4() {
    let expected = "hbone 10.0.0.2:15008 CONNECT 10.0.0.2:8080 of server (server)";
    check(&Mesh::new([server()]), "[::ffff:10.0.0.2]:8080", expected);
}
