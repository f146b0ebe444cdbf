// SPDX-License-Identifier: Apache-2.0
//! Network plugins, on opaque TCP and under HTTP.

use proto::waypoint::{PluginType, Protocol};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::clients::read_until;
use crate::harness::{tcp_echo, with_timeout};

/// Starts a plugin that converts the client's lines to upper case, and puts its name before the server's.
fn load_network(env: &TestEnv, name: &str) -> PluginReference {
    let configuration = format!(r#"{{"name":"{name}","mode":"network"}}"#);
    start(env, (&RUNTIME, &GO), &key(name), configuration);
    let mut plugin = reference(name);
    plugin.set_type(PluginType::Network);
    plugin
}

fn serve_as(env: &TestEnv, protocol: Protocol, plugins: Vec<PluginReference>) {
    let mut service = with_plugins("app", plugins);
    service.ports[0].set_protocol(protocol);
    serve(env, &service);
}

async fn with_echo() -> (TestEnv, SocketAddr) {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[tcp_echo().await]);
    (env, vip)
}

#[tokio::test]
async fn both_directions_are_buffered_and_edited_until_a_clean_close() {
    let (env, vip) = with_echo().await;
    let plugins = vec![load_network(&env, "a"), load_network(&env, "b")];
    for protocol in [Protocol::Tcp, Protocol::Detect] {
        serve_as(&env, protocol, plugins.clone());
        let mut stream = env.connect(vip).await;
        stream.write_all(b"1 hel").await.unwrap();
        stream.write_all(b"lo\n").await.unwrap();
        assert_eq!(read_until(&mut stream, "\n").await, "a: b: 1 HELLO\n");
        stream.write_all(b"rest").await.unwrap();
        stream.shutdown().await.unwrap();
        let mut rest = String::new();
        with_timeout(stream.read_to_string(&mut rest))
            .await
            .unwrap();
        assert_eq!(rest, "a: b: REST");
    }
}

#[tokio::test]
async fn a_plugin_closes_the_connection_and_a_failure_resets_it() {
    let (env, vip) = with_echo().await;
    serve_as(&env, Protocol::Tcp, vec![load_network(&env, "a")]);
    for (sent, expected) in [
        (b"close\n".to_vec(), "closed the stream"),
        (vec![b'x'; BUFFER_BYTES + 1], "cannot buffer"),
        (b"trap\n".to_vec(), "failed"),
    ] {
        let mut stream = env.connect(vip).await;
        stream.write_all(&sent).await.unwrap();
        let read = with_timeout(stream.read(&mut [0])).await.ok();
        assert_eq!(read, (sent == b"close\n").then_some(0), "{expected}");
        let expected = format!("plugin WasmPlugin/shop/a {expected}");
        let failures = env.failures();
        let is_recorded = failures
            .iter()
            .any(|entry| entry.reason.starts_with(&expected));
        assert!(is_recorded, "{expected}: {failures:?}");
    }
}

#[tokio::test]
async fn the_fail_strategy_applies_to_connections() {
    let (env, vip) = with_echo().await;
    let plugin = load_network(&env, "a");
    serve_as(&env, Protocol::Tcp, vec![failing_open(plugin.clone())]);
    let mut stream = env.connect(vip).await;
    for line in ["trap\n", "unchanged\n"] {
        stream.write_all(line.as_bytes()).await.unwrap();
        assert_eq!(read_until(&mut stream, "\n").await, line);
    }
    let state = PluginState::Unavailable("gone".into());
    env.waypoint().plugins.set(&plugin.name, state);
    serve_as(&env, Protocol::Tcp, vec![plugin]);
    let error = env.try_connect(vip).await.unwrap_err();
    assert!(error.contains("500"), "{error}");
}

#[tokio::test]
async fn http_is_parsed_after_a_network_plugin_and_policies_still_apply() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("app").await]);
    let mut service = with_plugins("app", vec![load_network(&env, "a")]);
    let denied = crate::policies::path_prefix("/ADMIN");
    service.policies = vec![crate::policies::policy(
        "deny",
        wire::PolicyAction::Deny,
        &[&[denied]],
    )];
    serve(&env, &service);
    for (path, expected) in [("/x", "a: HTTP/1.1 200"), ("/admin", "a: HTTP/1.1 403")] {
        let request = format!("get {path} http/1.1\r\nhost: app\r\nconnection: close\r\n\r\n");
        let response = crate::sanitizing::send(&env, vip, &request).await;
        assert!(response.starts_with(expected), "{response}");
    }
}
