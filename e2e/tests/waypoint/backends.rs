// SPDX-License-Identifier: Apache-2.0
//! Route backends other than ordinary Services: one with manually managed EndpointSlices, a headless one, and one that
//! is both.

use std::sync::OnceLock;

use e2e::handle::{HANG_TIMEOUT, eventually};

use crate::waypoint::fixture::{SERVER_ID, lab, waypoint_entry};
use crate::waypoint::routes::{http_get, responding_pod, setup_routes};

/// Service ports differ from target ports, so that confusing the two fails the request.
const MANIFEST: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: shelves, namespace: guarded, labels: {istio.io/use-waypoint: wp}}
spec:
  selector: {app: old}
  clusterIP: 10.96.0.79
  clusterIPs: [10.96.0.79]
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: by-hand, namespace: guarded}
spec:
  clusterIP: 10.96.0.80
  clusterIPs: [10.96.0.80]
  ports: [{name: http, port: 8180, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: headless, namespace: guarded}
spec:
  selector: {app: new}
  clusterIP: None
  clusterIPs: [None]
  ports: [{name: http, port: 8180, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: headless-by-hand, namespace: guarded}
spec:
  clusterIP: None
  clusterIPs: [None]
  ports: [{name: http, port: 8180, targetPort: 8080}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shelves, namespace: guarded}
spec:
  parentRefs: [{group: "", kind: Service, name: shelves, port: 80}]
  rules:
  - matches: [{path: {type: PathPrefix, value: /by-hand}}]
    backendRefs: [{name: by-hand, port: 8180}]
  - matches: [{path: {type: PathPrefix, value: /headless}}]
    backendRefs: [{name: headless, port: 8180}]
  - matches: [{path: {type: PathPrefix, value: /both}}]
    backendRefs: [{name: headless-by-hand, port: 8180}]
"#;

const FRONT: &str = "10.96.0.79:80";

/// An EndpointSlice for `service` with the IP of the pod `new` and no `targetRef`.
fn slice(service: &str) -> String {
    let address = lab().v4("guarded/new", 8080).unwrap().ip();
    format!(
        r#"
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {{name: {service}-1, namespace: guarded, labels: {{kubernetes.io/service-name: {service}}}}}
addressType: IPv4
ports: [{{name: http, protocol: TCP, port: 8080}}]
endpoints: [{{addresses: ["{address}"], conditions: {{ready: true, serving: true, terminating: false}}}}]
"#
    )
}

fn setup_backends() {
    static APPLIED: OnceLock<()> = OnceLock::new();
    setup_routes();
    APPLIED.get_or_init(|| {
        let slices = ["by-hand", "headless-by-hand"].map(slice);
        lab()
            .apply(&format!("{MANIFEST}---{}", slices.join("---")))
            .unwrap();
    });
}

/// Asserts that the pod responds and that the waypoint logs this service. A mesh pod is reached through a tunnel even
/// if the slice has only its IP.
fn assert_routed_to(path: &str, service: &str) {
    setup_backends();
    eventually(&format!("{path} succeeds"), HANG_TIMEOUT, || {
        let report = http_get(FRONT, path, None)?;
        anyhow::ensure!(
            report.is_done() && responding_pod(&report) == "new",
            "{report:?}"
        );
        Ok(())
    })
    .unwrap();
    let unique_path = format!("{path}/once-more");
    let report = http_get(FRONT, &unique_path, None).unwrap();
    assert_eq!(responding_pod(&report), "new", "{report:?}");
    let entry = waypoint_entry("the request", |entry| entry.is("path", &unique_path));
    let host = format!("{service}.guarded.svc.cluster.local");
    let address = lab().v4("guarded/new", 8080).unwrap().to_string();
    for (field, value) in [
        ("dst.service", host.as_str()),
        ("dst.addr", &address),
        ("response_code", "200"),
    ] {
        assert!(entry.is(field, value), "{field} of {entry}");
    }
    assert!(entry.is("dst.identity", SERVER_ID), "{entry}");
}

#[test]
fn a_route_reaches_a_service_with_manual_endpoint_slices() {
    assert_routed_to("/by-hand", "by-hand");
}

#[test]
fn a_route_reaches_a_headless_service() {
    assert_routed_to("/headless", "headless");
}

#[test]
fn a_route_reaches_a_headless_service_with_manual_endpoint_slices() {
    assert_routed_to("/both", "headless-by-hand");
}
