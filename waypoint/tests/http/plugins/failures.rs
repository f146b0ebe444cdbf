// SPDX-License-Identifier: Apache-2.0
//! Fail strategies, restarts, replacement, and the end of a stream's context.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::harness::with_timeout;

/// Starts a guest whose request callback has this body. Its counter `events` grows by 1000 for that callback, by 100 for
/// `proxy_on_log`, by 10 for `proxy_on_done` and by 1 for `proxy_on_delete`, also in the root context.
pub(super) fn load_wat(env: &TestEnv, on_request_headers: &str, limits: Limits) -> PluginReference {
    let text = format!(
        r#"(module
        (import "env" "proxy_define_metric" (func $define (param i32 i32 i32 i32) (result i32)))
        (import "env" "proxy_increment_metric" (func $increment (param i32 i64) (result i32)))
        (import "env" "proxy_close_stream" (func $close (param i32) (result i32)))
        (memory (export "memory") 1)
        (data (i32.const 16) "events")
        (func $count (param i64)
            (drop (call $define (i32.const 0) (i32.const 16) (i32.const 6) (i32.const 8)))
            (drop (call $increment (i32.load (i32.const 8)) (local.get 0))))
        (func (export "proxy_abi_version_0_2_1"))
        (func (export "proxy_on_memory_allocate") (param i32) (result i32) (i32.const 1024))
        (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32)
            (call $count (i64.const 1000))
            {on_request_headers})
        (func (export "proxy_on_log") (param i32) (call $count (i64.const 100)))
        (func (export "proxy_on_done") (param i32) (result i32) (call $count (i64.const 10)) (i32.const 1))
        (func (export "proxy_on_delete") (param i32) (call $count (i64.const 1))))"#
    );
    let runtime = Runtime::new(limits, &env.metrics).unwrap();
    let module = runtime.compile(&wat::parse_str(text).unwrap()).unwrap();
    start(env, (&runtime, &module), &key("wat"), String::new());
    reference("wat")
}

const PAUSE: &str = "(i32.const 1)";
const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: app\r\n\r\n";

async fn without_plugins() -> (TestEnv, SocketAddr) {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("app").await]);
    (env, vip)
}

async fn wait_for_events(env: &TestEnv, sum: u32) {
    env.wait_for_metric(&["\"events\"", &format!("}} {sum}")])
        .await;
}

#[tokio::test]
async fn a_trap_fails_its_request_and_the_vm_starts_again() {
    for action in ["trap", "trap-response"] {
        let (env, vip) = setup().await;
        serve(
            &env,
            &with_plugins("app", vec![load(&env, "first"), reference("a")]),
        );
        let response = env.send(vip, for_plugin("a", action)).await;
        assert_eq!((response.status, &*response.body), (503, ""));
        let (flag, reason) = last_failure(&env);
        assert_eq!(flag, "PLUGIN_ERROR");
        assert!(
            reason.starts_with("plugin WasmPlugin/shop/a failed: "),
            "{reason}"
        );
        let response = env.get(vip, "/").await;
        assert_eq!(
            (response.status, seen_by(&response)),
            (200, vec!["a", "first"])
        );
        let metric = ["culvert_wasm_vm_failures_total", "shop/a", "} 1"];
        env.wait_for_metric(&metric).await;
    }
}

#[tokio::test]
async fn a_plugin_that_fails_open_is_bypassed() {
    let (env, vip) = setup().await;
    serve(
        &env,
        &with_plugins("app", vec![failing_open(reference("a")), load(&env, "b")]),
    );
    let response = env.send(vip, for_plugin("a", "trap")).await;
    assert_eq!((response.status, seen_by(&response)), (200, vec!["b"]));
    let metric = ["culvert_wasm_failed_streams_total", "\"trap\"", "bypassed"];
    env.wait_for_metric(&metric).await;
    assert_eq!(seen_by(&env.get(vip, "/").await), ["b", "a"]);
}

#[tokio::test]
async fn repeated_traps_delay_the_restart() {
    let (env, vip) = without_plugins().await;
    serve(
        &env,
        &with_plugins(
            "app",
            vec![load_wat(&env, "(unreachable)", Limits::default())],
        ),
    );
    // The delay doubles, so a request meets it however slow the machine is.
    with_timeout(async {
        loop {
            assert_eq!(env.get(vip, "/").await.status, 503);
            if last_failure(&env).1.contains("waiting to restart") {
                break;
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_plugin_that_is_not_loaded_follows_its_fail_strategy() {
    let (env, vip) = without_plugins().await;
    let state = PluginState::Unavailable("no such file".into());
    env.waypoint().plugins.set(&key("a"), state);
    serve(&env, &with_plugins("app", vec![reference("a")]));
    let response = env.get(vip, "/").await;
    assert_eq!(
        (response.status, &*response.body),
        (500, "NFCF: plugin not loaded\n")
    );
    let reason = "plugin WasmPlugin/shop/a is not loaded: no such file";
    assert_eq!(last_failure(&env), ("NFCF".into(), reason.to_owned()));
    serve(
        &env,
        &with_plugins("app", vec![failing_open(reference("a"))]),
    );
    assert_eq!(env.get(vip, "/").await.status, 200);
}

#[tokio::test]
async fn a_pause_that_never_ends_follows_the_fail_strategy() {
    let (env, vip) = without_plugins().await;
    let limits = Limits {
        callout_timeout: Duration::from_millis(10),
        ..Limits::default()
    };
    let plugin = load_wat(&env, PAUSE, limits);
    for (plugin, status) in [(plugin.clone(), 504), (failing_open(plugin), 200)] {
        serve(&env, &with_plugins("app", vec![plugin]));
        assert_eq!(env.get(vip, "/").await.status, status);
    }
}

#[tokio::test]
async fn a_replaced_version_ends_after_its_last_stream_whose_client_has_gone() {
    let (env, vip) = without_plugins().await;
    serve(
        &env,
        &with_plugins("app", vec![load_wat(&env, PAUSE, Limits::default())]),
    );
    let mut paused = env.connect(vip).await;
    paused.write_all(REQUEST).await.unwrap();
    wait_for_events(&env, 1000).await;

    load(&env, "wat");
    assert_eq!(seen_by(&env.get(vip, "/").await), ["wat"]);
    // Only the VM of the other worker shuts down.
    wait_for_events(&env, 1011).await;
    drop(paused);
    wait_for_events(&env, 1133).await;
}

#[tokio::test]
async fn closing_the_stream_sends_no_response() {
    let (env, vip) = without_plugins().await;
    let close = "(call $close (i32.const 0))";
    serve(
        &env,
        &with_plugins("app", vec![load_wat(&env, close, Limits::default())]),
    );
    let mut stream = env.connect(vip).await;
    stream.write_all(REQUEST).await.unwrap();
    let mut response = String::new();
    let _closed_or_reset = with_timeout(stream.read_to_string(&mut response)).await;
    assert_eq!(response, "");
    wait_for_events(&env, 1111).await;
}
