// SPDX-License-Identifier: Apache-2.0
//! An endpoint's Linkerd inbound policy is enforced on the original caller, whichever way traffic reaches the endpoint.

use std::sync::Arc;

use mesh::workload::Linkerd;
use prost::Message as _;
use proto::inbound::{InboundPolicy, InboundRoute};
use proto::security::{self, Authorization, string_match};
use proto::waypoint::{HttpMatch, PathMatch, Protocol, path_match};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::clients::read_until;
use crate::cross_namespace::{rewrite, routed, serve};
use crate::harness::{TestEnv, application, tcp_echo, with_timeout};
use crate::websocket::{self, UPGRADE_REQUEST, UPGRADE_RESPONSE};

const NAME: &str = "linkerd:server:app";

/// Denies all callers but one service account.
fn only(account: &str) -> Authorization {
    let others = security::Match {
        not_principals: vec![security::StringMatch {
            match_type: Some(string_match::MatchType::Suffix(format!("/sa/{account}"))),
        }],
        ..security::Match::default()
    };
    Authorization {
        namespace: "shop".into(),
        name: NAME.into(),
        scope: security::Scope::WorkloadSelector.into(),
        action: security::Action::Deny.into(),
        rules: vec![security::Rule {
            clauses: vec![security::Clause {
                matches: vec![others],
            }],
        }],
        ..Authorization::default()
    }
}

fn route(prefix: &str, callers: Authorization) -> InboundRoute {
    let path = PathMatch {
        kind: Some(path_match::Kind::Prefix(prefix.into())),
    };
    InboundRoute {
        matches: vec![HttpMatch {
            path: Some(path),
            ..HttpMatch::default()
        }],
        callers: Some(callers),
        ..InboundRoute::default()
    }
}

/// Makes the first pod of a service reference the policy. Returns the pod's port.
fn reference_policy(env: &TestEnv, service: &str) -> u16 {
    let uid = format!("c//Pod/shop/{service}-0");
    let mut pod = (**env.state.read().mesh.workload(&uid).unwrap()).clone();
    pod.authorization_policies = vec![format!("shop/{NAME}").into()];
    // A mesh pod that the test can reach without a ztunnel.
    pod.native_tunnel = true;
    let port = pod.services[0].ports.target(80).unwrap();
    env.state.update_mesh(|mesh| mesh.upsert_workload(pod));
    port
}

fn set_policy(env: &TestEnv, port: u16, callers: Authorization, routes: Vec<InboundRoute>) {
    let rules = InboundPolicy {
        callers: Some(callers),
        ports: vec![port.into()],
        routes,
        ..InboundPolicy::default()
    };
    let policy = Authorization {
        at_waypoints: rules.encode_to_vec(),
        ..only("wp")
    };
    let policy = policy.try_into().unwrap();
    env.state
        .update_mesh(|mesh| mesh.upsert_policy(format!("shop/{NAME}"), policy));
}

#[tokio::test]
async fn routes_answer_403_and_404_and_audit_only_counts() {
    let mut env = TestEnv::new().await;
    let app = env.add_service("app", &[application("app").await]);
    let port = reference_policy(&env, "app");
    let status = async |path| env.get(app, path).await.status;
    for protocol in [Protocol::Http1, Protocol::Detect] {
        env.serve("app", protocol, vec![]);
        let audited = Authorization {
            dry_run: true,
            ..only("admin")
        };
        let routes = vec![
            route("/api", only("client")),
            route("/api/admin", only("admin")),
            route("/new", audited),
        ];
        set_policy(&env, port, only("unknown"), routes);
        for (path, expected) in [
            ("/api", 200),
            ("/other", 404),
            ("/new", 200),
            ("/api/x/../admin", 403),
        ] {
            assert_eq!(status(path).await, expected, "{protocol:?} {path}");
        }
    }
    assert!(format!("{:?}", env.failures().last()).contains(NAME));
    env.wait_for_metric(&[
        "culvert_authorization_decisions_total",
        "dry-run",
        NAME,
        "denied",
    ])
    .await;
}

#[tokio::test]
async fn the_policy_of_a_backend_applies_to_the_rewritten_request() {
    let mut env = TestEnv::new().await;
    let app = env.add_service("app", &[]);
    env.add_service("safe", &[application("safe").await]);
    let port = reference_policy(&env, "safe");
    serve(&env, &routed("shop", "safe", vec![]));
    assert_eq!(
        env.get(app, "/api").await.status,
        403,
        "the policy has not arrived"
    );
    set_policy(
        &env,
        port,
        only("unknown"),
        vec![
            route("/api", only("client")),
            route("/admin", only("admin")),
        ],
    );
    assert_eq!(env.get(app, "/api").await.status, 200);
    serve(&env, &routed("shop", "safe", vec![rewrite("/admin")]));
    assert_eq!(env.get(app, "/api").await.status, 403);
}

#[tokio::test]
async fn an_opaque_connection_is_closed_when_its_caller_loses_permission() {
    for protocol in [Protocol::Tcp, Protocol::Detect] {
        let mut env = TestEnv::new().await;
        let app = env.add_service("app", &[tcp_echo().await]);
        env.serve("app", protocol, vec![]);
        let port = reference_policy(&env, "app");
        set_policy(&env, port, only("client"), vec![]);
        let echoes = async || {
            let mut stream = env.try_connect(app).await.ok()?;
            stream.write_u8(0).await.ok()?;
            with_timeout(stream.read_u8()).await.ok().map(|_| stream)
        };
        let mut stream = echoes().await.unwrap();
        assert_eq!(env.reauthorize(), 0);
        set_policy(&env, port, only("admin"), vec![]);
        assert_eq!(env.reauthorize(), 1);
        assert!(with_timeout(stream.read_u8()).await.is_err());
        assert!(echoes().await.is_none(), "{protocol:?}");
    }
}

#[tokio::test]
async fn a_websocket_ends_when_its_route_denies_the_caller() {
    let mut env = TestEnv::new().await;
    let app = env.add_service("app", &[websocket::application(UPGRADE_RESPONSE).await]);
    env.serve("app", Protocol::Http1, vec![]);
    let port = reference_policy(&env, "app");
    let admit = |account| {
        set_policy(
            &env,
            port,
            only("unknown"),
            vec![route("/chat", only(account))],
        )
    };
    admit("client");
    let mut stream = env.connect(app).await;
    stream.write_all(UPGRADE_REQUEST.as_bytes()).await.unwrap();
    read_until(&mut stream, "hello").await;
    stream.write_all(b"ping").await.unwrap();
    read_until(&mut stream, "ping").await;
    admit("admin");
    assert!(with_timeout(stream.read_u8()).await.is_err());
}

#[tokio::test]
async fn a_skipped_port_is_exempt_with_and_without_a_sidecar() {
    for protocol in [Protocol::Http1, Protocol::Tcp] {
        let mut env = TestEnv::new().await;
        let backend = match protocol {
            Protocol::Tcp => tcp_echo().await,
            _ => application("app").await,
        };
        let app = env.add_service("app", &[backend]);
        env.serve("app", protocol, vec![]);
        let port = reference_policy(&env, "app");
        set_policy(&env, port, only("unknown"), vec![]);
        let is_served = async || {
            if protocol == Protocol::Http1 {
                return env.get(app, "/").await.status == 200;
            }
            let Ok(mut stream) = env.try_connect(app).await else {
                return false;
            };
            stream.write_u8(0).await.is_ok() && with_timeout(stream.read_u8()).await.is_ok()
        };
        for (sidecar, skipped) in [(false, port - 1), (false, port), (true, port)] {
            let mut pod = (**env.state.read().mesh.workload("c//Pod/shop/app-0").unwrap()).clone();
            pod.linkerd = Some(Arc::new(Linkerd {
                admin_ports: Vec::new(),
                relays: Vec::new(),
                server_name: "app.shop.serviceaccount.identity.linkerd.cluster.local".into(),
                inbound_port: Linkerd::DEFAULT_INBOUND_PORT,
                sidecar,
                skipped_ports: vec![(skipped, skipped)],
                opaque_ports: Vec::new(),
                uri_identity: None,
            }));
            env.state.update_mesh(|mesh| mesh.upsert_workload(pod));
            assert_eq!(
                is_served().await,
                skipped == port,
                "{protocol:?}, sidecar: {sidecar}"
            );
        }
    }
}

#[tokio::test]
async fn the_filters_of_a_route_apply_only_to_authorized_requests() {
    use proto::waypoint::http_filter::Kind;
    use proto::waypoint::{Header, HeaderModifier, HttpFilter, Redirect};

    let mut env = TestEnv::new().await;
    let app = env.add_service("app", &[application("app").await]);
    env.serve("app", Protocol::Http1, vec![]);
    let filtered = |path, caller, kind: Option<Kind>| InboundRoute {
        has_filters: true,
        filters: Vec::from_iter(kind.map(|kind| HttpFilter { kind: Some(kind) })),
        ..route(path, only(caller))
    };
    let header = Header {
        name: "x-tier".into(),
        value: "gold".into(),
    };
    let redirect = Kind::Redirect(Redirect {
        hostname: "elsewhere.example".into(),
        ..Redirect::default()
    });
    let routes = vec![
        filtered(
            "/edited",
            "client",
            Some(Kind::RequestHeaders(HeaderModifier {
                set: vec![header],
                ..HeaderModifier::default()
            })),
        ),
        filtered("/moved", "client", Some(redirect.clone())),
        filtered("/secret", "admin", Some(redirect)),
        filtered("/unsupported", "client", None),
    ];
    set_policy(&env, reference_policy(&env, "app"), only("unknown"), routes);

    assert_eq!(
        env.get(app, "/edited").await.echoed()["headers"]["x-tier"],
        "gold"
    );
    assert_eq!(
        env.get(app, "/moved").await.headers["location"],
        "http://elsewhere.example/moved"
    );
    for path in ["/secret", "/unsupported"] {
        assert_eq!(env.get(app, path).await.status, 403, "{path}");
    }
}
