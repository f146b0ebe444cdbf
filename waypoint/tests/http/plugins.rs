// SPDX-License-Identifier: Apache-2.0
//! Wasm plugins on requests and connections. Most tests use the Go module of `e2e/wasm`, whose action the request header
//! `x-do` selects.

mod bodies;
mod callouts;
mod failures;
mod headers;
mod network;
mod tenants;

use std::borrow::Cow;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use l7_proxy::plugin::{PluginState, RunningPlugin};
use ops::metrics::Metrics;
use proto::waypoint::plugin_reference::Phase;
use proto::waypoint::{self as wire, FailStrategy, PluginReference};
use wasm::{Limits, Module, PluginConfig, Runtime};

use crate::cross_namespace::{serve, service};
use crate::harness::{TestEnv, TestResponse, application, get};

const BUFFER_BYTES: usize = 256 << 10;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let limits = Limits {
        buffer_bytes: BUFFER_BYTES,
        callback_time: Duration::from_secs(60),
        ..Limits::default()
    };
    Runtime::new(limits, &Metrics::default()).unwrap()
});

static GO: LazyLock<Module> = LazyLock::new(|| build("plugin"));
static RUST: LazyLock<Module> = LazyLock::new(|| build("rust"));

fn build(name: &str) -> Module {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../e2e/wasm/build");
    let output = Command::new(script).arg(name).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let path = String::from_utf8(output.stdout).unwrap();
    let bytes = std::fs::read(path.trim()).unwrap();
    RUNTIME.compile(&bytes).unwrap()
}

/// The name by which configuration refers to a plugin of the waypoint's namespace.
fn key(name: &str) -> String {
    format!("WasmPlugin/shop/{name}")
}

fn start(env: &TestEnv, (runtime, module): (&Runtime, &Module), key: &str, configuration: String) {
    static TENANTS: AtomicUsize = AtomicUsize::new(0);
    let config = PluginConfig {
        name: key.into(),
        // Tests share the runtime, but not their queues.
        tenant: TENANTS.fetch_add(1, Ordering::Relaxed).to_string(),
        configuration: configuration.into(),
        ..PluginConfig::default()
    };
    let plugin = RunningPlugin::start(env.waypoint(), runtime.plugin(module.clone(), config), None);
    let state = PluginState::Running(plugin.unwrap());
    env.waypoint().plugins.set(key, state);
}

/// Starts the Go module, which adds `name` to the header `x-plugins`.
pub(crate) fn load(env: &TestEnv, name: &str) -> PluginReference {
    let configuration = format!(r#"{{"name":"{name}"}}"#);
    start(env, (&RUNTIME, &GO), &key(name), configuration);
    reference(name)
}

fn reference(name: &str) -> PluginReference {
    PluginReference {
        name: key(name),
        ..PluginReference::default()
    }
}

fn in_phase(phase: Phase, mut plugin: PluginReference) -> PluginReference {
    plugin.set_phase(phase);
    plugin
}

fn failing_open(mut plugin: PluginReference) -> PluginReference {
    plugin.set_fail_strategy(FailStrategy::FailOpen);
    plugin
}

fn with_plugins(name: &str, plugins: Vec<PluginReference>) -> wire::Service {
    wire::Service {
        plugins,
        ..service(name, vec![])
    }
}

/// Service `app`, whose application echoes requests, with the plugin `a`.
async fn setup() -> (TestEnv, SocketAddr) {
    setup_with(application("app").await, wire::Protocol::Http1).await
}

async fn setup_with(app: SocketAddr, protocol: wire::Protocol) -> (TestEnv, SocketAddr) {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[app]);
    let mut service = with_plugins("app", vec![load(&env, "a")]);
    service.ports[0].set_protocol(protocol);
    serve(&env, &service);
    (env, vip)
}

fn with_action<B>(mut request: Request<B>, action: &str) -> Request<B> {
    let headers = request.headers_mut();
    headers.insert("x-do", action.parse().unwrap());
    request
}

/// A request on which only one plugin acts.
fn for_plugin(name: &str, action: &str) -> Request<Full<Bytes>> {
    let mut request = with_action(get("/"), action);
    let headers = request.headers_mut();
    headers.insert("x-for", name.parse().unwrap());
    request
}

async fn act(env: &TestEnv, vip: SocketAddr, action: &str) -> TestResponse {
    env.send(vip, with_action(get("/"), action)).await
}

/// The plugins that saw a response, in order.
fn seen_by(response: &TestResponse) -> Vec<&str> {
    let values = response.headers.get_all("x-plugins").iter();
    values.map(|value| value.to_str().unwrap()).collect()
}

fn last_failure(env: &TestEnv) -> (Cow<'static, str>, String) {
    let entry = env.failures().pop().unwrap();
    (entry.flag, entry.reason)
}
