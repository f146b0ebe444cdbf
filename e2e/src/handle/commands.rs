// SPDX-License-Identifier: Apache-2.0
//! Basic operations on a running lab. Each runs the `e2e` binary or reads a file from the state directory.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::de::DeserializeOwned;

use super::{HANG_TIMEOUT, HeldConnection, LabHandle, eventually, proxy_of};
use crate::handle::access_log;
use crate::handle::access_log::Entry;
use crate::handle::metrics::Metrics;
use crate::host::binaries;
use crate::host::environment::Environment;
use crate::state::{PodRecord, StateDir};
use crate::topology::{Cluster, Node, PodName, SYSTEM_NAMESPACE};
use crate::workloads::traffic::Report;

/// Daemons buffer log lines for 5 ms. Waiting this long before a read ensures that the log has all earlier events.
const LOG_FLUSH_DELAY: Duration = Duration::from_millis(20);

/// The exit code and output of a command.
#[derive(Debug, Clone)]
pub struct CommandOutput {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl CommandOutput {
    fn of(command: &mut Command) -> Result<Self> {
        let output = command
            .stdin(Stdio::null())
            .output()
            .with_context(|| format!("cannot run {}", command.get_program().display()))?;
        Ok(Self {
            code: output.status.code(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }
}

impl LabHandle {
    /// Attaches to a lab that another process started.
    pub fn attach(environment: &Environment, name: &str) -> Result<Self> {
        let state = StateDir::for_lab(&environment.state_root()?, name)?;
        let record = state.read_record()?;
        Ok(Self {
            state: state.seen_from_host(&record),
            name: name.into(),
            executable: record.executable,
        })
    }

    /// A handle to the same lab that applies objects to `cluster`.
    pub fn in_cluster(&self, cluster: Cluster) -> Self {
        Self {
            state: self.state.for_cluster(cluster),
            ..self.clone()
        }
    }

    pub fn state(&self) -> &StateDir {
        &self.state
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether the lab has a real API server.
    pub(crate) fn has_api_server(&self) -> Result<bool> {
        Ok(self.state.read_record()?.api_server)
    }

    /// Makes the lab keep its files when it stops.
    pub fn keep_files(&self) -> Result<()> {
        std::fs::write(self.state.keep_file(), []).context("cannot write the lab's keep file")
    }

    /// Builds an `e2e` command for this lab. `--lab` is inserted after the subcommand.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.executable);
        command
            .args(arguments.iter().take(1))
            .args(["--lab", &self.name])
            .args(arguments.iter().skip(1));
        command
    }

    /// Runs `e2e …` and returns its output, regardless of its exit status.
    pub fn run(&self, arguments: &[&str]) -> Result<CommandOutput> {
        CommandOutput::of(&mut self.command(arguments))
    }

    /// Runs `ambient …` on this lab and returns its output, regardless of its exit status.
    pub fn ambient(&self, arguments: &[&str]) -> Result<CommandOutput> {
        let directory =
            binaries::build_only(&["ambient"], &Environment::from_process(), &self.executable)?;
        let mut command = Command::new(directory.join("ambient"));
        CommandOutput::of(command.arg(format!("--lab={}", self.name)).args(arguments))
    }

    /// Runs `e2e …`, which must succeed.
    pub fn run_ok(&self, arguments: &[&str]) -> Result<String> {
        let output = self.run(arguments)?;
        ensure!(
            output.code == Some(0),
            "e2e {}: {}{}",
            arguments.join(" "),
            output.stderr,
            output.stdout
        );
        Ok(output.stdout)
    }

    /// Builds a command that runs `e2e …` inside a pod, a node or the control plane's network namespace.
    pub fn exec_command(&self, location: &str, arguments: &[&str]) -> Command {
        let mut command = self.command(&["exec", location, "--"]);
        command.arg(&self.executable).args(arguments);
        command
    }

    /// Runs `e2e traffic …` at `location` and returns its report. A failed outcome is not an error.
    pub fn traffic(&self, location: &str, arguments: &[&str]) -> Result<Report> {
        let arguments: Vec<&str> = ["traffic"]
            .into_iter()
            .chain(arguments.iter().copied())
            .collect();
        self.exec_json(location, &arguments)
    }

    /// Runs `e2e …` at `location` and parses the last line of its output as JSON.
    pub fn exec_json<T: DeserializeOwned>(&self, location: &str, arguments: &[&str]) -> Result<T> {
        let output = self
            .exec_command(location, arguments)
            .stdin(Stdio::null())
            .output()
            .context("cannot run e2e exec")?;
        let text = String::from_utf8_lossy(&output.stdout);
        let last = text.trim_end().lines().last().unwrap_or_default();
        serde_json::from_str(last).with_context(|| {
            format!(
                "{} in {location}: {}{}",
                arguments.join(" "),
                text,
                String::from_utf8_lossy(&output.stderr)
            )
        })
    }

    /// Starts a client that holds a connection open until either side closes it.
    pub fn hold(&self, location: &str, target: SocketAddr) -> Result<HeldConnection> {
        let target = target.to_string();
        let command = self.exec_command(location, &["traffic", "hold", &target]);
        HeldConnection::start(command).with_context(|| format!("from {location} to {target}"))
    }

    /// Like [`Self::hold`], for a flow to a `udp-echo` server.
    pub fn hold_flow(&self, location: &str, target: SocketAddr) -> Result<HeldConnection> {
        let target = target.to_string();
        let command = self.exec_command(location, &["traffic", "datagrams", "--hold", &target]);
        HeldConnection::start(command).with_context(|| format!("from {location} to {target}"))
    }

    /// Stores objects in the lab's cluster.
    pub fn apply(&self, manifest: &str) -> Result<String> {
        use std::io::Write as _;
        let cluster = self.state.cluster().number().to_string();
        let mut command = self.command(&["apply", "--cluster", &cluster, "-"]);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut process = command.spawn().context("cannot run e2e apply")?;
        let mut input = process.stdin.take().context("the input of e2e apply")?;
        input
            .write_all(manifest.as_bytes())
            .context("the input of e2e apply")?;
        drop(input);
        let output = process.wait_with_output().context("e2e apply")?;
        ensure!(
            output.status.success(),
            "e2e apply: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    pub fn delete(&self, kind: &str, name: &str) -> Result<()> {
        let cluster = self.state.cluster().number().to_string();
        self.run_ok(&["delete", "--cluster", &cluster, kind, name])
            .map(drop)
    }

    /// Sets (`NAME=VALUE`) and removes (`NAME-`) labels on an object.
    pub fn label(&self, kind: &str, name: &str, labels: &[&str]) -> Result<()> {
        let cluster = self.state.cluster().number().to_string();
        let fixed = ["label", "--cluster", &cluster, kind, name];
        self.run_ok(&[&fixed[..], labels].concat()).map(drop)
    }

    /// Reads a pod's record, which includes its addresses once they are assigned.
    pub fn pod(&self, name: &str) -> Result<PodRecord> {
        let name: PodName = name.parse().map_err(anyhow::Error::msg)?;
        self.state.read_pod(&name)
    }

    /// A pod's IPv4 address with a port.
    pub fn v4(&self, pod: &str, port: u16) -> Result<SocketAddr> {
        self.endpoint(pod, port, |pair| pair.v4.into())
    }

    /// A pod's IPv6 address with a port.
    pub fn v6(&self, pod: &str, port: u16) -> Result<SocketAddr> {
        self.endpoint(pod, port, |pair| pair.v6.into())
    }

    fn endpoint(
        &self,
        pod: &str,
        port: u16,
        family: impl FnOnce(crate::topology::IpPair) -> IpAddr,
    ) -> Result<SocketAddr> {
        let addresses = self
            .pod(pod)?
            .addresses
            .with_context(|| format!("pod {pod} has no address yet"))?;
        Ok(SocketAddr::new(family(addresses), port))
    }

    /// Waits until a pod runs and all its containers are ready.
    pub fn wait_ready(&self, pod: &str) -> Result<PodRecord> {
        eventually(&format!("pod {pod} is ready"), HANG_TIMEOUT, || {
            let record = self.pod(pod)?;
            let ready = !record.containers.is_empty()
                && record.containers.iter().all(|container| container.ready);
            ensure!(
                ready,
                "{}",
                record.message.as_deref().unwrap_or("not ready")
            );
            Ok(record)
        })
    }

    /// Waits until a deleted pod is fully removed.
    pub fn wait_gone(&self, pod: &str) -> Result<()> {
        let name: PodName = pod.parse().map_err(anyhow::Error::msg)?;
        eventually(&format!("pod {pod} is gone"), HANG_TIMEOUT, || {
            ensure!(
                !self.state.pod_record(&name).exists(),
                "it still has a record"
            );
            Ok(())
        })
    }

    /// The log of a daemon or pod, from the beginning.
    pub fn log(&self, name: &str) -> Result<String> {
        let path = self.log_path(name)?;
        std::thread::park_timeout(LOG_FLUSH_DELAY);
        let text =
            std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    /// Waits until one line of the log contains all of `patterns`.
    pub fn wait_for_log(&self, name: &str, patterns: &[&str]) -> Result<()> {
        eventually(&format!("{name} logs {patterns:?}"), HANG_TIMEOUT, || {
            let log = self.log(name)?;
            let has_all = |line: &str| patterns.iter().all(|pattern| line.contains(pattern));
            ensure!(log.lines().any(has_all), "{log}");
            Ok(())
        })
    }

    /// Finds the log file of a pod, or of a daemon named without its namespace.
    pub(crate) fn log_path(&self, name: &str) -> Result<PathBuf> {
        let slug = |pod: PodName| self.state.resolve_pod(&pod).slug();
        let in_system = slug(PodName::new(SYSTEM_NAMESPACE, name));
        let pod = name.parse::<PodName>().map(slug).unwrap_or_default();
        let candidates = [name, in_system.as_str(), pod.as_str()];
        let found = candidates
            .iter()
            .map(|name| self.state.log(name))
            .find(|path| path.is_file());
        found.with_context(|| {
            format!(
                "there is no log of `{name}`; there are: {}",
                self.log_names(&self.state.logs()).join(", ")
            )
        })
    }

    fn log_names(&self, dir: &Path) -> Vec<String> {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        let mut names: Vec<String> = entries
            .filter_map(|entry| Some(entry.path().file_stem()?.to_str()?.to_owned()))
            .collect();
        names.sort();
        names
    }

    /// The access log entries of a node's ztunnel so far.
    pub fn access_log(&self, node: Node) -> Result<Vec<Entry>> {
        Ok(access_log::parse(&self.log(proxy_of(node))?))
    }

    /// Waits for an access log entry of a node's ztunnel that matches `predicate`.
    pub fn wait_for_access_log(
        &self,
        node: Node,
        description: &str,
        predicate: impl Fn(&Entry) -> bool,
    ) -> Result<Entry> {
        eventually(
            &format!("{node}'s access log shows {description}"),
            HANG_TIMEOUT,
            || {
                let entries = self.access_log(node)?;
                entries
                    .iter()
                    .rev()
                    .find(|entry| predicate(entry))
                    .cloned()
                    .with_context(|| {
                        let last: Vec<String> = entries
                            .iter()
                            .rev()
                            .take(4)
                            .map(|entry| format!("  {entry}"))
                            .collect();
                        format!("the last lines are\n{}", last.join("\n"))
                    })
            },
        )
    }

    /// Where a node's ztunnel has its admin and metrics ports: in a DaemonSet's pod, or else on the node.
    pub(super) fn proxy_location(&self, node: Node) -> String {
        let name = PodName::new(SYSTEM_NAMESPACE, proxy_of(node));
        match self.state.resolve_pod(&name) {
            pod if pod == name => node.name().to_owned(),
            pod => pod.to_string(),
        }
    }

    /// The metrics of a node's proxy.
    pub fn metrics(&self, node: Node) -> Result<Metrics> {
        let report = self.traffic(
            &self.proxy_location(node),
            &["get", "127.0.0.1:15020", "/metrics"],
        )?;
        ensure!(report.is_done(), "metrics of {node}: {}", report.outcome);
        Ok(Metrics::parse(&report.response.unwrap_or_default()))
    }
}
