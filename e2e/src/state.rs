// SPDX-License-Identifier: Apache-2.0
//! The lab's state directory: its layout, and the lab and pod records that other commands read.
//!
//! ```text
//! STATE/lab.json              the lab process and its options, written once it is up
//!      /keep                  if present, the files are kept when the lab stops
//!      /lock                  locked by the running lab
//!      /manifests/            the cluster: one object per file, `.status/` beside them
//!      /netns/                one file per network namespace, bind-mounted in the lab's mount namespace
//!      /pods/NS_NAME.json     the runtime's record of a pod
//!      /logs/NAME.log         the output of a daemon or container
//!      /node-a/ /node-b/      sockets, tokens, CNI configuration of a node
//!      /down/NAME             if present, the daemon or pod with that log name is not started
//!      /kubernetes/           with an API server: its files, and the admin kubeconfig (admin.json)
//!      /in-force/             the last good objects while a manifest is invalid; with an API server, the last seen
//!      /istiod/               state of the control plane: its CA, root certificates and the JWKS for tokens
//!      /manifests-2/ /istiod-2/ /kubernetes-2/  the same for the second cluster, if there is one
//! ```

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::host::environment::private_directory;
use crate::topology::{
    Cluster, IpFamily, IpPair, IpamMode, Layout, Location, Node, PodName, SYSTEM_NAMESPACE,
};

/// The paths of one lab.
#[derive(Debug, Clone)]
pub struct StateDir {
    root: PathBuf,
    /// The cluster whose manifests and control plane the paths refer to.
    cluster: Cluster,
}

/// Maximum length of the state directory's path, so that Unix socket paths in it fit in 108 bytes including the NUL.
const MAX_ROOT_LEN: usize = 70;

impl StateDir {
    /// The directory of the lab `name` below `state_root`.
    pub(crate) fn for_lab(state_root: &Path, name: &str) -> Result<Self> {
        if name.is_empty()
            || !name
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
        {
            bail!("invalid lab name `{name}`: letters, digits, `-` and `_` only");
        }
        Self::at(state_root.join(name))
    }

    pub fn at(root: PathBuf) -> Result<Self> {
        if root.as_os_str().len() > MAX_ROOT_LEN {
            bail!(
                "the path of the state directory {} is too long for the unix sockets in it; set XDG_RUNTIME_DIR",
                root.display()
            );
        }
        Ok(Self {
            root,
            cluster: Cluster::First,
        })
    }

    /// The same directory, with the paths of another cluster.
    #[must_use]
    pub fn for_cluster(&self, cluster: Cluster) -> Self {
        Self {
            root: self.root.clone(),
            cluster,
        }
    }

    pub fn cluster(&self) -> Cluster {
        self.cluster
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn manifests(&self) -> PathBuf {
        self.root.join(self.cluster.file("manifests"))
    }

    /// The last good objects while a manifest is invalid. With an API server, always the objects last received from it.
    pub(crate) fn last_good(&self) -> PathBuf {
        self.root.join(self.cluster.file("in-force"))
    }

    /// The API server's files, if there is one.
    pub fn kubernetes(&self) -> PathBuf {
        self.root.join(self.cluster.file("kubernetes"))
    }

    /// The admin kubeconfig, usable from anywhere in the lab.
    pub fn kubeconfig(&self) -> PathBuf {
        self.kubernetes().join("admin.json")
    }

    /// The file with the API server's pid in the lab's pid namespace.
    pub(crate) fn api_server_pid(&self) -> PathBuf {
        self.root.join(self.cluster.file("kube-apiserver.pid"))
    }

    /// The directories that get their own tmpfs with [`DiskMode::Small`].
    pub(crate) fn small_disks(&self) -> Vec<PathBuf> {
        let pods = Node::ALL.map(|node| self.node(node).join("istio-cni").join("pods"));
        let others = [self.logs(), self.manifests().join(".status"), self.istiod()];
        others.into_iter().chain(pods).collect()
    }

    /// The directory as seen from the host. Small disks are visible only in the lab's mount namespace.
    pub(crate) fn seen_from_host(self, lab: &LabRecord) -> Self {
        let root = match lab.disks {
            DiskMode::Shared => self.root,
            DiskMode::Small => {
                let inside = self.root.strip_prefix("/").unwrap_or(&self.root);
                PathBuf::from(format!("/proc/{}/root", lab.pid)).join(inside)
            }
        };
        Self { root, ..self }
    }

    pub fn logs(&self) -> PathBuf {
        self.root.join("logs")
    }

    pub fn log(&self, name: &str) -> PathBuf {
        self.logs().join(format!("{name}.log"))
    }

    /// Has a line for each CNI ADD, with the pod and the seconds that its plugins took.
    pub fn cni_log(&self) -> PathBuf {
        self.root.join("cni-calls")
    }

    pub fn record(&self) -> PathBuf {
        self.root.join("lab.json")
    }

    /// If this file exists, the lab keeps its files when it stops.
    pub(crate) fn keep_file(&self) -> PathBuf {
        self.root.join("keep")
    }

    /// The counter from which the traffic clients number their source ports.
    pub(crate) fn port_counter(&self) -> PathBuf {
        self.root.join("port-counter")
    }

    pub fn hosts(&self) -> PathBuf {
        self.root.join("hosts")
    }

    /// The resolv.conf of the nodes.
    pub fn resolv_conf(&self) -> PathBuf {
        self.root.join("resolv.conf")
    }

    /// The resolv.conf of a pod.
    pub(crate) fn pod_resolv_conf(&self, pod: &PodName) -> PathBuf {
        let name = format!("{}.resolv.conf", pod.slug());
        self.root.join("pods").join(name)
    }

    pub fn istiod(&self) -> PathBuf {
        self.root.join(self.cluster.file("istiod"))
    }

    /// The file with the control plane's pid in the lab's pid namespace.
    pub(crate) fn control_plane_pid(&self) -> PathBuf {
        self.root.join(self.cluster.file("istiod.pid"))
    }

    /// The four files of the control plane's CA, unless that is in a Secret.
    pub fn ca(&self) -> PathBuf {
        self.istiod().join("ca")
    }

    pub fn jwks(&self) -> PathBuf {
        self.istiod().join("jwks.json")
    }

    /// The mesh's root certificates, written by the control plane.
    pub fn root_certificates(&self) -> PathBuf {
        self.istiod().join("root-cert.pem")
    }

    pub fn node(&self, node: Node) -> PathBuf {
        self.root.join(node.name())
    }

    /// The CNI configurations that agents install on a node, like `/etc/cni/net.d`.
    pub fn cni_net_dir(&self, node: Node) -> PathBuf {
        self.node(node).join("net.d")
    }

    /// The socket and state of a node's IPAM agent, like `/var/run/cilium`.
    pub fn ipam_run_dir(&self, node: Node) -> PathBuf {
        self.node(node).join("cilium")
    }

    pub fn netns(&self, location: &Location) -> PathBuf {
        let dir = self.root.join("netns");
        match location {
            Location::Node(node) => dir.join(node.name()),
            Location::ControlPlane(cluster) => dir.join(cluster.daemon()),
            Location::Resolver => dir.join("resolver"),
            Location::External => dir.join("external"),
            Location::Pod(pod) => dir.join(format!("pod_{}", pod.slug())),
        }
    }

    /// While this file exists, the daemon or pod with that log name is not restarted.
    pub fn stay_down_file(&self, name: &str) -> PathBuf {
        self.root.join("down").join(name)
    }

    /// Creating this file starts a second process of the daemon or pod with that log name. It holds extra environment
    /// variables, one `NAME=VALUE` per line. The lab removes it once the pod's record lists the new process.
    pub(crate) fn upgrade_request(&self, name: &str) -> PathBuf {
        self.root.join("down").join(format!("upgrade.{name}"))
    }

    /// Creating this file reboots the node. The lab removes it when the node is back.
    pub(crate) fn reboot_request(&self, node: Node) -> PathBuf {
        self.root
            .join("down")
            .join(format!("reboot.{}", node.name()))
    }

    /// Environment variables for the control plane, one `NAME=VALUE` per line, read at each start.
    pub fn control_plane_environment(&self) -> PathBuf {
        self.istiod().join("environment")
    }

    pub(crate) fn pod_record(&self, pod: &PodName) -> PathBuf {
        self.root.join("pods").join(format!("{}.json", pod.slug()))
    }

    /// Creates all directories of the layout.
    pub fn create(&self, layout: Layout) -> Result<()> {
        private_directory(&self.root)?;
        for cluster in layout.clusters() {
            let state = self.for_cluster(*cluster);
            private_directory(&state.manifests())?;
            private_directory(&state.last_good())?;
            private_directory(&state.istiod())?;
        }
        let dirs = ["logs", "netns", "pods", "down", "node-a", "node-b"];
        for dir in dirs {
            private_directory(&self.root.join(dir))?;
        }
        Ok(())
    }

    /// Locks the directory until the guard is dropped or the process exits. Fails if the lab is already running.
    pub fn lock(&self) -> Result<StateLock> {
        private_directory(&self.root)?;
        let file =
            File::create(self.root.join("lock")).context("cannot create the lab's lock file")?;
        match file.try_lock() {
            Ok(()) => Ok(StateLock { _file: file }),
            Err(std::fs::TryLockError::WouldBlock) => {
                bail!(
                    "this lab is running already (state in {}); see `e2e status`, stop it with `e2e down`, or start another with --lab NAME",
                    self.root.display()
                )
            }
            Err(std::fs::TryLockError::Error(error)) => {
                Err(error).context("cannot lock the lab's directory")
            }
        }
    }

    pub fn read_record(&self) -> Result<LabRecord> {
        let path = self.record();
        if !path.exists() {
            bail!(
                "no lab is running here ({} is missing); start one with `e2e up`",
                path.display()
            );
        }
        read_json(&path)
    }

    /// The records of all pods, sorted by name.
    pub fn pods(&self) -> Result<Vec<PodRecord>> {
        let mut pods = Vec::new();
        for entry in std::fs::read_dir(self.root.join("pods")).context("the lab's pod records")? {
            let path = entry?.path();
            if path
                .extension()
                .is_some_and(|extension| extension == "json")
            {
                // The pod may be removed between listing and reading.
                if let Ok(pod) = read_json(&path) {
                    pods.push(pod);
                }
            }
        }
        pods.sort_by(|a: &PodRecord, b| a.pod.cmp(&b.pod));
        Ok(pods)
    }

    /// The pod that a name stands for. Where a DaemonSet runs the ztunnels, `ztunnel-a` is its pod on node-a, and during
    /// a rollout the newer one once that is ready. Any other name stands for itself.
    pub(crate) fn resolve_pod(&self, pod: &PodName) -> PodName {
        let is_named = |node: &Node| *pod == PodName::new(SYSTEM_NAMESPACE, node.ztunnel());
        let node = Node::ALL.into_iter().find(is_named);
        let Some(node) = node.filter(|_| !self.pod_record(pod).exists()) else {
            return pod.clone();
        };

        let records = self.pods().unwrap_or_default().into_iter();
        let candidates = records.filter(|record| record.node == node && record.is_ztunnel());
        // Pids rise in the lab's pid namespace.
        let newest = candidates.max_by_key(|record| {
            let container = record.containers.first();
            container.map(|container| (container.ready, container.pid))
        });
        newest.map_or_else(|| pod.clone(), |record| record.pod)
    }

    pub(crate) fn read_pod(&self, pod: &PodName) -> Result<PodRecord> {
        let path = self.pod_record(&self.resolve_pod(pod));
        if !path.exists() {
            let known: Vec<String> = self
                .pods()?
                .iter()
                .map(|record| record.pod.to_string())
                .collect();
            bail!(
                "no pod `{pod}` runs in this lab; there are: {}",
                known.join(", ")
            );
        }
        read_json(&path)
    }
}

/// The lock on a state directory, held by the running lab.
#[derive(Debug)]
pub struct StateLock {
    _file: File,
}

/// The lab process and its options (`lab.json`).
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LabRecord {
    pub name: String,
    /// The pid of the lab process on the host.
    pub pid: u32,
    /// The start time of that process since boot, to detect pid reuse.
    pub started: u64,
    /// The `e2e` binary. Later commands use the same one to run processes in the lab.
    pub executable: PathBuf,
    pub bin_dir: PathBuf,
    #[serde(default)]
    pub layout: Layout,
    #[serde(default)]
    pub disks: DiskMode,
    /// Whether the lab has a real API server.
    #[serde(default)]
    pub api_server: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipam: Option<IpamMode>,
    #[serde(default)]
    pub ip_family: IpFamily,
}

/// Where the lab's files are stored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum DiskMode {
    /// All on the host's file system.
    #[default]
    Shared,
    /// Each directory that daemons write to repeatedly is a small tmpfs, which a test can fill.
    Small,
}

impl DiskMode {
    /// The command-line value.
    pub fn name(self) -> &'static str {
        match self {
            Self::Shared => "shared",
            Self::Small => "small",
        }
    }
}

/// The runtime's record of a pod.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PodRecord {
    pub pod: PodName,
    pub uid: String,
    pub node: Node,
    pub netns: PathBuf,
    /// In an IPv4 cluster, the IPv6 address is reserved for the pod but not assigned.
    pub addresses: Option<IpPair>,
    pub host_network: bool,
    /// Its containers, with pids in the lab's pid namespace.
    pub containers: Vec<ContainerRecord>,
    pub phase: Phase,
    pub message: Option<String>,
}

impl PodRecord {
    pub(crate) fn is_ztunnel(&self) -> bool {
        self.pod.namespace == SYSTEM_NAMESPACE && self.pod.name.starts_with("ztunnel-")
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ContainerRecord {
    pub name: String,
    pub pid: Option<u32>,
    pub restarts: u32,
    pub ready: bool,
    /// Old processes that are still draining after an upgrade.
    #[serde(default)]
    #[serde(rename = "relieved")]
    pub draining: Vec<u32>,
}

/// A pod's lifecycle phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    Pending,
    Running,
    Succeeded,
    Failed,
}

/// Writes a file atomically, by renaming a temporary file.
pub(crate) fn write_atomically(path: &Path, content: &[u8]) -> Result<()> {
    let name = path
        .file_name()
        .and_then(|name| name.to_str())
        .context("a file name")?;
    let temporary = path.with_file_name(format!(".{name}.{}", std::process::id()));
    std::fs::write(&temporary, content)
        .with_context(|| format!("cannot write {}", temporary.display()))?;
    std::fs::rename(&temporary, path).with_context(|| format!("cannot replace {}", path.display()))
}

pub fn write_json(path: &Path, value: &impl Serialize) -> Result<()> {
    write_atomically(path, &serde_json::to_vec_pretty(value)?)
}

pub fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T> {
    let text = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_slice(&text).with_context(|| format!("cannot parse {}", path.display()))
}

/// A process's start time in clock ticks since boot (field 22 of its stat file). With the pid it identifies the
/// process.
pub(crate) fn process_start_time(pid: u32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The command name may contain anything, so count from its closing parenthesis.
    stat.rsplit_once(')')?
        .1
        .split_whitespace()
        .nth(19)?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_lab_cannot_be_locked_again() {
        let root = tempfile::tempdir().unwrap();
        let state = StateDir::for_lab(root.path(), "one").unwrap();
        let _lock = state.lock().unwrap();
        let error = state.lock().unwrap_err();
        assert!(error.to_string().contains("running already"), "{error}");
    }

    #[test]
    fn lab_names_are_checked() {
        assert!(StateDir::for_lab(Path::new("/tmp"), "../etc").is_err());
        assert!(StateDir::for_lab(Path::new("/tmp"), "my-lab_2").is_ok());
    }

    #[test]
    fn reads_the_start_time_of_this_process() {
        assert!(process_start_time(std::process::id()).is_some());
    }
}
