// SPDX-License-Identifier: Apache-2.0
//! Plugins of several namespaces in one stream. All but those of `shop` are foreign.

use l7_proxy::plugin::{PluginState, RunningPlugin};
use proto::waypoint::PluginReference;
use wasm::{MemoryBudget, PluginConfig};

use super::{RUNTIME, last_failure, with_plugins};
use crate::cross_namespace::serve;
use crate::harness::{TestEnv, application, get};

const SETS_USER: &str =
    "(drop (call $set (i32.const 16) (i32.const 4) (i32.const 16) (i32.const 4)))";
const REQUIRES_USER: &str =
    "(if (call $get (i32.const 16) (i32.const 4) (i32.const 0) (i32.const 4)) (then (call $deny)))";

/// Starts a plugin that runs `action` on a request's body. Also returns a reservation in its budget.
fn load(env: &TestEnv, name: &str, action: &str) -> (PluginReference, wasm::Reservation) {
    let text = format!(
        r#"(module
        (import "env" "proxy_set_property" (func $set (param i32 i32 i32 i32) (result i32)))
        (import "env" "proxy_get_property" (func $get (param i32 i32 i32 i32) (result i32)))
        (import "env" "proxy_set_buffer_bytes" (func $write (param i32 i32 i32 i32 i32) (result i32)))
        (import "env" "proxy_send_local_response" (func $respond (param i32 i32 i32 i32 i32 i32 i32 i32) (result i32)))
        (import "env" "proxy_call_foreign_function" (func $foreign (param i32 i32 i32 i32 i32 i32) (result i32)))
        (func $deny (drop (call $respond
            (i32.const 401) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const -1))))
        (memory (export "memory") 1)
        (data (i32.const 16) "user")
        (data (i32.const 32) "expr_create")
        (data (i32.const 48) "expr_evaluate")
        (data (i32.const 64) "request.path.matches('a{{300}}')")
        (func (export "proxy_abi_version_0_2_1"))
        (func (export "proxy_on_memory_allocate") (param i32) (result i32) (i32.const 1024))
        (func (export "proxy_on_request_body") (param i32 i32 i32) (result i32) {action} (i32.const 0)))"#
    );
    let module = RUNTIME.compile(&wat::parse_str(text).unwrap()).unwrap();
    let key = format!("WasmPlugin/{name}");
    let config = PluginConfig {
        name: key.clone(),
        ..PluginConfig::default()
    };
    let plugin = if name.starts_with("shop/") {
        RUNTIME.plugin(module, config)
    } else {
        RUNTIME
            .plugin_within(module, config, MemoryBudget::new(name, 8 << 20, None))
            .unwrap()
    };

    let reservation = plugin.reservation();
    let running = RunningPlugin::start(env.waypoint(), plugin, None).unwrap();
    env.waypoint()
        .plugins
        .set(&key, PluginState::Running(running));
    (
        PluginReference {
            name: key,
            ..PluginReference::default()
        },
        reservation,
    )
}

async fn post(env: &TestEnv, vip: std::net::SocketAddr, path: &str) -> u16 {
    let mut request = get(path);
    *request.method_mut() = http::Method::POST;
    *request.body_mut() = "x".into();
    env.send(vip, request).await.status
}

#[tokio::test]
async fn a_property_of_a_foreign_plugin_reaches_only_its_own_namespace() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("app").await]);
    for (writer, reader, expected) in [
        ("a/1", "a/2", 200),
        ("shop/1", "a/3", 200),
        ("a/4", "b/1", 401),
        ("a/5", "shop/2", 401),
    ] {
        let plugins = vec![
            load(&env, writer, SETS_USER).0,
            load(&env, reader, REQUIRES_USER).0,
        ];
        serve(&env, &with_plugins("app", plugins));
        assert_eq!(post(&env, vip, "/").await, expected, "{writer} {reader}");
    }
}

#[tokio::test]
async fn a_body_that_a_foreign_plugin_writes_counts_against_its_budget() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("app").await]);
    let write = |bytes| {
        format!(
            "(drop (call $write (i32.const 0) (i32.const 0) (i32.const 65536) (i32.const 16) (i32.const {bytes})))"
        )
    };
    let (plugin, mut others) = load(&env, "a/writer", &(write(60_000) + &write(1)));
    serve(&env, &with_plugins("app", vec![plugin]));

    while others.grow(4096).is_ok() {}
    assert_eq!(post(&env, vip, "/").await, 503);
    assert!(last_failure(&env).1.contains("cannot hold more data"));

    drop(others);
    assert_eq!(post(&env, vip, "/").await, 200);
}

#[tokio::test]
async fn only_a_foreign_plugin_has_a_limit_on_what_it_matches() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("app").await]);
    let evaluate = "(drop (call $foreign (i32.const 32) (i32.const 11) (i32.const 64) (i32.const 30) (i32.const 4) (i32.const 8)))
        (if (call $foreign (i32.const 48) (i32.const 13) (i32.const 1024) (i32.const 4) (i32.const 4) (i32.const 8)) (then (call $deny)))";
    for (name, length, expected) in [
        ("a/1", 1_000, 200),
        ("a/2", 40_000, 401),
        ("shop/1", 40_000, 200),
    ] {
        serve(
            &env,
            &with_plugins("app", vec![load(&env, name, evaluate).0]),
        );
        assert_eq!(
            post(&env, vip, &format!("/{}", "a".repeat(length))).await,
            expected,
            "{name}"
        );
    }
}
