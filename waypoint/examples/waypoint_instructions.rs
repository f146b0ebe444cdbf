// SPDX-License-Identifier: Apache-2.0
//! Instruction count benchmark. `waypoint_instructions CASE TIMES` runs a case TIMES times.
//!
//! The bench harness runs it twice, with a low and a high count, like ztunnel's `instructions`. The same request is
//! routed by a service with 1 route and by one with 1,000 routes; the cost should be the same.

#![expect(
    clippy::unwrap_used,
    reason = "a benchmark binary, which panics if its setup fails"
)]

use std::hint::black_box;
use std::process::ExitCode;

use http::{HeaderMap, Method, Uri, Version};
use l7_proxy::request_history::ServiceHistory;
use l7_rules::authz::rbac;
use l7_rules::authz::rbac::{AccessContext, ServerName};
use l7_rules::route::session::UnixTime;
use l7_rules::route::{RouteAction, RouteRequest, Service, Table};
use l7_rules::validate;
use l7_rules::validate::path;
use l7_rules::validate::path::Normalization;
use proto::waypoint::path_match::Kind;
use proto::waypoint::value_match::Value;
use proto::waypoint::{
    Destination, HttpBackend, HttpMatch, HttpRoute, HttpRule, PathMatch, Port, RouteTable,
    Service as Wire, ValueMatch, http_backend,
};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

/// The name of a case, and a function that runs it the given number of times.
type Case = (&'static str, fn(usize));

const CASES: [Case; 3] = [
    ("request-1", |times| route_requests(1, times)),
    ("request-1000", |times| route_requests(1000, times)),
    ("remember-request", record_history),
];

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let case = args
        .first()
        .and_then(|arg| CASES.iter().find(|(name, _)| name == arg));
    let times = args.get(1).and_then(|arg| arg.parse().ok());
    let (Some((_, run)), Some(times)) = (case, times) else {
        let names = CASES.map(|(name, _)| name).join(" | ");
        eprintln!("waypoint_instructions CASE TIMES, where CASE is {names}");
        return ExitCode::FAILURE;
    };
    run(times);
    ExitCode::SUCCESS
}

/// Builds a service that has, for each of `/app-0`, `/app-1`, ..., a header-matched canary and two weighted backends.
fn service(routes: usize) -> Service {
    let backend = |name: &str, weight| HttpBackend {
        weight,
        target: Some(http_backend::Target::Destination(Destination {
            namespace: "shop".into(),
            hostname: format!("{name}.shop.svc.cluster.local"),
            port: 80,
            protocol: 0,
            traffic_policy: None,
        })),
        filters: Vec::new(),
    };
    let route_match = |index: usize, headers: Vec<ValueMatch>| HttpMatch {
        path: Some(PathMatch {
            kind: Some(Kind::Prefix(format!("/app-{index}"))),
        }),
        headers,
        ..HttpMatch::default()
    };
    let canary = || ValueMatch {
        name: "x-canary".into(),
        value: Some(Value::Exact("yes".into())),
        inverted: false,
        missing_as_empty: false,
    };
    let route = |index: usize| HttpRoute {
        policies: Vec::new(),
        rate_limit: None,
        kind: "HTTPRoute".into(),
        namespace: "shop".into(),
        name: format!("route-{index}"),
        created: 0,
        rules: vec![
            HttpRule {
                matches: vec![route_match(index, vec![canary()])],
                backends: vec![backend("canary", 1)],
                ..HttpRule::default()
            },
            HttpRule {
                matches: vec![route_match(index, Vec::new())],
                backends: vec![backend("v1", 90), backend("v2", 10)],
                ..HttpRule::default()
            },
        ],
    };
    let table = RouteTable {
        http: (0..routes).map(route).collect(),
        ..RouteTable::default()
    };
    let port = Port {
        with_plugins: None,
        number: 80,
        protocol: 0,
        tables: vec![table],
        traffic_policy: None,
    };
    let wire = Wire {
        plugins: Vec::new(),
        namespace: "shop".into(),
        hostname: "cart.shop.svc.cluster.local".into(),
        policies: Vec::new(),
        token_rules: Vec::new(),
        other_ports: None,
        any_upgrade: false,
        default_retry: None,
        backends: Vec::new(),
        telemetry: None,
        ports: vec![port],
    };
    Service::compile(&wire).unwrap()
}

fn route_requests(routes: usize, times: usize) {
    let service = service(routes);
    let last = format!("/app-{}/items/42?page=7", routes - 1);
    let uri: Uri = last.parse().unwrap();
    let mut headers = HeaderMap::new();
    for (name, value) in [
        ("host", "cart.shop"),
        ("user-agent", "bench/1.0"),
        ("accept", "*/*"),
        ("x-request-id", "0123456789abcdef"),
        ("x-canary", "no"),
        ("content-type", "application/json"),
    ] {
        headers.insert(name, value.parse().unwrap());
    }
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..times {
        let (uri, headers) = black_box((&uri, &headers));
        let target = validate::request(&Method::GET, Version::HTTP_11, uri, headers).unwrap();
        let path = path::normalize(target.path, Normalization::default()).unwrap();
        let request = RouteRequest {
            method: &Method::GET,
            scheme: "http",
            authority: target.authority,
            port: 80,
            path: &path,
            query: target.query,
            headers,
            claims: None,
            downstream: None,
        };
        let table = service.port(80).and_then(|port| port.table("shop"));
        let Some(Table::Http(table)) = table else {
            panic!("expected an HTTP route table")
        };
        let action = table.route(&request, UnixTime(0), &mut rng);
        assert!(matches!(black_box(action), RouteAction::Forward(_)));
    }
}

/// Records requests in a service's history, cycling through eight paths.
fn record_history(times: usize) {
    let identity = "spiffe://cluster.local/ns/shop/sa/client".parse().unwrap();
    let paths: Vec<String> = (0..8).map(|index| format!("/app-{index}/things")).collect();
    let headers = HeaderMap::new();
    let history = ServiceHistory::default();
    for path in paths.iter().cycle().take(times) {
        history.record(
            mesh::AccessOutcome::Allowed,
            &AccessContext {
                identity: Some(black_box(&identity)),
                source_ip: [10, 1, 0, 1].into(),
                remote_ip: Some([10, 1, 0, 1].into()),
                destination_ips: &[],
                destination_port: 80,
                trust_domains: &[],
                address_owner: None,
                server_name: ServerName::Absent,
                request: Some(rbac::RequestAttrs {
                    method: "GET",
                    authority: "cart.shop.svc.cluster.local",
                    path: black_box(path),
                    query: None,
                    headers: &headers,
                    jwt: None,
                    assumption: None,
                }),
            },
        );
    }
}
