// SPDX-License-Identifier: Apache-2.0
//! Tests that routes have Istio's semantics, from the manifest through the control plane to the waypoint's routing
//! decision.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

use cluster::Event;
use http::{HeaderMap, HeaderName, Method, Uri};
use l7_rules::attributes::Connection;
use l7_rules::route::session::UnixTime;
use l7_rules::route::{
    Arrival, DownstreamInfo, LocalAction, RouteAction, RouteRequest, Service, Table,
};
use model::Mesh;
use model::index::Index;
use model::output::xds::ResourceType;
use prost::Message as _;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

const MANIFEST: &str = include_str!("../../../crates/model/tests/translate/routing_forms.yaml");

fn service(name: &str) -> Service {
    let mut index = Index::new(Mesh {
        cluster_id: "Kubernetes".into(),
        cluster_domain: "cluster.local".into(),
        trust_domain: Default::default(),
        root_namespace: "istio-system".into(),
        auto_allocate: None,
        dry_run_at_ztunnels: true,
    });
    let objects = cluster::fuzzing::manifests(MANIFEST, false);
    let changes = index.apply(objects.into_iter().map(Event::Applied));
    let changes = changes
        .resources
        .into_iter()
        .filter(|change| change.key.kind == ResourceType::WaypointService);
    let mut messages = changes.map(|change| {
        proto::waypoint::Service::decode(change.content.body().cloned().unwrap()).unwrap()
    });
    let message = messages.find(|message| message.hostname.split('.').next() == Some(name));
    Service::compile(&message.unwrap()).unwrap()
}

fn format_headers(headers: &HeaderMap) -> String {
    let lines = headers
        .iter()
        .map(|(name, value)| format!(" {name}={}", value.to_str().unwrap()));
    let mut lines: Vec<_> = lines.collect();
    lines.sort();
    lines.concat()
}

/// Routes a request written as `METHOD TARGET name=value...` and describes the result.
fn outcome(service: &Service, port: u16, text: &str) -> String {
    let Some(Table::Http(table)) = service.port(port).unwrap().table("shop") else {
        return "default route".to_owned();
    };
    let mut fields = text.split(' ');
    let method: Method = fields.next().unwrap().parse().unwrap();
    let uri: Uri = fields.next().unwrap().parse().unwrap();
    let headers = fields.map(|field| field.split_once('=').unwrap());
    let headers: HeaderMap = headers
        .map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap()))
        .collect();
    let connection = Connection {
        node: Default::default(),
        id: 1,
        source: "192.0.2.7:4000".parse().unwrap(),
        destination: ([10, 9, 0, 1], port).into(),
        peer: Default::default(),
        local_identity: "spiffe://cluster.local/ns/shop/sa/waypoint"
            .parse()
            .unwrap(),
        server_name: None,
        listener: None,
        tls: None,
    };
    let request = RouteRequest {
        method: &method,
        scheme: "http",
        authority: "app:81",
        port,
        path: uri.path(),
        query: uri.query(),
        headers: &headers,
        claims: None,
        downstream: Some(DownstreamInfo {
            connection: &connection,
            arrival: Arrival {
                at: std::time::Instant::now(),
                forwarded_client: None,
            },
            version: http::Version::HTTP_11,
        }),
    };
    match table.route(&request, UnixTime(0), &mut StdRng::seed_from_u64(1)) {
        RouteAction::Forward(forward) => {
            let (mut sent, mut response_headers) = (headers.clone(), HeaderMap::new());
            forward.edit_request(&mut sent);
            sent.extend(
                forward
                    .host()
                    .map(|host| (http::header::HOST, host.clone())),
            );
            forward.response_edits().apply(&mut response_headers);
            if let Some(session) = forward.session {
                let endpoint = mesh::Endpoint {
                    workload: "pod".into(),
                    port,
                };
                session.write(
                    None,
                    forward.destination,
                    &endpoint,
                    UnixTime(0),
                    &mut response_headers,
                );
            }
            let backend = forward.destination.hostname.split('.').next().unwrap();
            let path = forward
                .path_and_query
                .map_or(uri.to_string(), |path| path.to_string());
            format!(
                "{backend} {path}{} ->{}",
                format_headers(&sent),
                format_headers(&response_headers)
            )
        }
        RouteAction::Local(LocalAction::Redirect {
            status, location, ..
        }) => format!("{} {}", status.as_str(), location.to_str().unwrap()),
        RouteAction::Local(LocalAction::Preflight {
            status, headers, ..
        }) => format!("{}{}", status.as_str(), format_headers(&headers)),
        RouteAction::Local(LocalAction::Direct { response, .. }) => {
            response.status.as_str().to_owned()
        }
        RouteAction::Local(LocalAction::Reject { reason, .. }) => {
            format!("{} {}", reason.status().as_str(), reason.flag())
        }
    }
}

#[test]
fn a_virtual_service_has_istios_semantics() {
    let app = service("app");
    for (request, expected) in [
        ("GET /oRDers/items/7?a=b", "app /items/7?a=b ->"),
        ("GET /one/x", "app /x ->"),
        ("GET /one", "app / ->"),
        ("GET /uno/x", "app / ->"),
        ("GET /bytes/x", "app /v2//x host=site.example:8080 ->"),
        ("GET /strip/x", "app /x ->"),
        ("GET /host", "app /host host=site.example ->"),
        (
            "GET /headers x-in=1 x-both=c x-real-ip=forged x-start=forged",
            "app /headers x-both=a,b x-in=1 x-real-ip=192.0.2.7 -> x-echo=GET 1 100%",
        ),
        ("GET /away?a=b", "301 http://app:81/login?next=home"),
        ("GET /spa?a=b", "301 http://other.example/?a=b#/start"),
        ("GET /old/x?a=b", "308 https://app:8080/new/x?a=b"),
        ("PUT /write", "202"),
        ("GET /write", "404 NR"),
        ("GET /present x-in=1", "203"),
        ("GET /present", "404 NR"),
        (
            "OPTIONS /cors origin=capacitor://localhost access-control-request-method=PUT",
            "200 access-control-allow-methods=GET,PUT access-control-allow-origin=capacitor://localhost access-control-max-age=604800 vary=origin",
        ),
        (
            "OPTIONS /cors origin=https://a.example access-control-request-method=PUT",
            "200",
        ),
        ("GET /fault", "app /fault ->"),
        ("GET /alias", "cart /alias ->"),
        ("GET /loop", "503 NC"),
        ("GET /no-host", "503 NC"),
        ("GET /no-subset", "503 NC"),
        ("GET /no-port", "503 NC"),
        ("GET /a/b-c.d", "202"),
        ("GET /c/a.b", "202"),
        ("GET /c/axb", "404 NR"),
        ("GET / x-template=/u/{id}", "202"),
        ("GET /quoted.a-b", "app /a-b ->"),
        ("GET /?q=a%20b", "202"),
        ("GET /?q=a+b", "404 NR"),
        ("GET /?q=a%2520b", "404 NR"),
        ("GET /?%71=a%20b", "404 NR"),
        ("GET /?r=a+b", "202"),
        ("GET /?r=a%2Bb", "404 NR"),
    ] {
        assert_eq!(outcome(&app, 8080, request), expected, "{request}");
    }
}

#[test]
fn a_port_that_no_rule_applies_to_keeps_its_default_route() {
    let ports = service("ports");
    assert_eq!(outcome(&ports, 80, "GET /"), "202");
    assert_eq!(outcome(&ports, 9090, "GET /"), "default route");
}

#[test]
fn an_http_route_rewrites_the_host_and_applies_session_persistence() {
    let cart = service("cart");
    assert_eq!(
        outcome(&cart, 80, "GET /host"),
        "cart /host host=inner.example ->"
    );
    for (request, start, end) in [
        (
            "GET /session",
            "cart /session -> set-cookie=basket=",
            "; Path=/session; HttpOnly; SameSite=Lax",
        ),
        (
            "GET /permanent",
            "cart /permanent -> set-cookie=basket=",
            "; Path=/; HttpOnly; SameSite=Lax; Max-Age=3600",
        ),
        ("GET /", "cart / -> x-basket=", ""),
    ] {
        let actual = outcome(&cart, 80, request);
        assert!(
            actual.starts_with(start) && actual.ends_with(end),
            "{actual}"
        );
    }
}

#[test]
fn an_http_route_decodes_the_query_and_returns_500_for_an_unknown_backend() {
    let cart = service("cart");
    for request in ["GET /?q=a%20b", "GET /?%71=a+b", "GET /a/b-c.d"] {
        assert_eq!(
            outcome(&cart, 80, request),
            "500 invalid_backend",
            "{request}"
        );
    }
}
