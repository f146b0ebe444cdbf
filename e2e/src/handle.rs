// SPDX-License-Identifier: Apache-2.0
//! Client API of a lab: start one, run commands in its pods and nodes, change its cluster, read its logs.
//!
//! The tour and the tests use only this API. It works through the `e2e` binary, so a user can repeat each step by hand.
//! The calling process enters no namespace.

pub mod access_log;
mod capture;
mod commands;
mod forward;
mod held_connection;
mod link;
pub mod metrics;
mod policy;
mod process;
pub mod status;
pub mod waypoints;

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

pub use self::capture::RunningCapture;
pub use self::commands::CommandOutput;
pub use self::forward::{TunnelForward, TunnelSpec};
pub use self::held_connection::HeldConnection;
pub use self::link::ImpairedLink;
pub use self::policy::{STRICT_POLICY, every_attempt};
pub use self::process::{LabProcess, memory};
pub use crate::host::HANG_TIMEOUT;
use crate::host::environment::Environment;
use crate::lab::LabEvent;
use crate::lab::cluster_options::ClusterOptions;
use crate::lab::container::BinaryPaths;
use crate::lab::ipam::IpamOptions;
use crate::logs;
use crate::state::{DiskMode, StateDir};
use crate::topology::{Layout, Node};

/// Options for [`Lab::start`].
#[derive(Debug, Clone)]
pub struct StartOptions {
    pub name: String,
    /// The `e2e` binary.
    pub executable: PathBuf,
    pub bin_dir: PathBuf,
    pub manifests: Option<PathBuf>,
    pub layout: Layout,
    pub keep: bool,
    pub disks: DiskMode,
    /// Store the cluster's objects in a real API server.
    pub api_server: bool,
}

/// The mesh that a lab starts with.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LabVariant<'a> {
    Default,
    /// The default, with Linkerd support.
    Linkerd,
    /// The default, with address management.
    Ipam(&'a IpamOptions),
    /// None: see [`crate::lab::LabOptions::runtime`].
    Empty(&'a Path),
}

/// A running lab. It stops when this is dropped or this process exits.
#[derive(Debug)]
pub struct Lab {
    handle: LabHandle,
    process: Child,
    /// The lab runs as long as this pipe is open.
    stdin: Option<ChildStdin>,
}

/// Controls a running lab, which another process may have started.
#[derive(Debug, Clone)]
pub struct LabHandle {
    state: StateDir,
    name: String,
    executable: PathBuf,
}

impl Lab {
    /// Starts a lab and waits until it is ready. Passes its progress messages to `on_progress`.
    pub fn start(
        environment: &Environment,
        options: &StartOptions,
        on_progress: impl FnMut(&str),
    ) -> Result<Self> {
        let cluster = ClusterOptions::default();
        Self::start_with(
            environment,
            options,
            LabVariant::Default,
            &cluster,
            on_progress,
        )
    }

    /// Starts a lab with an empty cluster: see [`crate::lab::LabOptions::runtime`].
    pub fn start_empty(
        environment: &Environment,
        start: &StartOptions,
        runtime: &Path,
    ) -> Result<Self> {
        Self::start_with(
            environment,
            start,
            LabVariant::Empty(runtime),
            &ClusterOptions::default(),
            |_progress| {},
        )
    }

    /// Starts a lab with Linkerd support.
    pub fn start_with_linkerd(environment: &Environment, start: &StartOptions) -> Result<Self> {
        Self::start_with(
            environment,
            start,
            LabVariant::Linkerd,
            &ClusterOptions::default(),
            |_progress| {},
        )
    }

    /// Starts a lab in which `ipam` assigns addresses. It needs an API server.
    pub fn start_with_ipam(
        environment: &Environment,
        start: &StartOptions,
        ipam: &IpamOptions,
    ) -> Result<Self> {
        let cluster = ClusterOptions::default();
        Self::start_with(
            environment,
            start,
            LabVariant::Ipam(ipam),
            &cluster,
            |_progress| {},
        )
    }

    pub(crate) fn start_with(
        environment: &Environment,
        options: &StartOptions,
        variant: LabVariant<'_>,
        cluster: &ClusterOptions,
        mut on_progress: impl FnMut(&str),
    ) -> Result<Self> {
        let state = StateDir::for_lab(&environment.state_root()?, &options.name)?;
        drop(state.lock()?);
        clear_state_dir(&state)?;
        let binaries = BinaryPaths {
            executable: options.executable.clone(),
            bin_dir: options.bin_dir.clone(),
            runtime: None,
        };
        for binary in crate::host::binaries::BINARIES {
            binaries.mesh_binary(binary)?;
        }
        let mut command = Command::new(&options.executable);
        command.arg("enter-lab").args(["--lab", &options.name]);
        command
            .arg("--state")
            .arg(state.root())
            .arg("--bin-dir")
            .arg(&options.bin_dir)
            .args(["--layout", options.layout.name()])
            .args(["--disks", options.disks.name()]);
        if let Some(dir) = &options.manifests {
            command.arg("--manifests").arg(dir);
        }
        match variant {
            LabVariant::Default => &mut command,
            LabVariant::Linkerd => command.arg("--linkerd"),
            LabVariant::Ipam(ipam) => {
                for binary in crate::host::binaries::IPAM_BINARIES {
                    binaries.mesh_binary(binary)?;
                }
                command.args(ipam.arguments())
            }
            LabVariant::Empty(dir) => command.arg("--runtime").arg(dir),
        };
        command.args(cluster.arguments());
        if options.keep {
            command.arg("--keep");
        }
        if options.api_server {
            // Installed from here: the lab has no route to the outside.
            command.env(
                "KUBEBUILDER_ASSETS",
                crate::host::tools::servers(environment)?,
            );
            command.envs(
                environment
                    .gateway_api()
                    .map(|dir| (crate::host::environment::GATEWAY_API, dir)),
            );
            command.arg("--api-server");
        }
        // A separate process group, so that Ctrl-C stops the lab gracefully, by closing its stdin.
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start the lab's process")?;
        let stdin = process.stdin.take();
        let output = process.stdout.take().context("the lab's output")?;
        let handle = LabHandle {
            state,
            name: options.name.clone(),
            executable: options.executable.clone(),
        };
        let mut lab = Self {
            handle,
            process,
            stdin,
        };
        for line in BufReader::new(output).lines() {
            let line = line.context("the lab's output")?;
            match serde_json::from_str(&line) {
                Ok(LabEvent::Progress { text }) => on_progress(&text),
                Ok(LabEvent::Ready) => {
                    let state = lab.handle.state.clone();
                    lab.handle.state = state.seen_from_host(&lab.handle.state.read_record()?);
                    logs::print_on_failure(lab.handle.state.logs());
                    return Ok(lab);
                }
                Ok(LabEvent::Failed { error }) => bail!("{error}"),
                Err(_) => on_progress(&line),
            }
        }
        bail!(
            "the lab exited before it was ready; its logs: {}",
            lab.handle.state.logs().display()
        )
    }

    pub fn handle(&self) -> &LabHandle {
        &self.handle
    }

    /// Stops the lab and waits for it to exit.
    pub fn stop(mut self) -> Result<()> {
        self.shut_down()
    }

    /// Whether the lab process is still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.process.try_wait(), Ok(None))
    }

    fn shut_down(&mut self) -> Result<()> {
        drop(self.stdin.take());
        self.process
            .wait()
            .map(drop)
            .context("cannot wait for the lab to exit")
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if self.stdin.is_some() {
            let _ignored = self.shut_down();
        }
    }
}

impl std::ops::Deref for Lab {
    type Target = LabHandle;

    fn deref(&self) -> &LabHandle {
        &self.handle
    }
}

/// Removes the files that an earlier lab left in the state directory.
fn clear_state_dir(state: &StateDir) -> Result<()> {
    for entry in std::fs::read_dir(state.root()).context("the lab's state directory")? {
        let path = entry?.path();
        if path.file_name().is_some_and(|name| name == "lock") {
            continue;
        }
        let removed = if path.is_dir() {
            std::fs::remove_dir_all(&path)
        } else {
            std::fs::remove_file(&path)
        };
        removed
            .with_context(|| format!("cannot remove {}, left by an earlier lab", path.display()))?;
    }
    Ok(())
}

/// The name of a node's ztunnel pod.
pub fn proxy_of(node: Node) -> &'static str {
    node.ztunnel()
}

/// A manifest for [`Shared::with_manifest`] that gives both ztunnels these environment variables.
pub fn ztunnels_with(variables: &[(&str, &str)]) -> String {
    let mut env = String::from("    env:\n");
    for (name, value) in variables {
        env += &format!("    - {{name: {name}, value: \"{value}\"}}\n");
    }
    let built_in = crate::manifests::BUILT_IN.iter();
    let pods: Vec<String> = built_in
        .flat_map(|(_, text)| text.split("\n---\n"))
        .filter(|document| document.contains("image: culvert/ztunnel\n"))
        .map(|pod| pod.replacen("    env:\n", &env, 1))
        .collect();
    pods.join("\n---\n")
}

/// Retries `attempt` until it succeeds. After `timeout`, returns its last error, and prints the logs of the
/// lab that this thread uses.
pub fn eventually<T>(
    expected: &str,
    timeout: Duration,
    mut attempt: impl FnMut() -> Result<T>,
) -> Result<T> {
    const MIN_PAUSE: Duration = Duration::from_millis(100);
    const MAX_PAUSE: Duration = Duration::from_millis(500);

    let start = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(error) if start.elapsed() >= timeout => {
                logs::print_lab_logs();
                return Err(error)
                    .with_context(|| format!("timed out after {timeout:?}, expected: {expected}"));
            }
            // Most attempts start processes, so a long wait would take CPU time from other suites.
            Err(_) => std::thread::park_timeout((start.elapsed() / 10).clamp(MIN_PAUSE, MAX_PAUSE)),
        }
    }
}

/// The lab of a test binary. The first test that needs it starts it, and it stops when the process exits.
pub struct SharedLab {
    file: &'static str,
    executable: &'static str,
    layout: Layout,
    /// Returns a manifest that is applied before anything starts.
    manifest: Option<fn() -> String>,
    disks: DiskMode,
    api_server: bool,
    variant: LabVariant<'static>,
    /// Returns the cluster's options, and writes the files that they name into the given directory.
    cluster: Option<fn(&Path) -> Result<ClusterOptions>>,
    lab: OnceLock<Result<Lab, String>>,
}

impl SharedLab {
    /// `executable` is `env!("CARGO_BIN_EXE_e2e")` of the test.
    pub const fn new(file: &'static str, executable: &'static str) -> Self {
        Self::with_layout(Layout::OneCluster, file, executable)
    }

    /// Like [`Self::new`], with the given cluster layout.
    pub const fn with_layout(layout: Layout, file: &'static str, executable: &'static str) -> Self {
        Self {
            file,
            executable,
            layout,
            manifest: None,
            disks: DiskMode::Shared,
            api_server: false,
            variant: LabVariant::Default,
            cluster: None,
            lab: OnceLock::new(),
        }
    }

    /// Like [`Self::new`], with a real API server.
    pub const fn with_api_server(file: &'static str, executable: &'static str) -> Self {
        Self::new(file, executable).on_api_servers()
    }

    /// Gives each cluster a real API server.
    #[must_use]
    pub const fn on_api_servers(mut self) -> Self {
        self.api_server = true;
        self
    }

    /// Enables Linkerd support.
    #[must_use]
    pub const fn with_linkerd(mut self) -> Self {
        self.variant = LabVariant::Linkerd;
        self
    }

    /// Sets the cluster's options. `cluster` gets a directory for the files that they name.
    #[must_use]
    pub const fn with_cluster(mut self, cluster: fn(&Path) -> Result<ClusterOptions>) -> Self {
        self.cluster = Some(cluster);
        self
    }

    /// Like [`Self::new`], with small disks that a test can fill.
    pub const fn with_small_disks(file: &'static str, executable: &'static str) -> Self {
        Self {
            file,
            executable,
            layout: Layout::OneCluster,
            manifest: None,
            disks: DiskMode::Small,
            api_server: false,
            variant: LabVariant::Default,
            cluster: None,
            lab: OnceLock::new(),
        }
    }

    /// Like [`Self::new`], with a manifest that is applied on top of the built-in cluster.
    pub const fn with_manifest(
        file: &'static str,
        executable: &'static str,
        manifest: fn() -> String,
    ) -> Self {
        Self {
            file,
            executable,
            layout: Layout::OneCluster,
            manifest: Some(manifest),
            disks: DiskMode::Shared,
            api_server: false,
            variant: LabVariant::Default,
            cluster: None,
            lab: OnceLock::new(),
        }
    }

    /// The running lab. Panics, with the reason, in every test if it could not be started.
    pub fn lab(&self) -> &Lab {
        let started = self
            .lab
            .get_or_init(|| self.start().map_err(|error| format!("{error:#}")));
        match started {
            Ok(lab) => {
                logs::print_on_failure(lab.state().logs());
                lab
            }
            Err(reason) => panic!("the lab of these tests could not be started: {reason}"),
        }
    }

    fn start(&self) -> Result<Lab> {
        let environment = Environment::from_process();
        let executable = PathBuf::from(self.executable);
        // Only needed while the lab starts.
        let dir = tempfile::tempdir().context("cannot create a manifest directory")?;
        let manifests = match self.manifest {
            Some(manifest) => {
                let file = dir.path().join("changes.yaml");
                std::fs::write(file, manifest()).context("the manifests of these tests")?;
                Some(dir.path().to_owned())
            }
            None => None,
        };
        let cluster = match self.cluster {
            Some(cluster) => cluster(dir.path())?,
            None => ClusterOptions::default(),
        };
        let mut programs = crate::host::binaries::BINARIES.to_vec();
        // It links the clusters.
        programs
            .extend((self.api_server && self.layout != Layout::OneCluster).then_some("ambient"));
        let options = StartOptions {
            // Test runs may overlap, so each gets its own labs.
            name: format!("{}-{}", self.file, std::process::id()),
            bin_dir: crate::host::binaries::build_only(&programs, &environment, &executable)?,
            executable,
            manifests,
            layout: self.layout,
            keep: false,
            disks: self.disks,
            api_server: self.api_server,
        };
        let lab = Lab::start_with(
            &environment,
            &options,
            self.variant,
            &cluster,
            |_progress| {},
        );
        let lab = lab.inspect_err(|_| print_logs_of_failed_start(&environment, &options.name))?;
        lab.wait_for_ready_pods()?;
        Ok(lab)
    }
}

/// A lab that fails to start leaves its files behind.
fn print_logs_of_failed_start(environment: &Environment, name: &str) {
    let state = environment
        .state_root()
        .and_then(|root| StateDir::for_lab(&root, name));
    if let Ok(state) = state {
        eprint!("{}", logs::excerpts(&state.logs()));
    }
}
