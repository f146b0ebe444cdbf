// SPDX-License-Identifier: Apache-2.0
//! Istio's traffic APIs: a VirtualService with DestinationRule subsets, and an invalid WasmPlugin.

use std::sync::OnceLock;

use e2e::handle::every_attempt;
use e2e::workloads::traffic::{Outcome, Report};

use crate::waypoint::fixture::{lab, wait_for_sync, waypoint_entry};
use crate::waypoint::routes::{http_get, responding_pod, setup_routes};

/// One service for both pods of the route tests, with a subset for each, and one service with a WasmPlugin.
const MANIFEST: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: books, namespace: guarded, labels: {istio.io/use-waypoint: wp}}
spec:
  selector: {shelf: books}
  clusterIP: 10.96.0.74
  clusterIPs: [10.96.0.74]
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: plugged, namespace: guarded, labels: {istio.io/use-waypoint: wp}}
spec:
  selector: {app: plugged}
  clusterIP: 10.96.0.75
  clusterIPs: [10.96.0.75]
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: books, namespace: guarded}
spec:
  host: books
  trafficPolicy: {loadBalancer: {simple: ROUND_ROBIN}}
  subsets:
  - {name: old, labels: {app: old}}
  - {name: new, labels: {app: new}}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: books, namespace: guarded}
spec:
  hosts: [books]
  http:
  - match: [{uri: {prefix: /gone}}]
    route: [{destination: {host: books, subset: gone}}]
  - match: [{headers: {x-version: {exact: new}}, withoutHeaders: {x-old: {}}}]
    route: [{destination: {host: books, subset: new}}]
  - match: [{uri: {exact: /tea}}]
    directResponse: {status: 418, body: {string: short and stout}}
  - match: [{uri: {prefix: /broken}}]
    fault: {abort: {httpStatus: 507, percentage: {value: 100}}, delay: {fixedDelay: 200ms, percent: 100}}
    route: [{destination: {host: books}}]
  - match: [{uri: {prefix: /v1/}}]
    rewrite: {uriRegexRewrite: {match: "^/v([0-9]+)/(.*)$", rewrite: '/\2/of/\1'}}
    route: [{destination: {host: books, subset: new}}]
  - match: [{uri: {prefix: /left}}]
    delegate: {name: left}
  - match: [{uri: {prefix: /any}}]
    route: [{destination: {host: books}}]
  - route: [{destination: {host: books, subset: old}}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: left, namespace: guarded}
spec:
  http:
  - match: [{uri: {prefix: /left/new}}]
    route: [{destination: {host: books, subset: new}}]
  - directResponse: {status: 404, body: {string: nothing is left}}
---
apiVersion: extensions.istio.io/v1alpha1
kind: WasmPlugin
metadata: {name: closed, namespace: guarded}
spec:
  targetRefs: [{group: "", kind: Service, name: plugged}]
  url: oci://registry.example/auth
  sha256: short
  match: [{ports: [{number: 80}]}]
"#;

const BOOKS: &str = "10.96.0.74:80";
const WITH_PLUGIN: &str = "10.96.0.75:80";

fn is_status_500(report: &Report) -> bool {
    report.outcome == Outcome::Failed("status 500".to_owned())
}

fn setup_rules() {
    static APPLIED: OnceLock<()> = OnceLock::new();
    setup_routes();
    APPLIED.get_or_init(|| {
        lab().apply(MANIFEST).unwrap();
        wait_for_sync();
    });
}

#[test]
fn a_virtual_service_routes_to_destination_rule_subsets() {
    setup_rules();
    for index in 0..10 {
        let report = http_get(BOOKS, &format!("/{index}"), None).unwrap();
        assert_eq!(responding_pod(&report), "old", "{report:?}");
        let report = http_get(BOOKS, &format!("/{index}"), Some("x-version: new")).unwrap();
        assert_eq!(responding_pod(&report), "new", "{report:?}");
    }
    // Without a subset, round robin reaches both pods.
    let pods = (0..4).map(|_| responding_pod(&http_get(BOOKS, "/any", None).unwrap()));
    let pods: std::collections::BTreeSet<String> = pods.collect();
    assert_eq!(pods.into_iter().collect::<Vec<_>>(), ["new", "old"]);
    let report = http_get(BOOKS, "/gone", None).unwrap();
    let unavailable = Outcome::Failed("status 503".to_owned());
    assert_eq!(report.outcome, unavailable, "{report:?}");
    let entry = waypoint_entry("the request", |entry| entry.is("path", "/gone"));
    assert!(entry.is("response_flags", "NC"), "{entry}");
    let line = entry.to_string();
    assert!(line.contains("has a subset"), "{line}");
}

#[test]
fn a_virtual_service_supports_direct_response_fault_rewrite_and_delegate() {
    setup_rules();
    let assert_status = |path: &str, assert_status: &str| {
        let report = http_get(BOOKS, path, None).unwrap();
        let expected = Outcome::Failed(format!("status {assert_status}"));
        assert_eq!(report.outcome, expected, "{path}: {report:?}");
    };
    assert_status("/tea", "418");
    assert_status("/broken", "507");
    let entry = waypoint_entry("the failure", |entry| entry.is("path", "/broken"));
    assert!(entry.is("response_flags", "FI"), "{entry}");
    let report = http_get(BOOKS, "/v1/a/b", None).unwrap();
    assert_eq!(responding_pod(&report), "new", "{report:?}");
    let body = report.response.unwrap();
    assert!(body.contains("/a/b/of/1"), "{body}");
    let report = http_get(BOOKS, "/left/new", None).unwrap();
    assert_eq!(responding_pod(&report), "new", "{report:?}");
    assert_status("/left/over", "404");
}

#[test]
fn requests_that_match_an_invalid_wasm_plugin_fail_with_that_reason() {
    setup_rules();
    for report in every_attempt(|| http_get(WITH_PLUGIN, "/plugged", None)).unwrap() {
        assert!(is_status_500(&report), "{report:?}");
    }
    let entry = waypoint_entry("the request", |entry| entry.is("path", "/plugged"));
    let line = entry.to_string();
    assert!(
        line.contains("WasmPlugin guarded/closed is not run"),
        "{line}"
    );
}
