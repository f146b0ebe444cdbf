// SPDX-License-Identifier: Apache-2.0
//! `ambient migrate istio` with a real kubectl and API server.

use std::process::Command;

use anyhow::Result;
use e2e::harness::clients::Client::Kubectl;
use serde_json::{Value, json};

use super::admission::cluster_with_crds;
use super::ambient_cli::ambient;

const MANIFESTS: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: legacy, labels: {istio-injection: enabled}}
---
apiVersion: v1
kind: Secret
metadata: {name: remote, namespace: istio-system, labels: {istio/multiCluster: 'true'}}
stringData: {remote: a kubeconfig}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: all, namespace: shop}
spec: {selector: {}}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: bank, namespace: shop}
spec: {host: bank.example, trafficPolicy: {tunnel: {targetHost: a.example, targetPort: 1}}}
";

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_and_its_manifests_have_the_same_findings() -> Result<()> {
    let cluster = cluster_with_crds().await?;
    let (ambient, kubectl) = tokio::task::block_in_place(|| (ambient(), Kubectl.path()));
    let (ambient, kubectl) = (ambient?, kubectl?);
    let report = |arguments: &[&str]| -> Result<(Option<i32>, Vec<Value>)> {
        let mut command = Command::new(&ambient);
        command.env_clear().env("HOME", cluster.dir());
        command.current_dir(cluster.dir());
        command
            .args(["migrate", "istio", "--output=json"])
            .args(arguments);
        command.arg("--kubectl").arg(&kubectl);
        command.arg("--kubeconfig").arg(cluster.kubeconfig());
        let output = tokio::task::block_in_place(|| command.output())?;
        let report: Value = serde_json::from_slice(&output.stdout)?;
        let findings = report["findings"].as_array().into_iter().flatten();
        let findings = findings.map(|finding| json!([finding["effect"], finding["object"]]));
        Ok((output.status.code(), findings.collect()))
    };
    assert_eq!(report(&[])?, (Some(0), vec![]));

    std::fs::write(cluster.dir().join("mesh.yaml"), MANIFESTS)?;
    for document in cluster::Documents::parse("mesh.yaml", MANIFESTS.as_bytes()).objects {
        cluster.put(&document.value).await?;
    }
    let expected = vec![
        json!(["StopsWorking", "Namespace legacy"]),
        json!(["StopsWorking", "Secret istio-system/remote"]),
        json!(["DecidesDifferently", "AuthorizationPolicy shop/all"]),
        json!(["Unsupported", "DestinationRule shop/bank"]),
    ];
    assert_eq!(report(&[])?, (Some(1), expected.clone()));
    assert_eq!(report(&["-f", "mesh.yaml"])?, (Some(1), expected));
    assert_eq!(report(&["-f", "absent.yaml"])?.0, Some(2));
    Ok(())
}
