// SPDX-License-Identifier: Apache-2.0
//! The life cycle of a plugin, from its xDS resource to the reported state.

use std::path::PathBuf;
use std::sync::Arc;

use futures_util::FutureExt as _;
use prost::Message as _;
use proto::ads::ResourceState;
use proto::ads::resource_state::State;
use proto::waypoint as wire;
use proto::waypoint::FailStrategy::{FailClose, FailOpen};
use serde_json::Value;
use tokio::net::TcpListener;
use waypoint::config::{Config, Sources};
use waypoint::plugins::Plugins;
use waypoint::xds::PluginHandler;
use xds::{Handler as _, Resource};

use crate::cross_namespace::{serve, service};
use crate::harness::{TestEnv, application, with_timeout};

/// Its start fails if the configuration has exactly one byte. It traps on every request.
const GUEST: &str = r#"(module
    (memory (export "memory") 1)
    (func (export "proxy_abi_version_0_2_1"))
    (func (export "proxy_on_memory_allocate") (param i32) (result i32) (i32.const 8))
    (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32) (unreachable))
    (func (export "proxy_on_configure") (param i32 i32) (result i32)
        (i32.ne (local.get 1) (i32.const 1))))"#;

struct Fixture {
    env: TestEnv,
    plugins: Arc<Plugins>,
    dir: tempfile::TempDir,
}

impl Fixture {
    async fn new(variables: &[(&str, &str)]) -> Self {
        let required = [
            ("GATEWAY_NAME", "wp"),
            ("POD_NAME", "wp-1"),
            ("POD_NAMESPACE", "shop"),
            ("INSTANCE_IP", "10.0.0.7"),
        ];
        let variables = required.iter().chain(variables);
        let variables = variables.map(|&(k, v)| (k.into(), v.into())).collect();
        let mut config = Config::from_sources(&Sources { variables, cpus: 1 }).unwrap();
        config.plugins.compiler_program = env!("CARGO_BIN_EXE_waypoint").into();
        let env = TestEnv::new().await;
        let fixture = Self {
            plugins: Plugins::new(env.waypoint(), &config.plugins, None, &env.metrics),
            env,
            dir: tempfile::tempdir().unwrap(),
        };
        fixture.write("good", &wat::parse_str(GUEST).unwrap());
        fixture
    }

    fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    fn write(&self, file: &str, content: &[u8]) {
        std::fs::write(self.path("new"), content).unwrap();
        std::fs::rename(self.path("new"), self.path(file)).unwrap();
    }

    fn plugin(&self, generation: i64, file: &str) -> wire::Plugin {
        wire::Plugin {
            namespace: "shop".into(),
            generation,
            url: format!("file://{}", self.path(file).display()),
            ..wire::Plugin::default()
        }
    }

    fn plugin_in(&self, namespace: &str, file: &str) -> wire::Plugin {
        wire::Plugin {
            namespace: namespace.into(),
            ..self.plugin(1, file)
        }
    }

    fn handler(&self) -> PluginHandler {
        PluginHandler(Arc::clone(&self.plugins))
    }

    fn send(&self, name: &str, plugin: &wire::Plugin) {
        let resource = Resource {
            name: name.into(),
            version: plugin.generation.to_string(),
            body: plugin.encode_to_vec().into(),
        };
        assert_eq!(self.handler().apply(vec![resource], vec![]), []);
    }

    /// Sends a version, and returns the report after its first attempt.
    async fn load(&self, name: &str, plugin: &wire::Plugin) -> ResourceState {
        self.send(name, plugin);
        let has_ended = |s: &ResourceState| s.name == name && s.state() != State::Loading;
        let mut states = self.handler().states().unwrap();
        let states = with_timeout(states.wait_for(|all| all.iter().any(has_ended))).await;
        let state = states
            .unwrap()
            .iter()
            .find(|s| has_ended(s))
            .unwrap()
            .clone();
        assert_eq!(state.version, plugin.generation.to_string());
        state
    }

    async fn wait_until_loaded(&self, name: &str) {
        let is_loaded = |s: &ResourceState| s.name == name && s.state() == State::Loaded;
        let mut states = self.handler().states().unwrap();
        let loaded = states.wait_for(|all| all.iter().any(is_loaded));
        with_timeout(loaded).await.unwrap();
    }

    fn dump(&self) -> Value {
        serde_json::to_value(self.plugins.dump()).unwrap()
    }
}

fn assert_failed(state: &ResourceState, reason: &str) {
    let is_expected = state.state() == State::Failed && state.reason.contains(reason);
    assert!(is_expected, "{state:?}");
}

#[tokio::test]
async fn a_version_that_fails_leaves_the_previous_one_running() {
    let fixture = Fixture::new(&[]).await;
    fixture.write("truncated", b"\0asm\x01\0\0\0\x01");
    let first = fixture.load("p", &fixture.plugin(1, "good")).await;
    assert_eq!(first.state(), State::Loaded, "{first:?}");
    let refused = wire::Plugin {
        configuration: "1".into(),
        ..fixture.plugin(4, "good")
    };
    let without_secret = wire::Plugin {
        credentials_error: "no such Secret".into(),
        ..fixture.plugin(5, "good")
    };
    for (plugin, result) in [
        (fixture.plugin(2, "missing"), "fetch_failed"),
        (fixture.plugin(3, "truncated"), "compile_failed"),
        (refused, "start_failed"),
        (without_secret, "invalid"),
    ] {
        let state = fixture.load("p", &plugin).await;
        assert_failed(&state, "the previous version keeps running");
        assert_eq!(fixture.dump()["p"]["running"]["generation"], 1);
        let counter = ["culvert_wasm_plugin_loads_total", result];
        fixture.env.wait_for_metric(&counter).await;
    }
    let fixed = fixture.load("p", &fixture.plugin(6, "good")).await;
    assert_eq!((fixed.state(), &*fixed.reason), (State::Loaded, ""));
    assert_eq!(fixture.dump()["p"]["running"]["generation"], 6);
}

#[tokio::test]
async fn a_plugin_is_reported_as_failed_while_its_restart_is_delayed() {
    let mut fixture = Fixture::new(&[]).await;
    let vip = fixture.env.add_service("app", &[application("app").await]);
    fixture.load("p", &fixture.plugin(1, "good")).await;
    let mut app = service("app", vec![]);
    app.plugins.push(wire::PluginReference {
        name: "p".into(),
        ..wire::PluginReference::default()
    });
    serve(&fixture.env, &app);
    let mut states = fixture.handler().states().unwrap();

    // The first restart is immediate.
    assert_eq!(fixture.env.get(vip, "/").await.status, 503);
    with_timeout(async {
        while fixture.dump()["p"]["running"]["restarts"] != 1 {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert!(!states.has_changed().unwrap());

    let trapping = async {
        loop {
            assert_eq!(fixture.env.get(vip, "/").await.status, 503);
        }
    };
    let failed = states.wait_for(|all| all[0].state() == State::Failed);
    let state = tokio::select! {
        all = with_timeout(failed) => all.unwrap()[0].clone(),
        () = trapping => unreachable!(),
    };
    assert_failed(&state, "waiting to restart (backoff ");
    assert_failed(&state, "unreachable");
    fixture.wait_until_loaded("p").await;
}

#[tokio::test]
async fn a_failed_fetch_is_retried() {
    let fixture = Fixture::new(&[]).await;
    let state = fixture.load("p", &fixture.plugin(1, "late")).await;
    assert_failed(&state, "/late: no such file");
    fixture.write("late", &wat::parse_str(GUEST).unwrap());
    fixture.wait_until_loaded("p").await;
}

#[tokio::test]
async fn a_new_version_cancels_a_fetch_that_hangs() {
    let long = [
        ("WASM_HTTP_REQUEST_TIMEOUT", "1h"),
        ("WASM_FETCH_TIMEOUT", "1h"),
    ];
    let fixture = Fixture::new(&long).await;
    let silent = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let hanging = wire::Plugin {
        url: format!("http://{}/m", silent.local_addr().unwrap()),
        ..fixture.plugin(1, "")
    };
    fixture.send("p", &hanging);
    let (mut socket, _) = with_timeout(silent.accept()).await.unwrap();
    assert_eq!(fixture.dump()["p"]["state"], "loading");
    let state = fixture.load("p", &fixture.plugin(2, "good")).await;
    assert_eq!(state.state(), State::Loaded);
    let _closed = with_timeout(tokio::io::copy(&mut socket, &mut tokio::io::sink())).await;
}

#[tokio::test]
async fn a_module_url_passes_the_dial_guard() {
    let fixture = Fixture::new(&[]).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    for scheme in ["http", "oci"] {
        let plugin = wire::Plugin {
            url: format!("{scheme}://{}/m", listener.local_addr().unwrap()),
            ..wire::Plugin::default()
        };
        assert_failed(&fixture.load("p", &plugin).await, "it is a loopback");
    }
}

#[tokio::test]
async fn a_plugin_above_the_limit_loads_after_a_removal() {
    let fixture = Fixture::new(&[("WASM_MAX_PLUGINS", "1")]).await;
    let plugin = fixture.plugin(1, "good");
    assert_eq!(fixture.load("z", &plugin).await.state(), State::Loaded);
    assert_failed(&fixture.load("a", &plugin).await, "WASM_MAX_PLUGINS");
    assert_eq!(fixture.handler().apply(vec![], vec!["z".into()]), []);
    fixture.wait_until_loaded("a").await;
    assert_eq!(fixture.dump().get("z"), None);
}

#[tokio::test]
async fn only_allowed_host_variables_load_and_no_value_is_dumped() {
    let variables = [("WASM_ALLOWED_HOST_ENV", "KEY,UNSET"), ("KEY", "hush")];
    let fixture = Fixture::new(&variables).await;
    let with = |name: &str, from_host| wire::Plugin {
        environment: vec![wire::PluginVariable {
            name: name.into(),
            value: "hush".into(),
            from_host,
        }],
        configuration: "\"hush\"".into(),
        ..fixture.plugin(1, "good")
    };
    for plugin in [
        with("KEY", true),
        with("UNSET", true),
        with("POD_NAME", true),
        with("PATH", false),
    ] {
        assert_eq!(fixture.load("p", &plugin).await.state(), State::Loaded);
        assert!(!fixture.dump().to_string().contains("hush"));
    }
    let state = fixture.load("other", &with("PATH", true)).await;
    assert_failed(&state, "\"PATH\" is not allowed");
}

/// Settings with which only an event ends a fetch or the wait for readiness.
const NO_TIMEOUTS: [(&str, &str); 3] = [
    ("WASM_HTTP_REQUEST_TIMEOUT", "1h"),
    ("WASM_FETCH_TIMEOUT", "1h"),
    ("WASM_READY_TIMEOUT", "1h"),
];

/// A plugin whose server never responds.
fn hanging(server: &TcpListener, namespace: &str, strategy: wire::FailStrategy) -> wire::Plugin {
    wire::Plugin {
        namespace: namespace.into(),
        url: format!("http://{}/m", server.local_addr().unwrap()),
        fail_strategy: strategy.into(),
        ..wire::Plugin::default()
    }
}

#[tokio::test]
async fn only_fail_closed_plugins_of_the_own_or_the_root_namespace_delay_readiness() {
    let fixture = Fixture::new(&NO_TIMEOUTS).await;
    let silent = TcpListener::bind("127.0.0.2:0").await.unwrap();
    for (namespace, strategy, delays) in [
        ("shop", FailClose, true),
        ("istio-system", FailClose, true),
        ("shop", FailOpen, false),
        ("acme", FailClose, false),
    ] {
        fixture.send("p", &hanging(&silent, namespace, strategy));
        let is_ready = fixture.plugins.ready().now_or_never().is_some();
        assert_eq!(is_ready, !delays, "{namespace} {strategy:?}");
    }
}

#[tokio::test]
async fn no_plugin_delays_readiness_past_the_timeout() {
    let [request, fetch, _] = NO_TIMEOUTS;
    let fixture = Fixture::new(&[request, fetch, ("WASM_READY_TIMEOUT", "10ms")]).await;
    let silent = TcpListener::bind("127.0.0.2:0").await.unwrap();
    fixture.send("p", &hanging(&silent, "shop", FailClose));
    with_timeout(fixture.plugins.ready()).await;
    assert_eq!(fixture.dump()["p"]["state"], "loading");
}

#[tokio::test]
async fn hanging_fetches_delay_neither_other_namespaces_nor_readiness() {
    let fixture = Fixture::new(&NO_TIMEOUTS).await;
    let silent = TcpListener::bind("127.0.0.2:0").await.unwrap();
    for number in 0..20 {
        fixture.send(
            &format!("acme/{number}"),
            &hanging(&silent, "acme", FailClose),
        );
        fixture.send(
            &format!("shop/{number}"),
            &hanging(&silent, "shop", FailOpen),
        );
    }

    for namespace in ["shop", "istio-system", "books"] {
        let plugin = fixture.plugin_in(namespace, "good");
        assert_eq!(
            fixture.load(namespace, &plugin).await.state(),
            State::Loaded
        );
    }
    with_timeout(fixture.plugins.ready()).await;
}

#[tokio::test]
async fn a_namespace_at_its_limit_leaves_room_for_the_others() {
    let fixture = Fixture::new(&[("WASM_MAX_PLUGINS", "1")]).await;
    let greedy = fixture.plugin_in("acme", "missing");
    fixture.send("acme/1", &greedy);
    assert_failed(
        &fixture.load("acme/2", &greedy).await,
        "namespace acme already has 1",
    );

    for namespace in ["shop", "books"] {
        let plugin = fixture.plugin_in(namespace, "good");
        assert_eq!(
            fixture.load(namespace, &plugin).await.state(),
            State::Loaded
        );
    }
}

#[tokio::test]
async fn the_memory_of_foreign_plugins_is_limited_for_each_namespace_and_in_total() {
    // The VMs of one plugin take a little over 64 MiB.
    let fixture = Fixture::new(&[
        ("WASM_MAX_NAMESPACE_MEMORY_BYTES", "100000000"),
        ("WASM_MAX_FOREIGN_MEMORY_BYTES", "200000000"),
    ])
    .await;
    let pages = 1024 / fixture.env.waypoint().workers.count();
    let large = GUEST.replace(r#""memory") 1"#, &format!(r#""memory") {pages}"#));
    fixture.write("large", &wat::parse_str(large).unwrap());
    let load = async |name: &str, namespace| {
        let plugin = fixture.plugin_in(namespace, "large");
        fixture.load(name, &plugin).await
    };

    assert_eq!(load("a1", "a").await.state(), State::Loaded);
    assert_failed(
        &load("a2", "a").await,
        "namespace a (WASM_MAX_NAMESPACE_MEMORY_BYTES)",
    );
    assert_eq!(fixture.handler().apply(vec![], vec!["a2".into()]), []);
    assert_eq!(load("b", "b").await.state(), State::Loaded);
    assert_failed(&load("c", "c").await, "WASM_MAX_FOREIGN_MEMORY_BYTES");
    assert_eq!(load("own", "shop").await.state(), State::Loaded);

    assert_eq!(fixture.handler().apply(vec![], vec!["b".into()]), []);
    fixture.wait_until_loaded("c").await;
}

#[tokio::test]
async fn a_foreign_plugin_that_computes_on_its_timer_is_reported() {
    const BUSY: &str = r#"(module
        (import "env" "proxy_set_tick_period_milliseconds" (func $period (param i32) (result i32)))
        (memory (export "memory") 1)
        (func (export "proxy_abi_version_0_2_1"))
        (func (export "proxy_on_memory_allocate") (param i32) (result i32) (i32.const 8))
        (func (export "proxy_on_configure") (param i32 i32) (result i32)
            (drop (call $period (i32.const 10))) (i32.const 1))
        (func (export "proxy_on_tick") (param i32) (local $left i32)
            (local.set $left (i32.const 20000000))
            (loop $again (br_if $again (local.tee $left (i32.sub (local.get $left) (i32.const 1)))))))"#;

    let fixture = Fixture::new(&[("WASM_MAX_NAMESPACE_CPU_PERCENT", "5")]).await;
    fixture.write("busy", &wat::parse_str(BUSY).unwrap());
    fixture.send("busy", &fixture.plugin_in("acme", "busy"));

    let mut states = fixture.handler().states().unwrap();
    let failed = states.wait_for(|all| all.iter().any(|one| one.state() == State::Failed));
    let states = with_timeout(failed).await.unwrap();
    assert_failed(&states[0], "namespace acme take more than 5 %");
}

#[tokio::test]
async fn a_module_that_exceeds_a_limit_of_the_compiler_is_refused() {
    let functions = "(func)".repeat(50_000);
    let module = GUEST.replacen("(func", &format!("{functions}(func"), 1);
    let module = wat::parse_str(module).unwrap();
    for (namespace, setting, value) in [
        ("shop", "WASM_MAX_COMPILE_MEMORY_BYTES", "4000000"),
        ("acme", "WASM_MAX_NAMESPACE_MEMORY_BYTES", "4000000"),
        ("shop", "WASM_COMPILE_CPU_TIME", "1ms"),
    ] {
        let fixture = Fixture::new(&[(setting, value)]).await;
        fixture.write("many", &module);
        let state = fixture
            .load("p", &fixture.plugin_in(namespace, "many"))
            .await;
        assert_failed(&state, setting);
        assert_failed(&state, &format!("more than {value}"));
    }
}
