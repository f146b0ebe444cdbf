// SPDX-License-Identifier: Apache-2.0
//! Fixture: a waypoint with one worker thread, a server behind it, a client and a registry. Each test has its own
//! Services.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use e2e::handle::status::LabStatus;
use e2e::handle::waypoints::Waypoint;
use e2e::handle::{Lab, SharedLab, eventually, every_attempt};
use e2e::topology::Node;
use serde_json::{Value, json};

use crate::wasm::client::Message;
use crate::wasm::host::Host;
use crate::wasm::{modules, registry, server, tls};

/// Guards against a hang while a debug build compiles a module.
pub(crate) const LOAD_TIMEOUT: Duration = Duration::from_secs(1200);

pub(crate) const WAYPOINT: Waypoint = Waypoint {
    namespace: "plugins",
    name: "wp",
    node: Node::A,
    waypoint_for: "service",
    vip_suffix: 70,
};

const WAYPOINT_ENV: &str = r#"    env:
    - {name: WAYPOINT_WORKER_THREADS, value: "1"}
    - {name: WASM_INSECURE_REGISTRIES, value: "*"}
    - {name: WASM_ALLOWED_HOST_ENV, value: REGION}
    - {name: WASM_COMPILE_CPU_TIME, value: 10m}
    - {name: WASM_MAX_BUFFER_BYTES, value: "1048576"}
    - {name: REGION, value: north}
    - {name: PRIVATE, value: not-for-plugins}
"#;

const MANIFEST: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: plugins, labels: {istio.io/dataplane-mode: ambient}}
---
apiVersion: v1
kind: Pod
metadata: {name: server, namespace: plugins, labels: {app: server}}
spec:
  nodeName: node-b
  terminationGracePeriodSeconds: 1
  containers: [{name: app, image: culvert/app, readinessProbe: {httpGet: {path: /healthz, port: 8080}}}]
---
# No plugin guards its ports.
apiVersion: v1
kind: Pod
metadata: {name: direct, namespace: plugins, labels: {app: direct}}
spec:
  nodeName: node-b
  terminationGracePeriodSeconds: 1
  containers: [{name: app, image: culvert/app, readinessProbe: {httpGet: {path: /healthz, port: 8080}}}]
---
";

const TLS_SERVER: &str = "
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: secure, namespace: plugins}
spec:
  hosts: [secure.example]
  resolution: STATIC
  ports: [{name: api, number: 443, targetPort: 7443, protocol: HTTP2}]
  endpoints: [{address: ADDRESS, labels: {version: v1}, locality: north/a}]
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: secure, namespace: plugins}
spec:
  host: secure.example
  exportTo: [.]
  trafficPolicy: {tls: {mode: SIMPLE, insecureSkipVerify: true}}
  subsets: [{name: v1, labels: {version: v1}}]
";

/// The port of a Service for each protocol.
pub(crate) const HTTP1: u16 = 80;
pub(crate) const HTTP2: u16 = 81;
pub(crate) const HTTPS: u16 = 443;
/// Every pod of the lab echoes on this port.
pub(crate) const TCP: u16 = 9000;

pub(crate) struct Fixture {
    pub(crate) lab: &'static Lab,
    pub(crate) client: Host,
    pub(crate) server: Host,
    _direct: Host,
    _registry: Host,
    pub(crate) registry_address: String,
    pub(crate) tls_server: SocketAddr,
    /// The URL of the Go module.
    pub(crate) module: String,
}

pub(crate) fn fixture() -> &'static Fixture {
    static SHARED: SharedLab = SharedLab::new("wasm", env!("CARGO_BIN_EXE_e2e"));
    static FIXTURE: LazyLock<Fixture> = LazyLock::new(|| {
        let module = format!("file://{}", modules::build("plugin"));
        let lab = SHARED.lab();
        let waypoint = WAYPOINT.manifest().replacen("    env:\n", WAYPOINT_ENV, 1);
        lab.apply(&[MANIFEST, &waypoint].concat()).unwrap();
        // Callouts go to this Service.
        lab.apply(&service_manifest(
            "direct",
            "direct",
            Ipv4Addr::new(10, 96, 2, 1),
            json!({}),
        ))
        .unwrap();
        let pods = [
            "shop/client",
            "plugins/server",
            "plugins/direct",
            "outside/legacy",
        ];
        let [client, server, direct, registry] = pods.map(|pod| Host::enter(lab, pod));
        server::start(&server);
        server::start(&direct);
        registry::start(&registry);
        tls::start_server(&registry);
        let tls_server = lab.v4("outside/legacy", tls::PORT).unwrap();
        lab.apply(&TLS_SERVER.replace("ADDRESS", &tls_server.ip().to_string()))
            .unwrap();
        lab.wait_ready(&WAYPOINT.pod()).unwrap();
        lab.wait_for_ready_pods().unwrap();
        Fixture {
            lab,
            client,
            server,
            _direct: direct,
            _registry: registry,
            registry_address: lab
                .v4("outside/legacy", registry::PORT)
                .unwrap()
                .to_string(),
            tls_server,
            module,
        }
    });
    &FIXTURE
}

fn service_manifest(name: &str, app: &str, address: Ipv4Addr, labels: Value) -> String {
    let ports = json!([
        {"name": "http", "port": HTTP1, "targetPort": server::HTTP1_PORT},
        {"name": "http2", "port": HTTP2, "targetPort": server::HTTP2_PORT},
        {"name": "tcp", "port": TCP},
    ]);
    let service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"namespace": "plugins", "name": name, "labels": labels},
        "spec": {"selector": {"app": app}, "clusterIP": address, "clusterIPs": [address], "ports": ports},
    });
    service.to_string()
}

/// A Service behind the waypoint, or an ingress gateway.
pub(crate) struct Target {
    pub(crate) reference: Value,
    pub(crate) address: std::net::IpAddr,
}

impl Target {
    /// Creates a Service, and waits until the client's ztunnel knows it.
    pub(crate) fn service(name: &str) -> Self {
        static NEXT: AtomicU8 = AtomicU8::new(2);
        let address = Ipv4Addr::new(10, 96, 2, NEXT.fetch_add(1, Ordering::Relaxed));
        let lab = fixture().lab;
        let labels = json!({"istio.io/use-waypoint": WAYPOINT.name});
        lab.apply(&service_manifest(name, "server", address, labels))
            .unwrap();
        let target = Self {
            reference: json!({"group": "", "kind": "Service", "name": name}),
            address: address.into(),
        };
        // With a policy of its own, its calls skip the plugins of the server's other Services.
        let harmless =
            json!({"action": "DENY", "rules": [{"to": [{"operation": {"ports": ["1"]}}]}]});
        target.attach(
            "security/v1",
            "AuthorizationPolicy",
            &format!("{name}-own"),
            harmless,
        );
        let has_waypoint = |dump: &Value| {
            let mut services = dump["services"].as_array().into_iter().flatten();
            ensure!(
                services.any(|service| service["name"] == name && !service["waypoint"].is_null())
            );
            Ok(())
        };
        lab.wait_for_config(Node::A, name, has_waypoint).unwrap();
        target
    }

    /// Applies an object of Istio's that refers to this target. `api` is its group, up to the first dot, and version.
    pub(crate) fn attach(&self, api: &str, kind: &str, name: &str, mut spec: Value) {
        spec["targetRefs"] = json!([self.reference]);
        let object = json!({
            "apiVersion": api.replace('/', ".istio.io/"), "kind": kind,
            "metadata": {"namespace": "plugins", "name": name}, "spec": spec,
        });
        fixture().lab.apply(&object.to_string()).unwrap();
    }

    /// Applies a WasmPlugin. Unless `spec` says otherwise, it runs the Go module under the same name.
    pub(crate) fn plugin(&self, name: &str, spec: Value) {
        let mut all = json!({"url": fixture().module, "pluginConfig": {"name": name}});
        all.as_object_mut()
            .unwrap()
            .extend(spec.as_object().unwrap().clone());
        self.attach("extensions/v1alpha1", "WasmPlugin", name, all);
    }

    pub(crate) fn send(&self, message: &Message) -> Result<String> {
        message.send(
            &fixture().client,
            SocketAddr::new(self.address, port_for(message)),
        )
    }

    /// Repeats a request until the response contains `expected`.
    pub(crate) fn wait_for(&self, message: &Message, expected: &str) -> Result<()> {
        eventually("the proxy has the change", LOAD_TIMEOUT, || {
            self.check(message, expected)
        })
    }

    /// Requires that the response contains `expected` every time.
    pub(crate) fn expect(&self, message: &Message, expected: &str) -> Result<()> {
        every_attempt(|| self.check(message, expected)).map(drop)
    }

    pub(crate) fn check(&self, message: &Message, expected: &str) -> Result<()> {
        let response = self.send(message)?;
        ensure!(
            response.contains(expected),
            "{message:?}: expected {expected:?}, got {response:?}"
        );
        Ok(())
    }
}

pub(crate) fn port_for(message: &Message) -> u16 {
    match message {
        Message { tcp: Some(_), .. } => TCP,
        Message { tls: true, .. } => HTTPS,
        Message { http2: true, .. } => HTTP2,
        _ => HTTP1,
    }
}

/// The whole response to a plain request that only a [`modules::minimal`] module has seen.
pub(crate) fn marked_by(name: &str) -> String {
    format!("200 [x-plugins: {name}; x-server: 1]")
}

/// Waits until a plugin's condition `culvert.io/Loaded` has this status and contains `text`. Returns the condition.
pub(crate) fn wait_for_loaded(name: &str, status: &str, text: &str) -> Result<String> {
    let (name, start) = (
        format!("plugins/{name}"),
        format!("culvert.io/Loaded={status}"),
    );
    eventually(
        &format!("{name} has {start} with {text:?}"),
        LOAD_TIMEOUT,
        || {
            let all = fixture().lab.run_ok(&["status", "--output", "json"])?;
            let all: LabStatus = serde_json::from_str(&all)?;
            let plugin = all.policies.into_iter().find(|policy| policy.name == name);
            let conditions = plugin.context("it is not listed")?.conditions;
            let found = conditions
                .iter()
                .find(|line| line.starts_with(&start) && line.contains(text));
            found.cloned().with_context(|| format!("{conditions:?}"))
        },
    )
}
