// SPDX-License-Identifier: Apache-2.0
//! `exec` and `logs`: commands about one pod or daemon, which may be named by its workload.

use std::ffi::OsString;
use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use cluster::Documents;

use crate::environment::Environment;
use crate::handle::Access;
use crate::launch::{Grant, Launch, Surroundings};
use crate::manifests::Key;
use crate::namespaces::{self, Joining};
use crate::state::{PodRecord, StateDir, process_start};
use crate::status::{self, workloads};
use crate::topology::{Place, PodName};
use crate::view::View;

/// How often `logs --follow` looks for new lines.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(super) struct Target {
    /// NAMESPACE/POD, NAMESPACE/deploy/NAME (or sts, ds) for a pod of that workload, a node or a daemon
    name: String,
    /// The namespace, for a name that has none
    #[arg(short, long)]
    namespace: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct Exec {
    #[command(flatten)]
    target: Target,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

#[derive(Debug, Args)]
pub(super) struct Logs {
    #[command(flatten)]
    target: Target,
    /// Keep printing new lines until the lab ends
    #[arg(short, long)]
    follow: bool,
}

impl Target {
    /// `NAMESPACE/POD` for a workload, a ready pod if it has one. Other names only get their namespace.
    fn resolve(&self, access: &Access) -> Result<String> {
        let flag = self.namespace.as_deref();
        let is_pod = |pod: PodName| access.state().pod_record(&pod).exists();
        let key = match self.name.split('/').collect::<Vec<_>>()[..] {
            [namespace, kind, name] => {
                Some(Key::parse(kind, &format!("{namespace}/{name}"), flag)?)
            }
            // A namespace may have the name of a kind.
            [kind, name] if !self.name.parse().is_ok_and(is_pod) => {
                Key::parse(kind, name, flag).ok()
            }
            [name] if flag.is_some() => Some(Key::parse("pod", name, flag)?),
            _ => None,
        };
        let Some(key) = key else {
            return Ok(self.name.clone());
        };
        let namespace = key.namespace.as_deref().unwrap_or_default();
        let name = format!("{namespace}/{}", key.name);
        if key.kind.name == "Pod" {
            return Ok(name);
        }
        let all = workloads::read(access)?;
        let workload = all.iter().find(|workload| {
            workload["kind"] == key.kind.name && workloads::name(workload) == name
        });
        let workload = workload
            .with_context(|| format!("{key} is not among the workloads that `e2e status` lists"))?;
        // Read without a directory source: its thread would keep `exec` from joining namespaces.
        let documents = Documents::read([status::objects_folder(access)?]).objects;
        let objects: Vec<_> = documents
            .iter()
            .filter_map(|document| document.object().0)
            .collect();
        let names =
            workloads::pods(workload, &objects).filter_map(|pod| pod.metadata.name.as_deref());
        let records =
            names.filter_map(|name| access.state().read_pod(&PodName::new(namespace, name)).ok());
        let is_ready = |record: &PodRecord| {
            !record.containers.is_empty()
                && record.containers.iter().all(|container| container.ready)
        };
        let record = records.min_by_key(|record| !is_ready(record));
        Ok(record
            .with_context(|| format!("{key} has no running pod; see `e2e status`"))?
            .pod
            .to_string())
    }
}

impl Exec {
    pub(super) fn run(self, environment: &Environment, lab: &str) -> Result<ExitCode> {
        let access = Access::to_running(environment, lab)?;
        let place: Place = self
            .target
            .resolve(&access)?
            .parse()
            .map_err(anyhow::Error::msg)?;
        let state = StateDir::of_lab(&environment.state_root()?, lab)?;
        let pod = match &place {
            Place::Pod(pod) => Some(state.read_pod(pod)?),
            _ => None,
        };
        // A pod may live in its node's namespace.
        let netns = pod
            .as_ref()
            .map_or_else(|| state.netns(&place), |pod| pod.netns.clone());
        if netns.as_os_str().is_empty() {
            let reason = pod.and_then(|pod| pod.message);
            let reason = reason.as_deref().unwrap_or("it is starting");
            bail!("{} is not running yet: {reason}", self.target.name);
        }
        let resolv_conf = pod.as_ref().map(|pod| state.resolv_conf_of(&pod.pod));
        let view = pod.as_ref().and_then(|pod| View::find(&state, pod, None));
        let record = namespaces::join_lab(&state, Joining::FilesAndProcesses)?;
        let (program, arguments) = self.command.split_first().context("no command given")?;
        let program = if program == "e2e" {
            &record.executable
        } else {
            Path::new(program)
        };
        let surroundings = Surroundings {
            netns: Some(&netns),
            resolv_conf: resolv_conf.as_deref().filter(|path| path.exists()),
            cgroup: None,
            view: view.as_deref(),
        };
        let mut command = Launch::command(
            &record.executable,
            surroundings,
            &Grant::Everything,
            program,
        );
        command.args(arguments);
        namespaces::run_through(command)
    }
}

impl Logs {
    pub(super) fn run(self, access: &Access) -> Result<ExitCode> {
        let lab = access.state().read_record()?;
        let path = access.log_path(&self.target.resolve(access)?)?;
        let mut file =
            File::open(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let mut out = std::io::stdout();
        loop {
            let is_last = !self.follow || process_start(lab.pid) != Some(lab.started);
            if file.metadata()?.len() < file.stream_position()? {
                file.rewind()?;
            }
            std::io::copy(&mut file, &mut out)
                .and_then(|_| out.flush())
                .context("output")?;
            if is_last {
                return Ok(ExitCode::SUCCESS);
            }
            std::thread::park_timeout(FOLLOW_INTERVAL);
        }
    }
}
