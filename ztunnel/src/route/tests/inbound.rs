// SPDX-License-Identifier: Apache-2.0

use mesh::workload::{ApplicationProtocol, ApplicationTunnel};

use super::*;

fn authority(text: &str) -> Authority {
    text.parse().unwrap()
}

/// Whether a pod accepts this authority on a tunnel to its first address.
fn accepts(mesh: &Mesh, local: &Workload, requested: &str) -> bool {
    let local_ip = local.addresses[0];
    let accepted = check_destination(&mesh.0, local, local_ip, "", &authority(requested));
    if let Err(error) = &accepted {
        assert_eq!(error.status(), 400);
    }
    accepted.is_ok()
}

#[test]
fn a_pod_accepts_its_own_address_and_no_other() {
    let mesh = Mesh::new([server()]).with(cart());
    assert!(accepts(&mesh, &server(), "10.0.0.2:8080"));
    assert!(!accepts(&mesh, &server(), "10.0.0.1:8080"));
    assert!(!accepts(&mesh, &server(), "10.96.0.2:80"));
    assert!(!accepts(&mesh, &server(), "192.0.2.1:80"));
}

#[test]
fn hostname_authority_is_validated_later_by_next_hop() {
    assert!(accepts(
        &Mesh::new([]),
        &server(),
        "cart.shop.svc.cluster.local:80"
    ));
}

#[test]
fn tunnel_through_an_east_west_gateway_reaches_only_an_exposed_service() {
    const HOST: &str = "cart.shop.svc.cluster.local:80";
    let gateway = || pod("gateway", &["10.0.0.9"]).with_template(|t| t.east_west_gateway = true);
    let allows = |service: &Service, local: &Workload, from: &str, requested: &str| {
        let pods = [server(), client(), gateway()];
        let mesh = Mesh::new(pods).with(service.clone()).with_waypoint();
        let addresses = (ip(from), local.addresses[0]);
        let checked = check_exposed(
            &mesh.0,
            local,
            "",
            addresses,
            &client().identity,
            &authority(requested),
        );
        checked
            .map_err(|error| assert_eq!(error.status(), 404))
            .is_ok()
    };
    let exposed = Service {
        exposed: true,
        ..cart()
    };
    assert!(allows(&exposed, &server(), "10.0.0.9", HOST));
    assert!(!allows(&cart(), &server(), "10.0.0.9", HOST));
    assert!(!allows(&exposed, &server(), "10.0.0.9", "10.0.0.2:9090"));
    assert!(
        !allows(&exposed, &client(), "10.0.0.9", HOST),
        "no endpoint"
    );
    let with_waypoint = Service {
        waypoint: at_host(WAYPOINT),
        ..exposed
    };
    assert!(!allows(&with_waypoint, &server(), "10.0.0.9", HOST));
    assert!(allows(&with_waypoint, &waypoint(), "10.0.0.9", HOST));
    let trusting = |peer: Workload| Service {
        cluster_waypoints: Some(Box::new(mesh::cluster_waypoints::ClusterWaypoints {
            trusted: vec![peer.identity.clone()],
            admits_ingress: true,
            ..Default::default()
        })),
        ..with_waypoint.clone()
    };
    assert!(allows(&trusting(client()), &server(), "10.0.0.9", HOST));
    assert!(!allows(&trusting(waypoint()), &server(), "10.0.0.9", HOST));

    for ingress_use_waypoint in [false, true] {
        let headless = Service {
            vips: Vec::new(),
            ingress_use_waypoint,
            ..with_waypoint.clone()
        };
        assert_eq!(
            allows(&headless, &server(), "10.0.0.9", HOST),
            !ingress_use_waypoint
        );
    }

    // Other senders are not restricted.
    assert!(allows(&cart(), &server(), "10.0.0.1", "10.0.0.2:9090"));
}

#[test]
fn waypoint_accepts_its_attached_pods_and_services() {
    for reference in [
        at_host(WAYPOINT),
        at_address("10.96.0.8"),
        at_address("10.0.0.8"),
    ] {
        let attached_pod = server().with_template(|t| t.waypoint = reference.clone());
        let attached_service = Service {
            waypoint: reference,
            ..cart()
        };
        let other = pod("other", &["10.0.0.3"]);
        let mesh = Mesh::new([attached_pod, other])
            .with(attached_service)
            .with_waypoint();
        assert!(accepts(&mesh, &waypoint(), "10.0.0.2:8080"));
        assert!(accepts(&mesh, &waypoint(), "10.96.0.2:80"));
        assert!(!accepts(&mesh, &waypoint(), "10.0.0.3:8080"));
        assert!(
            !accepts(&mesh, &client(), "10.96.0.2:80"),
            "another pod is not the waypoint"
        );
    }
}

#[test]
fn only_the_pods_own_waypoint_may_act_on_behalf_of_clients() {
    let reference = || at_host(WAYPOINT);
    let bound_pod = server().with_template(|t| t.waypoint = reference());
    let bound_service = Service {
        waypoint: reference(),
        ..cart()
    };
    let plain = |service: Service| Mesh::new([server()]).with(service).with_waypoint();
    let trusted = |mesh: &Mesh, local: &Workload, peer: &str, from: &str| {
        is_trusted_waypoint(&mesh.0, local, "", (&identity(peer), ip(from)))
    };
    let by_service = plain(bound_service);
    assert!(trusted(&by_service, &server(), "wp", "10.0.0.8"));
    assert!(trusted(&by_service, &server(), "wp", "::ffff:10.0.0.8"));
    // Another address of the same identity, another identity at its address, and another pod.
    assert!(!trusted(&by_service, &server(), "wp", "10.0.0.9"));
    assert!(!trusted(&by_service, &server(), "client", "10.0.0.8"));
    assert!(!trusted(&by_service, &server(), "client", "10.0.0.1"));
    // A waypoint, but not this pod's.
    let unbound = plain(cart());
    assert!(!trusted(&unbound, &server(), "wp", "10.0.0.8"));
    assert!(trusted(&unbound, &bound_pod, "wp", "10.0.0.8"));
    let unknown = Mesh::new([bound_pod.clone()]).with(cart());
    assert!(!trusted(&unknown, &bound_pod, "wp", "10.0.0.8"));
    for reference in [at_address("10.96.0.8"), at_address("10.0.0.8")] {
        let bound_pod = server().with_template(|t| t.waypoint = reference);
        assert!(trusted(&unbound, &bound_pod, "wp", "10.0.0.8"));
    }
    let other = server().with_template(|t| t.waypoint = at_address("10.0.0.9"));
    assert!(!trusted(&unbound, &other, "wp", "10.0.0.8"));
}

#[test]
fn weighted_waypoint_accepts_a_service_unless_its_weight_is_zero() {
    let other = pod("other", &["10.0.0.9"]);
    let with = |weight| {
        let weighted = with_weighted_waypoints(&[(at_address("10.0.0.9"), weight)]);
        Mesh::new([server(), other.clone()])
            .with(weighted)
            .with_waypoint()
    };
    assert!(accepts(&with(1), &other, "10.96.0.2:80"));
    assert!(accepts(&with(1), &waypoint(), "10.96.0.2:80"));
    assert!(!accepts(&with(0), &other, "10.96.0.2:80"));
}

#[test]
fn application_tunnel_accepts_any_authority() {
    let application_tunnel = Some(ApplicationTunnel {
        protocol: ApplicationProtocol::None,
        port: None,
    });
    let local = server().with_template(|t| t.application_tunnel = application_tunnel);
    assert!(accepts(&Mesh::new([]), &local, "192.0.2.1:80"));
}

/// The next hop of a connection to the server, as text.
#[track_caller]
fn check_hop(local: &Workload, requested: &str, expected: &str) {
    let mesh = Mesh::new([local.clone()]).with(cart());
    let hop = next_hop(
        &mesh.0,
        local,
        ip("10.0.0.2"),
        "",
        PROXY_PORTS,
        &authority(requested),
    );
    let line = match hop {
        Ok(hop) => {
            let services: Vec<_> = hop
                .services
                .iter()
                .map(|s| s.hostname.to_string())
                .collect();
            format!("{} {}", hop.destination, services.join(","))
        }
        Err(error) => {
            assert_eq!(error.status(), 503);
            error.to_string()
        }
    };
    assert_eq!(line, expected);
}

#[test]
fn next_hop_is_the_pod_on_the_requested_port() {
    check_hop(
        &server(),
        "10.0.0.2:9000",
        "10.0.0.2:9000 cart.shop.svc.cluster.local",
    );
    check_hop(&client(), "10.0.0.2:9000", "10.0.0.2:9000 ");
}

#[test]
fn hostname_authority_maps_to_the_target_port() {
    check_hop(
        &server(),
        "cart.shop.svc.cluster.local:80",
        "10.0.0.2:8080 cart.shop.svc.cluster.local",
    );
    check_hop(
        &server(),
        "cart.shop.svc.cluster.local:81",
        "service \"cart.shop.svc.cluster.local\" has no port 81 here",
    );
    check_hop(
        &server(),
        "unknown.example.com:80",
        "no service \"unknown.example.com\" is known here",
    );
}

#[test]
fn proxy_ports_are_rejected_as_next_hop() {
    for port in [15001, 15006, 15008] {
        let expected = format!("port {port} is a port of this pod's own proxy");
        check_hop(&server(), &format!("10.0.0.2:{port}"), &expected);
    }
    let free = "10.0.0.2:15080 cart.shop.svc.cluster.local";
    check_hop(&server(), "10.0.0.2:15080", free);
}

#[test]
fn socks5_port_is_reserved_only_when_enabled() {
    let mesh = Mesh::new([server()]);
    // Both when requested directly and when it is the application tunnel's port.
    let moved = tunnelled(ApplicationProtocol::None, Some(15080));
    for (local, requested) in [(server(), "10.0.0.2:15080"), (moved, "10.0.0.2:80")] {
        let hop = |socks5| {
            let proxy_ports = ProxyPorts::new(socks5);
            let local_ip = ip("10.0.0.2");
            next_hop(
                &mesh.0,
                &local,
                local_ip,
                "",
                proxy_ports,
                &authority(requested),
            )
        };
        assert_eq!(hop(Socks5::On), Err(InboundRouteError::Loop(15080)));
        assert_eq!(hop(Socks5::Off).unwrap().destination.port(), 15080);
    }
}

fn tunnelled(protocol: ApplicationProtocol, port: Option<u16>) -> Workload {
    server().with_template(|t| t.application_tunnel = Some(ApplicationTunnel { protocol, port }))
}

#[test]
fn application_tunnel_overrides_the_port() {
    for protocol in [ApplicationProtocol::None, ApplicationProtocol::Proxy] {
        let moved = "10.0.0.2:15088 cart.shop.svc.cluster.local";
        let local = tunnelled(protocol, Some(15088));
        check_hop(&local, "10.0.0.2:80", moved);
        check_hop(&local, "cart.shop.svc.cluster.local:80", moved);
        let own = "10.0.0.2:8080 cart.shop.svc.cluster.local";
        let local = tunnelled(protocol, None);
        check_hop(&local, "cart.shop.svc.cluster.local:80", own);
        let local = tunnelled(protocol, Some(15008));
        let loop_error = "port 15008 is a port of this pod's own proxy";
        check_hop(&local, "10.0.0.2:80", loop_error);
    }
}

/// Checks the PROXY protocol fields that a waypoint application receives.
#[track_caller]
fn check_proxy_info(services: &[Service], requested: &str, expected: &str) {
    let local = tunnelled(ApplicationProtocol::Proxy, Some(15088));
    let mut mesh = Mesh::new([local.clone()]);
    for service in services {
        mesh = mesh.with(service.clone());
    }
    let hop = next_hop(
        &mesh.0,
        &local,
        ip("10.0.0.2"),
        "here",
        PROXY_PORTS,
        &authority(requested),
    );
    let line = match hop.map(|hop| hop.proxy_info) {
        Ok(Some(info)) => {
            let service = info.service.as_deref().unwrap_or("none");
            format!("{} for {service}", info.destination)
        }
        Ok(None) => "nothing".into(),
        Err(error) => {
            assert_eq!(error.status(), 503);
            error.to_string()
        }
    };
    assert_eq!(line, expected);
}

fn with_vips(vips: &[(&str, &str)]) -> Service {
    let vips = vips.iter().map(|(network, address)| NetworkAddress {
        network: (*network).into(),
        address: ip(address),
    });
    Service {
        vips: vips.collect(),
        ..cart()
    }
}

#[test]
fn proxy_header_has_the_requested_address_and_its_service() {
    let cart = with_vips(&[("here", "10.96.0.2")]);
    let services = std::slice::from_ref(&cart);
    check_proxy_info(
        services,
        "10.96.0.2:80",
        "10.96.0.2:80 for cart.shop.svc.cluster.local",
    );
    check_proxy_info(services, "[fd00::9]:81", "[fd00::9]:81 for none");
    let remote = with_vips(&[("elsewhere", "10.96.0.2")]);
    check_proxy_info(&[remote], "10.96.0.2:80", "10.96.0.2:80 for none");
}

#[test]
fn proxy_header_for_a_hostname_prefers_local_network_then_ipv4() {
    let all = [
        ("elsewhere", "fd96::3"),
        ("elsewhere", "10.96.0.3"),
        ("here", "fd96::2"),
        ("here", "10.96.0.2"),
    ];
    let expected = ["10.96.0.2", "[fd96::2]", "10.96.0.3", "[fd96::3]"];
    for (left, first) in (1..=4).rev().zip(expected) {
        check_proxy_info(
            &[with_vips(&all[..left])],
            "cart.shop.svc.cluster.local:80",
            &format!("{first}:80 for cart.shop.svc.cluster.local"),
        );
    }
}

#[test]
fn hostname_without_a_vip_is_rejected_for_an_application_tunnel() {
    check_proxy_info(
        &[with_vips(&[])],
        "cart.shop.svc.cluster.local:80",
        "service \"cart.shop.svc.cluster.local\" has no address, which the workload's application tunnel needs",
    );
    // For compatibility with other implementations, this applies to any application tunnel.
    let mesh = Mesh::new([server()]).with(with_vips(&[]));
    let requested = authority("cart.shop.svc.cluster.local:80");
    let local = tunnelled(ApplicationProtocol::None, None);
    let result = next_hop(
        &mesh.0,
        &local,
        ip("10.0.0.2"),
        "here",
        PROXY_PORTS,
        &requested,
    );
    assert!(
        matches!(result, Err(InboundRouteError::NoVip(_))),
        "{result:?}"
    );
    assert!(
        next_hop(
            &mesh.0,
            &server(),
            ip("10.0.0.2"),
            "here",
            PROXY_PORTS,
            &requested
        )
        .is_ok()
    );
}

#[test]
fn no_proxy_header_without_the_proxy_protocol() {
    let mesh = Mesh::new([]).with(cart());
    for local in [server(), tunnelled(ApplicationProtocol::None, Some(15088))] {
        let requested = authority("10.96.0.2:80");
        let hop = next_hop(&mesh.0, &local, ip("10.0.0.2"), "", PROXY_PORTS, &requested).unwrap();
        assert_eq!(hop.proxy_info, None);
    }
}

#[test]
fn destination_service_is_the_named_one_or_the_first_with_the_port() {
    let pay = service(
        "pay.shop.svc.cluster.local",
        "10.96.0.3",
        &[(80, 0), (443, 8443)],
    );
    let local = endpoint_of(server(), "pay.shop.svc.cluster.local", &[(80, 9090)]);
    let mesh = Mesh::new([local.clone()]).with(cart()).with(pay);
    let candidates = candidate_services(&mesh.0, &local);
    assert_eq!(candidates.len(), 2);
    let service_name = |port, named| {
        let service = destination_service(&candidates, &local, port, named)?;
        Some(service.hostname.split('.').next()?.to_owned())
    };
    assert_eq!(service_name(8080, None).as_deref(), Some("cart"));
    assert_eq!(
        service_name(9090, None).as_deref(),
        Some("pay"),
        "by the endpoint's own port map"
    );
    assert_eq!(service_name(8443, None).as_deref(), Some("pay"));
    assert_eq!(service_name(1, None), None);
    assert_eq!(
        service_name(8080, Some("pay.shop.svc.cluster.local")).as_deref(),
        Some("pay")
    );
    assert_eq!(
        service_name(8080, Some("foreign.example.com")).as_deref(),
        Some("cart")
    );
}
