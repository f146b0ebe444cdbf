// SPDX-License-Identifier: Apache-2.0
//! Tests that an endpoint chosen by the client stays within its ServiceEntry and outside the mesh.

use mesh::workload::TunnelProtocol;
use mesh::{GatewayAddress, GatewayDestination, NamespacedHostname, NetworkAddress};

use super::*;

fn workload(uid: &str) -> Workload {
    Workload::new(uid, "shop", "spiffe://td/ns/shop/sa/a".parse().unwrap())
}

fn with_waypoint(host: &str, ip: &str) -> Service {
    let mut service = Service::new("shop", host);
    service.vips = vec![NetworkAddress {
        network: "".into(),
        address: ip.parse().unwrap(),
    }];
    service.waypoint = Some(Arc::new(GatewayAddress {
        destination: GatewayDestination::Hostname(NamespacedHostname::new("shop", "wp")),
        hbone_mtls_port: 15008,
    }));
    service
}

#[test]
fn a_host_must_lie_under_the_wildcard_and_belong_to_no_other_waypoint() {
    let mut mesh = Store::new(None);
    mesh.upsert_service(with_waypoint("secret.lab.example", "192.0.2.1"));
    mesh.upsert_service(with_waypoint("*.inner.lab.example", "192.0.2.2"));
    let entry = with_waypoint("*.lab.example", "192.0.2.3");
    mesh.upsert_service(entry.clone());
    for (host, expected) in [
        (Some("a.lab.example"), Some("a.lab.example")),
        (Some("B.a.Lab.example."), Some("b.a.lab.example")),
        (Some("lab.example"), None),
        (Some(".lab.example"), None),
        (Some("alab.example"), None),
        (Some("*.lab.example"), None),
        (Some("a.lab.example.other.example"), None),
        (Some("192.0.2.9"), None),
        (Some("Secret.lab.example."), None),
        (Some("a.inner.lab.example"), None),
        (None, None),
    ] {
        let mut picked = PickedEndpoint {
            domain: None,
            workload: Arc::new(workload("wildcard")),
            port: 80,
            location: EndpointLocation::Hostname("*.lab.example".into(), 80),
            transport: UpstreamTransport::Plain,
            tls: None,
        };
        let target = ClientTarget {
            dialled: None,
            host,
        };
        let location = target
            .resolve_wildcard(&mesh, &entry, &mut picked)
            .map(|()| picked.location);
        assert_eq!(
            location.ok(),
            expected.map(|host| EndpointLocation::ClientHost(host.into(), 80)),
            "{host:?}"
        );
    }
}

#[test]
fn an_address_in_the_mesh_is_denied() {
    let mut mesh = Store::new(None);
    for (ip, protocol) in [
        ("192.0.2.10", TunnelProtocol::Hbone),
        ("192.0.2.11", TunnelProtocol::None),
    ] {
        mesh.upsert_workload(Workload {
            addresses: [ip.parse().unwrap()].into(),
            protocol,
            ..workload(&format!("c//Pod/shop/{ip}"))
        });
    }
    mesh.upsert_service(with_waypoint("secret.lab.example", "192.0.2.1"));
    let entry = with_waypoint("*.lab.example", "192.0.2.3");
    for (ip, is_allowed) in [
        ("192.0.2.99", true),
        ("192.0.2.10", false),
        ("::ffff:192.0.2.10", false),
        ("192.0.2.11", false),
        ("192.0.2.1", false),
    ] {
        let checked = check_address(&mesh, "", &entry, ip.parse().unwrap());
        assert_eq!(checked.is_ok(), is_allowed, "{ip}");
    }
}
