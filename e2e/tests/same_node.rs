// SPDX-License-Identifier: Apache-2.0
//! The same-node shortcut (`SAME_NODE_SHORTCUT`): pods on one node are connected without a tunnel. Tested with the real
//! redirection rules and the real control plane's policies.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::OnceLock;

use anyhow::{Result, ensure};
use e2e::handle::access_log::Entry;
use e2e::handle::{HANG_TIMEOUT, Lab, StartOptions, eventually};
use e2e::host::environment::Environment;
use e2e::topology::{Layout, Node};
use e2e::workloads::traffic::{Outcome, Report};

/// The mesh's manifests, in which `start` enables the shortcut.
const MESH: &str = include_str!("../manifests/mesh.yaml");
const CLIENT: &str = "spiffe://cluster.local/ns/shop/sa/client";
const WEB: &str = "spiffe://cluster.local/ns/shop/sa/web";

fn lab() -> &'static Lab {
    static LAB: OnceLock<Result<Lab, String>> = OnceLock::new();
    match LAB.get_or_init(|| start().map_err(|error| format!("{error:#}"))) {
        Ok(lab) => lab,
        Err(reason) => panic!("the lab of these tests could not be started: {reason}"),
    }
}

fn start() -> Result<Lab> {
    let environment = Environment::from_process();
    let executable = PathBuf::from(env!("CARGO_BIN_EXE_e2e"));
    let manifests = tempfile::tempdir()?;
    let anchor = "    - {name: LOG_FORMAT, value: json}\n";
    ensure!(MESH.contains(anchor), "the proxies' manifests have changed");
    let allowed = format!("{anchor}    - {{name: SAME_NODE_SHORTCUT, value: shop}}\n");
    let mesh = MESH.replace(anchor, &allowed);
    std::fs::write(manifests.path().join("mesh.yaml"), mesh)?;
    let options = StartOptions {
        name: format!("same-node-{}", std::process::id()),
        bin_dir: e2e::host::binaries::build(&environment, &executable)?,
        executable,
        manifests: Some(manifests.path().to_owned()),
        layout: Layout::OneCluster,
        keep: false,
        disks: Default::default(),
        api_server: false,
    };
    let lab = Lab::start(&environment, &options, |_progress| {})?;
    lab.wait_for_ready_pods()?;
    // Until ztunnel has the certificates, connections correctly fall back to the tunnel.
    eventually("the shortcut is taken", HANG_TIMEOUT, || {
        let target = lab.v4("shop/web-a", 9000)?.to_string();
        lab.traffic("shop/client", &["echo", &target])?;
        ensure!(opened(&lab, "none")? > 0.0, "not yet");
        Ok(())
    })?;
    Ok(lab)
}

/// The number of connections that node a's ztunnel has opened with this `connection_security_policy`.
fn opened(lab: &Lab, security: &str) -> Result<f64> {
    let labels = [
        ("connection_security_policy", security),
        ("source_workload_namespace", "shop"),
    ];
    let metrics = lab.metrics(Node::A)?;
    Ok(metrics.sum("istio_tcp_connections_opened_total", &labels))
}

fn address_of(pod: &str, port: u16) -> String {
    lab().v4(pod, port).unwrap().to_string()
}

fn traffic_ok(arguments: &[&str]) -> Report {
    let report = lab().traffic("shop/client", arguments).unwrap();
    assert!(report.is_done(), "{arguments:?}: {report:?}");
    report
}

/// The outbound and the inbound access log entry for the connection from `source`.
fn log_entries(source: SocketAddr) -> [Entry; 2] {
    [false, true].map(|inbound| {
        let is_match = |entry: &Entry| {
            entry.source() == Some(source) && entry.is_inbound() == inbound && entry.is_final()
        };
        lab()
            .wait_for_access_log(Node::A, "the connection", is_match)
            .unwrap()
    })
}

#[test]
fn the_application_sees_the_client_ip_and_the_access_log_shows_the_shortcut() {
    let target = address_of("shop/web-a", 8080);
    let report = traffic_ok(&["get", &target]);
    let client = report.local.unwrap();
    let body: serde_json::Value = serde_json::from_str(&report.response.unwrap()).unwrap();
    let peer: SocketAddr = body["client"].as_str().unwrap().parse().unwrap();
    assert_eq!(peer.ip(), client.ip(), "the source address is kept");
    for line in log_entries(client) {
        assert!(line.is("transport", "same-node"), "{line}");
        assert!(line.is("src.identity", CLIENT), "{line}");
        assert!(line.is("dst.identity", WEB), "{line}");
        assert!(line.is("dst.addr", &target), "{line}");
        assert_eq!(line.field("dst.hbone_addr"), None, "{line}");
    }
}

#[test]
fn bulk_and_half_close_pass_both_ways() {
    let bytes = 50_000_000;
    let report = traffic_ok(&[
        "echo",
        &address_of("shop/web-a", 9000),
        "--bytes",
        &bytes.to_string(),
    ]);
    for line in log_entries(report.local.unwrap()) {
        assert!(line.is("transport", "same-node"), "{line}");
        assert_eq!(line.number("bytes_sent"), Some(bytes), "{line}");
        assert_eq!(line.number("bytes_recv"), Some(bytes), "{line}");
        assert_eq!(line.error(), None, "{line}");
    }
    let sink = address_of("shop/web-a", 9002);
    traffic_ok(&["finish-after-sending", &sink, "--bytes", "3000000"]);
}

#[test]
fn a_pod_on_another_node_is_still_reached_through_a_tunnel() {
    let report = traffic_ok(&["echo", &address_of("shop/web-b", 9000)]);
    let source = report.local.unwrap();
    let outbound = lab()
        .wait_for_access_log(Node::A, "the connection", |entry| {
            entry.source() == Some(source)
        })
        .unwrap();
    assert_eq!(outbound.field("transport"), None, "{outbound}");
    assert!(outbound.field("dst.hbone_addr").is_some(), "{outbound}");
}

#[test]
fn a_deny_policy_blocks_new_connections_and_resets_open_ones() {
    let manifest = "apiVersion: v1
kind: ServiceAccount
metadata: {name: guarded, namespace: shop}
---
apiVersion: v1
kind: Pod
metadata: {name: guarded, namespace: shop, labels: {app: guarded}}
spec:
  nodeName: node-a
  serviceAccountName: guarded
  terminationGracePeriodSeconds: 1
  containers: [{name: app, image: culvert/app}]
";
    lab().apply(manifest).unwrap();
    lab().wait_ready("shop/guarded").unwrap();
    let target = lab().v4("shop/guarded", 9000).unwrap();
    let arguments = ["echo", &target.to_string()];
    eventually("the pod is reached without a tunnel", HANG_TIMEOUT, || {
        let report = lab().traffic("shop/client", &arguments)?;
        ensure!(report.is_done(), "{}", report.outcome);
        let is_match = |line: &Entry| line.source() == report.local && !line.is_inbound();
        let line = lab().wait_for_access_log(Node::A, "the connection", is_match)?;
        ensure!(
            line.is("transport", "same-node"),
            "the connection used the tunnel"
        );
        Ok(())
    })
    .unwrap();
    let connection = lab().hold("shop/client", target).unwrap();
    let policy = "apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: guard, namespace: shop}
spec:
  selector: {matchLabels: {app: guarded}}
  action: DENY
  rules: [{from: [{source: {principals: [cluster.local/ns/shop/sa/client]}}]}]
";
    lab().apply(policy).unwrap();
    let ended = connection.wait_closed(HANG_TIMEOUT).unwrap();
    assert_eq!(ended.outcome, Outcome::Reset, "{ended:?}");
    lab().wait_for_policy("shop/guarded", "shop/guard").unwrap();
    lab().require_denied("shop/client", &arguments).unwrap();
    let wait_for_error = |text: &str| {
        let is_match = |entry: &Entry| {
            let error = entry.error().unwrap_or_default();
            entry.is_inbound() && entry.is("transport", "same-node") && error.contains(text)
        };
        lab().wait_for_access_log(Node::A, text, is_match).unwrap()
    };
    wait_for_error("connection closed because policy changed");
    let denied = wait_for_error("denied by policy shop/guard");
    assert!(denied.is("src.identity", CLIENT), "{denied}");
}
