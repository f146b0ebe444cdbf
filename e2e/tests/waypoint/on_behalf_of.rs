// SPDX-License-Identifier: Apache-2.0
//! Workload policies that name the original client behind a waypoint. The endpoint's ztunnel enforces them, explains
//! its decisions and reports dry-run results.

use std::sync::OnceLock;

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, Lab, STRICT_POLICY, eventually};
use e2e::topology::Node;
use e2e::workloads::traffic::{Outcome, Report};
use serde_json::Value;

use crate::waypoint::fixture::{CLIENT_ID, WAYPOINT_ID, lab, traffic_ok, wait_for_sync};

const MANIFEST: &str = r#"
apiVersion: v1
kind: ServiceAccount
metadata: {name: kept, namespace: guarded}
---
apiVersion: v1
kind: Pod
metadata: {name: kept, namespace: guarded, labels: {app: kept}}
spec:
  nodeName: node-b
  serviceAccountName: kept
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: culvert/app
    env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
    securityContext: {capabilities: {drop: [ALL]}}
---
apiVersion: v1
kind: Service
metadata: {name: kept, namespace: guarded, labels: {istio.io/use-waypoint: wp}}
spec:
  selector: {app: kept}
  clusterIP: 10.96.0.78
  clusterIPs: [10.96.0.78]
  ports:
  - {name: http, port: 80, targetPort: 8080}
  - {name: tcp-echo, port: 9000}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: kept, namespace: guarded}
spec:
  selector: {matchLabels: {app: kept}}
  rules: [{from: [{source: {principals: [cluster.local/ns/shop/sa/client]}}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: kept-closed, namespace: guarded}
spec:
  selector: {matchLabels: {app: kept}}
  action: DENY
  rules: [{to: [{operation: {ports: ["9001"]}}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: kept-later, namespace: guarded, annotations: {istio.io/dry-run: "true"}}
spec:
  selector: {matchLabels: {app: kept}}
  action: DENY
  rules: [{from: [{source: {principals: [cluster.local/ns/shop/sa/client]}}]}]
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: kept, namespace: guarded}
spec:
  selector: {matchLabels: {app: kept}}
  mtls: {mode: STRICT}
"#;

const REQUEST: [&str; 3] = ["get", "10.96.0.78:80", "/"];

/// The lab with the pod ready and its policies enforced.
fn setup_workload() -> &'static Lab {
    static APPLIED: OnceLock<()> = OnceLock::new();
    let lab = lab();
    APPLIED.get_or_init(|| {
        lab.apply(MANIFEST).unwrap();
        lab.wait_ready("guarded/kept").unwrap();
        for policy in [
            "guarded/kept",
            "guarded/kept-closed",
            "guarded/kept-later",
            STRICT_POLICY,
        ] {
            lab.wait_for_policy("guarded/kept", policy).unwrap();
        }
        wait_for_sync();
        eventually("the pod is reached", HANG_TIMEOUT, || {
            let client = try_traffic("shop/client", &REQUEST);
            ensure!(client.is_done(), "{client:?}");
            Ok(())
        })
        .unwrap();
    });
    lab
}

fn try_traffic(from: &str, arguments: &[&str]) -> Report {
    lab().traffic(from, arguments).unwrap()
}

#[test]
fn ztunnel_authorizes_the_original_client_behind_the_pods_waypoint() {
    let lab = setup_workload();
    // A connection that the waypoint pools for one client must not be used for another.
    for _ in 0..3 {
        let other_client = try_traffic("shop/stranger", &REQUEST);
        assert!(
            matches!(&other_client.outcome, Outcome::Failed(message) if message == "status 503"),
            "{other_client:?}"
        );
        assert!(try_traffic("shop/client", &REQUEST).is_done());
    }
    lab.wait_for_access_log(Node::B, "the denial", |entry| {
        entry.is_final()
            && entry.is("src.identity", WAYPOINT_ID)
            && entry.is("dst.workload", "kept")
            && entry
                .error()
                .is_some_and(|error| error.contains("ALLOW policy guarded/kept"))
    })
    .unwrap();
    let assert_reset = |arguments: &[&str]| {
        for report in lab.require_denied("shop/stranger", arguments).unwrap() {
            assert_eq!(report.outcome, Outcome::Reset, "{report:?}");
        }
    };
    let tcp_echo = ["echo", "10.96.0.78:9000"];
    assert!(try_traffic("shop/client", &tcp_echo).is_done());
    assert_reset(&tcp_echo);
    // A client that bypasses the waypoint is authorized by its own identity.
    let pod_address = lab.v4("guarded/kept", 9000).unwrap().to_string();
    assert!(try_traffic("shop/client", &["echo", &pod_address]).is_done());
    assert_reset(&["echo", &pod_address]);
}

fn admin_get(node: &str, path: &str) -> Value {
    let report = traffic_ok(node, &["get", "127.0.0.1:15000", path]);
    serde_json::from_str(&report.response.unwrap()).unwrap()
}

fn explain(source: &str, destination: &str) -> Value {
    admin_get(
        "node-a",
        &format!("/debug/explain?source={source}&destination={destination}"),
    )
}

#[test]
fn explain_reports_the_decision_that_is_enforced() {
    setup_workload();
    let service = "10.96.0.78&port=80";
    let client = explain("shop/client", service);
    let (first, second) = (&client["hops"][0], &client["hops"][1]);
    assert_eq!(first["server"]["workload"], "guarded/wp", "{client:#}");
    assert_eq!(first["clientIdentity"], CLIENT_ID);
    assert_eq!(second["server"]["workload"], "guarded/kept");
    assert_eq!(second["clientIdentity"], WAYPOINT_ID);
    assert_eq!(second["onBehalfOf"], CLIENT_ID);
    assert_eq!(client["allowed"], true);
    for (source, destination, allowed, reason) in [
        (
            "shop/client",
            service,
            true,
            "allowed by policy guarded/kept rule[0]",
        ),
        (
            "shop/stranger",
            service,
            false,
            "not matched by the ALLOW policy guarded/kept",
        ),
        (
            "shop/client",
            "guarded/kept&port=9001",
            false,
            "policy guarded/kept-closed rule[0]",
        ),
        (
            "shop/client",
            "guarded/kept&port=9000",
            true,
            "allowed by policy guarded/kept rule[0]",
        ),
        (
            "outside/legacy",
            "guarded/kept&port=9000",
            false,
            "istio_converted_static_strict",
        ),
    ] {
        let explanation = explain(source, destination);
        assert_eq!(explanation["allowed"], allowed, "{explanation:#}");
        assert!(
            explanation["why"].as_str().unwrap().contains(reason),
            "{explanation:#}"
        );
    }
    let unknown = try_traffic(
        "node-a",
        &[
            "get",
            "127.0.0.1:15000",
            "/debug/explain?source=shop/client&destination=nothing.shop",
        ],
    );
    assert!(
        matches!(&unknown.outcome, Outcome::Failed(message) if message == "status 404"),
        "{unknown:?}"
    );
}

#[test]
fn a_dry_run_policy_reports_would_be_denials() {
    setup_workload();
    for target in ["10.96.0.78:9000", "10.96.0.78:9000"] {
        assert!(try_traffic("shop/client", &["echo", target]).is_done());
    }
    let report = admin_get("node-b", "/debug/dry-run");
    let dry_run = &report["policies"]["guarded/kept-later"];
    assert!(dry_run["wouldDeny"].as_u64() >= Some(2), "{report:#}");
    let changes = dry_run["changes"].as_array().unwrap();
    let is_listed = changes.iter().any(|change| {
        change["source"] == WAYPOINT_ID
            && change["caller"] == CLIENT_ID
            && change["pod"] == "guarded/kept"
            && change["port"] == 9000
            && change["change"] == "wouldDeny"
    });
    assert!(is_listed, "{report:#}");
}
