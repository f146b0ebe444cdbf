// SPDX-License-Identifier: Apache-2.0
//! Cross-namespace routes grant clients no access that they would otherwise lack, and no route can reach loopback.

use std::net::SocketAddr;
use std::sync::Arc;

use http::Response;
use http_body_util::Full;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode};
use l7_rules::route;
use mesh::address::{GatewayDestination, NetworkAddress};
use mesh::policy::{Action, Clause, Enforcement, Match, PolicyScope, Rule, StringMatch};
use mesh::workload::TunnelProtocol;
use mesh::{GatewayAddress, NamespacedHostname};
use proto::waypoint::http_filter::Kind;
use proto::waypoint::{self as wire, Attribute, PolicyAction, Protocol, pattern};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;

use crate::harness::{
    CLIENT, TestEnv, application, get, host, http_server, id, member, tcp_echo, with_timeout,
};
use crate::policies::{condition, path_prefix, policy};
use crate::rules::{backend_ref, destination, filter, rule};
use crate::sanitizing::{header, send};

pub(crate) const OTHER_NAMESPACE: &str = "tenant";

fn deny(condition: wire::Condition) -> Vec<wire::Policy> {
    vec![policy("deny", PolicyAction::Deny, &[&[condition]])]
}

fn deny_client() -> Vec<wire::Policy> {
    let client = pattern::Kind::Suffix("/sa/client".into());
    deny(condition(Attribute::SourcePrincipal, client))
}

pub(crate) fn service(name: &str, policies: Vec<wire::Policy>) -> wire::Service {
    wire::Service {
        namespace: "shop".into(),
        hostname: host(name).to_string(),
        ports: vec![wire::Port {
            number: 80,
            protocol: Protocol::Http1.into(),
            ..wire::Port::default()
        }],
        policies,
        ..wire::Service::default()
    }
}

/// Service `app` with one rule of a route in `namespace`.
pub(crate) fn routed(namespace: &str, backend: &str, filters: Vec<Kind>) -> wire::Service {
    let rule = wire::HttpRule {
        filters: filters.into_iter().map(filter).collect(),
        ..rule(vec![backend_ref(backend, 1)])
    };
    let mut service = service("app", vec![]);
    service.ports[0].tables = vec![wire::RouteTable {
        http: vec![wire::HttpRoute {
            namespace: namespace.into(),
            rules: vec![rule],
            ..wire::HttpRoute::default()
        }],
        ..wire::RouteTable::default()
    }];
    service
}

fn key(name: &str) -> NamespacedHostname {
    NamespacedHostname::new("shop", host(name))
}

pub(crate) fn serve(env: &TestEnv, service: &wire::Service) {
    let key = NamespacedHostname::new("shop", &*service.hostname);
    let compiled = route::Service::compile(service).unwrap();
    env.state.update_served(vec![(key, Ok(compiled))], &[]);
}

/// Binds a service to another waypoint, or to none.
fn rebind(env: &TestEnv, name: &str, waypoint: Option<[u8; 4]>) {
    env.state.update_mesh(|mesh| {
        let mut service = (**mesh.service("shop", &host(name)).unwrap()).clone();
        service.waypoint = waypoint.map(|address| {
            let address = NetworkAddress {
                network: "".into(),
                address: address.into(),
            };
            Arc::new(GatewayAddress {
                destination: GatewayDestination::Address(address),
                hbone_mtls_port: 15008,
            })
        });
        mesh.upsert_service(service)
    });
}

/// Gives service `alias` an endpoint, as a WorkloadEntry does.
fn declare_endpoint(env: &TestEnv, address: SocketAddr, protocol: TunnelProtocol) {
    let uid = "c/networking.istio.io/WorkloadEntry/shop/alias";
    let mut endpoint = mesh::Workload::new(uid, "shop", id(CLIENT));
    (endpoint.addresses, endpoint.protocol) = ([address.ip()].into(), protocol);
    endpoint.services = [member(&host("alias"), 80, address.port())].into();
    env.state.update_mesh(|mesh| mesh.upsert_workload(endpoint));
}

async fn setup() -> (TestEnv, SocketAddr) {
    let mut env = TestEnv::new().await;
    let app = env.add_service("app", &[application("app").await]);
    env.add_service("safe", &[application("safe").await]);
    (env, app)
}

pub(crate) fn rewrite(path: &str) -> Kind {
    Kind::Rewrite(wire::Rewrite {
        path: Some(wire::PathRewrite {
            kind: Some(wire::path_rewrite::Kind::Full(path.into())),
        }),
        ..wire::Rewrite::default()
    })
}

fn set_header(name: &str, value: &str) -> Kind {
    Kind::RequestHeaders(wire::HeaderModifier {
        set: vec![wire::Header {
            name: name.into(),
            value: value.into(),
        }],
        ..wire::HeaderModifier::default()
    })
}

fn last_failure(env: &TestEnv) -> String {
    format!("{:?}", env.failures().last().unwrap())
}

#[tokio::test]
async fn a_cross_namespace_route_is_authorized_after_its_filters_are_applied() {
    let (env, app) = setup().await;
    let denied: [&[_]; 2] = [&[path_prefix("/admin")], &[header("x-debug", "on")]];
    for (change, foreign) in [
        (rewrite("/other"), 200),
        (rewrite("/admin"), 403),
        (rewrite("/x/../%61dmin"), 403),
        (set_header("x-debug", "on"), 403),
    ] {
        for (namespace, expected) in [(OTHER_NAMESPACE, foreign), ("shop", 200)] {
            let mut service = routed(namespace, "app", vec![change.clone()]);
            service.policies = vec![policy("deny", PolicyAction::Deny, &denied)];
            serve(&env, &service);
            assert_eq!(
                env.get(app, "/").await.status,
                expected,
                "{namespace} {change:?}"
            );
        }
    }
}

#[tokio::test]
async fn the_policies_of_a_backend_apply_whichever_waypoint_serves_it() {
    let (env, app) = setup().await;
    let status = async |path| env.get(app, path).await.status;
    let safe = service("safe", deny(path_prefix("/admin")));
    let mut parent = routed(OTHER_NAMESPACE, "safe", vec![]);
    serve(&env, &parent);
    serve(&env, &safe);
    assert_eq!((status("/").await, status("/admin").await), (200, 403));

    env.state.update_served(vec![], &[key("safe")]);
    rebind(&env, "safe", Some([10, 96, 9, 9]));
    assert_eq!(status("/").await, 403);
    assert!(last_failure(&env).contains("policies of its waypoint are not known"));
    parent.backends = vec![safe];
    serve(&env, &parent);
    assert_eq!((status("/").await, status("/admin").await), (200, 403));

    rebind(&env, "safe", None);
    assert_eq!(status("/admin").await, 200);
}

#[tokio::test]
async fn a_backend_that_fails_closed_also_denies_a_cross_namespace_route() {
    let (env, app) = setup().await;
    serve(&env, &routed(OTHER_NAMESPACE, "safe", vec![]));
    let closed = wire::HttpRule {
        invalid: "a plugin cannot be run".into(),
        ..wire::HttpRule::default()
    };
    env.serve("safe", Protocol::Http1, vec![closed]);
    assert_eq!(env.get(app, "/").await.status, 403);
}

#[tokio::test]
async fn a_cross_namespace_route_cannot_bypass_the_l4_policies_of_an_endpoint() {
    let mut env = TestEnv::new().await;
    let app = env.add_service("app", &[]);
    env.add_service("safe", &[application("safe").await]);
    serve(&env, &routed(OTHER_NAMESPACE, "safe", vec![]));
    rebind(&env, "safe", None);
    let mut pod = (**env
        .state
        .read()
        .mesh
        .workload("c//Pod/shop/safe-0")
        .unwrap())
    .clone();
    pod.protocol = TunnelProtocol::Hbone;
    pod.authorization_policies = vec!["shop/only-the-waypoint".into()];
    let ip = pod.addresses[0];
    env.state.update_mesh(|mesh| mesh.upsert_workload(pod));
    let waypoint_only = Match {
        principals: vec![StringMatch::Suffix("/sa/wp".into())].into(),
        ..Match::default()
    };
    let allow = mesh::Policy {
        name: "only-the-waypoint".into(),
        namespace: "shop".into(),
        scope: PolicyScope::WorkloadSelector,
        action: Action::Allow,
        rules: vec![Rule {
            clauses: vec![Clause {
                matches: vec![waypoint_only],
            }],
        }],
        enforcement: Enforcement::Enforced,
        sources: mesh::policy::Sources::default(),
        at_waypoints: None,
        request_rules: None,
        guard: None,
        whole: None,
    };
    env.state
        .update_mesh(|mesh| mesh.upsert_policy("shop/only-the-waypoint", allow));
    assert_eq!(env.get(app, "/").await.status, 403);
    assert!(last_failure(&env).contains("shop/only-the-waypoint"));
    let by_route = "culvert_route_request_duration_milliseconds_count";
    env.wait_for_metric(&[by_route, "response_flags=\"DENY\""])
        .await;
    // Nor through a WorkloadEntry with the pod's address.
    env.add_service("alias", &[]);
    rebind(&env, "alias", None);
    declare_endpoint(&env, SocketAddr::new(ip, 80), TunnelProtocol::None);
    serve(&env, &routed(OTHER_NAMESPACE, "alias", vec![]));
    assert_eq!(env.get(app, "/").await.status, 403);
    let failure = last_failure(&env);
    assert!(failure.contains("shop/alias") && failure.contains("shop/only-the-waypoint"));
    // A denial does not count against the endpoint's health.
    assert!(env.waypoint().endpoints.ejected().is_empty());
}

#[tokio::test]
async fn a_static_endpoint_cannot_use_another_services_address() {
    let mut env = TestEnv::new().await;
    let app = env.add_service("app", &[]);
    let address = application("owner").await;
    env.state.update_mesh(|mesh| {
        let mut owner = mesh::Service::new("vault", "owner.vault.svc.cluster.local");
        owner.vips = vec![NetworkAddress {
            network: "".into(),
            address: address.ip(),
        }];
        owner.entry = Some(Box::default());
        owner.waypoint = mesh.service("shop", &host("app")).unwrap().waypoint.clone();
        mesh.upsert_service(owner)
    });
    env.add_service("alias", &[]);
    rebind(&env, "alias", None);
    serve(&env, &routed(OTHER_NAMESPACE, "alias", vec![]));
    for protocol in [TunnelProtocol::None, TunnelProtocol::Hbone] {
        declare_endpoint(&env, address, protocol);
        assert_eq!(env.get(app, "/").await.status, 403);
        assert!(last_failure(&env).contains("address of another workload or service"));
    }
}

#[tokio::test]
async fn a_mirror_gets_only_what_the_client_may_send_it() {
    let (mut env, app) = setup().await;
    let (copies, mut copied) = mpsc::unbounded_channel();
    let mirror = http_server(move |request| {
        copies.send(request.uri().to_string()).unwrap();
        async { Response::new(Full::default()) }
    });
    env.add_service("mirror", &[mirror.await]);
    serve(&env, &service("mirror", deny(path_prefix("/admin"))));
    let mirror = Kind::Mirror(wire::Mirror {
        destination: Some(destination("mirror")),
        numerator: 1,
        denominator: 1,
    });
    serve(&env, &routed(OTHER_NAMESPACE, "app", vec![mirror]));
    assert_eq!(env.get(app, "/admin").await.status, 200);
    assert!(last_failure(&env).contains("backend shop/mirror"));
    assert_eq!(env.get(app, "/open").await.status, 200);
    assert_eq!(with_timeout(copied.recv()).await.unwrap(), "/open");
}

#[tokio::test]
async fn claims_cannot_be_forged_or_removed_and_a_backend_verifies_the_token_itself() {
    let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let signing = EncodingKey::from_ec_pem(pair.serialize_pem().as_bytes()).unwrap();
    let jwk = Jwk::from_encoding_key(&signing, Algorithm::ES256).unwrap();
    let token = encode(
        &Header::new(Algorithm::ES256),
        &json!({"iss": "a", "sub": "me"}),
        &signing,
    )
    .unwrap();
    let rules = |header: &str| {
        vec![wire::TokenRule {
            issuer: "a".into(),
            keys: json!({"keys": [jwk]}).to_string(),
            claim_headers: vec![wire::ClaimHeader {
                header: header.into(),
                claim: "sub".into(),
            }],
            ..wire::TokenRule::default()
        }]
    };
    let (env, app) = setup().await;
    let has_subject = wire::Condition {
        key: vec!["sub".into()],
        ..condition(Attribute::Claim, pattern::Kind::Present(()))
    };
    let mut safe = service(
        "safe",
        vec![policy("allow", PolicyAction::Allow, &[&[has_subject]])],
    );
    let request_via = async |backend, forged| {
        let mut parent = routed(OTHER_NAMESPACE, backend, vec![set_header(forged, "admin")]);
        parent.token_rules = rules("x-user");
        serve(&env, &parent);
        let mut request = get("/");
        request
            .headers_mut()
            .insert("authorization", format!("Bearer {token}").parse().unwrap());
        env.send(app, request).await
    };
    // The parent's trust in an issuer is not the backend's.
    serve(&env, &safe);
    assert_eq!(request_via("safe", "x-other").await.status, 403);
    safe.token_rules = rules("x-subject");
    serve(&env, &safe);
    for (backend, name) in [("app", "x-user"), ("safe", "x-user"), ("safe", "x-subject")] {
        let echo = request_via(backend, name).await.echoed();
        assert_eq!(echo["headers"][name], "me", "{echo}");
        assert!(echo["headers"].get("authorization").is_none(), "{echo}");
    }
    // A client's `Connection` cannot remove the claim either.
    let request = format!(
        "GET / HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {token}\r\nconnection: close, x-user\r\n\r\n"
    );
    assert!(send(&env, app, &request).await.contains(r#""x-user":"me""#));
}

#[tokio::test]
async fn a_cross_namespace_tcp_route_is_reauthorized_against_the_backends_policies() {
    let mut env = TestEnv::new().await;
    let app = env.add_service("app", &[]);
    env.add_service("db", &[tcp_echo().await]);
    let route = |namespace: &str, protocol: Protocol| {
        let target = wire::tcp_backend::Target::Destination(wire::Destination {
            protocol: protocol.into(),
            ..destination("db")
        });
        let table = wire::RouteTable {
            tcp: vec![wire::TcpRoute {
                namespace: namespace.into(),
                backends: vec![wire::TcpBackend {
                    weight: 1,
                    target: Some(target),
                }],
                ..wire::TcpRoute::default()
            }],
            ..wire::RouteTable::default()
        };
        env.serve_tables("app", Protocol::Tcp, vec![table], None);
    };
    route(OTHER_NAMESPACE, Protocol::Http1);
    serve(&env, &service("db", vec![]));
    assert!(env.try_connect(app).await.is_err());
    assert!(last_failure(&env).contains("needs an HTTP route"));

    route(OTHER_NAMESPACE, Protocol::Detect);
    let mut smuggling = env.connect(app).await;
    smuggling.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
    assert!(with_timeout(smuggling.read_u8()).await.is_err());
    env.wait_for_metric(&["istio_tcp_connections_closed_total", "DENY"])
        .await;

    route(OTHER_NAMESPACE, Protocol::Tcp);
    let mut open = env.connect(app).await;
    open.write_u8(7).await.unwrap();
    assert_eq!(with_timeout(open.read_u8()).await.unwrap(), 7);
    let backend = r#"destination_service="db.shop.svc.cluster.local""#;
    env.wait_for_metric(&["istio_tcp_connections_opened_total", backend])
        .await;
    assert_eq!(env.reauthorize(), 0);
    serve(&env, &service("db", deny_client()));
    assert_eq!(env.reauthorize(), 1);
    assert!(env.try_connect(app).await.is_err());
    assert!(last_failure(&env).contains("backend shop/db"));
    route("shop", Protocol::Http1);
    assert!(env.try_connect(app).await.is_ok());
}

#[tokio::test]
async fn no_endpoint_on_loopback_is_dialled() {
    let mut env = TestEnv::new().await;
    // The harness exempts other loopback addresses, for its applications.
    let listener = std::net::TcpListener::bind("127.0.0.9:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let app = env.add_service("app", &[listener.local_addr().unwrap()]);
    env.serve("app", Protocol::Http1, vec![]);
    assert_eq!(env.get(app, "/").await.status, 503);
    assert!(last_failure(&env).contains("it is a loopback or unspecified address"));
    env.serve("app", Protocol::Tcp, vec![]);
    assert!(env.try_connect(app).await.is_err());
    assert!(last_failure(&env).contains("it is a loopback or unspecified address"));
    assert!(listener.accept().is_err());
}

#[tokio::test]
async fn a_namespace_that_shares_the_waypoint_cannot_bypass_a_policy_via_its_own_service() {
    let (env, _) = setup().await;
    let mut own = routed(OTHER_NAMESPACE, "safe", vec![]);
    (own.namespace, own.hostname) = (
        OTHER_NAMESPACE.into(),
        "own.tenant.svc.cluster.local".into(),
    );
    let key = NamespacedHostname::new(OTHER_NAMESPACE, &*own.hostname);
    let address = SocketAddr::from(([10, 96, 9, 9], 80));
    env.state.update_mesh(|mesh| {
        let mut service = (**mesh.service("shop", &host("app")).unwrap()).clone();
        (service.namespace, service.hostname) = (key.namespace.clone(), key.hostname.clone());
        service.vips[0].address = address.ip();
        mesh.upsert_service(service)
    });
    let compiled = route::Service::compile(&own).unwrap();
    env.state.update_served(vec![(key, Ok(compiled))], &[]);
    serve(&env, &service("safe", deny(path_prefix("/admin"))));
    assert_eq!(env.get(address, "/").await.status, 200);
    assert_eq!(env.get(address, "/admin").await.status, 403);

    env.state.update_mesh(|mesh| {
        let mut service = (**mesh.service(OTHER_NAMESPACE, &own.hostname).unwrap()).clone();
        service.ingress_use_waypoint = true;
        mesh.upsert_service(service)
    });
    assert_eq!(env.get(address, "/").await.status, 403);
    assert!(last_failure(&env).contains("ingress-use-waypoint"));
}

#[tokio::test]
async fn the_errors_of_a_consumer_route_eject_no_endpoint_for_the_owner() {
    let mut env = TestEnv::new().await;
    let failing = http_server(|_| async {
        Response::builder()
            .status(503)
            .body(Full::default())
            .unwrap()
    });
    let app = env.add_service("app", &[failing.await, application("app").await]);
    let errors_via = async |namespace| {
        let mut service = routed(namespace, "app", vec![]);
        let balancer = wire::LoadBalancer {
            choice: Some(wire::load_balancer::Choice::Simple(
                wire::load_balancer::Simple::RoundRobin.into(),
            )),
            ..wire::LoadBalancer::default()
        };
        let to = wire::Destination {
            traffic_policy: Some(Box::new(wire::TrafficPolicy {
                load_balancer: Some(balancer),
                ..wire::TrafficPolicy::default()
            })),
            ..destination("app")
        };
        service.ports[0].tables[0].http[0].rules[0].backends[0].target =
            Some(wire::http_backend::Target::Destination(to));
        serve(&env, &service);

        let mut errors = 0;
        for _ in 0..20 {
            errors += usize::from(env.get(app, "/").await.status == 503);
        }
        errors
    };

    // Five errors eject the endpoint.
    assert_eq!(errors_via(OTHER_NAMESPACE).await, 5);
    assert_eq!(errors_via("shop").await, 5);
}
