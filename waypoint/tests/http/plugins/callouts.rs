// SPDX-License-Identifier: Apache-2.0
//! HTTP and gRPC callouts, and which services a plugin may call.

use http::{HeaderMap, Response};
use http_body_util::BodyExt as _;
use l7_proxy::body;

use super::*;
use crate::clients::http2_server;
use crate::harness::{host, http_server};

fn cluster(name: &str) -> String {
    format!("outbound|80||{}", host(name))
}

async fn add_callee(env: &mut TestEnv) {
    let callee = http_server(|request| async {
        let response = Response::builder()
            .header("x-seen-path", request.uri().path())
            .header("x-seen-x-from", &request.headers()["x-from"]);
        let body = request.collect().await.unwrap().to_bytes();
        response.body(Full::new(body)).unwrap()
    });
    env.add_service("callee", &[callee.await]);
}

#[tokio::test]
async fn an_http_callout_resumes_its_request_even_if_it_fails() {
    let (mut env, vip) = setup().await;
    add_callee(&mut env).await;
    env.add_service("empty", &[]);
    let large = |_| async { Response::new(Full::from(vec![b'x'; BUFFER_BYTES + 1])) };
    env.add_service("large", &[http_server(large).await]);
    for (service, expected) in [
        ("callee", "200 /callout a question"),
        ("empty", "503   no healthy upstream"),
        ("large", "failed"),
    ] {
        let response = act(&env, vip, &format!("call {}", cluster(service))).await;
        assert_eq!(response.echoed()["headers"]["x-result"], expected);
    }
    let response = act(&env, vip, &format!("call-response {}", cluster("callee"))).await;
    assert_eq!(response.header("x-result"), "200 /callout a question");

    let other_port = cluster("callee").replace("|80|", "|81|");
    for name in ["callee", &cluster("unknown"), &other_port] {
        let response = act(&env, vip, &format!("call {name}")).await;
        assert!(response.body.contains("bad argument"), "{response:?}");
    }
}

#[tokio::test]
async fn a_plugin_of_another_namespace_cannot_borrow_the_waypoints_identity() {
    let (mut env, vip) = setup().await;
    add_callee(&mut env).await;
    let plugin = PluginReference {
        name: "WasmPlugin/tenant/t".into(),
        ..PluginReference::default()
    };
    start(
        &env,
        (&RUNTIME, &GO),
        &plugin.name,
        r#"{"name":"t"}"#.into(),
    );
    serve(&env, &with_plugins("app", vec![plugin.clone()]));
    let action = format!("call {}", cluster("callee"));
    let response = act(&env, vip, &action).await;
    assert!(response.body.contains("bad argument"), "{response:?}");

    // A plugin of the whole waypoint may.
    let settings = l7_rules::settings::Settings::compile(&wire::Waypoint {
        plugins: vec![plugin],
        ..wire::Waypoint::default()
    });
    env.state.update_settings(Some(settings.unwrap()));
    let echo = act(&env, vip, &action).await.echoed();
    assert_eq!(echo["headers"]["x-result"], "200 /callout t question");
}

#[tokio::test]
async fn grpc_calls_and_streams_deliver_messages_and_status() {
    let callee = http2_server(|request| async {
        let response = Response::builder().header("x-seen-x-from", &request.headers()["x-from"]);
        if request.uri().path() != "/test.Echo/Echo" {
            let response = response.header("grpc-status", 12);
            return response.body(body::empty()).unwrap();
        }
        let trailers = [("grpc-status", 0), ("x-removed", 1)];
        let trailers = trailers.map(|(name, value)| (name.parse().unwrap(), value.into()));
        let trailers = std::future::ready(Some(Ok(HeaderMap::from_iter(trailers))));
        let echo = request.into_body().with_trailers(trailers);
        response.body(body::streamed(echo)).unwrap()
    });
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[]);
    env.add_service("callee", &[callee.await]);
    start(&env, (&RUNTIME, &RUST), &key("rust"), String::new());
    serve(&env, &with_plugins("app", vec![reference("rust")]));
    let streamed = "header rust, message first, message second, trailer 1, status 0";
    for (action, service, method, expected) in [
        ("grpc-call", "callee", "/Echo", "message question, status 0"),
        ("grpc-stream", "callee", "/Echo", streamed),
        ("grpc-call", "callee", "/Other", "status 12"),
        ("grpc-call", "app", "/Echo", "status 14"),
        ("grpc-call", "unknown", "/Echo", "status ParseFailure"),
    ] {
        let request = with_action(get(method), &format!("{action} {}", cluster(service)));
        assert_eq!(env.send(vip, request).await.body, expected);
    }
}

#[tokio::test]
async fn the_authority_of_a_callout_is_its_default_sni() {
    let (mut env, vip) = setup().await;
    let hello = crate::clusters::add_tls_service(&mut env, "idp").await;
    act(&env, vip, &format!("call {}", cluster("idp"))).await;
    assert_eq!(hello.await.unwrap().split(' ').next(), Some("callout"));
}

#[tokio::test]
async fn istio_mutual_refuses_a_callout_to_an_endpoint_outside_the_mesh() {
    let (mut env, vip) = setup().await;
    add_callee(&mut env).await;
    for (requires_mesh_tls, status) in [(false, "200"), (true, "503")] {
        let policy = proto::waypoint::TrafficPolicy {
            requires_mesh_tls,
            ..Default::default()
        };
        crate::harness::set_policy(&env, "callee", policy);
        let echo = act(&env, vip, &format!("call {}", cluster("callee")))
            .await
            .echoed();
        assert_eq!(&echo["headers"]["x-result"].as_str().unwrap()[..3], status);
    }
}
