// SPDX-License-Identifier: Apache-2.0
//! `ambient waypoint`: creates, lists and deletes waypoints, like `istioctl waypoint`. [`gateway`] is the pure part.

pub(crate) mod gateway;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use self::gateway::{DATAPLANE_MODE, Traffic, USE_WAYPOINT};
use crate::client::admin::Error;
use crate::client::kubectl;
use crate::client::kubectl::Cluster;
use crate::json::Verbatim;
use crate::kubernetes::{Gateway, Metadata, Object};
use crate::output::{CommandResult, Output, note};
use crate::table;

#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    /// Prints the Gateway for a waypoint without applying it, as JSON or with --output yaml
    Generate {
        #[command(flatten)]
        spec: WaypointSpec,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Creates or updates a waypoint
    Apply {
        #[command(flatten)]
        spec: WaypointSpec,
        /// Also label the namespace to use this waypoint
        #[arg(long)]
        enroll_namespace: bool,
        /// Replace the namespace's label if it names another waypoint
        #[arg(long, requires = "enroll_namespace")]
        overwrite: bool,
        #[command(flatten)]
        target: TargetArgs,
        /// Wait until the waypoint is ready
        #[arg(short, long, default_value_t = false, num_args = 0..=1, require_equals = true,
            default_missing_value = "true", action = clap::ArgAction::Set)]
        wait: bool,
        #[command(flatten)]
        timeout: TimeoutArgs,
    },
    /// Lists waypoints
    List {
        #[command(flatten)]
        scope: ListArgs,
    },
    /// Shows the status conditions of waypoints; exit status 1 if one is not ready
    Status {
        /// Only show these waypoints
        #[arg(value_parser = kubectl::name)]
        names: Vec<String>,
        #[command(flatten)]
        scope: ListArgs,
        /// Wait until the waypoints are ready
        #[arg(short, long, default_value_t = true, num_args = 0..=1, require_equals = true,
            default_missing_value = "true", action = clap::ArgAction::Set)]
        wait: bool,
        #[command(flatten)]
        timeout: TimeoutArgs,
    },
    /// Deletes waypoints
    Delete {
        #[arg(value_parser = kubectl::name, required_unless_present = "all")]
        names: Vec<String>,
        /// Delete all waypoints in the namespace
        #[arg(long, conflicts_with = "names")]
        all: bool,
        /// With --all: only those of this revision
        #[arg(long, value_parser = kubectl::name, requires = "all")]
        revision: Option<String>,
        #[command(flatten)]
        target: TargetArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct WaypointSpec {
    #[arg(long, default_value = "waypoint", value_parser = waypoint_name)]
    name: String,
    /// The type of traffic that the waypoint handles; defaults to service
    #[arg(long = "for", value_enum, value_name = "TRAFFIC")]
    traffic: Option<Traffic>,
    /// The control plane revision that manages the waypoint
    #[arg(long, value_parser = kubectl::name)]
    revision: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct TargetArgs {
    /// Defaults to the namespace of the kubectl context
    #[arg(short, long, value_parser = kubectl::name)]
    namespace: Option<String>,
    #[command(flatten)]
    cluster: Cluster,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// List waypoints in all namespaces
    #[arg(short = 'A', long, conflicts_with = "namespace")]
    all_namespaces: bool,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, Args)]
pub(crate) struct TimeoutArgs {
    /// Timeout for --wait, in seconds
    #[arg(long, default_value_t = 90, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86400))]
    waypoint_timeout: u64,
}

fn waypoint_name(text: &str) -> Result<String, String> {
    match text {
        "none" => Err("the name none is reserved: it means no waypoint".to_owned()),
        text => kubectl::name(text),
    }
}

pub(crate) fn run(action: Action) -> CommandResult {
    match action {
        Action::Generate { spec, target } => {
            let object = spec.object(&target.namespace()?);
            // JSON is valid YAML, so `kubectl apply` accepts it.
            Ok((target.output.data(&object), ExitCode::SUCCESS))
        }
        Action::Apply {
            spec,
            enroll_namespace,
            overwrite,
            target,
            wait,
            timeout,
        } => {
            let enrol = enroll_namespace.then_some(overwrite);
            apply(&spec, enrol, &target, wait.then(|| timeout.deadline()))
        }
        Action::List { scope } => {
            let waypoints = gateway::waypoints(scope.gateways()?, None);
            let (headings, rows) = (&gateway::LIST_HEADINGS, gateway::list_rows);
            Ok((scope.show(&waypoints, headings, rows)?, ExitCode::SUCCESS))
        }
        Action::Status {
            names,
            scope,
            wait,
            timeout,
        } => status(&names, &scope, wait.then(|| timeout.deadline())),
        Action::Delete {
            names,
            all,
            revision,
            target,
        } => delete(names, all, revision.as_deref(), &target),
    }
}

fn apply(
    spec: &WaypointSpec,
    enrol: Option<bool>,
    target: &TargetArgs,
    deadline: Option<Instant>,
) -> CommandResult {
    let (cluster, namespace, name) = (&target.cluster, target.namespace()?, &spec.name);
    // Check all preconditions before changing anything.
    cluster.check_namespace(&namespace)?;
    if let Some(other) = cluster.find(&gateways_path(Some(&namespace)), name)?
        && !gateway::is_waypoint(&other)
    {
        let class = &other.spec.gateway_class_name;
        let cause = format!("there is a Gateway of this name and of class {class:?}");
        return Err(target.error(&namespace, name, cause));
    }
    if let Some(overwrite) = enrol {
        let object: Object = cluster.get(&format!("/api/v1/namespaces/{namespace}"))?;
        match object.metadata.label(USE_WAYPOINT) {
            Some(other) if other != name && !overwrite => {
                let cause = format!(
                    "namespace {namespace} uses waypoint {other}; use --overwrite to replace it"
                );
                return Err(target.error(&namespace, name, cause));
            }
            _ => {}
        }
        // The user may not be allowed to list pods.
        let pods = || {
            cluster
                .items(&format!("/api/v1/namespaces/{namespace}/pods"))
                .unwrap_or_default()
        };
        if gateway::is_outside_mesh(&object, pods) {
            note(format_args!(
                "namespace {namespace} is not in the mesh: kubectl label namespace {namespace} {DATAPLANE_MODE}=ambient"
            ));
        }
    }
    let mut applied: Verbatim<Gateway> = cluster.apply(&spec.object(&namespace))?;
    if let Some(overwrite) = enrol {
        cluster.label_namespace(&namespace, &format!("{USE_WAYPOINT}={name}"), overwrite)?;
    }
    let mut code = ExitCode::SUCCESS;
    if let Some(deadline) = deadline {
        code = target.wait(&[applied], deadline);
        applied = cluster.get(&gateway_path(&namespace, name))?;
    }
    let text = match (target.output, enrol) {
        (Output::Json | Output::Yaml, _) => target.output.data(&applied.json),
        (Output::Table, None) => format!("waypoint {namespace}/{name} applied\n"),
        (Output::Table, Some(_)) => {
            format!("waypoint {namespace}/{name} applied\nnamespace {namespace} uses it\n")
        }
    };
    Ok((text, code))
}

fn status(names: &[String], scope: &ListArgs, deadline: Option<Instant>) -> CommandResult {
    let target = &scope.target;
    let fetch = || -> Result<Vec<Verbatim<Gateway>>, Error> {
        let mut waypoints = gateway::waypoints(scope.gateways()?, None);
        if let Some(name) = names.iter().find(|name| {
            waypoints
                .iter()
                .all(|waypoint| gateway::name(waypoint) != **name)
        }) {
            return Err(target.error("", name, "there is no such waypoint".to_owned()));
        }
        waypoints.retain(|waypoint| names.is_empty() || names.contains(&gateway::name(waypoint)));
        Ok(waypoints)
    };
    let mut waypoints = fetch()?;
    let mut code = ExitCode::SUCCESS;
    if let Some(deadline) = deadline
        && !waypoints
            .iter()
            .all(|waypoint| gateway::is_programmed(waypoint))
    {
        // The status that is read next decides the exit code.
        let _ = target.wait(&waypoints, deadline);
        waypoints = fetch()?;
    }
    if !waypoints
        .iter()
        .all(|waypoint| gateway::is_programmed(waypoint))
    {
        code = ExitCode::FAILURE;
    }
    let text = scope.show(&waypoints, &gateway::STATUS_HEADINGS, gateway::status_rows)?;
    Ok((text, code))
}

fn delete(
    mut names: Vec<String>,
    all: bool,
    revision: Option<&str>,
    target: &TargetArgs,
) -> CommandResult {
    let namespace = target.namespace()?;
    let list = target.cluster.items(&gateways_path(Some(&namespace)))?;
    let waypoints = gateway::waypoints(list, revision);
    if all {
        names = waypoints
            .iter()
            .map(|waypoint| gateway::name(waypoint))
            .collect();
    }
    for name in &names {
        if waypoints
            .iter()
            .all(|waypoint| gateway::name(waypoint) != *name)
        {
            let cause = "there is no such waypoint, and nothing was deleted".to_owned();
            return Err(target.error(&namespace, name, cause));
        }
    }
    if !names.is_empty() {
        target.cluster.delete_gateways(&namespace, &names)?;
        let path = format!("/api/v1/namespaces/{namespace}");
        // The user may be allowed to delete Gateways but not to read the namespace.
        let object: Object = target.cluster.get(&path).unwrap_or_default();
        if let Some(used) = object.metadata.label(USE_WAYPOINT)
            && names.iter().any(|name| name == used)
        {
            note(format_args!(
                "namespace {namespace} still uses the deleted waypoint: kubectl label namespace {namespace} {USE_WAYPOINT}-"
            ));
        }
    }
    let text = match target.output {
        format @ (Output::Json | Output::Yaml) => {
            let entry = |name: &String| json!({"namespace": namespace, "name": name});
            format.data(&names.iter().map(entry).collect())
        }
        Output::Table if names.is_empty() => no_waypoints(Some(&namespace)),
        Output::Table => {
            let line = |name: &String| format!("waypoint {namespace}/{name} deleted\n");
            names.iter().map(line).collect()
        }
    };
    Ok((text, ExitCode::SUCCESS))
}

fn no_waypoints(namespace: Option<&str>) -> String {
    match namespace {
        Some(namespace) => format!("no waypoint in namespace {namespace}\n"),
        None => "no waypoint\n".to_owned(),
    }
}

fn gateways_path(namespace: Option<&str>) -> String {
    let scope = namespace.map(|namespace| format!("namespaces/{namespace}/"));
    format!(
        "/apis/gateway.networking.k8s.io/v1/{}gateways",
        scope.unwrap_or_default()
    )
}

fn gateway_path(namespace: &str, name: &str) -> String {
    format!("{}/{name}", gateways_path(Some(namespace)))
}

impl WaypointSpec {
    fn object(&self, namespace: &str) -> Value {
        gateway::object(
            namespace,
            &self.name,
            self.traffic,
            self.revision.as_deref(),
        )
    }
}

impl TimeoutArgs {
    fn deadline(&self) -> Instant {
        Instant::now() + Duration::from_secs(self.waypoint_timeout)
    }
}

impl TargetArgs {
    fn namespace(&self) -> Result<String, Error> {
        match &self.namespace {
            Some(namespace) => Ok(namespace.clone()),
            None => self.cluster.namespace(),
        }
    }

    /// Waits until all waypoints are programmed or the deadline passes, and prints those that are not.
    fn wait(&self, waypoints: &[Verbatim<Gateway>], deadline: Instant) -> ExitCode {
        let mut code = ExitCode::SUCCESS;
        for waypoint in waypoints {
            let Metadata {
                namespace, name, ..
            } = &waypoint.metadata;
            // Wait at least 1 s, so that a waypoint that is already programmed passes even after the deadline.
            let remaining = deadline.saturating_duration_since(Instant::now());
            let remaining = remaining.max(Duration::from_secs(1));
            if let Err(error) = self.cluster.wait_for_gateway(namespace, name, remaining) {
                note(format_args!(
                    "waypoint {namespace}/{name} is not ready: {}",
                    error.cause
                ));
                code = ExitCode::FAILURE;
            }
        }
        code
    }

    fn error(&self, namespace: &str, name: &str, cause: String) -> Error {
        let slash = if namespace.is_empty() { "" } else { "/" };
        Error {
            target: format!("waypoint {namespace}{slash}{name}"),
            cause,
        }
    }
}

impl ListArgs {
    fn namespace(&self) -> Result<Option<String>, Error> {
        match self.all_namespaces {
            true => Ok(None),
            false => self.target.namespace().map(Some),
        }
    }

    fn gateways(&self) -> Result<Vec<Verbatim<Gateway>>, Error> {
        let namespace = self.namespace()?;
        if let Some(namespace) = &self.target.namespace {
            self.target.cluster.check_namespace(namespace)?;
        }
        self.target
            .cluster
            .items(&gateways_path(namespace.as_deref()))
    }

    fn show(
        &self,
        waypoints: &[Verbatim<Gateway>],
        headings: &[&str],
        rows: fn(&Gateway) -> Vec<Vec<String>>,
    ) -> Result<String, Error> {
        if self.target.output != Output::Table {
            return Ok(self.target.output.data(&json!(waypoints)));
        }
        if waypoints.is_empty() {
            return Ok(no_waypoints(self.namespace()?.as_deref()));
        }
        if !self.all_namespaces {
            let rows: Vec<_> = waypoints
                .iter()
                .flat_map(|waypoint| rows(waypoint))
                .collect();
            return Ok(table::render(headings, &rows));
        }
        let with_namespace = |gateway: &Verbatim<Gateway>| {
            let namespace = gateway.metadata.namespace.clone();
            let prepend = move |row: Vec<String>| [vec![namespace.clone()], row].concat();
            rows(gateway).into_iter().map(prepend).collect::<Vec<_>>()
        };
        let rows: Vec<_> = waypoints.iter().flat_map(with_namespace).collect();
        Ok(table::render(&[&["NAMESPACE"], headings].concat(), &rows))
    }
}
