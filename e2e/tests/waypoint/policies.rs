// SPDX-License-Identifier: Apache-2.0
//! L7 AuthorizationPolicies on a waypoint: which requests pass, and how decisions appear in logs, metrics and admin
//! pages.

use std::sync::OnceLock;

use admin_api::explain::Decision;
use e2e::handle::{every_attempt, waypoints};
use e2e::workloads::traffic::{Outcome, Report};

use crate::waypoint::fixture::{
    CLIENT_ID, deploy_server, lab, wait_for_sync, waypoint_dump, waypoint_entry, waypoint_metrics,
};

/// Two services for one server: the policies of one also guard the port against calls to the other.
const MANIFEST: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: judged, namespace: guarded, labels: {istio.io/use-waypoint: wp}}
spec:
  selector: {app: judged}
  clusterIP: 10.96.0.76
  clusterIPs: [10.96.0.76]
  ports:
  - {name: http, port: 80, targetPort: 8080}
  - {name: tcp-echo, port: 9000}
---
apiVersion: v1
kind: Service
metadata: {name: unjudged, namespace: guarded, labels: {istio.io/use-waypoint: wp}}
spec:
  selector: {app: judged}
  clusterIP: 10.96.0.77
  clusterIPs: [10.96.0.77]
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: allowed, namespace: guarded}
spec:
  targetRefs: [{group: "", kind: Service, name: judged}]
  rules:
  - from: [{source: {principals: [cluster.local/ns/shop/sa/client]}}]
    to: [{operation: {methods: [GET], paths: [/open*], hosts: ["10.96.0.76:*"]}}]
  - when: [{key: "request.headers[x-pass]", values: [sesame]}]
  - to: [{operation: {methods: [PUT], paths: [/put]}}]
  - to: [{operation: {hosts: [elsewhere.example], paths: [/host]}}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: denied, namespace: guarded}
spec:
  targetRefs: [{group: "", kind: Service, name: judged}]
  action: DENY
  rules: [{to: [{operation: {paths: ["/{*}/secret", /open/closed*]}}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: later, namespace: guarded, annotations: {istio.io/dry-run: "true"}}
spec:
  targetRefs: [{group: "", kind: Service, name: judged}]
  action: DENY
  rules: [{to: [{operation: {paths: [/open/later]}}]}]
"#;

const PROTECTED: &str = "10.96.0.76:80";

/// Applies the policies once and waits until the waypoint enforces them.
fn setup_policies() {
    static APPLIED: OnceLock<()> = OnceLock::new();
    let lab = lab();
    APPLIED.get_or_init(|| {
        deploy_server("judged");
        lab.apply(MANIFEST).unwrap();
        wait_for_sync();
    });
}

fn get(from: &str, path: &str, extra_args: &[&str]) -> Report {
    let arguments = [&["get", PROTECTED, path], extra_args].concat();
    lab().traffic(from, &arguments).unwrap()
}

/// The waypoint's `/debug/explain` result for a request to the service.
fn explain(from: &str, path: &str, header: Option<&str>) -> Decision {
    let mut call = waypoints::request_from(from, PROTECTED, path);
    if let Some((name, value)) = header.and_then(|header| header.split_once(": ")) {
        call.payload.headers.push((name.into(), value.into()));
    }
    waypoints::explain(lab(), "guarded/wp", &call).unwrap()
}

fn status(report: &Report) -> String {
    match &report.outcome {
        Outcome::Failed(message) => message.clone(),
        other => other.to_string(),
    }
}

#[test]
fn requests_are_authorized_by_method_path_principal_header_and_host() {
    setup_policies();
    for (from, path, header, allowed) in [
        ("shop/client", "/open/x", None, true),
        ("shop/stranger", "/open/x", None, false),
        ("shop/stranger", "/any", Some("x-pass: sesame"), true),
        ("shop/stranger", "/any", Some("x-pass: Sesame"), false),
        ("shop/client", "/put", None, false),
        ("shop/client", "/host", None, false),
        ("shop/client", "/open/../any", None, false),
        ("shop/client", "/any/../open/x", None, true),
        ("shop/client", "/open/secret", None, false),
        (
            "shop/client",
            "/open/closed/x",
            Some("x-pass: sesame"),
            false,
        ),
    ] {
        let header: Vec<&str> = header
            .iter()
            .flat_map(|header| ["--header", header])
            .collect();
        let expected = if allowed {
            Outcome::Done.to_string()
        } else {
            "status 403".into()
        };
        for report in every_attempt(|| Ok(get(from, path, &header))).unwrap() {
            assert_eq!(
                status(&report),
                expected,
                "{from} {path} {header:?}: {report:?}"
            );
        }
        let explanation = explain(from, path, header.get(1).copied());
        assert_eq!(
            explanation.allowed, allowed,
            "{from} {path}: {explanation:#?}"
        );
        let prefix = if allowed {
            "allowed by policy "
        } else {
            "denied"
        };
        assert!(explanation.reason.starts_with(prefix), "{explanation:#?}");
    }
    // A TCP connection has none of the HTTP attributes that the rules require.
    for report in lab()
        .require_denied("shop/client", &["echo", "10.96.0.76:9000"])
        .unwrap()
    {
        assert_eq!(report.outcome, Outcome::Reset, "{report:?}");
    }
    // The policies also apply to another service of the same server.
    let other = |path| {
        let get = ["get", "10.96.0.77:80", path, "--header", "x-pass: sesame"];
        lab().traffic("shop/stranger", &get).unwrap()
    };
    assert!(other("/any").is_done());
    assert_eq!(status(&other("/open/secret")), "status 403");
}

#[test]
fn a_denial_names_its_rule_in_log_metric_and_admin_view() {
    setup_policies();
    let report = get("shop/client", "/told/secret", &[]);
    assert_eq!(status(&report), "status 403");
    let entry = waypoint_entry("the denial", |entry| entry.is("path", "/told/secret"));
    let reason = "denied by policy guarded/denied rule 0";
    for (field, value) in [
        ("response_code", "403"),
        ("response_flags", "DENY"),
        ("src.identity", CLIENT_ID),
        ("policy", reason),
        ("error", reason),
    ] {
        assert!(entry.is(field, value), "{field} of {entry}");
    }
    let labels = [
        ("policy", "guarded/denied"),
        ("rule", "0"),
        ("result", "denied"),
    ];
    let counted = waypoint_metrics().sum("culvert_authorization_decisions_total", &labels);
    assert!(counted >= 1.0, "{counted}");
    let dump = waypoint_dump();
    let denials = dump["refusals"].as_array().unwrap();
    let is_listed = denials.iter().any(|denial| denial["reason"] == reason);
    assert!(is_listed, "{denials:?}");
}

#[test]
fn a_dry_run_policy_allows_the_request_and_logs_its_decision() {
    setup_policies();
    let report = get("shop/client", "/open/later", &[]);
    assert!(report.is_done(), "{report:?}");
    let entry = waypoint_entry("the request", |entry| entry.is("path", "/open/later"));
    for (field, value) in [
        ("response_code", "200"),
        ("policy", "allowed by policy guarded/allowed rule 0"),
        ("dry_run", "denied by policy guarded/later rule 0"),
    ] {
        assert!(entry.is(field, value), "{field} of {entry}");
    }
}
