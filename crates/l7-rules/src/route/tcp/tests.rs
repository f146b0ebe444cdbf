// SPDX-License-Identifier: Apache-2.0

use proto::waypoint::{TcpBackend, TcpRoute, TlsRoute};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::*;

/// Parses `v1` or `v1*70` (with a weight). Names that start with `invalid` become invalid backends.
fn backends(text: &str) -> Vec<TcpBackend> {
    let backend = |spec: &str| {
        let (name, weight) = spec.split_once('*').unwrap_or((spec, "1"));
        TcpBackend {
            weight: weight.parse().unwrap(),
            target: Some(match name.starts_with("invalid") {
                true => Target::Invalid(name.into()),
                false => Target::Destination(proto::waypoint::Destination {
                    hostname: name.into(),
                    port: 443,
                    ..Default::default()
                }),
            }),
        }
    };
    text.split_whitespace().map(backend).collect()
}

fn tls(name: &str, created: i64, hostnames: &[&str], backend: &str) -> TlsRoute {
    TlsRoute {
        namespace: "shop".into(),
        name: name.into(),
        created,
        hostnames: hostnames.iter().map(|name| (*name).into()).collect(),
        backends: backends(backend),
    }
}

/// The backend's name, or the error message.
fn describe(target: TcpTarget<'_>) -> String {
    match target {
        Ok(destination) => destination.hostname.to_string(),
        Err(reason) => reason.to_string(),
    }
}

#[test]
fn most_specific_sni_match_wins() {
    let table = TlsTable::compile(&[
        tls("whole", 9, &["a.example.com", "MiXed.example.com"], "whole"),
        tls("short", 1, &["*.com"], "short"),
        tls("long", 2, &["*.example.com"], "long"),
        tls("longer", 3, &["*.b.example.com"], "longer"),
    ]);
    let mut rng = StdRng::seed_from_u64(1);
    for (name, expected) in [
        (Some("a.example.com"), "whole"),
        (Some("A.Example.COM."), "whole"),
        (Some("mixed.example.com"), "whole"),
        (Some("x.example.com"), "long"),
        // A wildcard matches one or more labels.
        (Some("x.y.example.com"), "long"),
        (Some("x.b.example.com"), "longer"),
        (Some("b.example.com"), "long"),
        (Some("example.com"), "short"),
        (Some("com"), "no route matches"),
        (Some(".com"), "no route matches"),
        (Some("example.org"), "no route matches"),
        (Some(""), "no route matches"),
        (None, "no route matches"),
    ] {
        assert_eq!(
            describe(table.select(name, None, &mut rng)),
            expected,
            "{name:?}"
        );
    }
}

#[test]
fn a_route_for_any_name_takes_a_connection_without_one() {
    let table = TlsTable::compile(&[tls("a", 1, &["a"], "a"), tls("any", 2, &["*"], "any")]);
    assert_eq!(
        describe(table.select(None, None, &mut StdRng::seed_from_u64(1))),
        "any"
    );
}

#[test]
fn older_route_wins_for_the_same_hostname() {
    let mut rng = StdRng::seed_from_u64(1);
    for (first, second, expected) in [((2, "a"), (1, "b"), "b"), ((1, "b"), (1, "a"), "a")] {
        let routes = [first, second].map(|(created, name)| tls(name, created, &["x", "*.y"], name));
        let table = TlsTable::compile(&routes);
        assert_eq!(describe(table.select(Some("x"), None, &mut rng)), expected);
        assert_eq!(
            describe(table.select(Some("x.y"), None, &mut rng)),
            expected
        );
    }
}

#[test]
fn invalid_backends_reject_their_share() {
    let table = TcpTable::compile(&TcpRoute {
        backends: backends("v1*1 invalid*1 v2*0"),
        ..Default::default()
    });
    let mut rng = StdRng::seed_from_u64(1);
    let mut to_v1 = 0;
    for _ in 0..1000 {
        match describe(table.select(None, &mut rng)).as_str() {
            "v1" => to_v1 += 1,
            other => assert_eq!(other, "the route's backend is invalid: invalid"),
        }
    }
    assert!((450..550).contains(&to_v1), "{to_v1}");
    let none = TcpTable::compile(&TcpRoute {
        backends: backends("v1*0"),
        ..Default::default()
    });
    assert_eq!(none.select(None, &mut rng), Err(RouteError::NoBackend));
    let port = TcpBackend {
        weight: 1,
        target: Some(Target::Destination(Default::default())),
    };
    let port = TcpTable::compile(&TcpRoute {
        backends: vec![port, TcpBackend::default()],
        ..Default::default()
    });
    assert_eq!(
        port.select(None, &mut rng),
        Err(RouteError::InvalidBackend("0 is not a port"))
    );
}

/// With several TCPRoutes, all connections use the first.
#[test]
fn first_tcp_route_wins() {
    let wire = proto::waypoint::RouteTable {
        tcp: ["v1", "v2"]
            .map(|name| TcpRoute {
                backends: backends(name),
                ..Default::default()
            })
            .to_vec(),
        ..Default::default()
    };
    let Some(super::super::Table::Tcp(table)) = super::super::Table::compile(&wire) else {
        panic!()
    };
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..100 {
        assert_eq!(describe(table.select(None, &mut rng)), "v1");
    }
}
