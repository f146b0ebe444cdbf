// SPDX-License-Identifier: Apache-2.0
//! Supervises one container of a pod: starts it, and restarts it with backoff when it exits.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use cluster::k8s_openapi::api::core::v1::{Container, PodSpec};
use nix::sys::signal::{Signal, killpg};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::process::Child;

use super::stand_in;
use crate::lab::container::{BinaryPaths, ProcessSpec};
use crate::lab::probe::{self, ReadinessProbe};
use crate::lab::progress;
use crate::lab::volumes::is_projected;
use crate::state::{ContainerRecord, StateDir};
use crate::topology::PodName;

/// The exit status with which a shell reports a missing command.
const COMMAND_NOT_FOUND: i32 = 127;
pub(super) const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
pub(super) const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// A container's role in its pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ContainerRole {
    /// Must succeed before the next container starts.
    Init,
    /// An init container that keeps running.
    Sidecar,
    Main,
}

pub(super) struct ContainerState {
    pub(super) name: String,
    pod: PodName,
    image: String,
    pub(super) role: ContainerRole,
    /// The TCP ports that it declares.
    pub(super) ports: BTreeSet<u16>,
    pub(super) is_stand_in: bool,
    /// The containers after it start only once it has been ready.
    pub(super) awaited: bool,
    /// The `sleep` of its `preStop` hook.
    pub(super) pre_stop_sleep: Duration,
    /// The command of an `exec` readiness probe.
    pub(super) probe: Option<ProcessSpec>,
    /// The process group of a host command.
    group: Option<Pid>,
    started_at: String,
    /// Why it last stopped or did not start.
    stop_reason: String,
    pub(super) process: ProcessSpec,
    pub(super) check: ReadinessProbe,
    pub(super) log: PathBuf,
    /// The container is not started while this file exists.
    pub(super) stay_down_file: PathBuf,
    /// When this file appears, a second process is started alongside the running one.
    pub(super) upgrade_request: PathBuf,
    /// The upgrade has started, but the pod's record does not show it yet.
    pub(super) upgrade_started: bool,
    pub(super) child: Option<Child>,
    /// Old processes from before an upgrade. They exit by themselves.
    pub(super) draining: Vec<Child>,
    pub(super) restarts: u32,
    /// Exponential backoff for restarts.
    pub(super) backoff: Backoff,
    pub(super) ready: bool,
    /// The exit code of its last run.
    exit_code: Option<i32>,
    /// It will not be restarted.
    pub(super) finished: bool,
}

/// When to start next, and how long to wait after that.
pub(super) struct Backoff {
    pub(super) not_before: Instant,
    pub(super) delay: Duration,
}

impl ContainerState {
    pub(super) fn new(
        container: &Container,
        role: ContainerRole,
        process: ProcessSpec,
        log: PathBuf,
        state: &StateDir,
        pod: &PodName,
    ) -> Self {
        let hooks = container.lifecycle.as_ref();
        let sleep = hooks.and_then(|hooks| hooks.pre_stop.as_ref()?.sleep.as_ref());
        Self {
            awaited: false,
            pre_stop_sleep: Duration::from_secs(
                sleep.map_or(0, |sleep| sleep.seconds.unsigned_abs()),
            ),
            name: container.name.clone(),
            pod: pod.clone(),
            image: container.image.clone().unwrap_or_default(),
            role,
            ports: stand_in::declared_ports(container),
            is_stand_in: false,
            probe: None,
            group: None,
            started_at: String::new(),
            stop_reason: "not started".to_owned(),
            process,
            check: ReadinessProbe::Disabled,
            log,
            stay_down_file: state.stay_down_file(&pod.slug()),
            upgrade_request: state.upgrade_request(&pod.slug()),
            upgrade_started: false,
            child: None,
            draining: Vec::new(),
            restarts: 0,
            backoff: Backoff {
                not_before: Instant::now(),
                delay: INITIAL_BACKOFF,
            },
            ready: false,
            exit_code: None,
            finished: false,
        }
    }

    /// Replaces a container that cannot run with a stand-in. An init container is skipped instead.
    pub(super) fn use_stand_in(&mut self, binaries: &BinaryPaths, reason: &str) {
        (self.check, self.probe, self.exit_code) = (ReadinessProbe::Disabled, None, None);
        if self.role == ContainerRole::Init {
            self.finished = true;
            return self.log_deviation(&format!("{reason}; this init container is skipped"));
        }
        self.log_deviation(&format!("{reason}; a stand-in server runs instead"));
        self.is_stand_in = true;
        self.process = ProcessSpec {
            cgroup: self.process.cgroup.take(),
            ..stand_in::process(binaries, &self.pod)
        };
    }

    /// Makes a stand-in serve exactly these ports, restarting it if they have changed.
    pub(super) async fn serve(&mut self, ports: &BTreeSet<u16>) {
        let arguments = stand_in::arguments(ports);
        if self.process.arguments == arguments {
            return;
        }
        self.process.arguments = arguments;
        // Its listeners open in order.
        self.check = ports
            .last()
            .map_or(ReadinessProbe::Disabled, |port| ReadinessProbe::Tcp {
                port: *port,
            });
        if let Some(mut child) = self.child.take() {
            let _already_gone = child.kill().await;
        }
    }

    /// Logs the container's volumes of unsupported types.
    pub(super) fn log_unsupported_volumes(&self, container: &Container, spec: &PodSpec) {
        for volume in spec.volumes.iter().flatten() {
            let mut mounts = container.volume_mounts.iter().flatten();
            if mounts.any(|mount| mount.name == volume.name)
                && !is_projected(volume)
                && volume.empty_dir.is_none()
            {
                let name = &volume.name;
                self.log_deviation(&format!(
                    "the volume `{name}` is an empty directory: the lab does not support its type"
                ));
            }
        }
    }

    /// Logs how the container differs from its manifest, in the lab's output and in the container's log.
    fn log_deviation(&self, text: &str) {
        progress(format!("{}: container {}: {text}", self.pod, self.name));
        let log = File::options().append(true).create(true).open(&self.log);
        let _best_effort = log.and_then(|mut log| writeln!(log, "lab: {text}"));
    }

    /// Whether its last run failed.
    pub(super) fn has_failed(&self) -> bool {
        self.exit_code.is_some_and(|code| code != 0)
    }

    /// Runs the `exec` readiness probe, if there is one.
    pub(super) async fn run_probe(
        &self,
        binaries: &BinaryPaths,
        netns: &Path,
    ) -> Result<(), String> {
        let Some(probe) = &self.probe else {
            return Ok(());
        };
        let child = probe.start(binaries, netns, Path::new("/dev/null"));
        let mut child = child.map_err(|error| format!("readinessProbe: {error:#}"))?;
        let group = pid(&child);
        let status = tokio::time::timeout(probe::READY_TIMEOUT, child.wait()).await;
        let _already_gone = child.kill().await;
        kill_group(group);
        match status {
            Ok(Ok(status)) if status.success() => Ok(()),
            Ok(Ok(status)) => Err(format!("readinessProbe: {status}")),
            _ => Err("readinessProbe: the command timed out".to_owned()),
        }
    }

    pub(super) fn unready_reason(&self) -> String {
        match self.child {
            Some(_) => "still running".to_owned(),
            None => format!("not running ({})", self.stop_reason),
        }
    }

    /// Kills all its processes.
    pub(super) async fn kill(&mut self) {
        for child in self.children() {
            let _already_gone = child.kill().await;
        }
        (self.child, self.ready, self.finished) = (None, false, true);
        kill_group(self.group.take());
    }

    fn on_exit(&mut self, status: ExitStatus, binaries: &BinaryPaths, policy: Option<&str>) {
        use std::os::unix::process::ExitStatusExt as _;
        let code = status
            .code()
            .unwrap_or_else(|| 128 + status.signal().unwrap_or_default());
        self.exit_code = Some(code);
        kill_group(self.group.take());
        if code == COMMAND_NOT_FOUND && self.process.view.is_some() {
            return self.use_stand_in(
                binaries,
                "its command needs an executable that is not on the host",
            );
        }
        self.finished = match (self.role, policy) {
            (ContainerRole::Sidecar, _) => false,
            (_, Some("Never")) => true,
            (ContainerRole::Init, _) | (_, Some("OnFailure")) => code == 0,
            _ => false,
        };
        self.restarts += u32::from(!self.finished);
        if !self.finished || code != 0 {
            let log = self.log.display();
            progress(format!("{} exited: {status}; log: {log}", self.name));
        }
    }

    /// Its entry in the pod's `containerStatuses` or `initContainerStatuses`.
    pub(super) fn status(&self) -> Value {
        let state = match (&self.child, self.finished, self.has_failed()) {
            (Some(_), ..) => json!({"running": {"startedAt": self.started_at}}),
            (None, true, failed) => json!({"terminated": {
                "exitCode": self.exit_code.unwrap_or_default(),
                "reason": if failed { "Error" } else { "Completed" },
            }}),
            (None, false, _) if self.restarts > 0 => {
                json!({"waiting": {"reason": "CrashLoopBackOff"}})
            }
            (None, false, _) => json!({"waiting": {"reason": "PodInitializing"}}),
        };
        json!({
            "name": self.name,
            "image": self.image,
            "imageID": if self.is_stand_in { stand_in::IMAGE_ID } else { "" },
            "ready": self.ready,
            "started": self.child.is_some(),
            "restartCount": self.restarts,
            "state": state,
        })
    }

    /// Starts the container if it is not running. Returns whether its state changed.
    pub(super) fn keep_running(
        &mut self,
        binaries: &BinaryPaths,
        netns: &Path,
        policy: Option<&str>,
    ) -> bool {
        if self.finished {
            return false;
        }
        let upgraded = self.upgrade(binaries, netns);
        if self.child.is_none() && Instant::now() < self.backoff.not_before {
            return upgraded;
        }
        if let Some(child) = &mut self.child {
            match child.try_wait() {
                Ok(None) => return upgraded,
                Ok(Some(status)) => {
                    self.stop_reason = format!("exited: {status}");
                    self.on_exit(status, binaries, policy);
                }
                Err(error) => self.stop_reason = error.to_string(),
            }
            self.child = self.roll_back_upgrade();
            return true;
        }
        if self.stay_down_file.exists() {
            self.stop_reason = "killed with --stay-down".to_owned();
            return false;
        }
        let now = Instant::now();
        // Reset the backoff if the last run lasted long enough.
        let delay = if now > self.backoff.not_before + MAX_BACKOFF {
            INITIAL_BACKOFF
        } else {
            self.backoff.delay
        };
        self.backoff = Backoff {
            not_before: now + delay,
            delay: (delay * 2).min(MAX_BACKOFF),
        };
        self.child = match self.process.start(binaries, netns, &self.log) {
            Ok(child) => Some(child),
            Err(error) => {
                self.stop_reason = format!("{error:#}");
                None
            }
        };
        self.group = self
            .process
            .view
            .as_ref()
            .and(self.child.as_ref())
            .and_then(pid);
        self.started_at = crate::manifests::now();
        true
    }

    pub(super) fn record(&self) -> ContainerRecord {
        ContainerRecord {
            name: self.name.clone(),
            pid: self.child.as_ref().and_then(Child::id),
            restarts: self.restarts,
            ready: self.ready,
            draining: self.draining.iter().filter_map(Child::id).collect(),
        }
    }
}

fn pid(child: &Child) -> Option<Pid> {
    Some(Pid::from_raw(child.id()?.try_into().ok()?))
}

/// Kills a process group and reaps its orphans, which the lab has inherited as pid 1.
fn kill_group(group: Option<Pid>) {
    if let Some(group) = group
        && killpg(group, Signal::SIGKILL).is_ok()
    {
        let members = Pid::from_raw(-group.as_raw());
        tokio::task::spawn_blocking(move || while waitpid(members, None).is_ok() {});
    }
}
