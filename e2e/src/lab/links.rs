// SPDX-License-Identifier: Apache-2.0
//! Joins two clusters: an intermediate CA for each under one root, and a remote Secret in each for the other.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use crate::host::environment::private_directory;
use crate::lab::ca::{self, Ca};
use crate::lab::container::BinaryPaths;
use crate::lab::objects::ObjectStore;
use crate::state::StateDir;
use crate::topology::{Cluster, SYSTEM_NAMESPACE};

/// Writes the CA of each cluster.
pub(super) fn write_cas(state: &StateDir) -> Result<()> {
    let root = Ca::new("lab")?;
    for cluster in Cluster::ALL {
        let dir = state.for_cluster(cluster).ca();
        private_directory(&dir)?;
        let intermediate = root.with_lifetime(ca::DEFAULT_LIFETIME)?;
        intermediate.write_to(&dir, &[&root.root])?;
    }
    Ok(())
}

/// The name of the remote Secret for a cluster.
pub fn secret_name(remote: Cluster) -> String {
    format!("istio-remote-secret-{}", remote.id().to_lowercase())
}

/// The manifest of a remote Secret for a cluster whose objects are in `directory`.
pub fn directory_secret(remote: Cluster, directory: &Path) -> String {
    let id = remote.id();
    let kubeconfig = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": id,
        "clusters": [{"name": id, "cluster": {"server": format!("file://{}", directory.display())}}],
        "users": [{"name": id, "user": {}}],
        "contexts": [{"name": id, "context": {"cluster": id, "user": id}}],
    });
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": secret_name(remote), "namespace": SYSTEM_NAMESPACE, "labels": {"istio/multiCluster": "true"}},
        "stringData": {id: kubeconfig.to_string()},
    });
    secret.to_string()
}

/// Makes the cluster that `state` selects read the other one.
pub(super) async fn link(
    state: &StateDir,
    objects: &ObjectStore,
    binaries: &BinaryPaths,
) -> Result<()> {
    let remote = state.for_cluster(state.cluster().other());
    if !objects.has_api_server() {
        let secret = directory_secret(remote.cluster(), &remote.manifests());
        return objects.apply("the remote Secret", &secret).await.map(drop);
    }
    let output = tokio::process::Command::new(binaries.mesh_binary("ambient")?)
        .args(["cluster", "link", "--name", remote.cluster().id()])
        .arg("--kubeconfig")
        .arg(state.kubeconfig())
        .arg("--remote-kubeconfig")
        .arg(remote.kubeconfig())
        .envs(
            Some(("KUBECTL", state.kubernetes().join("kubectl"))).filter(|(_, path)| path.exists()),
        )
        .env("KUBECACHEDIR", state.kubernetes().join("cache"))
        // The user's HTTP proxy is unreachable from the lab.
        .env("NO_PROXY", "*")
        .stdin(Stdio::null())
        .output()
        .await
        .context("cannot run ambient")?;
    ensure!(
        output.status.success(),
        "ambient cluster link: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
