// SPDX-License-Identifier: Apache-2.0

use super::*;
use crate::route::udp::UdpInput;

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

#[test]
fn a_destination_is_gone_once_its_pod_has_left_the_mesh_and_is_not_ready() {
    let opted_out = server("a", "10.0.0.2").with_template(|t| t.udp_tunnel = false);
    let unready = |pod| Workload {
        status: HealthStatus::Unhealthy,
        ..pod
    };
    for (pod, expected) in [
        (opted_out.clone(), [false, false]),
        (plain(opted_out.clone()), [false, false]),
        (unready(opted_out.clone()), [false, true]),
        (unready(plain(opted_out)), [true, true]),
    ] {
        let mesh = Mesh::new([pod]).with(service(SERVICE, "10.96.0.1", &[(53, 5353)]));
        let is_gone = ["10.0.0.2:5353", "10.96.0.1:53"].map(|destination| {
            let input = UdpInput {
                source: &client(),
                client: "10.0.0.1:4000".parse().unwrap(),
                destination: destination.parse().unwrap(),
                endpoint: None,
            };
            input.is_gone(&mesh.0, &input.route(&mesh.0).unwrap(), |_| true)
        });
        assert_eq!(is_gone, expected);
    }
}

#[test]
fn a_service_is_gone_while_its_slice_lists_a_deleted_pod_and_no_live_one() {
    let listed = |address: &str| Workload {
        uid: format!("c1/discovery.k8s.io/EndpointSlice/shop/cart/{address}").into(),
        ..endpoint_of(plain(pod("listed", &[address])), SERVICE, &[(53, 5353)])
    };
    let mesh = Mesh::new(["10.0.0.2", "10.0.0.3"].map(listed)).with(service(
        SERVICE,
        "10.96.0.1",
        &[(53, 5353)],
    ));
    let input = UdpInput {
        source: &client(),
        client: "10.0.0.1:4000".parse().unwrap(),
        destination: "10.96.0.1:53".parse().unwrap(),
        endpoint: None,
    };
    let route = input.route(&mesh.0).unwrap();

    for (tunnelled, expected) in [("10.0.0.3", true), ("10.0.0.4", false)] {
        assert_eq!(
            input.is_gone(&mesh.0, &route, |address| address.ip() == ip(tunnelled)),
            expected
        );
    }
}
