// SPDX-License-Identifier: Apache-2.0
//! `ambient cluster`: links the clusters of a mesh and checks the links.
//!
//! [`link`] creates and deletes the objects that [`objects`] defines. [`list`] and [`findings`] are pure: they read the
//! control planes' pages `/debug/clusterz` and `/debug/cluster_probe`, and [`trust`] compares their roots. [`paths`] reads
//! what the ztunnels reach, and [`policies`] compares the policies of shared services.

mod findings;
mod link;
mod list;
mod objects;
mod paths;
mod policies;
#[cfg(test)]
mod tests;
mod trust;

use std::path::PathBuf;
use std::process::ExitCode;

use admin_api::istiod::clusters::{ClusterStatus, Probe};
use clap::{Args, Subcommand};

use self::findings::Report;
use crate::client::admin::{AdminRequest, Error};
use crate::client::concurrently;
use crate::client::kubectl::{self, Cluster};
use crate::client::response::{self, Response};
use crate::client::ztunnels::Ztunnels;
use crate::commands::check::{self, Finding, Level};
use crate::json::Verbatim;
use crate::output::{CommandResult, Output, note};

const CLUSTERZ: &str = "/debug/clusterz";
const PATHS: &str = "/debug/cluster_paths";
const PROBE: &str = "/debug/cluster_probe";
const DISABLED: &str = "multi-cluster is off, so remote Secrets are ignored: set the chart value \
    multiCluster.enabled=true, or apply deploy/multi-cluster";

#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    /// Lets this cluster's control plane read a remote cluster, with a new read-only service account
    #[command(
        after_help = "Examples:\n  ambient cluster link --context east --remote-context west\n  ambient cluster link --context east --remote-context west --rotate\n  ambient cluster link --remote-kubeconfig west.yaml --name west --server https://10.1.0.1:6443 --print\n\nA link has one direction; run the command once for each. Your own credentials are never copied."
    )]
    Link(link::LinkArgs),
    /// Deletes the Secret of a remote cluster; if that cluster is given too, revokes the token
    Unlink(link::UnlinkArgs),
    /// Lists the clusters that the control plane reads, and the Secrets that it refuses
    List {
        #[command(flatten)]
        istiod: IstiodArgs,
        #[command(flatten)]
        local: LocalArgs,
    },
    /// Checks each link's credentials, sync state, shared trust and gateways; exit status 1 if a check fails
    #[command(
        after_help = "Examples:\n  ambient cluster check --context east --remote-context west\n  ambient cluster check --istiod 10.0.0.1:8080 --remote-istiod 10.1.0.1:8080\n\nNames, trust domains and the reverse links are compared only for the remote clusters that are given."
    )]
    Check(CheckArgs),
}

/// Selects the cluster whose control plane reads the others.
#[derive(Debug, Args)]
pub(crate) struct LocalArgs {
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
    /// The namespace of the control plane
    #[arg(long, value_parser = kubectl::name, default_value = "istio-system")]
    system_namespace: String,
    /// The revision of the install. Default: culvert if the Deployment istiod-culvert exists, else default
    #[arg(long, value_parser = kubectl::name)]
    revision: Option<String>,
    #[command(flatten)]
    cluster: Cluster,
}

impl LocalArgs {
    fn control_plane(&self) -> ControlPlane {
        ControlPlane::Pods(Box::new(Ztunnels::of_cluster(
            self.cluster.clone(),
            self.system_namespace.clone(),
            self.revision.clone(),
        )))
    }

    /// The control plane of another cluster. Its revision is detected.
    fn remote_control_plane(&self, cluster: Cluster, namespace: Option<&str>) -> ControlPlane {
        let namespace = namespace.unwrap_or(&self.system_namespace).to_owned();
        ControlPlane::Pods(Box::new(Ztunnels::of_cluster(cluster, namespace, None)))
    }
}

#[derive(Debug, Args)]
pub(crate) struct IstiodArgs {
    /// Admin address of a control plane to query instead of a cluster's
    #[arg(long, value_name = "HOST:PORT")]
    istiod: Option<String>,
}

impl IstiodArgs {
    fn control_plane(&self, local: &LocalArgs) -> ControlPlane {
        match &self.istiod {
            Some(address) => ControlPlane::Address(address.clone()),
            None => local.control_plane(),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// The context of a remote cluster to check too; may be repeated
    #[arg(long, value_name = "NAME")]
    remote_context: Vec<String>,
    /// The kubeconfig of the remote contexts; alone, its current context is checked
    #[arg(long, value_name = "FILE")]
    remote_kubeconfig: Option<PathBuf>,
    /// The namespace of the remote control planes; defaults to --system-namespace
    #[arg(long, value_name = "NAMESPACE", value_parser = kubectl::name)]
    remote_system_namespace: Option<String>,
    /// Admin address of a remote control plane to check too; may be repeated
    #[arg(long, value_name = "HOST:PORT")]
    remote_istiod: Vec<String>,
    #[command(flatten)]
    istiod: IstiodArgs,
    #[command(flatten)]
    local: LocalArgs,
}

enum ControlPlane {
    Address(String),
    Pods(Box<Ztunnels>),
}

impl ControlPlane {
    fn page<T: Response>(&self, path: &str) -> Result<T, Error> {
        match self {
            Self::Address(address) => response::query(address, AdminRequest::Get(path)),
            Self::Pods(mesh) => mesh.query_istiod(AdminRequest::Get(path)),
        }
    }

    /// The entries of `/debug/clusterz`. There is at least one, and the first is the control plane's own cluster.
    fn clusters(&self) -> Result<Verbatim<Vec<ClusterStatus>>, Error> {
        let clusters: Verbatim<Vec<ClusterStatus>> = self.page(CLUSTERZ)?;
        match clusters.first() {
            Some(own) if own.secret_name.is_empty() => Ok(clusters),
            _ => Err(Error {
                target: CLUSTERZ.to_owned(),
                cause: "the response does not start with the control plane's own cluster"
                    .to_owned(),
            }),
        }
    }

    fn report(&self) -> Result<Report, Error> {
        let clusters = self.clusters()?.value;
        let mesh = match self {
            Self::Address(_) => None,
            Self::Pods(mesh) => Some(mesh),
        };
        let paths = mesh.map(|mesh| {
            mesh.query(AdminRequest::Get(PATHS))
                .map_err(|error| error.to_string())
        });
        let probe: Probe = self.page(PROBE).map_err(|mut error| {
            if error.cause.contains("404 Not Found") {
                error.cause = format!(
                    "cluster {} does not run Culvert's control plane, so it cannot be checked: \
                     check the others without it, and run `istioctl remote-clusters` there",
                    clusters[0].id
                );
            }
            error
        })?;
        let policies = mesh.map(|mesh| policies::read(&mesh.cluster, &probe.waypoint_services));
        Ok(Report {
            clusters,
            probe,
            paths,
            policies,
        })
    }
}

pub(crate) fn run(action: &Action) -> CommandResult {
    match action {
        Action::Link(args) => link::link(args),
        Action::Unlink(args) => link::unlink(args),
        Action::List { istiod, local } => {
            let clusters = istiod.control_plane(local).clusters()?;
            if clusters[0].multi_cluster == Some(false) {
                note(DISABLED);
            }
            let text = match local.output {
                Output::Table => list::table(&clusters),
                format @ (Output::Json | Output::Yaml) => format.data(&clusters.json),
            };
            Ok((text, ExitCode::SUCCESS))
        }
        Action::Check(args) => run_check(args),
    }
}

fn run_check(args: &CheckArgs) -> CommandResult {
    let (local, kubeconfig) = (&args.local, args.remote_kubeconfig.as_deref());
    let mut contexts: Vec<_> = args
        .remote_context
        .iter()
        .map(|name| Some(&**name))
        .collect();
    if contexts.is_empty() && kubeconfig.is_some() {
        contexts.push(None);
    }
    let mut planes = vec![args.istiod.control_plane(local)];
    planes.extend(contexts.into_iter().map(|context| {
        let cluster = local.cluster.other(kubeconfig, context);
        local.remote_control_plane(cluster, args.remote_system_namespace.as_deref())
    }));
    planes.extend(
        args.remote_istiod
            .iter()
            .cloned()
            .map(ControlPlane::Address),
    );
    let reports = concurrently(&planes, ControlPlane::report);
    let reports: Vec<Report> = reports.into_iter().collect::<Result<_, _>>()?;
    Ok(check::render(&findings::check(&reports), local.output))
}

/// For `ambient check`: the state of each link, without probes. Nothing if multi-cluster is off.
pub(crate) fn summary(mesh: &Ztunnels) -> Vec<Finding> {
    // The other checks report a control plane that does not respond.
    match mesh.query_istiod::<Vec<_>>(AdminRequest::Get(CLUSTERZ)) {
        Ok(clusters) => findings::summary(&clusters),
        Err(error) if response::is_unreadable(&error) => {
            vec![Finding::new(
                "remote clusters",
                Level::Warning,
                error.to_string(),
            )]
        }
        Err(_) => Vec::new(),
    }
}
