// SPDX-License-Identifier: Apache-2.0
//! Routes from another namespace give their clients no access that those lack, and no route leads to loopback.

use std::net::SocketAddr;
use std::sync::Arc;

use http::Response;
use http_body_util::Full;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode};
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
use waypoint::route;

use crate::harness::{CLIENT, World, application, echo, get, host, id, member, soon, speaking};
use crate::policies::{condition, path_prefix, policy};
use crate::rules::{destination, filter, rule, to};
use crate::sanitizing::{header, send};

const FOREIGN: &str = "tenant";

fn deny(condition: wire::Condition) -> Vec<wire::Policy> {
    vec![policy("deny", PolicyAction::Deny, &[&[condition]])]
}

fn deny_client() -> Vec<wire::Policy> {
    let client = pattern::Kind::Suffix("/sa/client".into());
    deny(condition(Attribute::SourcePrincipal, client))
}

fn service(name: &str, policies: Vec<wire::Policy>) -> wire::Service {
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
fn routed(namespace: &str, backend: &str, filters: Vec<Kind>) -> wire::Service {
    let rule = wire::HttpRule {
        filters: filters.into_iter().map(filter).collect(),
        ..rule(vec![to(backend, 1)])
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

fn serve(world: &World, service: &wire::Service) {
    let key = NamespacedHostname::new("shop", &*service.hostname);
    let compiled = route::Service::compile(service).unwrap();
    world.state.update_served(vec![(key, Ok(compiled))], &[]);
}

/// Binds a service to another waypoint, or to none.
fn rebind(world: &World, name: &str, waypoint: Option<[u8; 4]>) {
    world.state.update_mesh(|mesh| {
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
fn declare_endpoint(world: &World, address: SocketAddr, protocol: TunnelProtocol) {
    let uid = "c/networking.istio.io/WorkloadEntry/shop/alias";
    let mut endpoint = mesh::Workload::new(uid, "shop", id(CLIENT));
    (endpoint.addresses, endpoint.protocol) = (vec![address.ip()], protocol);
    endpoint.services = [member(&host("alias"), 80, address.port())].into();
    world
        .state
        .update_mesh(|mesh| mesh.upsert_workload(endpoint));
}

async fn world() -> (World, SocketAddr) {
    let mut world = World::new().await;
    let app = world.service("app", &[application("app").await]);
    world.service("safe", &[application("safe").await]);
    (world, app)
}

fn rewrite(path: &str) -> Kind {
    Kind::Rewrite(wire::Rewrite {
        path: Some(wire::PathRewrite {
            kind: Some(wire::path_rewrite::Kind::Full(path.into())),
        }),
        ..wire::Rewrite::default()
    })
}

fn set(name: &str, value: &str) -> Kind {
    Kind::RequestHeaders(wire::HeaderModifier {
        set: vec![wire::Header {
            name: name.into(),
            value: value.into(),
        }],
        ..wire::HeaderModifier::default()
    })
}

fn last_refusal(world: &World) -> String {
    format!("{:?}", world.refusals().last().unwrap())
}

#[tokio::test]
async fn a_foreign_route_is_authorized_as_the_request_will_be_sent() {
    let (world, app) = world().await;
    let denied: [&[_]; 2] = [&[path_prefix("/admin")], &[header("x-debug", "on")]];
    for (change, foreign) in [
        (rewrite("/other"), 200),
        (rewrite("/admin"), 403),
        (rewrite("/x/../%61dmin"), 403),
        (set("x-debug", "on"), 403),
    ] {
        for (namespace, expected) in [(FOREIGN, foreign), ("shop", 200)] {
            let mut service = routed(namespace, "app", vec![change.clone()]);
            service.policies = vec![policy("deny", PolicyAction::Deny, &denied)];
            serve(&world, &service);
            assert_eq!(
                world.get(app, "/").await.status,
                expected,
                "{namespace} {change:?}"
            );
        }
    }
}

#[tokio::test]
async fn the_policies_of_a_backend_apply_whichever_waypoint_serves_it() {
    let (world, app) = world().await;
    let status = async |path| world.get(app, path).await.status;
    let safe = service("safe", deny(path_prefix("/admin")));
    let mut parent = routed(FOREIGN, "safe", vec![]);
    serve(&world, &parent);
    serve(&world, &safe);
    assert_eq!((status("/").await, status("/admin").await), (200, 403));

    world.state.update_served(vec![], &[key("safe")]);
    rebind(&world, "safe", Some([10, 96, 9, 9]));
    assert_eq!(status("/").await, 403);
    assert!(last_refusal(&world).contains("policies of its waypoint are not known"));
    parent.backends = vec![safe];
    serve(&world, &parent);
    assert_eq!((status("/").await, status("/admin").await), (200, 403));

    rebind(&world, "safe", None);
    assert_eq!(status("/admin").await, 200);
}

#[tokio::test]
async fn a_backend_that_is_closed_to_everyone_is_closed_to_a_foreign_route() {
    let (world, app) = world().await;
    serve(&world, &routed(FOREIGN, "safe", vec![]));
    let closed = wire::HttpRule {
        invalid: "a plugin cannot be run".into(),
        ..wire::HttpRule::default()
    };
    world.serve("safe", Protocol::Http1, vec![closed]);
    assert_eq!(world.get(app, "/").await.status, 403);
}

#[tokio::test]
async fn an_endpoint_in_the_mesh_is_not_reached_past_its_l4_policies() {
    let mut world = World::new().await;
    let app = world.service("app", &[]);
    world.service("safe", &[application("safe").await]);
    serve(&world, &routed(FOREIGN, "safe", vec![]));
    rebind(&world, "safe", None);
    let mut pod = (**world
        .state
        .read()
        .mesh
        .workload("c//Pod/shop/safe-0")
        .unwrap())
    .clone();
    pod.protocol = TunnelProtocol::Hbone;
    pod.authorization_policies = vec!["shop/only-the-waypoint".into()];
    let ip = pod.addresses[0];
    world.state.update_mesh(|mesh| mesh.upsert_workload(pod));
    let only_the_waypoint = Match {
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
                matches: vec![only_the_waypoint],
            }],
        }],
        enforcement: Enforcement::Enforced,
        sources: mesh::policy::Sources::default(),
    };
    world
        .state
        .update_mesh(|mesh| mesh.upsert_policy("shop/only-the-waypoint", allow));
    assert_eq!(world.get(app, "/").await.status, 403);
    assert!(last_refusal(&world).contains("shop/only-the-waypoint"));
    // Nor by an endpoint that is declared at the pod's address.
    world.service("alias", &[]);
    rebind(&world, "alias", None);
    declare_endpoint(&world, SocketAddr::new(ip, 80), TunnelProtocol::None);
    serve(&world, &routed(FOREIGN, "alias", vec![]));
    assert_eq!(world.get(app, "/").await.status, 403);
    let refusal = last_refusal(&world);
    assert!(refusal.contains("shop/alias") && refusal.contains("shop/only-the-waypoint"));
    // A denial says nothing about the endpoint's health.
    assert!(world.process().endpoints.out().is_empty());
}

#[tokio::test]
async fn a_static_endpoint_does_not_lead_to_another_services_address() {
    let mut world = World::new().await;
    let app = world.service("app", &[]);
    let address = application("owner").await;
    world.state.update_mesh(|mesh| {
        let mut owner = mesh::Service::new("vault", "owner.vault.svc.cluster.local");
        owner.vips = vec![NetworkAddress {
            network: "".into(),
            address: address.ip(),
        }];
        owner.entry = Some(Box::default());
        owner.waypoint = mesh.service("shop", &host("app")).unwrap().waypoint.clone();
        mesh.upsert_service(owner)
    });
    world.service("alias", &[]);
    rebind(&world, "alias", None);
    serve(&world, &routed(FOREIGN, "alias", vec![]));
    for protocol in [TunnelProtocol::None, TunnelProtocol::Hbone] {
        declare_endpoint(&world, address, protocol);
        assert_eq!(world.get(app, "/").await.status, 403);
        assert!(last_refusal(&world).contains("address of another workload or service"));
    }
}

#[tokio::test]
async fn a_mirror_gets_only_what_the_client_may_send_it() {
    let (mut world, app) = world().await;
    let (copies, mut copied) = mpsc::unbounded_channel();
    let mirror = speaking(move |request| {
        copies.send(request.uri().to_string()).unwrap();
        async { Response::new(Full::default()) }
    });
    world.service("mirror", &[mirror.await]);
    serve(&world, &service("mirror", deny(path_prefix("/admin"))));
    let mirror = Kind::Mirror(wire::Mirror {
        destination: Some(destination("mirror")),
        numerator: 1,
        denominator: 1,
    });
    serve(&world, &routed(FOREIGN, "app", vec![mirror]));
    assert_eq!(world.get(app, "/admin").await.status, 200);
    assert!(last_refusal(&world).contains("backend shop/mirror"));
    assert_eq!(world.get(app, "/open").await.status, 200);
    assert_eq!(soon(copied.recv()).await.unwrap(), "/open");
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
    let (world, app) = world().await;
    let has_subject = wire::Condition {
        key: vec!["sub".into()],
        ..condition(Attribute::Claim, pattern::Kind::Present(()))
    };
    let mut safe = service(
        "safe",
        vec![policy("allow", PolicyAction::Allow, &[&[has_subject]])],
    );
    let ask = async |backend, forged| {
        let mut parent = routed(FOREIGN, backend, vec![set(forged, "admin")]);
        parent.token_rules = rules("x-user");
        serve(&world, &parent);
        let mut request = get("/");
        request
            .headers_mut()
            .insert("authorization", format!("Bearer {token}").parse().unwrap());
        world.ask(app, request).await
    };
    // The parent's trust in an issuer is not the backend's.
    serve(&world, &safe);
    assert_eq!(ask("safe", "x-other").await.status, 403);
    safe.token_rules = rules("x-subject");
    serve(&world, &safe);
    for (backend, name) in [("app", "x-user"), ("safe", "x-user"), ("safe", "x-subject")] {
        let seen = ask(backend, name).await.seen();
        assert_eq!(seen["headers"][name], "me", "{seen}");
        assert!(seen["headers"].get("authorization").is_none(), "{seen}");
    }
    // A client's `Connection` cannot remove the claim either.
    let request = format!(
        "GET / HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {token}\r\nconnection: close, x-user\r\n\r\n"
    );
    assert!(
        send(&world, app, &request)
            .await
            .contains(r#""x-user":"me""#)
    );
}

#[tokio::test]
async fn a_foreign_tcp_route_needs_the_backends_consent_for_as_long_as_it_is_open() {
    let mut world = World::new().await;
    let app = world.service("app", &[]);
    world.service("db", &[echo().await]);
    let route = |namespace: &str| {
        let target = wire::tcp_backend::Target::Destination(destination("db"));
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
        world.serve_tables("app", Protocol::Tcp, vec![table], None);
    };
    route(FOREIGN);
    serve(&world, &service("db", vec![]));
    let mut open = world.connect(app).await;
    open.write_u8(7).await.unwrap();
    assert_eq!(soon(open.read_u8()).await.unwrap(), 7);
    assert_eq!(world.decide_again(), 0);
    serve(&world, &service("db", deny_client()));
    assert_eq!(world.decide_again(), 1);
    assert!(world.try_connect(app).await.is_err());
    assert!(last_refusal(&world).contains("backend shop/db"));
    route("shop");
    assert!(world.try_connect(app).await.is_ok());
}

#[tokio::test]
async fn no_endpoint_on_loopback_is_dialled() {
    let mut world = World::new().await;
    // The harness exempts other loopback addresses, for its applications.
    let listener = std::net::TcpListener::bind("127.0.0.9:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let app = world.service("app", &[listener.local_addr().unwrap()]);
    world.serve("app", Protocol::Http1, vec![]);
    assert_eq!(world.get(app, "/").await.status, 503);
    assert!(last_refusal(&world).contains("it is a loopback or unspecified address"));
    world.serve("app", Protocol::Tcp, vec![]);
    assert!(world.try_connect(app).await.is_err());
    assert!(last_refusal(&world).contains("it is a loopback or unspecified address"));
    assert!(listener.accept().is_err());
}

#[tokio::test]
async fn a_namespace_that_shares_the_waypoint_cannot_route_its_own_service_past_a_policy() {
    let (world, _) = world().await;
    let mut own = routed(FOREIGN, "safe", vec![]);
    (own.namespace, own.hostname) = (FOREIGN.into(), "own.tenant.svc.cluster.local".into());
    let key = NamespacedHostname::new(FOREIGN, &*own.hostname);
    let address = SocketAddr::from(([10, 96, 9, 9], 80));
    world.state.update_mesh(|mesh| {
        let mut service = (**mesh.service("shop", &host("app")).unwrap()).clone();
        (service.namespace, service.hostname) = (key.namespace.clone(), key.hostname.clone());
        service.vips[0].address = address.ip();
        mesh.upsert_service(service)
    });
    let compiled = route::Service::compile(&own).unwrap();
    world.state.update_served(vec![(key, Ok(compiled))], &[]);
    serve(&world, &service("safe", deny(path_prefix("/admin"))));
    assert_eq!(world.get(address, "/").await.status, 200);
    assert_eq!(world.get(address, "/admin").await.status, 403);
}
