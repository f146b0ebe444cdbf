// SPDX-License-Identifier: Apache-2.0

use super::*;
use crate::route::udp::{UdpInput, external_entry};

fn server(name: &str, address: &str) -> Workload {
    endpoint_of(pod(name, &[address]), SERVICE, &[(53, 5353)])
        .with_template(|t| t.udp_tunnel = true)
}

/// Where a flow is tunnelled to, if it had this endpoint so far.
fn endpoint(mesh: &Mesh, destination: &str, so_far: Option<&str>) -> Option<String> {
    let input = UdpInput {
        source: &client(),
        client: "10.0.0.1:4000".parse().unwrap(),
        destination: destination.parse().unwrap(),
        endpoint: so_far.map(|address| address.parse().unwrap()),
        was_tunnelled: &|_| false,
    };
    let route = input.route(&mesh.0).unwrap();
    route.endpoint.map(|address| address.to_string())
}

#[test]
fn a_load_balancers_address_is_tunnelled_on_the_services_udp_ports() {
    let mut service = service(SERVICE, "10.96.0.1", &[(53, 5353), (54, 5454)]);
    service.balancer = Some(Box::new(mesh::service::Balancer {
        addresses: vec![ip("192.0.2.1")],
        tcp_ports: vec![54],
        udp_ports: vec![53],
    }));
    let mesh = Mesh::new([server("a", "10.0.0.2")]).with(service);

    assert_eq!(
        endpoint(&mesh, "192.0.2.1:53", None).unwrap(),
        "10.0.0.2:5353"
    );
    assert_eq!(endpoint(&mesh, "192.0.2.1:54", None), None);
}

#[test]
fn a_draining_endpoint_keeps_its_flows_but_gets_no_new_ones() {
    for (draining, expected) in [(true, "10.0.0.2:5353"), (false, "10.0.0.3:5353")] {
        let leaving = Workload {
            status: HealthStatus::Unhealthy,
            ..server("a", "10.0.0.2").with_template(|t| t.draining = draining)
        };
        let mesh = Mesh::new([leaving, server("b", "10.0.0.3")]).with(service(
            SERVICE,
            "10.96.0.1",
            &[(53, 5353)],
        ));

        assert_eq!(
            endpoint(&mesh, "10.96.0.1:53", Some("10.0.0.2:5353")).unwrap(),
            expected
        );
        assert_eq!(
            endpoint(&mesh, "10.96.0.1:53", None).unwrap(),
            "10.0.0.3:5353"
        );
    }
}

/// Where the plaintext goes, for a client that has tunnelled to `history`. `None` if it is refused.
fn plaintext_target(mesh: &Mesh, destination: &str, history: &[&str]) -> Option<String> {
    let input = UdpInput {
        source: &client(),
        client: "10.0.0.1:4000".parse().unwrap(),
        destination: destination.parse().unwrap(),
        endpoint: None,
        was_tunnelled: &|address| history.contains(&address.to_string().as_str()),
    };
    let route = input.route(&mesh.0).ok()?;
    assert_eq!(route.endpoint, None);
    Some(route.relay_to.unwrap_or(input.destination).to_string())
}

fn listed(address: &str) -> Workload {
    Workload {
        uid: format!("c1/discovery.k8s.io/EndpointSlice/shop/cart/{address}").into(),
        network_mode: NetworkMode::HostNetwork,
        ..endpoint_of(plain(pod("listed", &[address])), SERVICE, &[(53, 5353)])
    }
}

#[test]
fn a_pod_that_stops_taking_tunnels_gets_plaintext_only_if_it_is_ready() {
    for status in [HealthStatus::Healthy, HealthStatus::Unhealthy] {
        let mut service = service(SERVICE, "10.96.0.1", &[(53, 5353)]);
        service.load_balancer.health_policy = mesh::service::HealthPolicy::AllowAll;
        let mut mesh = Mesh::new([server("a", "10.0.0.2")]).with(service);
        let opted_out = server("a", "10.0.0.2").with_template(|t| t.udp_tunnel = false);
        mesh.0.upsert_workload(Workload {
            status,
            ..opted_out
        });

        for destination in ["10.0.0.2:5353", "10.96.0.1:53"] {
            let target = plaintext_target(&mesh, destination, &[]);
            assert_eq!(
                target.as_deref(),
                (status == HealthStatus::Healthy).then_some(destination)
            );
        }
    }
}

#[test]
fn a_slice_that_lists_a_deleted_pod_leads_only_to_its_other_endpoints() {
    let deleted = pod("a", &["10.0.0.2"]).with_template(|t| t.udp_tunnel = true);
    let mut mesh = Mesh::new([deleted.clone(), listed("10.0.0.2")]).with(service(
        SERVICE,
        "10.96.0.1",
        &[(53, 5353)],
    ));
    let target = |mesh: &Mesh| plaintext_target(mesh, "10.96.0.1:53", &[]);

    mesh.0.remove(&deleted.uid);
    assert_eq!(target(&mesh), None);
    mesh.0.remove(&listed("10.0.0.2").uid);
    mesh.0.upsert_workload(listed("10.0.0.2"));
    assert_eq!(target(&mesh), None, "after the slice is recreated");
    mesh.0.upsert_workload(listed("192.0.2.7"));
    assert_eq!(target(&mesh).unwrap(), "192.0.2.7:5353");
    mesh.0
        .upsert_workload(plain(pod("successor", &["10.0.0.2"])));
    assert_eq!(target(&mesh).unwrap(), "10.96.0.1:53");
}

#[test]
fn a_clients_history_covers_all_ports_of_a_pod_but_one_of_a_service() {
    let mesh = Mesh::new([listed("10.0.0.3")]);
    let history = ["10.0.0.2:0", "10.0.0.3:0", "192.0.2.1:53"];
    for (destination, is_refused) in [
        ("10.0.0.2:9", true),
        ("10.0.0.3:9", true),
        ("192.0.2.1:53", true),
        ("192.0.2.1:9", false),
    ] {
        assert_eq!(
            plaintext_target(&mesh, destination, &history).is_none(),
            is_refused,
            "{destination}"
        );
    }
}

#[test]
fn the_node_does_not_pick_for_a_client_that_has_lost_its_endpoint() {
    let outside = server("b", "10.0.0.3").with_template(|t| t.udp_tunnel = false);
    let mesh = Mesh::new([outside]).with(service(SERVICE, "10.96.0.1", &[(53, 5353)]));
    for (last_endpoint, expected) in [
        ("10.0.0.2:0", "10.0.0.3:5353"),
        ("10.0.0.3:0", "10.96.0.1:53"),
    ] {
        let target = plaintext_target(&mesh, "10.96.0.1:53", &["10.96.0.1:53", last_endpoint]);
        assert_eq!(target.unwrap(), expected);
    }
}

#[test]
fn an_address_that_the_control_plane_withdraws_gets_no_plaintext() {
    let current = service(SERVICE, "10.96.0.1", &[(53, 5353)]);
    let mut stale = current.clone();
    stale.withdrawn_addresses = [[10, 0, 0, 2].into()].into();
    let targets =
        |mesh: &Mesh| ["10.96.0.1:53", "10.0.0.2:5353"].map(|to| plaintext_target(mesh, to, &[]));

    let mut mesh = Mesh::new([listed("10.0.0.2")]).with(stale);
    assert_eq!(targets(&mesh), [None, None]);
    mesh.0.upsert_workload(listed("192.0.2.7"));
    assert_eq!(targets(&mesh), [Some("192.0.2.7:5353".into()), None]);
    mesh.0.upsert_service(current);
    assert_eq!(
        targets(&mesh),
        [Some("10.96.0.1:53".into()), Some("10.0.0.2:5353".into())]
    );
}

#[test]
fn only_an_allocated_address_of_outside_endpoints_leads_to_the_entrys_host() {
    const HOST: &str = "db.example.com";
    let selected = || endpoint_of(plain(pod("db", &["10.0.0.2"])), HOST, &[(53, 53)]);
    let outside = || Workload {
        uid: "c1/networking.istio.io/ServiceEntry/shop/db/192.0.2.7".into(),
        addresses: [ip("192.0.2.7")].into_iter().collect(),
        ..selected()
    };
    let pod_by_address = Workload {
        addresses: [ip("10.0.0.3")].into_iter().collect(),
        ..outside()
    };

    for (endpoints, address, expected) in [
        (vec![outside()], "240.240.0.1", true),
        (vec![outside()], "192.0.2.1", false),
        (vec![outside(), selected()], "240.240.0.1", false),
        (
            vec![pod_by_address, server("a", "10.0.0.3")],
            "240.240.0.1",
            false,
        ),
        (Vec::new(), "240.240.0.1", false),
    ] {
        let count = endpoints.len();
        let mesh = Mesh::new(endpoints).with(service(HOST, address, &[(53, 53)]));
        let found = external_entry(&mesh.0, &client(), (ip(address), 53).into());
        assert_eq!(found.is_some(), expected, "{count} endpoints at {address}");
    }
}
