// SPDX-License-Identifier: Apache-2.0
//! Real Linkerd proxies under Culvert's control plane, in a lab with an API server. `.ci/full linkerd` runs these tests,
//! with the proxy's binary in `LINKERD_PROXY`.

mod evidence;
mod migration;
mod waypoint;

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually};
use e2e::host::environment::Environment;
use e2e::state::PodRecord;

/// The application port of every pod.
const PORT: u16 = 8000;

fn lab() -> Result<&'static Lab> {
    static LAB: SharedLab =
        SharedLab::with_api_server("linkerd", env!("CARGO_BIN_EXE_e2e")).with_linkerd();
    Environment::from_process().linkerd_proxy()?;
    Ok(LAB.lab())
}

/// Runs a test, and keeps the lab's logs if it fails.
fn in_lab(test: fn(&'static Lab) -> Result<()>) -> Result<()> {
    let lab = lab()?;
    let result = test(lab);
    if result.is_err() {
        lab.keep_files()?;
        eprintln!("logs are kept: {}", lab.state().logs().display());
    }
    result
}

/// The proxy that handles a pod's traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DataPlane {
    Sidecar,
    Ambient,
}

/// A Deployment, or a single pod, whose service account has the same name.
#[derive(Debug, Clone)]
struct Workload {
    namespace: &'static str,
    name: &'static str,
    data_plane: DataPlane,
    pods: Vec<PodRecord>,
}

impl Workload {
    /// Waits until it has exactly `replicas` pods, all ready and on this data plane.
    fn wait(
        lab: &Lab,
        (namespace, name): (&'static str, &'static str),
        replicas: usize,
        data_plane: DataPlane,
    ) -> Result<Self> {
        let expected = format!("{namespace}/{name} has {replicas} ready {data_plane:?} pods");
        let pods = eventually(&expected, HANG_TIMEOUT * 3, || {
            let mut pods = lab.state().pods()?;
            pods.retain(|pod| pod.pod.namespace == namespace && pod.pod.name.starts_with(name));
            ensure!(pods.len() == replicas, "{pods:?}");
            for pod in &pods {
                let mut containers = pod.containers.iter();
                let has_sidecar = containers.any(|container| container.name == "linkerd-proxy");
                ensure!(has_sidecar == (data_plane == DataPlane::Sidecar), "{pod:?}");
                let ready = pod.containers.iter().all(|container| container.ready);
                ensure!(ready && !pod.containers.is_empty(), "{pod:?}");
            }
            Ok(pods)
        })?;
        Ok(Self {
            namespace,
            name,
            data_plane,
            pods,
        })
    }

    /// Its first pod, as `namespace/name`.
    fn pod(&self) -> String {
        self.pods[0].pod.to_string()
    }

    fn linkerd_name(&self) -> String {
        let (name, namespace) = (self.name, self.namespace);
        format!("{name}.{namespace}.serviceaccount.identity.linkerd.cluster.local")
    }

    fn spiffe_id(&self) -> String {
        let (name, namespace) = (self.name, self.namespace);
        format!("spiffe://cluster.local/ns/{namespace}/sa/{name}")
    }
}

/// A service account, and a pod of that name that only runs clients.
fn client_manifest(namespace: &str, name: &str, data_plane: DataPlane) -> String {
    let labels = match data_plane {
        DataPlane::Sidecar => "{}",
        DataPlane::Ambient => "{istio.io/dataplane-mode: ambient}",
    };
    format!(
        "---
apiVersion: v1
kind: ServiceAccount
metadata: {{name: {name}, namespace: {namespace}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: {namespace}, labels: {labels}}}
spec:
  serviceAccountName: {name}
  containers: [{{name: app, image: culvert/app}}]
"
    )
}
