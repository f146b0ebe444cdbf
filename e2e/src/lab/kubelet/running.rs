// SPDX-License-Identifier: Apache-2.0
//! A container of a pod: kept running, started again when it ends.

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
use crate::lab::container::{Process, Programs};
use crate::lab::probe::{self, Check};
use crate::lab::progress;
use crate::lab::volumes::is_projected;
use crate::state::{ContainerRecord, StateDir};
use crate::topology::PodName;

/// The exit status with which a shell reports a missing program.
const COMMAND_NOT_FOUND: i32 = 127;
pub(super) const FIRST_BACKOFF: Duration = Duration::from_millis(500);
pub(super) const LONGEST_BACKOFF: Duration = Duration::from_secs(5);

/// A container's place in its pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// Must succeed before the next container starts.
    Init,
    /// An init container that keeps running.
    Sidecar,
    Main,
}

pub(super) struct Running {
    pub(super) name: String,
    pod: PodName,
    image: String,
    pub(super) role: Role,
    /// The TCP ports that it declares.
    pub(super) ports: BTreeSet<u16>,
    pub(super) is_stand_in: bool,
    /// The command of an `exec` readiness probe.
    pub(super) probe: Option<Process>,
    /// The process group of a host command.
    group: Option<Pid>,
    started_at: String,
    /// Why it last stopped or did not start.
    stopped: String,
    pub(super) process: Process,
    pub(super) check: Check,
    pub(super) log: PathBuf,
    /// As long as this file is there, it is not started.
    pub(super) held_down: PathBuf,
    /// Once this file is there, another process is started beside the one that runs.
    pub(super) upgrade_order: PathBuf,
    /// The order has been followed, and the pod's record does not tell it yet.
    pub(super) carried_out: bool,
    pub(super) child: Option<Child>,
    /// Processes from before upgrades; they end by themselves.
    pub(super) relieved: Vec<Child>,
    pub(super) restarts: u32,
    /// A container that ends at once is started again later and later.
    pub(super) start: Backoff,
    pub(super) ready: bool,
    /// How its last run ended.
    exit_code: Option<i32>,
    /// It is not started again.
    pub(super) finished: bool,
}

/// When to start next, and how long to wait after that.
pub(super) struct Backoff {
    pub(super) not_before: Instant,
    pub(super) delay: Duration,
}

impl Running {
    pub(super) fn new(
        container: &Container,
        role: Role,
        process: Process,
        log: PathBuf,
        state: &StateDir,
        pod: &PodName,
    ) -> Self {
        Self {
            name: container.name.clone(),
            pod: pod.clone(),
            image: container.image.clone().unwrap_or_default(),
            role,
            ports: stand_in::declared_ports(container),
            is_stand_in: false,
            probe: None,
            group: None,
            started_at: String::new(),
            stopped: "not started".to_owned(),
            process,
            check: Check::Nothing,
            log,
            held_down: state.held_down(&pod.slug()),
            upgrade_order: state.upgrade_order(&pod.slug()),
            carried_out: false,
            child: None,
            relieved: Vec::new(),
            restarts: 0,
            start: Backoff {
                not_before: Instant::now(),
                delay: FIRST_BACKOFF,
            },
            ready: false,
            exit_code: None,
            finished: false,
        }
    }

    /// Gives up on the container's own program: a stand-in runs from now on, and an init container is skipped.
    pub(super) fn substitute(&mut self, programs: &Programs, reason: &str) {
        (self.check, self.probe, self.exit_code) = (Check::Nothing, None, None);
        if self.role == Role::Init {
            self.finished = true;
            return self.note(&format!("{reason}; this init container is skipped"));
        }
        self.note(&format!("{reason}; a stand-in server runs instead"));
        self.is_stand_in = true;
        self.process = Process {
            cgroup: self.process.cgroup.take(),
            ..stand_in::process(programs, &self.pod)
        };
    }

    /// Has a stand-in serve exactly these ports, which restarts it if they have changed.
    pub(super) async fn serve(&mut self, ports: &BTreeSet<u16>) {
        let arguments = stand_in::arguments(ports);
        if self.process.arguments == arguments {
            return;
        }
        self.process.arguments = arguments;
        // Its listeners open in order.
        self.check = ports
            .last()
            .map_or(Check::Nothing, |port| Check::Tcp { port: *port });
        if let Some(mut child) = self.child.take() {
            let _already_gone = child.kill().await;
        }
    }

    /// Reports the container's volumes whose type the lab does not have.
    pub(super) fn note_empty_volumes(&self, container: &Container, spec: &PodSpec) {
        for volume in spec.volumes.iter().flatten() {
            let mut mounts = container.volume_mounts.iter().flatten();
            if mounts.any(|mount| mount.name == volume.name)
                && !is_projected(volume)
                && volume.empty_dir.is_none()
            {
                let name = &volume.name;
                self.note(&format!(
                    "the volume `{name}` is an empty folder: the lab lacks its type"
                ));
            }
        }
    }

    /// Says, in the lab's output and in the container's log, how the container differs from its manifest.
    fn note(&self, text: &str) {
        progress(format!("{}: container {}: {text}", self.pod, self.name));
        let log = File::options().append(true).create(true).open(&self.log);
        let _said_above = log.and_then(|mut log| writeln!(log, "lab: {text}"));
    }

    /// Whether its last run ended with an error.
    pub(super) fn has_failed(&self) -> bool {
        self.exit_code.is_some_and(|code| code != 0)
    }

    /// Runs the `exec` readiness probe, if there is one.
    pub(super) async fn run_probe(&self, programs: &Programs, netns: &Path) -> Result<(), String> {
        let Some(probe) = &self.probe else {
            return Ok(());
        };
        let child = probe.start(programs, netns, Path::new("/dev/null"));
        let mut child = child.map_err(|error| format!("readinessProbe: {error:#}"))?;
        let group = pid(&child);
        let status = tokio::time::timeout(probe::READY_TIMEOUT, child.wait()).await;
        let _already_gone = child.kill().await;
        end_group(group);
        match status {
            Ok(Ok(status)) if status.success() => Ok(()),
            Ok(Ok(status)) => Err(format!("readinessProbe: {status}")),
            _ => Err("readinessProbe: the command did not end".to_owned()),
        }
    }

    pub(super) fn why_not_ready(&self) -> String {
        match self.child {
            Some(_) => "still running".to_owned(),
            None => format!("not running ({})", self.stopped),
        }
    }

    /// Ends all its processes at once.
    pub(super) async fn kill(&mut self) {
        for child in self.children() {
            let _already_gone = child.kill().await;
        }
        (self.child, self.ready, self.finished) = (None, false, true);
        end_group(self.group.take());
    }

    fn exited(&mut self, status: ExitStatus, programs: &Programs, policy: Option<&str>) {
        use std::os::unix::process::ExitStatusExt as _;
        let code = status
            .code()
            .unwrap_or_else(|| 128 + status.signal().unwrap_or_default());
        self.exit_code = Some(code);
        end_group(self.group.take());
        if code == COMMAND_NOT_FOUND && self.process.view.is_some() {
            return self.substitute(programs, "its command needs a program that the host lacks");
        }
        self.finished = match (self.role, policy) {
            (Role::Sidecar, _) => false,
            (_, Some("Never")) => true,
            (Role::Init, _) | (_, Some("OnFailure")) => code == 0,
            _ => false,
        };
        self.restarts += u32::from(!self.finished);
        if !self.finished || code != 0 {
            let log = self.log.display();
            progress(format!("{} ended: {status}; log: {log}", self.name));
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

    /// Starts the container if it does not run; true if something changed.
    pub(super) fn keep_running(
        &mut self,
        programs: &Programs,
        netns: &Path,
        policy: Option<&str>,
    ) -> bool {
        if self.finished {
            return false;
        }
        let upgraded = self.upgrade(programs, netns);
        if self.child.is_none() && Instant::now() < self.start.not_before {
            return upgraded;
        }
        if let Some(child) = &mut self.child {
            match child.try_wait() {
                Ok(None) => return upgraded,
                Ok(Some(status)) => {
                    self.stopped = format!("ended: {status}");
                    self.exited(status, programs, policy);
                }
                Err(error) => self.stopped = error.to_string(),
            }
            self.child = self.before_failed_upgrade();
            return true;
        }
        if self.held_down.exists() {
            self.stopped = "held down".to_owned();
            return false;
        }
        let now = Instant::now();
        // What ran well for a while has earned a quick start.
        let delay = if now > self.start.not_before + LONGEST_BACKOFF {
            FIRST_BACKOFF
        } else {
            self.start.delay
        };
        self.start = Backoff {
            not_before: now + delay,
            delay: (delay * 2).min(LONGEST_BACKOFF),
        };
        self.child = match self.process.start(programs, netns, &self.log) {
            Ok(child) => Some(child),
            Err(error) => {
                self.stopped = format!("{error:#}");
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
            relieved: self.relieved.iter().filter_map(Child::id).collect(),
        }
    }
}

fn pid(child: &Child) -> Option<Pid> {
    Some(Pid::from_raw(child.id()?.try_into().ok()?))
}

/// Kills a process group and reaps its orphans, which the lab has inherited as pid 1.
fn end_group(group: Option<Pid>) {
    if let Some(group) = group
        && killpg(group, Signal::SIGKILL).is_ok()
    {
        let members = Pid::from_raw(-group.as_raw());
        tokio::task::spawn_blocking(move || while waitpid(members, None).is_ok() {});
    }
}
