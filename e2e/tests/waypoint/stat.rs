// SPDX-License-Identifier: Apache-2.0
//! `ambient stat` and `ambient edges` agree with generated traffic. The test opens and closes the window, so the counts
//! are exact on a machine of any speed.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStderr, Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::host::binaries;
use e2e::host::environment::Environment;
use e2e::topology::Node;
use serde_json::{Value, json};

use crate::waypoint::fixture::{
    CLIENT_ID, SERVER_ID, lab, traffic_ok, wait_for_known, waypoint_metrics,
};

const MANIFEST: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: metered, namespace: guarded, labels: {istio.io/use-waypoint: wp}}
spec:
  selector: {app: metered}
  clusterIP: 10.96.0.211
  clusterIPs: [10.96.0.211]
  ports: [{name: http, port: 80, targetPort: 8080}, {name: tcp-echo, port: 9000}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: metered, namespace: guarded}
spec:
  parentRefs: [{group: "", kind: Service, name: metered, port: 80}]
  rules:
  - matches: [{path: {type: PathPrefix, value: /slow}}]
    backendRefs: [{name: metered, port: 80}]
  - backendRefs: [{name: metered, port: 80}]
"#;
const HTTP: &str = "10.96.0.211:80";
const ECHO: &str = "10.96.0.211:9000";
const BYTES: u64 = 100_000;
const OPENED: &str = "istio_tcp_connections_opened_total";
const CLOSED: &str = "istio_tcp_connections_closed_total";
const RECEIVED: &str = "istio_tcp_received_bytes_total";

fn start_pod(name: &str) -> Result<()> {
    lab().apply(&format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: guarded, labels: {{app: {name}}}}}
spec:
  nodeName: node-b
  serviceAccountName: server
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: culvert/app
    env: [{{name: POD_NAME, valueFrom: {{fieldRef: {{fieldPath: metadata.name}}}}}}]
    readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}
"
    ))?;
    let pod = format!("guarded/{name}");
    lab().wait_ready(&pod)?;
    wait_for_known(&[pod]);
    Ok(())
}

/// An `ambient` command that measures while `cat` runs.
struct Window(Child, BufReader<ChildStderr>);

impl Window {
    /// Returns after the first sample.
    fn open(arguments: &str) -> Result<Self> {
        let e2e = Path::new(env!("CARGO_BIN_EXE_e2e"));
        let directory = binaries::build_only(&["ambient"], &Environment::from_process(), e2e)?;
        let mut child = Command::new(directory.join("ambient"))
            .args(arguments.split(' '))
            .args([
                &format!("--lab={}", lab().name()),
                "--output=json",
                "--",
                "cat",
            ])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        child
            .stdin
            .as_mut()
            .context("stdin")?
            .write_all(b"open\n")?;
        let mut stderr = BufReader::new(child.stderr.take().context("stderr")?);
        let mut line = String::new();
        stderr.read_line(&mut line)?;
        ensure!(line == "open\n", "{arguments}: {line}");
        Ok(Self(child, stderr))
    }

    /// Other tests start and stop proxies, so only the ones that this traffic passes must have been read.
    fn close(self) -> Result<Value> {
        let Self(child, stderr) = self;
        let stderr = std::thread::spawn(|| std::io::read_to_string(stderr));
        let output = child.wait_with_output()?;
        let context = format!("{:?}", stderr.join());
        let report: Value = serde_json::from_slice(&output.stdout).context(context)?;
        for proxy in [
            "istio-system/ztunnel-a",
            "istio-system/ztunnel-b",
            "guarded/wp",
        ] {
            find(&report["proxies"], "/name", proxy)?;
        }
        let status = if report["errors"] == json!([]) { 0 } else { 2 };
        ensure!(output.status.code() == Some(status), "{report}");
        Ok(report)
    }
}

/// The only entry with this value.
fn find<'v>(list: &'v Value, pointer: &str, value: &str) -> Result<&'v Value> {
    let entries = list.as_array().into_iter().flatten();
    let found: Vec<_> = entries
        .filter(|entry| entry.pointer(pointer) == Some(&json!(value)))
        .collect();
    ensure!(found.len() == 1, "{pointer} = {value} in {list}");
    Ok(found[0])
}

fn wait_for(description: &str, condition: impl Fn() -> Result<bool>) -> Result<()> {
    eventually(description, HANG_TIMEOUT, || {
        ensure!(condition()?, "not yet");
        Ok(())
    })
}

/// Waits until a ztunnel has closed `count` connections with this label, and so has counted all of their bytes.
fn wait_for_closes(node: Node, label: (&str, &str), count: f64) -> Result<()> {
    wait_for("the connections are closed", || {
        Ok(lab().metrics(node)?.sum(CLOSED, &[label]) == count)
    })
}

#[test]
fn traffic_through_a_waypoint_is_counted_exactly_once() -> Result<()> {
    lab().apply(MANIFEST)?;
    start_pod("metered")?;
    let service = ("destination_service_name", "metered");
    let requests = || waypoint_metrics().sum("istio_requests_total", &[service]);
    // Traffic before the window does not count.
    traffic_ok("shop/client", &["get", HTTP, "/"]);
    let routed = |count: f64| {
        let name = "culvert_route_request_duration_milliseconds_count";
        wait_for("the waypoint has recorded the requests", || {
            Ok(waypoint_metrics().sum(name, &[service]) == count && requests() == count)
        })
    };
    routed(1.0)?;
    wait_for_closes(Node::A, service, 1.0)?;

    let services = Window::open("stat svc/metered -n guarded")?;
    let clients = Window::open("stat ns --to svc/guarded/metered")?;
    let routes = Window::open("stat routes metered")?;
    let edges = Window::open("edges --from deploy/client --to deploy/metered")?;
    for path in [["/fail/3/metered"; 8].as_slice(), &["/slow/120/metered"; 2]].concat() {
        lab().traffic("shop/client", &["get", HTTP, path])?;
    }
    traffic_ok(
        "shop/client",
        &["echo", ECHO, "--bytes", &BYTES.to_string()],
    );
    routed(11.0)?;
    wait_for_closes(Node::A, service, 12.0)?;
    wait_for("the waypoint has closed the connection", || {
        Ok(waypoint_metrics().sum(CLOSED, &[service]) == 1.0)
    })?;

    let (services, clients, edges) = (services.close()?, clients.close()?, edges.close()?);
    let row = find(&services["rows"], "/name", "metered")?;
    let edge = find(&edges["edges"], "/destination/workload", "metered")?;
    for (report, entry, connections) in [
        (&services, row, 11),
        (&clients, find(&clients["rows"], "/name", "shop")?, 11),
        (&edges, edge, 1),
    ] {
        let requests = &entry["requests"];
        assert_eq!(
            [&requests["count"], &requests["failures"]],
            [10, 3],
            "{entry}"
        );
        assert_eq!(requests["successRate"], 0.7);
        assert_eq!(
            [&entry["tcp"]["opened"], &entry["tcp"]["open"]],
            [connections, 0],
            "{entry}"
        );
        let window = &find(&report["proxies"], "/name", "guarded/wp")?["windowSeconds"];
        let product = requests["perSecond"].as_f64().unwrap() * window.as_f64().unwrap();
        ensure!((product - 10.0).abs() < 0.01, "{report}");
        // The lower bound of the slow requests' bucket.
        ensure!(
            requests["latencyMs"]["p95"].as_f64() > Some(100.0),
            "{entry}"
        );
    }
    assert_eq!(row["meshed"], json!({"meshed": 1, "total": 1}));
    assert_eq!(
        [&edge["tcp"]["readBytes"], &edge["tcp"]["writeBytes"]],
        [BYTES; 2]
    );
    let identities = [
        &edge["source"]["identity"],
        &edge["destination"]["identity"],
    ];
    assert_eq!(identities, [CLIENT_ID, SERVER_ID]);
    assert_eq!(
        edge["hops"],
        json!([{"kind": "waypoint", "namespace": "guarded", "name": "wp"}])
    );
    assert_eq!(edge["mutualTls"], true);

    let routes = routes.close()?;
    let rule = |number| {
        find(
            &routes["rows"],
            "/name",
            &format!("HTTPRoute guarded/metered rule #{number}"),
        )
    };
    let (slow, failing) = (&rule(0)?["requests"], &rule(1)?["requests"]);
    let counts = [
        &slow["count"],
        &slow["failures"],
        &failing["count"],
        &failing["failures"],
    ];
    assert_eq!(counts, [2, 0, 8, 3]);
    ensure!(slow["latencyMs"]["p50"].as_f64() > Some(100.0), "{slow}");
    Ok(())
}

#[test]
fn direct_plaintext_and_open_connections_are_counted_exactly_once() -> Result<()> {
    start_pod("counted")?;
    let target = lab().v4("guarded/counted", 9000)?;
    let workload = ("destination_workload", "counted");
    let edges = Window::open("edges --to guarded/counted")?;
    let workloads = Window::open("stat deploy counted")?;
    for client in ["shop/client", "outside/legacy"] {
        traffic_ok(
            client,
            &["echo", &target.to_string(), "--bytes", &BYTES.to_string()],
        );
    }
    wait_for_closes(Node::A, workload, 1.0)?;
    wait_for_closes(Node::B, workload, 2.0)?;
    let (edges, workloads) = (edges.close()?, workloads.close()?);
    for (client, is_secured) in [("client", true), ("legacy", false)] {
        let edge = find(&edges["edges"], "/source/workload", client)?;
        let figures = ["opened", "open", "readBytes", "writeBytes"].map(|key| &edge["tcp"][key]);
        assert_eq!(figures, [1, 0, BYTES, BYTES], "{edge}");
        assert_eq!(edge["mutualTls"], is_secured);
        assert_eq!(edge["source"]["identity"].is_string(), is_secured);
    }
    let row = find(&workloads["rows"], "/name", "counted")?;
    assert_eq!(
        [&row["tcp"]["opened"], &row["tcp"]["readBytes"]],
        [2, 2 * BYTES]
    );
    assert_eq!(row["requests"], Value::Null);

    let sum = |name| anyhow::Ok(lab().metrics(Node::A)?.sum(name, &[workload]));
    let _held = lab().hold("shop/client", target)?;
    wait_for("the connection is open", || Ok(sum(OPENED)? == 2.0))?;
    let edges = Window::open("edges --to guarded/counted")?;
    let before = sum(RECEIVED)?;
    wait_for("the open connection has sent bytes", || {
        Ok(sum(RECEIVED)? > before)
    })?;
    let edges = edges.close()?;
    let tcp = &find(&edges["edges"], "/source/workload", "client")?["tcp"];
    assert_eq!([&tcp["opened"], &tcp["open"]], [0, 1]);
    ensure!(tcp["readBytes"].as_u64() > Some(0), "{tcp}");
    assert_eq!(
        find(&edges["edges"], "/source/workload", "legacy")?["active"],
        false
    );
    Ok(())
}
