// SPDX-License-Identifier: Apache-2.0
//! Runs the suite for real clusters (`e2e/kind`) on the lab with an API server. The script, the manifests and kubectl
//! are the same; only commands in pods go through `e2e exec`.

use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use e2e::harness::clients::Client::Kubectl;
use e2e::kubernetes::Cluster;
use e2e::manifests::documents;
use serde_json::json;

use super::lab::lab;

const SUITE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/kind/suite");
const IN_POD: &str = r#"#!/bin/sh
"$@" || { status=$?; echo "command terminated with exit code $status" >&2; exit $status; }
"#;
const MANIFESTS: &str = include_str!("../../kind/manifests.yaml");

#[test]
fn the_kind_suite_passes_on_the_lab() -> Result<()> {
    let (lab, _up) = lab();
    let e2e = format!("{} exec --lab {}", env!("CARGO_BIN_EXE_e2e"), lab.name());
    let kubernetes = lab.state().kubernetes();
    let kubectl = format!(
        "{e2e} node-a -- env HOME={} {} --kubeconfig {}",
        kubernetes.display(),
        Kubectl.path()?.display(),
        lab.state().kubeconfig().display(),
    );
    // Like `kubectl exec`, the wrapper reports a non-zero exit code on stderr.
    let wrapper = kubernetes.join("in-pod");
    std::fs::write(&wrapper, IN_POD)?;
    std::fs::set_permissions(&wrapper, std::fs::Permissions::from_mode(0o700))?;
    let output = Command::new(SUITE)
        .env("KUBECTL", kubectl)
        .env("IN_POD", format!("{} {e2e}", wrapper.display()))
        .env("ON_NODE", &e2e)
        .stdin(Stdio::null())
        .output()
        .context(SUITE)?;
    let (stdout, stderr) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    ensure!(
        output.status.success(),
        "{}: {stdout}{stderr}",
        output.status
    );
    let results: Vec<&str> = stdout.lines().collect();
    assert_eq!(results.len(), 23, "{stdout}");
    ensure!(
        results.iter().all(|line| line.starts_with("ok    ")),
        "{stdout}"
    );
    Ok(())
}

#[tokio::test]
async fn its_manifests_pass_strict_validation_and_admission() -> Result<()> {
    let cluster = Cluster::pooled().await?;
    let objects = documents(MANIFESTS)?;
    for object in objects
        .iter()
        .filter(|object| object["kind"] == "Namespace")
    {
        cluster.put(object).await?;
    }
    let mut pods = 0;
    for object in &objects {
        cluster.dry_run(object).await?;
        if let Some(mut pod) =
            e2e::manifests::deploy::template_pod(object).filter(|_| object["kind"] != "Pod")
        {
            pod["metadata"]["name"] = json!("one");
            cluster.dry_run(&pod).await?;
            pods += 1;
        }
    }
    assert_eq!(pods, 1, "only the Deployment has a pod template");
    Ok(())
}
