// SPDX-License-Identifier: Apache-2.0
//! Workload controllers create pods, and Services resolve and are reachable from outside the mesh.

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};

use crate::applications::{get_until, lab, pods, responses_from};

fn workload(kind: &str, namespace: &str, spec: &str, version: u8) -> String {
    format!(
        "apiVersion: apps/v1
kind: {kind}
metadata: {{name: app, namespace: {namespace}}}
spec:
  {spec}
  selector: {{matchLabels: {{app: app}}}}
  template:
    metadata: {{labels: {{app: app}}}}
    spec: {{containers: [{{name: app, image: 'registry.example/app:{version}', ports: [{{name: http, containerPort: 8080}}]}}]}}
"
    )
}

fn service(namespace: &str, name: &str, spec: &str) -> String {
    format!(
        "---
apiVersion: v1
kind: Service
metadata: {{name: {name}, namespace: {namespace}}}
spec: {{selector: {{app: app}}, ports: [{{name: http, port: 80, targetPort: http}}], {spec}}}
"
    )
}

#[test]
fn a_deployment_scales_updates_and_deletes_its_pods() -> Result<()> {
    let apply = |replicas: u8, version| {
        lab().apply(&workload(
            "Deployment",
            "scaled",
            &format!("replicas: {replicas}"),
            version,
        ))
    };
    apply(3, 1)?;
    let first = pods("scaled/", 3)?;
    lab().delete("pod", &first[0])?;
    lab().wait_gone(&first[0])?;
    let second = pods("scaled/", 3)?;
    apply(1, 2)?;
    second.iter().try_for_each(|pod| lab().wait_gone(pod))?;
    pods("scaled/", 1)?;
    lab().delete("deployment", "scaled/app")?;
    pods("scaled/", 0).map(drop)
}

#[test]
fn a_service_reaches_every_pod_of_a_daemon_set_from_outside_the_mesh() -> Result<()> {
    let services = service("plain", "app", "") + &service("plain", "six", "ipFamilies: [IPv6]");
    lab().apply(&(workload("DaemonSet", "plain", "", 1) + &services))?;
    let pods = pods("plain/", 2)?;
    ensure!(lab().pod(&pods[0])?.node != lab().pod(&pods[1])?.node);
    // A backend reaches itself too.
    for (from, name) in [
        (pods[0].as_str(), "app:80"),
        (&pods[1], "six.plain:80"),
        ("outside/legacy", "app.plain.svc:80"),
        ("outside/legacy", "six.plain.svc.cluster.local:80"),
    ] {
        get_until(from, &[name, "--times", "20"], |report| {
            pods.iter().all(|pod| responses_from(report, pod) > 0)
        })?;
    }
    Ok(())
}

#[test]
fn stateful_set_pods_and_external_names_resolve_inside_and_outside_the_mesh() -> Result<()> {
    let alias = "type: ExternalName, externalName: app-1.peers.named.svc.cluster.local";
    let services = service("named", "peers", "clusterIP: None") + &service("named", "alias", alias);
    let set = workload(
        "StatefulSet",
        "named",
        "replicas: 2\n  serviceName: peers",
        1,
    );
    lab().apply(&(set + &services))?;
    ensure!(pods("named/", 2)? == ["named/app-0", "named/app-1"]);
    for from in ["shop/client", "outside/legacy"] {
        for (name, pod) in [
            ("app-0.peers.named:8080", "app-0"),
            ("app-1.peers.named.svc.cluster.local:8080", "app-1"),
            ("alias.named:8080", "app-1"),
            ("peers.named:8080", "app-"),
        ] {
            get_until(from, &[name], |report| responses_from(report, pod) == 1)?;
        }
    }
    Ok(())
}

#[test]
fn status_reports_why_a_workload_has_no_pods() -> Result<()> {
    let manifest = workload("Deployment", "waiting", "", 1);
    lab().apply(&manifest.replace("{containers:", "{serviceAccountName: late, containers:"))?;
    eventually("status names the account", HANG_TIMEOUT, || {
        let status = lab().run(&["status"])?.stdout;
        let fields: Vec<&str> = status.split_whitespace().collect();
        ensure!(
            fields
                .join(" ")
                .contains("there is no ServiceAccount waiting/late"),
            "{status}"
        );
        Ok(())
    })?;
    lab().apply(
        "apiVersion: v1\nkind: ServiceAccount\nmetadata: {name: late, namespace: waiting}",
    )?;
    pods("waiting/", 1).map(drop)
}
