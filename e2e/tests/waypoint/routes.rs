// SPDX-License-Identifier: Apache-2.0
//! HTTPRoutes end to end: applied to the cluster, pushed to the waypoint and observed by clients.

use std::sync::OnceLock;

use anyhow::{Context as _, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::topology::Node;
use e2e::workloads::traffic::{Outcome, Report};

use crate::waypoint::fixture::{
    CLIENT_ID, lab, traffic_ok, wait_for_known, waypoint_entry, waypoint_metrics,
};

/// A service bound to the waypoint, its HTTPRoute, and two backend services.
const MANIFEST: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: front, namespace: guarded, labels: {istio.io/use-waypoint: wp}}
spec:
  selector: {app: old}
  clusterIP: 10.96.0.71
  clusterIPs: [10.96.0.71]
  ports:
  - {name: http, port: 80, targetPort: 8080}
  - {name: tcp-echo, port: 9000}
---
apiVersion: v1
kind: Service
metadata: {name: old, namespace: guarded}
spec:
  selector: {app: old}
  clusterIP: 10.96.0.72
  clusterIPs: [10.96.0.72]
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: new, namespace: guarded}
spec:
  selector: {app: new}
  clusterIP: 10.96.0.73
  clusterIPs: [10.96.0.73]
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Pod
metadata: {name: old, namespace: guarded, labels: {app: old, shelf: books}}
spec:
  nodeName: node-b
  serviceAccountName: server
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: culvert/app
    env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
    securityContext: {capabilities: {drop: [ALL]}}
---
apiVersion: v1
kind: Pod
metadata: {name: new, namespace: guarded, labels: {app: new, shelf: books}}
spec:
  nodeName: node-b
  serviceAccountName: server
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: culvert/app
    env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
    securityContext: {capabilities: {drop: [ALL]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: front, namespace: guarded}
spec:
  parentRefs: [{group: "", kind: Service, name: front, port: 80}]
  rules:
  - matches: [{headers: [{name: x-version, value: new}]}]
    backendRefs: [{name: new, port: 80}]
  - matches: [{path: {type: PathPrefix, value: /moved}}]
    filters:
    - type: RequestRedirect
      requestRedirect:
        hostname: elsewhere.example
        path: {type: ReplacePrefixMatch, replacePrefixMatch: /here}
        statusCode: 302
  - matches: [{path: {type: PathPrefix, value: /copied}}]
    filters: [{type: RequestMirror, requestMirror: {backendRef: {name: new, port: 80}}}]
    backendRefs: [{name: old, port: 80}]
  - matches: [{path: {type: PathPrefix, value: /fail}}]
    retry: {codes: [503], attempts: 2, backoff: 10ms}
    backendRefs: [{name: old, port: 80}]
  - matches: [{path: {type: PathPrefix, value: /nowhere}}]
    backendRefs: [{name: gone, port: 80}]
  - backendRefs:
    - {name: old, port: 80, weight: 90}
    - {name: new, port: 80, weight: 10}
"#;

const FRONT: &str = "10.96.0.71:80";

/// Applies the route once and waits until the waypoint uses it.
pub(crate) fn setup_routes() {
    static APPLIED: OnceLock<()> = OnceLock::new();
    let lab = lab();
    APPLIED.get_or_init(|| {
        lab.apply(MANIFEST).unwrap();
        for pod in ["guarded/old", "guarded/new"] {
            lab.wait_ready(pod).unwrap();
        }
        wait_for_known(&["guarded/old", "guarded/new"]);
    });
}

fn get(path: &str, header: Option<&str>) -> anyhow::Result<Report> {
    http_get(FRONT, path, header)
}

pub(crate) fn http_get(to: &str, path: &str, header: Option<&str>) -> anyhow::Result<Report> {
    let mut arguments = vec!["get", to, path];
    if let Some(header) = header {
        arguments.extend(["--header", header]);
    }
    lab().traffic("shop/client", &arguments)
}

/// The name of the pod that responded.
pub(crate) fn responding_pod(report: &Report) -> String {
    let text = report.response.as_deref().unwrap_or_default();
    let body: serde_json::Value = serde_json::from_str(text).unwrap_or_default();
    body["pod"].as_str().unwrap_or_default().to_owned()
}

#[test]
fn requests_are_split_by_weight_and_matched_by_header() {
    setup_routes();
    let mut new = 0;
    for _ in 0..100 {
        let report = get("/shared", None).unwrap();
        assert!(report.is_done(), "{report:?}");
        new += u32::from(responding_pod(&report) == "new");
    }
    // 10 are expected. More than 30 occur in 6 of 10^9 runs.
    assert!(
        new <= 30,
        "{new} of 100 went to the backend with weight 10 of 100"
    );
    let report = get("/chosen", Some("x-version: new")).unwrap();
    assert_eq!(responding_pod(&report), "new");
    let entry = waypoint_entry("the request", |entry| entry.is("path", "/chosen"));
    for (field, value) in [
        ("src.identity", CLIENT_ID),
        ("dst.service", "new.guarded.svc.cluster.local"),
        ("dst.workload", "new"),
        ("response_code", "200"),
    ] {
        assert!(entry.is(field, value), "{field} of {entry}");
    }
    let route = entry.field("route_name").context("a route").unwrap();
    assert!(route.contains("HTTPRoute guarded/front"), "{entry}");
    let counted = waypoint_metrics().sum(
        "istio_requests_total",
        &[
            ("destination_service", "old.guarded.svc.cluster.local"),
            ("response_code", "200"),
        ],
    );
    assert!(counted >= 100.0 - f64::from(new), "{counted}");
}

#[test]
fn redirects_and_invalid_backends_get_a_local_response() {
    setup_routes();
    let status = |path: &str| match get(path, None).unwrap().outcome {
        Outcome::Failed(message) => message,
        other => other.to_string(),
    };
    assert_eq!(status("/moved/on"), "status 302");
    let entry = waypoint_entry("the redirect", |entry| entry.is("path", "/moved/on"));
    assert!(entry.is("response_code", "302"), "{entry}");
    assert_eq!(status("/nowhere"), "status 500");
    let entry = waypoint_entry("the failure", |entry| entry.is("path", "/nowhere"));
    assert!(entry.error().unwrap().contains("invalid"), "{entry}");
}

#[test]
fn a_mirrored_request_reaches_both_backends_and_the_primary_responds() {
    setup_routes();
    for index in 0..3 {
        let report = get(&format!("/copied/{index}"), None).unwrap();
        assert_eq!(responding_pod(&report), "old", "{report:?}");
    }
    for (name, expected) in [("new", "3"), ("old", "3")] {
        eventually(
            &format!("{name} received the requests"),
            HANG_TIMEOUT,
            || {
                let mut count = 0;
                for index in 0..3 {
                    // In plaintext from the pod's node, bypassing the waypoint.
                    let target = lab().v4(&format!("guarded/{name}"), 8080)?.to_string();
                    let path = format!("/asked/copied/{index}");
                    let report = lab().traffic(Node::B.name(), &["get", &target, &path])?;
                    count += report.response.unwrap_or_default().parse::<u32>()?;
                }
                ensure!(count.to_string() == expected, "{count} times");
                Ok(())
            },
        )
        .unwrap();
    }
}

#[test]
fn a_retried_request_has_one_response_for_the_client() {
    setup_routes();
    let report = get("/fail/2/enough", None).unwrap();
    assert_eq!(responding_pod(&report), "old", "{report:?}");
    let entry = waypoint_entry("the request", |entry| entry.is("path", "/fail/2/enough"));
    for (field, value) in [("response_code", "200"), ("attempts", "3")] {
        assert!(entry.is(field, value), "{field} of {entry}");
    }
    let report = get("/fail/3/too-often", None).unwrap();
    assert_eq!(report.outcome, Outcome::Failed("status 503".to_owned()));
    let entry = waypoint_entry("the request", |entry| entry.is("path", "/fail/3/too-often"));
    for (field, value) in [
        ("response_code", "503"),
        ("response_flags", "URX"),
        ("attempts", "3"),
    ] {
        assert!(entry.is(field, value), "{field} of {entry}");
    }
}

#[test]
fn a_tcp_port_of_a_service_is_proxied_as_tcp() {
    setup_routes();
    traffic_ok(
        "shop/client",
        &["echo", "10.96.0.71:9000", "--bytes", "300000"],
    );
    let entry = waypoint_entry("the connection", |entry| {
        entry.is("dst.hbone_addr", "10.96.0.71:9000")
    });
    assert!(
        entry.is("dst.service", "front.guarded.svc.cluster.local"),
        "{entry}"
    );
    assert!(entry.is("bytes_recv", "300000"), "{entry}");
}
