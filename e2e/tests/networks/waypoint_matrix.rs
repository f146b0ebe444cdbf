// SPDX-License-Identifier: Apache-2.0
//! A request to another cluster passes exactly one waypoint: in both layouts, with a waypoint on either side or on both, and
//! from a pod, an ingress gateway or a machine.

use std::fs;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, eventually};
use e2e::kubernetes::tokens::{AUDIENCE, TokenIssuer, TokenOptions};
use e2e::topology::{Cluster, external};
use serde_json::Value;

use super::API_SERVERS;
use super::fixture::{OnDrop, flat_lab, lab, lock_exclusive};

const SERVICE: &str = "10.96.0.51:80";

/// Each waypoint appends its cluster's number to `x-passed`.
fn in_both(cluster: Cluster) -> String {
    let number = cluster.number();
    format!(
        r#"apiVersion: v1
kind: Service
metadata: {{name: once, namespace: shop, labels: {{istio.io/global: "true"}}}}
spec: {{selector: {{app: once}}, clusterIP: 10.96.0.51, ports: [{{name: http, port: 80, targetPort: 8080}}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {{name: once-waypoint, namespace: shop}}
spec: {{gatewayClassName: istio-waypoint, listeners: [{{name: mesh, port: 15008, protocol: HBONE}}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{name: once, namespace: shop}}
spec:
  parentRefs: [{{group: "", kind: Service, name: once}}]
  rules:
  - filters: [{{type: ResponseHeaderModifier, responseHeaderModifier: {{add: [{{name: x-passed-{number}, value: "yes"}}]}}}}]
    backendRefs: [{{name: once, port: 80}}]
"#
    )
}

const POD: &str = "apiVersion: v1
kind: Pod
metadata: {name: once, namespace: shop, labels: {app: once}}
spec:
  nodeName: node-b
  serviceAccountName: web
  containers: [{name: app, image: culvert/app, readinessProbe: {httpGet: {path: /healthz, port: 8080}}}]
";

const INGRESS: &str = "apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: front, namespace: shop}
spec: {gatewayClassName: istio, addresses: [{value: 10.77.3.51}], listeners: [{name: http, port: 80, protocol: HTTP}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: front, namespace: shop}
spec: {parentRefs: [{name: front}], rules: [{backendRefs: [{name: once, port: 80}]}]}
";

const MACHINE: &str = "apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: machine, namespace: shop}
spec: {address: ADDRESS, serviceAccount: client}
";

#[test]
fn across_networks_a_request_passes_one_waypoint() -> Result<()> {
    let _lock = lock_exclusive();
    check_matrix(lab())
}

#[test]
fn on_a_flat_network_a_request_passes_one_waypoint() -> Result<()> {
    let _lock = lock_exclusive();
    check_matrix(flat_lab())
}

fn check_matrix(lab: &'static Lab) -> Result<()> {
    use Cluster::{First, Second};

    for cluster in Cluster::ALL {
        lab.in_cluster(cluster).apply(&in_both(cluster))?;
    }
    lab.in_cluster(Second).apply(POD)?;
    lab.apply(INGRESS)?;
    let _removed = OnDrop(|| {
        for cluster in Cluster::ALL {
            lab.in_cluster(cluster)
                .delete("service", "shop/once")
                .unwrap();
            lab.in_cluster(cluster)
                .delete("gateway", "shop/once-waypoint")
                .unwrap();
        }
        lab.in_cluster(Second).delete("pod", "shop/once").unwrap();
        lab.delete("gateway", "shop/front").unwrap();
    });
    let _machine = join_machine(lab)?;

    // Each row differs from the one before in some caller's path, so a stale configuration cannot pass it.
    for (with_waypoint, ingress_uses_it, client_path, ingress_path) in [
        (&[][..], false, None, None),
        (&[Second], false, Some(Second), None),
        (&[Second], true, Some(Second), Some(Second)),
        (&[First, Second], true, Some(First), Some(First)),
        (&[First, Second], false, Some(First), None),
        (&[First], true, Some(First), Some(First)),
    ] {
        for cluster in Cluster::ALL {
            let waypoint = if with_waypoint.contains(&cluster) {
                "once-waypoint"
            } else {
                "none"
            };
            let labels = [
                format!("istio.io/use-waypoint={waypoint}"),
                format!("istio.io/ingress-use-waypoint={ingress_uses_it}"),
            ];
            lab.in_cluster(cluster)
                .label("service", "shop/once", &[&labels[0], &labels[1]])?;
        }

        for (caller, target, path) in [
            ("shop/client", SERVICE, client_path),
            ("external", SERVICE, client_path),
            ("external", "10.77.3.51:80", ingress_path),
        ] {
            let row = format!(
                "with waypoints in {with_waypoint:?}, {caller} to {target} passes {path:?}"
            );
            eventually(&row, HANG_TIMEOUT, || {
                let report = lab.traffic(caller, &["get", target])?;
                let passed = |cluster: &Cluster| {
                    report
                        .header(&format!("x-passed-{}", cluster.number()))
                        .is_some()
                };
                let passed = Vec::from_iter(Cluster::ALL.into_iter().filter(passed));
                ensure!(report.is_done() && passed == path.as_slice(), "{report:?}");
                Ok(())
            })?;
        }
        check_explanation(lab, "shop/client", SERVICE, client_path)?;
        check_explanation(lab, "outside", "10.77.3.51:80", ingress_path)?;
    }
    Ok(())
}

/// `ambient explain` follows the call to the pod in the second cluster, through the same waypoint.
fn check_explanation(
    lab: &Lab,
    source: &str,
    target: &str,
    waypoint: Option<Cluster>,
) -> Result<()> {
    let output = lab.ambient(&[
        "explain",
        source,
        target,
        "--remote-context",
        &Cluster::Second.context(),
    ])?;
    let hops = Vec::from_iter(output.stdout.split("\nhop "));
    let crossing = hops.iter().position(|hop| hop.contains("\n  cluster "));
    let passed = hops.iter().position(|hop| hop.contains(" to waypoint "));
    let passed = passed.map(|index| {
        if Some(index) < crossing {
            Cluster::First
        } else {
            Cluster::Second
        }
    });
    ensure!(
        output.code == Some(0) && crossing.is_some() && passed == waypoint,
        "{}{}",
        output.stdout,
        output.stderr
    );
    Ok(())
}

/// Makes the external host a machine of the first cluster, until the guard is dropped.
fn join_machine(lab: &'static Lab) -> Result<OnDrop<impl FnMut()>> {
    let record: Value = e2e::state::read_json(&lab.state().record())?;
    let programs = record["bin_dir"].as_str().unwrap().to_owned();
    let root = lab.state().root();
    let (entry, directory) = (root.join("machine.yaml"), root.join("machine"));
    fs::write(
        &entry,
        MACHINE.replace("ADDRESS", &external().v4.to_string()),
    )?;

    let mut bootstrap = Command::new(format!("{programs}/ambient"));
    bootstrap
        .args(["workload", "bootstrap", "--file"])
        .arg(&entry)
        .arg("--output-dir")
        .arg(&directory);
    bootstrap.arg(format!("--lab={}", lab.name()));
    bootstrap.arg(format!(
        "--control-plane={}",
        Cluster::First.control_plane().v4
    ));
    if !API_SERVERS {
        let options = TokenOptions {
            audience: AUDIENCE.into(),
            lifetime: Duration::from_secs(3600),
            issued_at: SystemTime::now(),
        };
        let token = root.join("machine-token");
        fs::write(
            &token,
            TokenIssuer::load(root)?.issue_unbound("shop", "client", &options)?,
        )?;
        bootstrap
            .arg("--token-file")
            .arg(token)
            .arg("--root-cert")
            .arg(lab.state().root_certificates());
    }
    let output = bootstrap.output()?;
    ensure!(output.status.success(), "{output:?}");

    let script = format!(
        "set -ea; cd {}; . ./mesh.env; {programs}/redirect machine apply; exec {programs}/ztunnel",
        directory.display()
    );
    let log = fs::File::create(lab.state().log("machine"))?;
    let mut ztunnel = lab
        .command(&["exec", "external", "--", "sh", "-c", &script])
        .stdout(log)
        .stderr(Stdio::null())
        .spawn()?;
    Ok(OnDrop(move || {
        ztunnel.kill().unwrap();
        ztunnel.wait().unwrap();
        lab.run_ok(&[
            "exec",
            "external",
            "--",
            &format!("{programs}/redirect"),
            "machine",
            "remove",
        ])
        .unwrap();
        lab.delete("workloadentry", "shop/machine").unwrap();
    }))
}
