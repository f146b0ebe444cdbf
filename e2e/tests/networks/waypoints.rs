// SPDX-License-Identifier: Apache-2.0
//! A global service with a waypoint in the client's cluster, in the server's, or in both.

use anyhow::ensure;
use e2e::handle::metrics::Metrics;
use e2e::handle::{HANG_TIMEOUT, eventually, every_attempt};
use e2e::topology::Cluster;

use super::endpoints::cut_off_cluster_is_avoided;
use super::fixture::{ANY, CLIENT_ID, OnDrop, gateway_pod, lab, lock_exclusive, wait_for_backend};

/// Runs in the second cluster only.
const FAR: &str = "10.96.0.50:80";

/// A waypoint that adds its cluster's number to responses, and denies `stranger`.
fn manifest(cluster: Cluster) -> String {
    let number = cluster.number();
    format!(
        r#"apiVersion: v1
kind: Service
metadata: {{name: far, namespace: shop, labels: {{istio.io/global: "true"}}}}
spec: {{selector: {{app: far}}, clusterIP: 10.96.0.50, ports: [{{name: http, port: 80, targetPort: 8080}}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {{name: waypoint, namespace: shop}}
spec: {{gatewayClassName: istio-waypoint, listeners: [{{name: mesh, port: 15008, protocol: HBONE}}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{name: far, namespace: shop}}
spec:
  parentRefs: [{{group: "", kind: Service, name: far}}]
  rules:
  - filters: [{{type: ResponseHeaderModifier, responseHeaderModifier: {{set: [{{name: x-waypoint-{number}, value: "yes"}}]}}}}]
    backendRefs: [{{name: far, port: 80}}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {{name: far, namespace: shop}}
spec:
  targetRefs: [{{group: "", kind: Service, name: far}}]
  action: DENY
  rules: [{{from: [{{source: {{principals: [cluster.local/ns/shop/sa/stranger]}}}}]}}]
"#
    )
}

const POD: &str = "apiVersion: v1
kind: Pod
metadata: {name: far, namespace: shop, labels: {app: far}}
spec:
  nodeName: node-b
  serviceAccountName: web
  containers: [{name: app, image: culvert/app, readinessProbe: {httpGet: {path: /healthz, port: 8080}}}]
";

fn bind(cluster: Cluster, service: &str, label: &str) {
    lab()
        .in_cluster(cluster)
        .label("service", service, &[label])
        .unwrap();
}

/// Waits until the client's requests pass through exactly these waypoints. The first of them must deny `stranger`.
#[track_caller]
fn assert_path(expected: &[Cluster]) {
    let check = || {
        let report = lab().traffic("shop/client", &["get", FAR])?;
        let passed = |cluster: &Cluster| {
            report
                .header(&format!("x-waypoint-{}", cluster.number()))
                .is_some()
        };
        let path: Vec<Cluster> = Cluster::ALL.into_iter().filter(passed).collect();
        ensure!(report.is_done() && path == expected, "{report:?}");
        Ok(())
    };
    eventually(&format!("the path is {expected:?}"), HANG_TIMEOUT, check).unwrap();
    // The route and the policy of a service reach a waypoint in one message.
    let denied = every_attempt(|| {
        let report = lab().traffic("shop/stranger", &["get", FAR])?;
        ensure!(report.outcome.to_string().contains("403"), "{report:?}");
        Ok(())
    });
    denied.unwrap();
}

#[test]
fn a_waypoint_authorizes_and_counts_the_client_and_avoids_a_partition() {
    let _lock = lock_exclusive();
    let (used, unused) = ("istio.io/use-waypoint=waypoint", "istio.io/use-waypoint-");
    for cluster in Cluster::ALL {
        lab().in_cluster(cluster).apply(&manifest(cluster)).unwrap();
    }
    let _removed = OnDrop(|| {
        for cluster in Cluster::ALL {
            let lab = lab().in_cluster(cluster);
            lab.delete("service", "shop/far").unwrap();
            lab.delete("gateway", "shop/waypoint").unwrap();
        }
    });
    lab().in_cluster(Cluster::Second).apply(POD).unwrap();
    let [client_side, server_side] =
        Cluster::ALL.map(|cluster| gateway_pod(cluster, "shop/waypoint-"));

    bind(Cluster::Second, "shop/far", used);
    assert_path(&[Cluster::Second]);
    let caller = [
        ("source_principal", CLIENT_ID),
        ("source_workload", "client"),
        ("source_cluster", "Kubernetes"),
        ("destination_cluster", "Kubernetes-2"),
        ("response_code", "200"),
    ];
    let counted = eventually(
        "the waypoint counts the original caller",
        HANG_TIMEOUT,
        || {
            let report = lab().traffic(&server_side, &["get", "127.0.0.1:15020", "/metrics"])?;
            let page = report.response.unwrap_or_default();
            let requests: Vec<&str> = page
                .lines()
                .filter(|line| line.starts_with("istio_requests_total"))
                .collect();
            ensure!(
                Metrics::parse(&page).sum("istio_requests_total", &caller) > 0.0,
                "{requests:#?}"
            );
            Ok(())
        },
    );
    counted.unwrap();

    bind(Cluster::First, "shop/far", used);
    assert_path(&[Cluster::First]);
    bind(Cluster::Second, "shop/far", unused);
    assert_path(&[Cluster::First]);

    // The client's waypoint avoids a gateway that is cut off, as ztunnel does.
    let wait_for_binding = |is_bound: bool| {
        let found = lab().wait_for_config(Cluster::First.node(), "the waypoint of `any`", |dump| {
            let mut services = dump["services"].as_array().into_iter().flatten();
            ensure!(
                services.any(|service| service["name"] == "any"
                    && service["waypoint"].is_object() == is_bound),
                "unchanged"
            );
            Ok(())
        });
        found.unwrap();
    };
    let _unbound = OnDrop(|| {
        bind(Cluster::First, "shop/any", unused);
        wait_for_binding(false);
        wait_for_backend(lab(), ANY, "web-b");
    });
    bind(Cluster::First, "shop/any", used);
    wait_for_binding(true);
    cut_off_cluster_is_avoided(lab(), &client_side);
}
