// SPDX-License-Identifier: Apache-2.0
//! `exec` and `logs`: commands for one pod or daemon. A pod may be selected by its workload.

use std::ffi::OsString;
use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use cluster::Documents;

use crate::handle::status::workloads;
use crate::handle::{LabHandle, status};
use crate::host::environment::{Environment, PORT_COUNTER};
use crate::isolation::container_view::ContainerView;
use crate::isolation::launch::{CapabilityGrant, Isolation, Launch};
use crate::isolation::namespaces;
use crate::isolation::namespaces::JoinScope;
use crate::manifests::Key;
use crate::state::{PodRecord, StateDir, process_start_time};
use crate::topology::{Location, PodName};

/// How often `logs --follow` polls for new lines.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub(super) struct TargetArgs {
    /// NAMESPACE/POD, NAMESPACE/deploy/NAME (or sts, ds) for a pod of that workload, a node or a daemon
    name: String,
    /// Namespace, if the name does not include one
    #[arg(short, long)]
    namespace: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct ExecArgs {
    #[command(flatten)]
    target: TargetArgs,
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

#[derive(Debug, Args)]
pub(super) struct LogsArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Keep printing new lines until the lab stops
    #[arg(short, long)]
    follow: bool,
}

impl TargetArgs {
    /// Resolves a workload to `NAMESPACE/POD`, preferring a ready pod. Other names are only qualified with the
    /// namespace.
    fn resolve(&self, handle: &LabHandle) -> Result<String> {
        let flag = self.namespace.as_deref();
        let is_pod = |pod: PodName| handle.state().pod_record(&pod).exists();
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
        let workloads = workloads::read(handle)?;
        let workload = workloads.iter().find(|workload| {
            workload["kind"] == key.kind.name && workloads::name(workload) == name
        });
        let workload = workload
            .with_context(|| format!("{key} is not among the workloads that `e2e status` lists"))?;
        // Read without a directory source: its thread would keep `exec` from joining namespaces.
        let documents = Documents::read([status::objects_dir(handle)?]).objects;
        let objects: Vec<_> = documents
            .iter()
            .filter_map(|document| document.object().0)
            .collect();
        let names =
            workloads::pods(workload, &objects).filter_map(|pod| pod.metadata.name.as_deref());
        let records =
            names.filter_map(|name| handle.state().read_pod(&PodName::new(namespace, name)).ok());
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

impl ExecArgs {
    pub(super) fn run(self, environment: &Environment, lab: &str) -> Result<ExitCode> {
        let handle = LabHandle::attach(environment, lab)?;
        let location: Location = self
            .target
            .resolve(&handle)?
            .parse()
            .map_err(anyhow::Error::msg)?;
        let state = StateDir::for_lab(&environment.state_root()?, lab)?;
        let pod = match &location {
            Location::Pod(pod) => Some(state.read_pod(pod)?),
            _ => None,
        };
        // A `hostNetwork` pod uses its node's namespace.
        let netns = pod
            .as_ref()
            .map_or_else(|| state.netns(&location), |pod| pod.netns.clone());
        if netns.as_os_str().is_empty() {
            let reason = pod.and_then(|pod| pod.message);
            let reason = reason.as_deref().unwrap_or("it is starting");
            bail!("{} is not running yet: {reason}", self.target.name);
        }
        let resolv_conf = pod.as_ref().map(|pod| state.pod_resolv_conf(&pod.pod));
        let view = pod
            .as_ref()
            .and_then(|pod| ContainerView::find(&state, pod, None));
        let record = namespaces::join_lab(&state, JoinScope::MountsAndPids)?;
        let (program, arguments) = self.command.split_first().context("no command given")?;
        let program = if program == "e2e" {
            &record.executable
        } else {
            Path::new(program)
        };
        let isolation = Isolation {
            netns: Some(&netns),
            resolv_conf: resolv_conf.as_deref().filter(|path| path.exists()),
            cgroup: None,
            view: view.as_deref(),
        };
        let mut command = Launch::command(
            &record.executable,
            isolation,
            &CapabilityGrant::Inherit,
            program,
        );
        command
            .args(arguments)
            .env(PORT_COUNTER, state.port_counter());
        namespaces::run_to_exit(command)
    }
}

impl LogsArgs {
    pub(super) fn run(self, handle: &LabHandle) -> Result<ExitCode> {
        let lab = handle.state().read_record()?;
        let path = handle.log_path(&self.target.resolve(handle)?)?;
        let mut file =
            File::open(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let mut out = std::io::stdout();
        loop {
            let is_last = !self.follow || process_start_time(lab.pid) != Some(lab.started);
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
