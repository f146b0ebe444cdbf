// SPDX-License-Identifier: Apache-2.0
//! External authorization (CUSTOM policy) with a provider that runs in a pod. Requests pass only if it allows them, and
//! are denied while it is unavailable.

use std::sync::OnceLock;

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually, every_attempt};
use e2e::topology::Node;
use e2e::workloads::traffic::{Outcome, Report};

use crate::waypoint::fixture::{
    MESH_CONFIG, deploy_server, lab, wait_for_removal, wait_for_sync, waypoint_entry,
};
use crate::waypoint::routes::{http_get, responding_pod};

/// The provider responds with 403 to paths under `/status/403`, and with 200 otherwise.
const MANIFEST: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: judge, namespace: guarded, labels: {app: judge}}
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
kind: Service
metadata: {name: judge, namespace: guarded}
spec:
  selector: {app: judge}
  clusterIP: 10.96.0.86
  clusterIPs: [10.96.0.86]
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: asked-for, namespace: guarded, labels: {istio.io/use-waypoint: wp}}
spec:
  selector: {app: checked}
  clusterIP: 10.96.0.87
  clusterIPs: [10.96.0.87]
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: asked-for, namespace: guarded}
spec:
  targetRefs: [{group: "", kind: Service, name: asked-for}]
  action: CUSTOM
  provider: {name: judge}
  rules: [{to: [{operation: {notPaths: [/unasked*]}}]}]
"#;

const PROTECTED: &str = "10.96.0.87:80";

fn get(path: &str) -> anyhow::Result<Report> {
    http_get(PROTECTED, path, None)
}

/// How many requests for `path` a pod has received. The query passes as a probe.
fn request_count(name: &str, path: &str) -> String {
    let target = lab().v4(&format!("guarded/{name}"), 8080).unwrap();
    let (target, path) = (target.to_string(), format!("/asked{path}"));
    let report = lab().traffic(Node::B.name(), &["get", &target, &path]);
    report.unwrap().response.unwrap()
}

/// Fails unless the request is denied with 403.
fn expect_denied(path: &str) -> anyhow::Result<()> {
    let report = get(path)?;
    let denied = Outcome::Failed("status 403".to_owned());
    ensure!(report.outcome == denied, "{report:?}");
    Ok(())
}

#[test]
fn ext_authz_allows_and_denies_and_fails_closed() {
    static APPLIED: OnceLock<()> = OnceLock::new();
    APPLIED.get_or_init(|| {
        deploy_server("checked");
        lab().apply(&[MESH_CONFIG, MANIFEST].join("---\n")).unwrap();
        lab().wait_ready("guarded/judge").unwrap();
        wait_for_sync();
        eventually("the authorizer is reached", HANG_TIMEOUT, || {
            let report = get("/first")?;
            ensure!(report.is_done(), "{report:?}");
            Ok(())
        })
        .unwrap();
    });
    let report = get("/judged").unwrap();
    assert_eq!(responding_pod(&report), "checked", "{report:?}");
    assert_eq!(request_count("judge", "/judged"), "1");
    assert_eq!(request_count("checked", "/judged"), "1");

    let attempts = every_attempt(|| expect_denied("/status/403/judged")).unwrap();
    assert_eq!(
        request_count("judge", "/status/403/judged"),
        attempts.len().to_string()
    );
    assert_eq!(request_count("checked", "/status/403/judged"), "0");
    let entry = waypoint_entry("the denial", |entry| entry.is("path", "/status/403/judged"));
    assert!(entry.is("response_flags", "UAEX"), "{entry}");
    assert!(entry.to_string().contains("judge"), "{entry}");

    lab().delete("pod", "guarded/judge").unwrap();
    wait_for_removal("guarded/judge");
    every_attempt(|| expect_denied("/judged/later")).unwrap();
    let entry = waypoint_entry("the denial", |entry| {
        entry.is("path", "/judged/later") && entry.is("response_code", "403")
    });
    assert!(entry.is("response_flags", "UAEX"), "{entry}");
    assert!(entry.error().unwrap().contains("judge"), "{entry}");
    // A path that the policy excludes needs no check.
    let report = get("/unasked").unwrap();
    assert_eq!(responding_pod(&report), "checked", "{report:?}");
}
