// SPDX-License-Identifier: Apache-2.0
//! Generates manifests for a large cluster, with 500 pods per namespace and 100 pods per node.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use tempfile::TempDir;

const PODS_PER_NAMESPACE: usize = 500;
const PODS_PER_NODE: usize = 100;

/// The size of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ClusterSize {
    pub(super) pods: usize,
    /// Services per namespace.
    pub(super) services: usize,
}

/// How the pods are spread over files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    FilePerPod,
    OneFile,
}

/// A temporary directory with the control plane's input.
pub(super) struct ClusterFiles {
    dir: TempDir,
    size: ClusterSize,
    layout: Layout,
}

/// A manifest change that has been written and takes effect by a rename.
pub(super) struct StagedChange {
    from: PathBuf,
    to: PathBuf,
}

impl StagedChange {
    pub(super) fn commit(self) -> Result<()> {
        fs::rename(&self.from, &self.to).context("cannot rename the changed manifest")
    }
}

impl ClusterFiles {
    pub(super) fn write(size: ClusterSize, layout: Layout) -> Result<Self> {
        let dir = tempfile::tempdir().context("cannot create a directory for the cluster")?;
        let files = Self { dir, size, layout };
        fs::create_dir_all(files.manifests().join("pods"))?;
        fs::write(
            files.manifests().join("cluster.yaml"),
            non_pod_objects(size),
        )?;
        match layout {
            Layout::OneFile => fs::write(files.all_pods_file(), files.all_pods_yaml(0))?,
            Layout::FilePerPod => {
                for index in 0..size.pods {
                    fs::write(files.pod_file(index), pod(index, 0, size.services))?;
                }
            }
        }
        Ok(files)
    }

    pub(super) fn root(&self) -> &Path {
        self.dir.path()
    }

    pub(super) fn manifests(&self) -> PathBuf {
        self.root().join("manifests")
    }

    /// Stages a new version of the middle pod.
    pub(super) fn stage_change(&self, version: usize) -> Result<StagedChange> {
        let from = self.root().join("changed");
        let (to, text) = match self.layout {
            Layout::FilePerPod => (
                self.pod_file(self.changed_index()),
                pod(self.changed_index(), version, self.size.services),
            ),
            Layout::OneFile => (self.all_pods_file(), self.all_pods_yaml(version)),
        };
        fs::write(&from, text).context("cannot write a changed manifest")?;
        Ok(StagedChange { from, to })
    }

    fn changed_index(&self) -> usize {
        self.size.pods / 2
    }

    fn all_pods_file(&self) -> PathBuf {
        self.manifests().join("pods/all.yaml")
    }

    fn pod_file(&self, index: usize) -> PathBuf {
        self.manifests().join(format!("pods/{index}.yaml"))
    }

    fn all_pods_yaml(&self, version: usize) -> String {
        let mut text = String::new();
        for index in 0..self.size.pods {
            let version = if index == self.changed_index() {
                version
            } else {
                0
            };
            text.push_str("---\n");
            text.push_str(&pod(index, version, self.size.services));
        }
        text
    }
}

fn non_pod_objects(ClusterSize { pods, services }: ClusterSize) -> String {
    let mut text =
        String::from("apiVersion: v1\nkind: Namespace\nmetadata: {name: istio-system}\n");
    for node in 0..pods.div_ceil(PODS_PER_NODE) {
        let zone = node % 3;
        let _ = write!(
            text,
            "---\napiVersion: v1\nkind: Node\nmetadata: {{name: node-{node}, labels: {{topology.kubernetes.io/region: r, topology.kubernetes.io/zone: z{zone}}}}}\n"
        );
    }
    for namespace in 0..pods.div_ceil(PODS_PER_NAMESPACE) {
        let _ = write!(
            text,
            "---\napiVersion: v1\nkind: Namespace\nmetadata: {{name: ns-{namespace}, labels: {{istio.io/dataplane-mode: ambient}}}}\n"
        );
        for service in 0..services {
            let number = namespace * services + service;
            let (high, low) = (number / 256 % 256, number % 256);
            let _ = write!(
                text,
                "---\napiVersion: v1\nkind: Service\nmetadata: {{name: s{service}, namespace: ns-{namespace}}}\nspec: {{clusterIP: 172.20.{high}.{low}, selector: {{app: a{service}}}, ports: [{{name: http, port: 80, targetPort: http}}]}}\n"
            );
        }
    }
    text
}

/// Returns a pod as an API server would, without the fields that are never read.
fn pod(index: usize, version: usize, services: usize) -> String {
    let (namespace, app, node) = (
        index / PODS_PER_NAMESPACE,
        index % services,
        index / PODS_PER_NODE,
    );
    let [_, a, b, c] = u32::try_from(index).unwrap_or_default().to_be_bytes();
    format!(
        "apiVersion: v1
kind: Pod
metadata:
  name: a{app}-7d8f9c6b5-{index}
  namespace: ns-{namespace}
  uid: 00000000-0000-0000-0000-{index:012}
  generateName: a{app}-7d8f9c6b5-
  labels: {{app: a{app}, pod-template-hash: 7d8f9c6b5, version: v{version}}}
  annotations: {{ambient.istio.io/redirection: enabled}}
  ownerReferences:
  - {{apiVersion: apps/v1, kind: ReplicaSet, name: a{app}-7d8f9c6b5, uid: r, controller: true}}
spec:
  nodeName: node-{node}
  serviceAccountName: a{app}
  containers:
  - name: app
    image: registry.example/app:1.2.3
    ports:
    - {{name: http, containerPort: 8080, protocol: TCP}}
    env:
    - {{name: LEVEL, value: info}}
    resources:
      requests: {{cpu: 100m, memory: 128Mi}}
    readinessProbe:
      httpGet: {{path: /ready, port: http}}
status:
  phase: Running
  podIP: 10.{a}.{b}.{c}
  podIPs: [{{ip: 10.{a}.{b}.{c}}}]
  conditions: [{{type: Ready, status: \"True\"}}]
"
    )
}
