// SPDX-License-Identifier: Apache-2.0
//! Signals, measures and restarts the lab's processes from the host.
//!
//! The lab has its own pid namespace. This module uses host pids, so nothing has to run inside the lab.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::process::{Resource, Rlimit};

use super::{HANG_TIMEOUT, LabHandle};
use crate::host::cpu_time::cpu_seconds;
use crate::kubernetes::API_SERVER;
use crate::state::{LabRecord, StateDir, process_start_time};
use crate::topology::{Cluster, Node, PodName, SYSTEM_NAMESPACE};

/// A process in the lab. It may exit at any time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LabProcess {
    /// The pid on the host.
    pub pid: u32,
    started: u64,
}

impl LabHandle {
    /// The process of a daemon (`istiod-lite`, `kube-apiserver`, `ztunnel-a`, `istio-cni-node-a`) or of a pod's first container.
    pub fn process(&self, name: &str) -> Result<LabProcess> {
        self.process_with_pid(name, lab_pid(self.state(), name)?)
    }

    /// The process with this pid in the lab's pid namespace. `name` is for errors.
    pub fn process_with_pid(&self, name: &str, inner_pid: u32) -> Result<LabProcess> {
        let pid = host_pid(&self.state().read_record()?, inner_pid)
            .with_context(|| format!("process {inner_pid} of {name}"))?;
        let started = process_start_time(pid).with_context(|| format!("{name} has just exited"))?;
        Ok(LabProcess { pid, started })
    }

    /// Kills a daemon or pod and waits for it to exit. The lab restarts it.
    pub fn kill(&self, name: &str) -> Result<()> {
        let process = self.process(name)?;
        process.signal(Signal::SIGKILL)?;
        process.wait_for_exit()
    }

    /// Like [`Self::kill`], but the lab does not restart it until [`Self::allow_start`].
    pub fn keep_down(&self, name: &str) -> Result<()> {
        std::fs::write(
            self.state().stay_down_file(&log_name(self.state(), name)?),
            [],
        )
        .with_context(|| format!("cannot keep {name} down"))?;
        self.kill(name)
    }

    /// Simulates a power cycle of a node. Returns when the node is back, before anything runs on it.
    pub fn reboot(&self, node: Node) -> Result<()> {
        let request = self.state().reboot_request(node);
        std::fs::write(&request, []).with_context(|| format!("cannot reboot {node}"))?;
        super::eventually(&format!("{node} has rebooted"), HANG_TIMEOUT, || {
            ensure!(!request.exists(), "the reboot is still in progress");
            Ok(())
        })
    }

    /// Starts a second process of a daemon with extra environment variables, and returns the old process. Does not wait
    /// for the handover between the two.
    pub fn upgrade(&self, name: &str, variables: &[(&str, &str)]) -> Result<LabProcess> {
        let old = self.process(name)?;
        let request = self.state().upgrade_request(&log_name(self.state(), name)?);
        let text: String = variables
            .iter()
            .map(|(name, value)| format!("{name}={value}\n"))
            .collect();
        crate::state::write_atomically(&request, text.as_bytes())?;
        super::eventually(
            &format!("a new process of {name} has started"),
            HANG_TIMEOUT,
            || {
                ensure!(!request.exists(), "the upgrade request is still pending");
                Ok(())
            },
        )?;
        Ok(old)
    }

    /// Lets the lab restart a daemon or pod after [`Self::keep_down`].
    pub fn allow_start(&self, name: &str) -> Result<()> {
        std::fs::remove_file(self.state().stay_down_file(&log_name(self.state(), name)?))
            .with_context(|| format!("{name} was not killed with --stay-down"))
    }
}

impl LabProcess {
    pub fn is_running(&self) -> bool {
        // A zombie still has a stat file; the state is the field after the name.
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pid)).unwrap_or_default();
        let zombie = stat
            .rsplit_once(')')
            .is_some_and(|(_, rest)| rest.trim_start().starts_with(['Z', 'X']));

        // The main thread can be a zombie while other threads still hold the process's sockets.
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.pid));
        let has_exited = zombie && threads.map_or(0, Iterator::count) <= 1;
        process_start_time(self.pid) == Some(self.started) && !has_exited
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        ensure!(self.is_running(), "process {} has exited", self.pid);
        let pid = i32::try_from(self.pid).context("a process id")?;
        kill(Pid::from_raw(pid), signal)
            .with_context(|| format!("cannot signal process {}", self.pid))
    }

    fn wait_for_exit(&self) -> Result<()> {
        super::eventually(
            &format!("process {} has exited", self.pid),
            HANG_TIMEOUT,
            || {
                ensure!(!self.is_running(), "it is still running");
                Ok(())
            },
        )
    }

    /// The time since it started, in the kernel's steps of 10 ms.
    pub fn age(&self) -> Result<Duration> {
        let uptime = std::fs::read_to_string("/proc/uptime")?;
        let uptime: f64 = uptime.split(' ').next().unwrap_or_default().parse()?;
        let started = self.started as f64 / 100.0;
        Ok(Duration::from_secs_f64((uptime - started).max(0.0)))
    }

    /// The number of open file descriptors.
    pub fn open_fds(&self) -> Result<usize> {
        let dir = format!("/proc/{}/fd", self.pid);
        let entries = std::fs::read_dir(&dir).with_context(|| format!("cannot list {dir}"))?;
        Ok(entries.count())
    }

    /// CPU time used so far, user and system, in seconds.
    pub fn cpu_seconds(&self) -> Result<f64> {
        cpu_seconds(self.pid)
    }

    /// Resident anonymous memory (`RssAnon`), in bytes.
    pub fn memory(&self) -> Result<u64> {
        memory(self.pid)
    }

    /// All resident memory (`VmRSS`), in bytes.
    pub fn resident_memory(&self) -> Result<u64> {
        memory_field(self.pid, "VmRSS")
    }

    /// Sets the soft limit on open files; `None` raises it to the hard limit. Open descriptors are not affected.
    pub fn set_fd_limit(&self, soft: Option<u64>) -> Result<()> {
        let maximum = self.hard_limit()?;
        let pid = i32::try_from(self.pid)
            .ok()
            .and_then(rustix::process::Pid::from_raw)
            .context("a process id")?;
        let limit = Rlimit {
            current: soft.or(maximum),
            maximum,
        };
        rustix::process::prlimit(Some(pid), Resource::Nofile, limit)
            .map(drop)
            .context("cannot limit a process's descriptors")
    }

    fn hard_limit(&self) -> Result<Option<u64>> {
        let path = format!("/proc/{}/limits", self.pid);
        let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
        let line = text.lines().find(|line| line.starts_with("Max open files"));
        let hard = line.and_then(|line| line.split_whitespace().nth(4));
        match hard.with_context(|| format!("{path} has no limit on open files"))? {
            "unlimited" => Ok(None),
            number => Ok(Some(number.parse().context("the limit of open files")?)),
        }
    }
}

/// Resident anonymous memory (`RssAnon`) of a process, in bytes.
pub fn memory(pid: u32) -> Result<u64> {
    memory_field(pid, "RssAnon")
}

fn memory_field(pid: u32, name: &str) -> Result<u64> {
    let kibibytes: u64 = status_field(pid, name)?
        .split_whitespace()
        .next()
        .unwrap_or_default()
        .parse()
        .with_context(|| format!("{name} is not a number"))?;
    Ok(kibibytes << 10)
}

/// The pid of a daemon or pod in the lab's pid namespace.
fn lab_pid(state: &StateDir, name: &str) -> Result<u32> {
    if let Some(cluster) = control_plane(name) {
        let path = state.for_cluster(cluster).control_plane_pid();
        let text = std::fs::read_to_string(&path)
            .with_context(|| format!("cannot read {}", path.display()))?;
        return text
            .trim()
            .parse()
            .context("the control plane's process id");
    }
    if let Some(cluster) = api_server(name) {
        let path = state.for_cluster(cluster).api_server_pid();
        let text = std::fs::read_to_string(&path)
            .with_context(|| format!("cannot read {}", path.display()))?;
        return text.trim().parse().context("the API server's process id");
    }
    let record = state.read_pod(&pod_name(name)?)?;
    let container = record.containers.first();
    container
        .and_then(|container| container.pid)
        .with_context(|| format!("{name} is not running"))
}

fn pod_name(name: &str) -> Result<PodName> {
    match name.contains('/') {
        true => name.parse().map_err(anyhow::Error::msg),
        false => Ok(PodName::new(SYSTEM_NAMESPACE, name)),
    }
}

/// The name of the log of a daemon or pod.
fn log_name(state: &StateDir, name: &str) -> Result<String> {
    match control_plane(name) {
        Some(cluster) => Ok(cluster.daemon().to_owned()),
        None if api_server(name).is_some() => Ok(name.to_owned()),
        None => Ok(state.resolve_pod(&pod_name(name)?).slug()),
    }
}

/// The cluster whose control plane has this name.
fn control_plane(name: &str) -> Option<Cluster> {
    [Cluster::First, Cluster::Second]
        .into_iter()
        .find(|cluster| cluster.daemon() == name)
}

/// The cluster whose API server has this name.
fn api_server(name: &str) -> Option<Cluster> {
    Cluster::ALL
        .into_iter()
        .find(|cluster| cluster.file(API_SERVER) == name)
}

fn host_pid(lab: &LabRecord, inner_pid: u32) -> Result<u32> {
    let namespace = |pid: u32| std::fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    let lab_namespace = namespace(lab.pid).context("the lab is gone")?;
    for entry in std::fs::read_dir("/proc").context("cannot list processes")? {
        let Some(pid) = entry?
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
        else {
            continue;
        };
        let innermost = status_field(pid, "NSpid")
            .ok()
            .and_then(|ids| ids.split_whitespace().last()?.parse().ok());
        if innermost == Some(inner_pid) && namespace(pid).as_ref() == Some(&lab_namespace) {
            return Ok(pid);
        }
    }
    bail!("there is no such process")
}

fn status_field(pid: u32, name: &str) -> Result<String> {
    let path = format!("/proc/{pid}/status");
    let text = std::fs::read_to_string(Path::new(&path))
        .with_context(|| format!("process {pid} is gone"))?;
    let found = text.lines().find_map(|line| {
        line.strip_prefix(name)
            .and_then(|rest| rest.strip_prefix(':'))
    });
    Ok(found
        .with_context(|| format!("{path} has no {name}"))?
        .trim()
        .to_owned())
}
