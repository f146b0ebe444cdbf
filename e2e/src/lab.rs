// SPDX-License-Identifier: Apache-2.0
//! The lab process: pid 1 of the lab's pid namespace and the parent of everything that runs in the lab.
//!
//! It builds the network, optionally starts an API server, applies the built-in manifests, starts the control plane and
//! acts as the kubelet of both nodes. It exits when its standard input closes, so it never outlives its parent. It
//! reports progress on standard output, one [`LabEvent`] per line.

mod api_server;
pub mod ca;
pub mod cgroups;
pub mod cluster_options;
pub(crate) mod container;
pub(crate) mod control_plane;
mod controllers;
pub(crate) mod given_ca;
pub mod ipam;
mod kubelet;
pub(crate) mod kubelet_server;
pub(crate) mod last_good;
pub mod linkerd;
pub mod links;
pub(crate) mod mirror;
mod objects;
mod probe;
mod resolver;
mod sandbox;
pub mod services;
mod variables;
mod volumes;
mod ztunnel_daemon_set;

use std::io::Write as _;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::host::stdin_watch::stdin_closed;
use crate::isolation::{launch, namespaces};
use crate::kubernetes::tokens::TokenIssuer;
use crate::lab::api_server::ApiServer;
use crate::lab::cgroups::Cgroups;
use crate::lab::cluster_options::{ClusterOptions, ZtunnelKind};
use crate::lab::container::BinaryPaths;
use crate::lab::control_plane::ControlPlane;
use crate::lab::given_ca::GivenCa;
use crate::lab::ipam::IpamOptions;
use crate::lab::kubelet::Kubelet;
use crate::lab::linkerd::{Installation, LinkerdSupport};
use crate::lab::objects::ObjectStore;
use crate::lab::resolver::Resolver;
use crate::state::{DiskMode, LabRecord, StateDir, process_start_time, write_json};
use crate::topology::{Cluster, Layout, PrimaryCni};
use crate::{manifests, network};

/// Options of the lab process.
#[derive(Debug, Clone, clap::Args)]
pub struct LabOptions {
    /// The lab's name
    #[arg(long)]
    pub lab: String,
    /// The lab's state directory
    #[arg(long)]
    pub state: PathBuf,
    /// Directory with the mesh binaries
    #[arg(long)]
    pub bin_dir: PathBuf,
    /// Manifests to apply in addition to the built-in ones
    #[arg(long)]
    pub manifests: Option<PathBuf>,
    /// Cluster layout
    #[arg(long, value_enum, default_value = "one-cluster")]
    pub layout: Layout,
    /// Keep the state directory when the lab stops
    #[arg(long)]
    pub keep: bool,
    /// Storage for the lab's files
    #[arg(long, value_enum, default_value = "shared")]
    pub disks: DiskMode,
    /// Store the cluster's objects in a real API server
    #[arg(long)]
    pub api_server: bool,
    /// Enable Linkerd support
    #[arg(long)]
    pub linkerd: bool,
    #[command(flatten)]
    pub ipam: IpamOptions,
    #[command(flatten)]
    pub cluster: ClusterOptions,
    /// Start with an empty cluster. The executables `container` and `cni` in this directory run the mesh that is
    /// installed later
    #[arg(long, requires = "api_server")]
    pub runtime: Option<PathBuf>,
}

impl LabOptions {
    fn mesh_source(&self) -> MeshSource {
        match self.runtime {
            Some(_) => MeshSource::InstalledLater,
            None => MeshSource::BuiltIn,
        }
    }
}

/// Where a lab's mesh comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MeshSource {
    /// The lab starts Culvert and the sample applications.
    BuiltIn,
    /// The lab starts only nodes and namespaces.
    InstalledLater,
}

/// A message from the lab process to its parent.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "event")]
pub enum LabEvent {
    Progress { text: String },
    Ready,
    Failed { error: String },
}

impl LabEvent {
    /// Prints the event. Errors are ignored: if the parent is gone, the lab stops anyway.
    pub(crate) fn emit(&self) {
        let line =
            serde_json::to_string(self).expect("broken invariant: an event can be serialized");
        let mut out = std::io::stdout().lock();
        let _parent_gone = writeln!(out, "{line}").and_then(|()| out.flush());
    }
}

pub(crate) fn progress(text: impl Into<String>) {
    LabEvent::Progress { text: text.into() }.emit();
}

/// Runs the lab until it is stopped. The process must still be single-threaded.
pub fn run(options: &LabOptions) -> Result<()> {
    let outcome = set_up_and_run(options);
    if let Err(error) = &outcome {
        LabEvent::Failed {
            error: format!("{error:#}"),
        }
        .emit();
    }
    outcome
}

fn set_up_and_run(options: &LabOptions) -> Result<()> {
    // Read the host pid before /proc is remounted.
    let pid = std::fs::read_link("/proc/self").context("/proc/self")?;
    let pid: u32 = pid
        .to_string_lossy()
        .parse()
        .context("/proc/self is not a pid")?;
    let started = process_start_time(pid).context("cannot read the start time of this process")?;

    let executable = std::env::current_exe().context("cannot find the current executable")?;
    for path in [&executable, &options.bin_dir] {
        crate::isolation::file_access::join_groups_for(path)?;
    }

    let state = StateDir::at(options.state.clone())?;
    let _lock = state.lock()?;
    state.create(options.layout)?;
    let disks = match options.disks {
        DiskMode::Shared => vec![],
        DiskMode::Small => state.small_disks(),
    };
    for disk in &disks {
        crate::host::environment::private_directory(disk)?;
        namespaces::mount_small_disk(disk)?;
    }
    write_hosts(&state)?;
    namespaces::mount_hosts(&state.hosts())?;
    resolver::write_node_conf(&state.resolv_conf())?;
    namespaces::mount_resolv_conf(&state.resolv_conf())?;
    if let Err(error) = namespaces::mount_proc() {
        progress(format!(
            "cannot remount /proc, host processes stay visible ({error})"
        ));
    }
    // The node agent recognises health checks by the process that makes them.
    launch::set_process_name("kubelet")?;
    network::build(&state, options.layout, options.ipam.mode.into())?;
    for cluster in options
        .layout
        .clusters()
        .iter()
        .filter(|_| options.api_server)
    {
        network::join_link(cluster.api_server())?;
    }
    if options.api_server && options.mesh_source() == MeshSource::BuiltIn {
        network::route_to_pods(options.layout, options.ipam.mode.into())?;
    }
    progress("two nodes and the link between them are up");

    let record = LabRecord {
        name: options.lab.clone(),
        pid,
        started,
        executable,
        bin_dir: options.bin_dir.clone(),
        layout: options.layout,
        disks: options.disks,
        api_server: options.api_server,
        ipam: options.ipam.mode,
        ip_family: options.cluster.ip_family,
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start a runtime")?;
    let outcome = runtime
        .block_on(tokio::task::LocalSet::new().run_until(run_cluster(options, &state, &record)));
    for disk in &disks {
        namespaces::unmount_small_disk(disk)?;
    }
    // The lab's processes exit with this one. Its files stay only on request or after a failure.
    if !options.keep && !state.keep_file().exists() && outcome.is_ok() {
        std::fs::remove_dir_all(state.root()).or_else(|_| unmount_and_remove(&state))?;
    }
    outcome
}

/// Unmounts the network namespace files, which cannot be removed while mounted, and removes the state directory.
fn unmount_and_remove(state: &StateDir) -> Result<()> {
    for entry in std::fs::read_dir(state.root().join("netns")).context("the lab's namespaces")? {
        network::remove(&entry?.path())?;
    }
    std::fs::remove_dir_all(state.root()).context("cannot remove the lab's state directory")
}

async fn run_cluster(options: &LabOptions, state: &StateDir, record: &LabRecord) -> Result<()> {
    let stop = CancellationToken::new();
    let shutdown = tokio::task::spawn_local(wait_for_shutdown(stop.clone()));

    let issuer = Rc::new(TokenIssuer::generate()?);
    let layout = options.layout;
    let primary = PrimaryCni::from(options.ipam.mode);
    let mesh = options.mesh_source();
    let ip_family = options.cluster.ip_family;
    let linkerd = match options.linkerd {
        true => LinkerdSupport::On,
        false => LinkerdSupport::Off,
    };
    let mut redirect_env = ipam::redirect_environment(primary, &options.bin_dir);
    redirect_env.extend(
        options
            .linkerd
            .then(|| (linkerd::ENABLED, "true".to_owned())),
    );
    let installation = options.linkerd.then(Installation::generate).transpose()?;
    let states = layout
        .clusters()
        .iter()
        .map(|cluster| state.for_cluster(*cluster));
    let states: Vec<StateDir> = states.collect();
    let servers = states.iter().filter(|_| options.api_server);
    let servers =
        try_join_all(servers.map(|state| ApiServer::start(state, layout, mesh, ip_family))).await?;
    let mut clusters = Vec::new();
    for (index, state) in states.into_iter().enumerate() {
        let objects = match servers.get(index) {
            Some(server) => server.objects().await?,
            None => ObjectStore::from_directory(&state, issuer.clone())?,
        };
        write_json(&state.jwks(), &issuer.jwks()?)?;
        issuer.save(state.root())?;
        apply_built_in(&objects, state.cluster(), options, &redirect_env).await?;
        if let Some(dir) = &options.cluster.ca {
            GivenCa::read(dir)?.install(&state, &objects).await?;
        }
        if let Some(server) = servers.get(index) {
            ipam::deploy(server.admin(), &state, &options.ipam, ip_family).await?;
        }
        if let Some(installation) = &installation {
            objects
                .apply("linkerd.yaml", &installation.manifest()?)
                .await?;
            if let Some(server) = servers.get(index) {
                server.deploy_linkerd().await?;
            }
        }
        if let Some(dir) = &options.manifests {
            apply_dir(&objects, dir).await?;
        }
        clusters.push((state, Rc::new(objects)));
    }
    for server in &servers {
        if mesh == MeshSource::BuiltIn {
            server.serve_kubelets(layout, options.ipam.mode).await?;
        }
        progress("the API server is ready, built-in manifests applied");
    }
    write_json(&state.record(), record)?;
    let binaries = Rc::new(BinaryPaths {
        executable: record.executable.clone(),
        bin_dir: record.bin_dir.clone(),
        runtime: options.runtime.clone(),
    });
    let resolver = Resolver::start(state, binaries.clone());
    let mut control_planes = Vec::new();
    if layout != Layout::OneCluster && options.cluster.ca.is_none() {
        links::write_cas(state)?;
    }
    for (index, (state, _)) in clusters
        .iter()
        .enumerate()
        .filter(|_| mesh == MeshSource::BuiltIn)
    {
        let cluster = state.cluster();
        let source = match servers.get(index) {
            Some(server) => server.control_plane_arguments()?,
            None => control_plane::directory_source(state),
        };
        let mut control_plane =
            ControlPlane::start(state, layout, binaries.clone(), source, linkerd)?;
        // The node daemons mount the root certificates that the control plane publishes, so they cannot start earlier.
        tokio::select! {
            outcome = control_plane.ready() => outcome?,
            () = stop.cancelled() => return Ok(()),
        }
        if let (Some(server), Some(installation)) = (servers.get(index), &installation) {
            server.admin().put(&installation.webhook()).await?;
        }
        progress(format!("{} is ready", cluster.daemon()));
        control_planes.push(control_plane);
    }
    if layout != Layout::OneCluster {
        for (state, objects) in &clusters {
            links::link(state, objects, &binaries).await?;
        }
        progress("the clusters are linked");
    }
    let cgroups = Rc::new(Cgroups::create());
    let mut kubelets = Vec::new();
    let mut tasks = Vec::new();
    for (state, objects) in clusters {
        if servers.is_empty() {
            tasks.push(controllers::start(state.clone()).await?);
        }
        if mesh == MeshSource::BuiltIn {
            tasks.push(services::start(
                state.clone(),
                layout,
                options.ipam.mode,
                objects.clone(),
            )?);
        }
        kubelets.push(Kubelet::start(
            state,
            layout,
            primary,
            ip_family,
            binaries.clone(),
            objects,
            cgroups.clone(),
        )?);
    }
    let deadline = tokio::time::Instant::now() + START_TIMEOUT;
    for kubelet in &mut kubelets {
        tokio::select! {
            outcome = kubelet.wait_ready() => outcome?,
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep_until(deadline) => {
                anyhow::bail!("the mesh was not ready within {START_TIMEOUT:?}:\n{}", kubelet.unready_pods(state))
            }
        }
    }
    if options.cluster.ztunnel == ZtunnelKind::DaemonSet {
        let admins = servers.iter().map(ApiServer::admin);
        let available = try_join_all(admins.map(ztunnel_daemon_set::wait_available));
        tokio::select! {
            outcome = tokio::time::timeout_at(deadline, available) => {
                outcome.context("the DaemonSet ztunnel did not become available")??;
            }
            () = stop.cancelled() => return Ok(()),
        }
    }
    LabEvent::Ready.emit();

    stop.cancelled().await;
    shutdown.abort();
    tasks.iter().for_each(tokio::task::JoinHandle::abort);
    for kubelet in kubelets {
        kubelet.stop().await;
    }
    for control_plane in control_planes {
        control_plane.stop().await;
    }
    for server in servers {
        server.stop().await;
    }
    resolver.stop().await;
    Ok(())
}

/// Applies the built-in manifests for a cluster's nodes and for its network. The node agents also get `redirect_env`.
async fn apply_built_in(
    objects: &ObjectStore,
    cluster: Cluster,
    options: &LabOptions,
    redirect_env: &[(&str, String)],
) -> Result<()> {
    let layout = options.layout;
    for (name, text) in manifests::BUILT_IN {
        if options.mesh_source() == MeshSource::InstalledLater && name != "cluster.yaml" {
            continue;
        }
        let text = manifests::on_nodes(text, layout.nodes(cluster))
            .with_context(|| format!("built-in {name}"))?;
        let mut documents = options.cluster.adapt(manifests::documents(&text)?)?;
        add_redirect_env(&mut documents, redirect_env);
        objects
            .apply(name, &linkerd::to_manifest(&documents))
            .await
            .with_context(|| format!("built-in {name}"))?;
    }
    let ranges = (!options.api_server).then(manifests::service_ranges);
    for (name, text) in manifests::multi_cluster(layout, cluster)
        .into_iter()
        .chain(ranges)
    {
        let documents = options.cluster.adapt(manifests::documents(&text)?)?;
        objects
            .apply(name, &linkerd::to_manifest(&documents))
            .await
            .with_context(|| format!("built-in {name}"))?;
    }
    Ok(())
}

/// Adds environment variables to the node agents of a manifest.
fn add_redirect_env(documents: &mut [Value], variables: &[(&str, String)]) {
    for document in documents {
        if let Some(container) = document.pointer_mut("/spec/containers/0")
            && container["image"] == "culvert/redirect"
            && let Some(env) = container["env"].as_array_mut()
        {
            let entries = variables.iter();
            env.extend(entries.map(|(name, value)| json!({"name": name, "value": value})));
        }
    }
}

const START_TIMEOUT: Duration = Duration::from_secs(180);

/// Cancels `stop` when standard input closes (the parent is gone) or on SIGTERM (`e2e down`) or SIGINT.
async fn wait_for_shutdown(stop: CancellationToken) {
    let mut terminate =
        signal(SignalKind::terminate()).expect("broken invariant: SIGTERM can be handled");
    let mut interrupt =
        signal(SignalKind::interrupt()).expect("broken invariant: SIGINT can be handled");
    tokio::select! {
        () = stdin_closed() => {}
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    stop.cancel();
}

async fn apply_dir(objects: &ObjectStore, dir: &std::path::Path) -> Result<()> {
    let input = manifests::Input::check(cluster::Documents::read([dir]), None)?;
    for note in &input.notes {
        progress(format!("note: {}", crate::output::printable(note)));
    }
    objects.apply_input(&input).await.map(drop)
}

fn write_hosts(state: &StateDir) -> Result<()> {
    let entries = [Cluster::First, Cluster::Second].map(|cluster| {
        let address = cluster.control_plane().v4;
        format!("{address} {}\n", cluster.control_plane_name())
    });
    let text = "127.0.0.1 localhost\n::1 localhost\n".to_owned() + &entries.concat();
    std::fs::write(state.hosts(), text).context("cannot write the lab's hosts file")
}
