// SPDX-License-Identifier: Apache-2.0
//! Tests of route table selection by port and client namespace, and of resource validation.

use proto::waypoint::{Port as WirePort, RouteTable, Service as WireService};

use super::*;

fn service(ports: Vec<(u32, Vec<RouteTable>)>) -> Service {
    let port = |(number, tables)| WirePort {
        with_plugins: None,
        number,
        protocol: proto::waypoint::Protocol::Http1.into(),
        tables,
        traffic_policy: None,
    };
    let wire = WireService {
        plugins: Vec::new(),
        other_ports: None,
        any_upgrade: false,
        namespace: "mesh".into(),
        hostname: "echo-v1.mesh.svc.cluster.local".into(),
        ports: ports.into_iter().map(port).collect(),
        policies: Vec::new(),
        token_rules: Vec::new(),
        default_retry: None,
        backends: Vec::new(),
        telemetry: None,
    };
    Service::compile(&wire).unwrap()
}

fn routes_for(client_namespace: &str, rules: &[&str]) -> RouteTable {
    RouteTable {
        client_namespace: client_namespace.into(),
        http: vec![route("r", rules.iter().map(|text| rule(text)))],
        ..RouteTable::default()
    }
}

/// The outcome of a client's request; "-" is the service itself.
fn from(service: &Service, namespace: &str, port: u16) -> String {
    match service.port(port).unwrap().table(namespace) {
        None => "-".into(),
        Some(Table::Http(table)) => outcome(table, "/"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn consumer_routes_override_producer_routes() {
    let consumer = service(vec![(80, vec![routes_for("consumer", &["-> v1"])])]);
    assert_eq!(from(&consumer, "consumer", 80), "v1");
    assert_eq!(from(&consumer, "mesh", 80), "-");
    assert_eq!(from(&consumer, "", 80), "-");
    let both = service(vec![(
        80,
        vec![
            routes_for("", &["-> producer"]),
            routes_for("consumer", &["=/only -> v1"]),
        ],
    )]);
    assert_eq!(from(&both, "other", 80), "producer");
    assert_eq!(from(&both, "", 80), "producer");
    // Consumer and producer routes are not merged.
    assert_eq!(from(&both, "consumer", 80), "404");
}

#[test]
fn routes_apply_per_port() {
    let v1 = service(vec![(80, vec![routes_for("", &["-> v1"])]), (8080, vec![])]);
    assert_eq!(from(&v1, "any", 80), "v1");
    assert_eq!(from(&v1, "any", 8080), "-");
    assert!(v1.port(81).is_none());
}

#[test]
fn malformed_or_ambiguous_resources_are_rejected() {
    let error = |change: fn(&mut WireService)| {
        let port = WirePort {
            number: 80,
            tables: vec![routes_for("", &[]), routes_for("a", &[])],
            ..WirePort::default()
        };
        let mut wire = WireService {
            other_ports: None,
            any_upgrade: false,
            plugins: Vec::new(),
            namespace: "n".into(),
            hostname: "h".into(),
            ports: vec![port],
            policies: Vec::new(),
            token_rules: Vec::new(),
            default_retry: None,
            backends: Vec::new(),
            telemetry: None,
        };
        change(&mut wire);
        Service::compile(&wire).unwrap_err().to_string()
    };
    assert_eq!(error(|wire| wire.namespace.clear()), "namespace is empty");
    assert_eq!(error(|wire| wire.hostname.clear()), "hostname is empty");
    assert_eq!(
        error(|wire| wire.ports[0].number = 65_536),
        "ports: 65536 is not a port"
    );
    assert_eq!(
        error(|wire| wire.ports[0].number = 0),
        "ports: 0 is not a port"
    );
    assert_eq!(
        error(|wire| wire.ports.push(wire.ports[0].clone())),
        "ports: duplicate port 80"
    );
    assert_eq!(
        error(|wire| wire.ports[0].protocol = 99),
        "port 80: protocol 99 is not supported"
    );
    assert_eq!(
        error(|wire| wire.ports[0].tables[1].client_namespace.clear()),
        "port 80: two tables for clients of \"\""
    );
    let mixed = error(|wire| wire.ports[0].tables[0].tcp.push(Default::default()));
    assert_eq!(mixed, "port 80: a table mixes route kinds");
}

#[test]
fn a_block_for_proxies_without_plugins_is_replaced_by_the_real_tables() {
    let blocked = WirePort {
        number: 80,
        tables: vec![RouteTable::default()],
        ..WirePort::default()
    };
    for with_plugins in [None, Some(proto::waypoint::RouteTables::default())] {
        let is_blocked = with_plugins.is_none();
        let service = Service::compile(&WireService {
            namespace: "shop".into(),
            hostname: "app".into(),
            ports: vec![WirePort {
                with_plugins,
                ..blocked.clone()
            }],
            ..WireService::default()
        });
        let service = service.unwrap();
        assert_eq!(service.port(80).unwrap().table("").is_some(), is_blocked);
    }
}
