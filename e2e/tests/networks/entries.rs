// SPDX-License-Identifier: Apache-2.0
//! A global ServiceEntry reaches the workloads of the other cluster, in both layouts, and passes one waypoint.

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, eventually};
use e2e::topology::Cluster;

use super::fixture::{OnDrop, flat_lab, lab, lock_exclusive};

/// Each cluster gives the host another address, and each waypoint sets a header with its cluster's number.
fn manifest(cluster: Cluster) -> String {
    let number = cluster.number();
    format!(
        r#"apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {{name: safe, namespace: shop, labels: {{istio.io/global: "true"}}}}
spec:
  hosts: [safe.global]
  addresses: [192.0.2.{number}]
  location: MESH_INTERNAL
  resolution: STATIC
  ports: [{{name: web, number: 80, protocol: HTTP, targetPort: 8080}}]
  workloadSelector: {{labels: {{app: safe}}}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {{name: safe-waypoint, namespace: shop}}
spec: {{gatewayClassName: istio-waypoint, listeners: [{{name: mesh, port: 15008, protocol: HBONE}}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{name: safe, namespace: shop}}
spec:
  parentRefs: [{{group: networking.istio.io, kind: ServiceEntry, name: safe}}]
  rules:
  - filters: [{{type: ResponseHeaderModifier, responseHeaderModifier: {{add: [{{name: x-passed-{number}, value: "yes"}}]}}}}]
    backendRefs: [{{group: networking.istio.io, kind: Hostname, name: safe.global, port: 80}}]
"#
    )
}

const POD: &str = "apiVersion: v1
kind: Pod
metadata: {name: safe, namespace: shop, labels: {app: safe}}
spec:
  nodeName: node-b
  serviceAccountName: web
  containers: [{name: app, image: culvert/app, readinessProbe: {httpGet: {path: /healthz, port: 8080}}}]
";

#[test]
fn across_networks_a_global_entry_reaches_the_other_cluster() -> Result<()> {
    let _lock = lock_exclusive();
    call_entry(lab())
}

#[test]
fn on_a_flat_network_a_global_entry_reaches_the_other_cluster() -> Result<()> {
    let _lock = lock_exclusive();
    call_entry(flat_lab())
}

fn call_entry(lab: &'static Lab) -> Result<()> {
    use Cluster::{First, Second};

    for cluster in Cluster::ALL {
        lab.in_cluster(cluster).apply(&manifest(cluster))?;
    }
    lab.in_cluster(Second).apply(POD)?;
    let _removed = OnDrop(|| {
        for cluster in Cluster::ALL.map(|cluster| lab.in_cluster(cluster)) {
            cluster.delete("httproute", "shop/safe").unwrap();
            cluster.delete("serviceentry", "shop/safe").unwrap();
            cluster.delete("gateway", "shop/safe-waypoint").unwrap();
        }
        lab.in_cluster(Second).delete("pod", "shop/safe").unwrap();
    });

    for (with_waypoint, path) in [
        (&[][..], None),
        (&[Second], Some(Second)),
        (&[First, Second], Some(First)),
    ] {
        for cluster in with_waypoint {
            let label = ["istio.io/use-waypoint=safe-waypoint"];
            lab.in_cluster(*cluster)
                .label("serviceentry", "shop/safe", &label)?;
        }

        let row = format!("with waypoints in {with_waypoint:?}, a request passes {path:?}");
        eventually(&row, HANG_TIMEOUT, || {
            let report = lab.traffic("shop/client", &["get", "192.0.2.1:80"])?;
            let has_passed = |cluster: &Cluster| {
                report
                    .header(&format!("x-passed-{}", cluster.number()))
                    .is_some()
            };
            let passed = Vec::from_iter(Cluster::ALL.into_iter().filter(has_passed));
            ensure!(report.is_done() && passed == path.as_slice(), "{report:?}");
            Ok(())
        })?;
    }

    // `ambient cluster check` compares the policies of what is listed here.
    let probe = ["get", "127.0.0.1:8080", "/debug/cluster_probe"];
    let page = lab
        .traffic(First.daemon(), &probe)?
        .response
        .unwrap_or_default();
    ensure!(page.contains("safe.global"), "{page}");
    Ok(())
}
