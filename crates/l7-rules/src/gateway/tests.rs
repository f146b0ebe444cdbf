// SPDX-License-Identifier: Apache-2.0
//! Routing by listener and hostname, as in the Gateway API conformance suite and in Istio.

use std::collections::HashMap;

use proptest::prelude::*;
use proto::waypoint as wire;
use proto::waypoint::listener::Kind;
use proto::waypoint::{Dialect, gateway_route, tcp_backend};

use super::{Handshake, Listeners, Route, RouteCompiler, Routes, Routing};
use crate::route::tests::naive::{any_request, any_routes};
use crate::route::tests::{NOW, TestRequest, destination, rng, route, rule};
use crate::route::{HttpTable, LocalAction, RouteAction, RouteMatch};

/// A listener on port 8443. Its name is its hostname, with an optional `#suffix`.
fn listener(kind: Kind, name: &str) -> wire::Listener {
    wire::Listener {
        name: name.into(),
        port: 8443,
        kind: kind.into(),
        hostname: name.split('#').next().unwrap().into(),
        tls: Some(wire::ServerTls::default()),
        ..wire::Listener::default()
    }
}

fn istio(kind: Kind, name: &str) -> wire::Listener {
    wire::Listener {
        dialect: Dialect::Istio.into(),
        ..listener(kind, name)
    }
}

fn compile(listeners: impl IntoIterator<Item = wire::Listener>) -> Listeners {
    Listeners::compile(&wire::Gateway {
        listeners: listeners.into_iter().collect(),
        ..wire::Gateway::default()
    })
}

fn attached(listener: &str, hostnames: &str, route: gateway_route::Route) -> wire::GatewayRoute {
    wire::GatewayRoute {
        attachments: vec![gateway_route::Attachment {
            listener_id: String::new(),
            listener: listener.into(),
            hostnames: hostnames.split_whitespace().map(Into::into).collect(),
        }],
        route: Some(route),
        in_order: false,
        ..Default::default()
    }
}

struct Gateway {
    listeners: Listeners,
    compiler: RouteCompiler,
    routes: Routes,
    in_order: bool,
}

impl Gateway {
    fn new(listeners: impl IntoIterator<Item = wire::Listener>) -> Self {
        let listeners: Vec<_> = listeners.into_iter().collect();
        Self {
            in_order: listeners[0].dialect() == Dialect::Istio,
            listeners: compile(listeners),
            compiler: RouteCompiler::default(),
            routes: Routes::default(),
        }
    }

    /// Adds, replaces or removes a route.
    fn set(&mut self, name: &str, wire: Option<wire::GatewayRoute>) {
        let update = self.compiler.update([(name.to_owned(), wire)]);
        self.routes.update(&update);
    }

    /// Adds a route that is newer than the others.
    fn add(&mut self, listener: &str, hostnames: &str, rules: &[&str]) {
        let name = format!("{:03}", self.routes.len());
        let http = gateway_route::Route::Http(route(&name, rules.iter().map(|text| rule(text))));
        let mut wire = attached(listener, hostnames, http);
        wire.in_order = self.in_order;
        self.set(&name, Some(wire));
    }

    fn add_tls(&mut self, listener: &str, hostnames: &str, backend: &str) {
        let tls = gateway_route::Route::Tls(wire::TlsRoute {
            created: self.routes.len().try_into().unwrap(),
            backends: vec![wire::TcpBackend {
                weight: 1,
                target: Some(tcp_backend::Target::Destination(destination(backend, 443))),
            }],
            ..wire::TlsRoute::default()
        });
        self.set(backend, Some(attached(listener, hostnames, tls)));
    }

    fn handshake<'g>(&'g self, server_name: &'g str) -> Option<Handshake<'g>> {
        let server_name = Some(server_name).filter(|name| !name.is_empty());
        let listener = self.listeners.port(8443)?.select(server_name)?;
        Some(Handshake {
            listener,
            server_name,
        })
    }

    /// Checks rows of SNI, request, and the backend or status.
    #[track_caller]
    fn check(&self, rows: &[(&str, &str, &str)]) {
        for (server_name, text, expected) in rows {
            let input = TestRequest::new(text);
            let (request, handshake) = (input.request(), self.handshake(server_name).unwrap());
            let actual = match self.routes.route(&self.listeners, handshake, &request) {
                Routing::Matched(matched) => {
                    match matched.get().decide(&request, NOW, &mut rng()) {
                        RouteAction::Forward(forward) => forward.destination.hostname.to_string(),
                        RouteAction::Local(LocalAction::Reject { reason, .. }) => {
                            reason.status().as_str().into()
                        }
                        other => panic!("{other:?}"),
                    }
                }
                Routing::NoRoute => "404".into(),
                Routing::HttpsRedirect => "301".into(),
                Routing::Misdirected => "421".into(),
                Routing::SearchLimit => "500".into(),
            };
            assert_eq!(actual, *expected, "SNI {server_name:?}, {text}");
        }
    }
}

#[test]
fn only_equal_routes_share_their_rules() {
    let resources = [("a", "web"), ("b", "web"), ("c", "api")].map(|(listener, name)| {
        let http = gateway_route::Route::Http(route(name, [wire::HttpRule::default()]));
        (listener.to_owned(), Some(attached(listener, "", http)))
    });
    let update = RouteCompiler::default().update(resources);
    let [first, same, other] = ["a", "b", "c"].map(|name| update.routes[name].clone().unwrap());
    let first_rule = |route: &Route| std::ptr::from_ref(route.rules().next().unwrap());
    assert_eq!(first_rule(&first), first_rule(&same));
    assert_eq!(&*same.attachments()[0].listener, "b");
    assert_eq!(&*other.rules().next().unwrap().name.route, "api");
}

#[test]
fn a_request_sees_only_the_routes_of_the_most_specific_listener() {
    let names = [
        "",
        "*.example.com",
        "*.foo.example.com",
        "abc.foo.example.com",
    ];
    let hosts = [
        "example.com",
        "foo.example.com:80",
        "a.b.foo.example.com",
        "ABC.foo.example.com.",
    ];
    let mut gateway = Gateway::new(names.map(|name| listener(Kind::Http, name)));
    for (index, name) in names.iter().enumerate() {
        gateway.add(name, "", &[&format!("/{index} -> found")]);
    }
    for (own, host) in hosts.iter().enumerate() {
        for path in 0..names.len() {
            let expected = if path == own { "found" } else { "404" };
            gateway.check(&[("", &format!("@{host} /{path}"), expected)]);
        }
    }
}

#[test]
fn hostnames_rank_before_paths_and_fall_through() {
    let mut gateway = Gateway::new([listener(Kind::Http, "")]);
    gateway.add("", "", &["/ -> any", "=/a/b -> any"]);
    gateway.add("", "*.com", &["/a -> com", "/c -> com"]);
    gateway.add(
        "",
        "*.example.com",
        &["/a -> wildcard", "/broken -> x ! unsupported"],
    );
    gateway.add("", "www.example.com www.example.com", &["/a GET -> exact"]);
    gateway.check(&[
        ("", "@www.example.com /a/b", "exact"),
        ("", "POST @www.example.com /a/b", "wildcard"),
        ("", "@www.example.com /c", "com"),
        ("", "@www.example.com /d", "any"),
        ("", "@www.example.com /broken", "500"),
        ("", "@example.com /a", "com"),
        ("", "@.example.com /a", "com"),
        ("", "@[::1]:80 /a", "any"),
    ]);
    gateway.set("003", None);
    gateway.check(&[("", "@www.example.com /a/b", "wildcard")]);
}

#[test]
fn a_host_of_another_https_listener_is_misdirected() {
    let names = ["", "second.org", "*.wild.org", "fourth.wild.org"];
    let mut gateway = Gateway::new(names.map(|name| listener(Kind::Https, name)));
    gateway.add("", "example.org", &["-> first"]);
    gateway.add("second.org", "", &["-> second"]);
    gateway.add("*.wild.org", "", &["-> wild"]);
    gateway.check(&[
        ("example.org", "@example.org", "first"),
        ("example.org", "@second.org", "421"),
        ("example.org", "@unknown.org", "404"),
        ("", "@example.org", "first"),
        ("second.org", "@second.org", "second"),
        ("second.org", "@unknown.org", "421"),
        ("third.wild.org", "@fifth.wild.org", "wild"),
        ("third.wild.org", "@fourth.wild.org", "421"),
        ("fourth.wild.org", "@fifth.wild.org", "421"),
    ]);
    let gateway = Gateway::new([listener(Kind::Https, "a.org")]);
    gateway.check(&[("a.org", "@b.org", "404")]);
    assert!(gateway.handshake("b.org").is_none() && gateway.handshake("").is_none());
}

fn validating(mut listener: wire::Listener, authorities: &str) -> wire::Listener {
    listener.tls.as_mut().unwrap().client_validation = Some(wire::ClientValidation {
        authorities: authorities.into(),
        ..wire::ClientValidation::default()
    });
    listener
}

#[test]
fn an_open_connection_does_not_skip_new_client_validation() {
    let open = || listener(Kind::Https, "");
    let request = TestRequest::new("@a.org");
    for (before, after, is_current, is_misdirected) in [
        (open(), open(), true, false),
        (open(), validating(open(), "ca"), false, true),
        (
            open(),
            validating(listener(Kind::Https, "a.org"), "ca"),
            false,
            true,
        ),
        (
            validating(open(), "old"),
            validating(open(), "new"),
            false,
            false,
        ),
        (listener(Kind::Http, ""), open(), false, true),
    ] {
        let (before, after) = (Gateway::new([before]), compile([after]));
        let handshake = before.handshake("a.org").unwrap();
        let routing = before.routes.route(&after, handshake, &request.request());
        let actual = (
            handshake.is_current(&after),
            matches!(routing, Routing::Misdirected),
        );
        assert_eq!(actual, (is_current, is_misdirected), "{after:?}");
    }
}

#[test]
fn istio_servers_share_routes_in_order_with_catch_alls_last() {
    let mut redirect = istio(Kind::Http, "secure.org");
    redirect.https_redirect = true;
    let servers = ["*#1", "*#2", "b.org"].map(|name| istio(Kind::Http, name));
    let mut gateway = Gateway::new(servers.into_iter().chain([redirect]));
    gateway.add(
        "*#1",
        "a.org",
        &["/x -> short", "/x/y -> long", "-> default", "/late -> late"],
    );
    gateway.add("*#1", "a.org", &["/z -> newer", "-> newer"]);
    gateway.add("*#2", "a.org b.org", &["/other -> other"]);
    gateway.add("*#2", "*", &["-> any"]);
    gateway.check(&[
        ("", "@a.org /x/y", "short"),
        ("", "@a.org /z", "newer"),
        ("", "@a.org /other", "other"),
        ("", "@a.org /late", "default"),
        ("", "@b.org /other", "other"),
        ("", "@b.org /", "404"),
        ("", "@c.org /", "any"),
        ("", "@secure.org /", "301"),
        ("", "@secure.org / x-forwarded-proto:https", "any"),
    ]);
}

#[test]
fn a_client_without_sni_reaches_the_istio_servers_that_would_admit_it() {
    let certified = |mut listener: wire::Listener| {
        listener.tls.as_mut().unwrap().certificates = vec![listener.name.clone()];
        listener
    };
    let mut gateway = Gateway::new([
        certified(istio(Kind::Https, "")),
        certified(istio(Kind::Https, "own.org")),
        certified(validating(istio(Kind::Https, "mutual.org"), "ca")),
        istio(Kind::Https, "refused.org"),
    ]);
    gateway.add("", "", &["-> any"]);
    gateway.add("own.org", "", &["-> own"]);
    gateway.check(&[
        ("", "@own.org", "own"),
        ("origin.org", "@own.org", "own"),
        ("", "@mutual.org", "421"),
        ("", "@refused.org", "421"),
        ("own.org", "@other.org", "421"),
    ]);
}

#[test]
fn istio_servers_with_other_tls_settings_share_nothing() {
    let mut gateway = Gateway::new([
        istio(Kind::Https, "a.org"),
        istio(Kind::Https, "b.org"),
        validating(istio(Kind::Https, "*.org"), "ca"),
    ]);
    gateway.add("b.org", "", &["-> b"]);
    gateway.add("*.org", "", &["-> private"]);
    gateway.check(&[
        ("a.org", "@b.org", "b"),
        ("a.org", "@a.org", "404"),
        ("a.org", "@c.org", "421"),
        ("c.org", "@c.org", "private"),
    ]);
}

#[test]
fn tls_routes_rank_by_hostname_then_by_age() {
    let mut gateway = Gateway::new([
        listener(Kind::TlsPassthrough, "*.a.com"),
        listener(Kind::TlsTerminate, "own.a.com"),
    ]);
    gateway.add_tls("*.a.com", "*.com", "wide");
    gateway.add_tls("*.a.com", "*.b.a.com", "older");
    gateway.add_tls("*.a.com", "*.b.a.com", "newer");
    gateway.add_tls("*.a.com", "x.b.a.com", "exact");
    let select = |gateway: &Gateway, name| {
        let handshake = gateway.handshake(name).unwrap();
        let selected = gateway
            .routes
            .select(&gateway.listeners, handshake, &mut rng());
        selected.map_or_else(|error| error.to_string(), |to| to.hostname.to_string())
    };
    assert_eq!(select(&gateway, "X.b.a.com"), "exact");
    assert_eq!(select(&gateway, "y.b.a.com"), "older");
    assert_eq!(select(&gateway, "b.a.com"), "wide");
    assert_eq!(select(&gateway, "own.a.com"), "no route matches");
    gateway.set("older", None);
    assert_eq!(select(&gateway, "y.b.a.com"), "newer");
}

#[test]
fn an_invalid_listener_is_left_out_with_its_reason() {
    let valid = || listener(Kind::Http, "a");
    let listeners = compile([
        valid(),
        listener(Kind::Tcp, "b"),
        wire::Listener {
            port: 70_000,
            ..valid()
        },
        wire::Listener {
            kind: 99,
            ..valid()
        },
        wire::Listener {
            tls: None,
            ..listener(Kind::Https, "c")
        },
    ]);
    let expected = [
        "listener b: listener a uses port 8443 for another protocol",
        "listener a: port 70000 is not a port",
        "listener a: kind 99 is not supported",
        "listener c: tls is missing",
    ];
    assert_eq!(listeners.problems(), expected);
    assert_eq!(
        listeners.ports().flat_map(|port| port.listeners()).count(),
        1
    );
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(7),
        ..ProptestConfig::with_cases(500)
    })]
    #[test]
    fn updates_in_any_order_agree_with_a_table_built_at_once(
        versions in prop::collection::vec(any_routes(), 1..4),
        requests in prop::collection::vec(any_request(), 1..8),
    ) {
        let mut gateway = Gateway::new([listener(Kind::Http, "")]);
        let mut current = HashMap::new();
        for route in versions.into_iter().flatten() {
            let name = format!("{}/{}", route.namespace, route.name);
            let wire = attached("", "", gateway_route::Route::Http(route.clone()));
            gateway.set(&name, Some(wire));
            current.insert(name, route);
        }
        let table = HttpTable::compile(&current.values().cloned().collect::<Vec<_>>());
        let describe = |hit: RouteMatch<'_>| (hit.rule.name.clone(), hit.prefix);
        for text in requests {
            let input = TestRequest::new(&text);
            let (request, handshake) = (input.request(), gateway.handshake("").unwrap());
            let found = match gateway.routes.route(&gateway.listeners, handshake, &request) {
                Routing::Matched(matched) => Some(describe(matched.get())),
                _ => None,
            };
            prop_assert_eq!(found, table.find(&request).map(describe), "{}", text);
        }
        for name in current.keys() {
            gateway.set(name, None);
        }
        prop_assert!(gateway.routes.is_empty(), "{:?}", gateway.routes);
    }
}
