// SPDX-License-Identifier: Apache-2.0
//! With kube-controller-manager running: the control plane tracks the objects that it creates and garbage-collects.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use cluster::Kind;
use e2e::handle::HANG_TIMEOUT;
use e2e::kubernetes::Cluster;
use serde_json::{Value, json};

use super::fixture::{Fixture, Replica, cluster_with, namespace, replica, wait_for, workload};
use super::waypoints::{class, gateway, generated, has_condition};

const WAYPOINT_SELECTOR: &str = "gateway.networking.k8s.io/gateway-name=waypoint";

#[tokio::test]
async fn a_waypoint_is_rolled_out_and_garbage_collected_with_its_gateway() -> Result<()> {
    let defaults = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {
            "namespace": "istio-system", "name": "defaults",
            "labels": {"gateway.istio.io/defaults-for-class": "istio-waypoint"},
        },
        "data": {"podDisruptionBudget": "spec: {minAvailable: 1}", "deployment": "spec: {replicas: 2}"},
    });
    let mut cluster = cluster_with(&[gateway("waypoint"), defaults.clone()]).await?;
    cluster.install_crd_for(Kind::GatewayClass).await?;
    // Pods on a node that does not exist are left out of EndpointSlices.
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node-a"}});
    cluster.put(&node).await?;
    cluster.start_controllers()?;
    let plane = replica(&cluster, Replica::A, "").await?;
    let fixture = Fixture { plane, cluster };
    let cluster = &fixture.cluster;
    // The control plane creates the GatewayClass, and recreates it after deletion.
    for _round in 0..2 {
        wait_for(cluster, &class(), |class| {
            has_condition(class, "Accepted", "True", "Accepted")
        })
        .await?;
        cluster.delete(&class()).await?;
    }

    let pods = eventually("two pods", async || {
        let pods = cluster.list(Kind::Pod, "shop", WAYPOINT_SELECTOR).await?;
        Ok((pods.len() == 2).then_some(pods))
    })
    .await?;
    for (pod, ip) in pods.iter().zip(["10.1.0.1", "10.1.0.2"]) {
        start_pod(cluster, pod, ip).await?;
    }
    let programmed = wait_for(cluster, &gateway("waypoint"), |gateway| {
        has_condition(gateway, "Programmed", "True", "Programmed")
    })
    .await?;
    let service = cluster.get(&generated("waypoint", "Service")).await?;
    let address = &programmed["status"]["addresses"][0]["value"];
    assert_eq!(address, &service["spec"]["clusterIP"]);
    eventually("endpoints of both", async || {
        let selector = "kubernetes.io/service-name=waypoint";
        let slices = cluster.list(Kind::EndpointSlice, "shop", selector).await?;
        let text = json!(slices).to_string();
        let both = ["10.1.0.1", "10.1.0.2"].iter().all(|ip| text.contains(ip));
        Ok(both.then_some(()))
    })
    .await?;
    for pod in &pods {
        let name = pod["metadata"]["name"].as_str().context("no name")?;
        fixture.wait_served(&workload(name), true).await?;
    }

    // Without the class defaults, the PodDisruptionBudget is deleted.
    let budget = json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
        "metadata": {"namespace": "shop", "name": "waypoint"},
    });
    let created = wait_for(cluster, &budget, |_| true).await?;
    assert_eq!(created["spec"]["minAvailable"], 1);
    cluster.delete(&defaults).await?;
    wait_deleted(cluster, &budget).await?;

    // Deleting the Gateway removes all its resources, and its pods disappear from xDS.
    cluster.delete(&gateway("waypoint")).await?;
    for kind in ["Deployment", "Service", "ServiceAccount"] {
        wait_deleted(cluster, &generated("waypoint", kind)).await?;
    }
    eventually("the pods terminate", async || {
        let pods = cluster.list(Kind::Pod, "shop", WAYPOINT_SELECTOR).await?;
        for pod in &pods {
            finish_deletion(cluster, pod).await?;
        }
        Ok(pods.is_empty().then_some(()))
    })
    .await?;
    for pod in &pods {
        let name = pod["metadata"]["name"].as_str().context("no name")?;
        fixture.wait_served(&workload(name), false).await?;
    }
    assert!(
        !fixture.log().contains("failed to read or write"),
        "{}",
        fixture.log()
    );
    Ok(())
}

#[tokio::test]
async fn a_namespace_gets_the_roots_and_its_deletion_removes_its_services() -> Result<()> {
    let mut fixture = Fixture::with(&[]).await?;
    fixture.cluster.start_controllers()?;
    let cluster = &fixture.cluster;
    cluster.put(&namespace("late")).await?;
    let config = |name: &str| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": "late", "name": name}});
    let account = json!({
        "apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"namespace": "late", "name": "default"},
    });
    for object in [
        &account,
        &config("kube-root-ca.crt"),
        &config("istio-ca-root-cert"),
    ] {
        wait_for(cluster, object, |_| true).await?;
    }
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "late", "name": "web"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]},
    });
    cluster.put(&service).await?;
    fixture
        .wait_served("late/web.late.svc.cluster.local", true)
        .await?;

    cluster.begin_delete(&namespace("late")).await?;
    wait_deleted(cluster, &namespace("late")).await?;
    fixture
        .wait_served("late/web.late.svc.cluster.local", false)
        .await?;
    // The control plane did not try to write to the terminating namespace.
    assert!(
        !fixture.log().contains("failed to write"),
        "{}",
        fixture.log()
    );
    Ok(())
}

/// Acts as scheduler and kubelet: binds the pod and marks it running and ready.
async fn start_pod(cluster: &Cluster, pod: &Value, ip: &str) -> Result<()> {
    let mut pod = pod_ref(pod);
    cluster.bind(&pod, "node-a").await?;
    pod["status"] = json!({
        "phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}],
        "conditions": [{"type": "Ready", "status": "True"}],
    });
    cluster.put_status(&pod).await
}

/// Acts as the kubelet: completes the deletion of a terminating pod.
async fn finish_deletion(cluster: &Cluster, pod: &Value) -> Result<()> {
    if pod["metadata"]["deletionTimestamp"].is_string() {
        // It may be gone by now.
        _ = cluster.begin_delete(&pod_ref(pod)).await;
    }
    Ok(())
}

/// Returns a minimal reference to a pod. List items lack `apiVersion` and `kind`.
fn pod_ref(pod: &Value) -> Value {
    let metadata = &pod["metadata"];
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": metadata["namespace"], "name": metadata["name"]},
    })
}

async fn wait_deleted(cluster: &Cluster, object: &Value) -> Result<()> {
    let name = format!(
        "{} {} is deleted",
        object["kind"], object["metadata"]["name"]
    );
    eventually(&name, async || {
        Ok(cluster.get(object).await.is_err().then_some(()))
    })
    .await
}

async fn eventually<T>(
    description: &str,
    attempt: impl AsyncFn() -> Result<Option<T>>,
) -> Result<T> {
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        if let Some(found) = attempt().await? {
            return Ok(found);
        }
        ensure!(
            Instant::now() < deadline,
            "{description}: timed out after {HANG_TIMEOUT:?}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
