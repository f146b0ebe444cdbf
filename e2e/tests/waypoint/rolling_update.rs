// SPDX-License-Identifier: Apache-2.0
//! Rolling updates under load, of the pods behind a waypoint and of the waypoint itself. No request fails and no
//! connection is reset.

use std::io::Read as _;
use std::process::{Child, ChildStdin, Stdio};
use std::sync::{Mutex, PoisonError};

use anyhow::ensure;
use e2e::handle::waypoints::Waypoint;
use e2e::handle::{HANG_TIMEOUT, access_log, eventually};
use e2e::topology::Node;
use e2e::workloads::traffic::{Outcome, Report};

use crate::waypoint::fixture::{
    lab, traffic_ok, wait_for_known, wait_for_removal, wait_for_sync_of,
};

const WAYPOINT: Waypoint = Waypoint {
    namespace: "roll",
    name: "wp",
    node: Node::A,
    waypoint_for: "service",
    vip_suffix: 110,
};

const OBJECTS: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: roll, labels: {istio.io/dataplane-mode: ambient}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: app, namespace: roll}
---
apiVersion: v1
kind: Service
metadata: {name: app, namespace: roll, labels: {istio.io/use-waypoint: wp}}
spec:
  selector: {app: app}
  clusterIP: 10.96.0.111
  clusterIPs: [10.96.0.111]
  ports:
  - {name: http, port: 80, targetPort: 8090}
  - {name: grpc, port: 81, targetPort: 8090}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: app, namespace: roll}
spec:
  parentRefs: [{group: "", kind: Service, name: app, port: 80}]
  rules:
  - matches: [{path: {type: PathPrefix, value: /slow}}]
    timeouts: {request: 300ms}
    backendRefs: [{name: pages, port: 80}]
  - matches: [{path: {type: PathPrefix, value: /sticky}}]
    sessionPersistence: {type: Cookie, sessionName: stay}
    backendRefs: [{name: pages, port: 80}]
  - backendRefs: [{name: app, port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: pages, namespace: roll}
spec:
  selector: {app: app}
  clusterIP: 10.96.0.112
  clusterIPs: [10.96.0.112]
  ports: [{name: http, port: 80, targetPort: 8080}]
"#;

const HTTP: &str = "10.96.0.111:80";
const GRPC: &str = "10.96.0.111:81";

fn app(name: &str, node: Node) -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: roll, labels: {{app: app}}}}
spec:
  nodeName: {node}
  serviceAccountName: app
  terminationGracePeriodSeconds: 60
  containers:
  - name: app
    image: culvert/app
    args: [web, http]
    env:
    - {{name: POD_NAME, valueFrom: {{fieldRef: {{fieldPath: metadata.name}}}}}}
    # Long enough for a WebSocket to end on a stalled machine; the server exits as soon as it has drained.
    - {{name: DRAIN_SECONDS, value: '20'}}
    readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}
    securityContext: {{capabilities: {{drop: [ALL]}}}}
"
    )
}

fn setup() {
    static APPLIED: std::sync::OnceLock<()> = std::sync::OnceLock::new();
    let lab = lab();
    APPLIED.get_or_init(|| {
        lab.apply(OBJECTS).unwrap();
        // Long enough to drain on a stalled machine; the pod exits as soon as it has drained.
        let waypoint = WAYPOINT.manifest().replace("Seconds: 5\n", "Seconds: 60\n");
        lab.apply(&waypoint.replace("SECONDS, value: \"5\"", "SECONDS, value: \"60\""))
            .unwrap();
        lab.apply(&app("app-1", Node::A)).unwrap();
        lab.apply(&app("app-2", Node::B)).unwrap();
        for pod in ["roll/wp", "roll/app-1", "roll/app-2"] {
            lab.wait_ready(pod).unwrap();
        }
        wait_for_known(&["roll/wp", "roll/app-1", "roll/app-2"]);
        wait_for_sync_of(&WAYPOINT);
        eventually("HTTP and gRPC requests succeed", HANG_TIMEOUT, || {
            for (kind, target) in [("http", HTTP), ("grpc", GRPC)] {
                let arguments = ["requests", kind, target, "--times", "1"];
                let report = lab.traffic("shop/client", &arguments)?;
                ensure!(report.is_done(), "{report:?}");
            }
            Ok(())
        })
        .unwrap();
    });
}

/// Serializes the test that replaces the pods with those that need them to stay.
static PODS_LOCK: Mutex<()> = Mutex::new(());

/// Clients that send requests until their stdin is closed.
struct RequestLoad {
    kind: &'static str,
    process: Child,
    stdin: Option<ChildStdin>,
}

impl RequestLoad {
    fn start(kind: &'static str, target: &str) -> Self {
        let arguments = ["traffic", "requests", kind, target, "--clients", "2"];
        let mut command = lab().exec_command("shop/client", &arguments);
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let stdin = process.stdin.take();
        Self {
            kind,
            process,
            stdin,
        }
    }

    fn stop(mut self) -> Report {
        drop(self.stdin.take());
        let mut text = String::new();
        let mut output = self.process.stdout.take().unwrap();
        output.read_to_string(&mut text).unwrap();
        serde_json::from_str(text.trim())
            .unwrap_or_else(|error| panic!("{}: {error}: {text}", self.kind))
    }
}

impl Drop for RequestLoad {
    fn drop(&mut self) {
        let _already_gone = self.process.kill();
        let _reaped = self.process.wait();
    }
}

/// Replaces the pod `old` with `new`.
fn replace(old: &str, new: &str, manifest: &str) {
    lab().apply(manifest).unwrap();
    lab().wait_ready(&format!("roll/{new}")).unwrap();
    // As a Deployment's minReadySeconds: the old one stays until the proxies know the new one.
    wait_for_known(&[format!("roll/{new}")]);
    wait_for_sync_of(&WAYPOINT);
    lab().delete("pod", &format!("roll/{old}")).unwrap();
    wait_for_removal(&format!("roll/{old}"));
}

/// Waits until a waypoint pod has served each kind of client 20 times, plus once for each of its two connections, whose
/// last response may still be in flight.
fn wait_for_all_served(pod: &str) {
    eventually(&format!("{pod} serves all clients"), HANG_TIMEOUT, || {
        let entries = access_log::parse(&lab().log(pod)?);
        for (path, status) in [("/", "200"), ("/grpc/echo", "200"), ("/ws", "101")] {
            let served = entries
                .iter()
                .filter(|entry| entry.is("path", path) && entry.is("response_code", status));
            let served = served.count();
            ensure!(served >= 22, "{path} {status}: {served} times");
        }
        Ok(())
    })
    .unwrap();
}

#[test]
fn replacing_backend_and_waypoint_pods_fails_no_request() {
    let _lock = PODS_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    setup();
    let clients = [("http", HTTP), ("grpc", GRPC), ("websocket", HTTP)]
        .map(|(kind, target)| RequestLoad::start(kind, target));
    wait_for_all_served("roll/wp");
    replace("app-1", "app-3", &app("app-3", Node::A));
    replace("app-2", "app-4", &app("app-4", Node::B));
    replace("wp", "wp-2", &WAYPOINT.pod_manifest("wp-2", Node::B));
    wait_for_all_served("roll/wp-2");
    let mut failures = Vec::new();
    for client in clients {
        let kind = client.kind;
        let report = client.stop();
        if !report.is_done() || report.connections < 20 {
            failures.push(format!("{kind}: {report:?}"));
        }
    }
    let failures = failures.join("\n");
    assert!(failures.is_empty(), "{failures}\n{}", client_proxy_errors());
}

/// The first connections to the service that failed at the client's ztunnel.
fn client_proxy_errors() -> String {
    let entries = access_log::parse(&lab().log("ztunnel-a").unwrap());
    let failed = entries.iter().filter(|entry| entry.error().is_some());
    let failed = failed.filter(|entry| entry.is("dst.hbone_addr", HTTP));
    let lines: Vec<_> = failed.take(5).map(ToString::to_string).collect();
    lines.join("\n")
}

#[test]
fn http_expect_continue_websocket_and_grpc_pass_through() {
    let _lock = PODS_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    setup();
    for (kind, target) in [
        ("http", HTTP),
        ("continue", HTTP),
        ("websocket", HTTP),
        ("grpc", GRPC),
    ] {
        let report = traffic_ok("shop/client", &["requests", kind, target, "--times", "5"]);
        assert_eq!(report.connections, 5, "{kind}: {report:?}");
    }
}

#[test]
fn a_slow_request_times_out_and_a_session_sticks_to_its_pod() {
    let _lock = PODS_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    setup();
    let get = |path: &str, extra_args: &[&str]| {
        let arguments: Vec<&str> = ["get", HTTP, path]
            .iter()
            .chain(extra_args)
            .copied()
            .collect();
        lab().traffic("shop/client", &arguments).unwrap()
    };
    // So slow that the timeout fires first even if the waypoint stalls.
    let late = get("/slow/600000", &[]);
    assert_eq!(
        late.outcome,
        Outcome::Failed("status 504".into()),
        "{late:?}"
    );
    let pod = |report: &Report| {
        let text = report.response.as_deref().unwrap_or_default();
        let body: serde_json::Value = serde_json::from_str(text).unwrap_or_default();
        body["pod"].as_str().unwrap_or_default().to_owned()
    };
    let first = get("/sticky", &[]);
    let cookie = first.header("set-cookie").unwrap_or_default().to_owned();
    let cookie = format!("cookie: {}", cookie.split(';').next().unwrap());
    assert!(cookie.starts_with("cookie: stay="), "{first:?}");
    for _request in 0..8 {
        // Without session persistence, some of these would reach the other pod.
        let again = get("/sticky", &["--header", &cookie]);
        assert_eq!(pod(&again), pod(&first), "{again:?}");
    }
}
