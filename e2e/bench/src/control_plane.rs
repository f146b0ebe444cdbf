// SPDX-License-Identifier: Apache-2.0
//! Black-box benchmark of the control plane in a large cluster. Runs the real binary on a directory of manifests, with
//! xDS clients that behave like ztunnels.
//!
//! ```text
//!  files ─► istiod-lite starts ─► first client synced ─► all clients synced
//!                                   one pod's file changes ─► the last client receives the push       (repeated)
//!                                   all reconnect with their resource versions ─► nothing is resent
//! ```

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use serde::Serialize;
use tokio::task::JoinSet;

use super::api_server;
use super::files::{ClusterFiles, ClusterSize, Layout};
use e2e::control_plane::client::{ClientFactory, ResourceVersions, XdsClient};
use e2e::control_plane::{ControlPlane, Source};
use e2e::host::binaries;
use e2e::host::environment::Environment;

/// Bound on the time from a pod change until the last client receives it.
const MAX_PUSH_LATENCY: Duration = Duration::from_millis(100);
/// Bound on memory per pod after the initial sync.
const MAX_KIB_PER_POD: f64 = 10.0;
/// Bound on memory per synced client.
const MAX_KIB_PER_CLIENT: f64 = 100.0;
/// Bound on peak memory for up to [`PEAK_PODS`] pods. For more, it grows in proportion.
const MAX_PEAK_MIB: f64 = 400.0;
const PEAK_PODS: f64 = 50_000.0;
/// Pod changes per run.
pub(super) const CHANGES: usize = 5;

/// Arguments of `e2e bench control-plane`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ControlPlaneArgs {
    /// Cluster sizes, in pods
    #[arg(long, value_delimiter = ',', default_value = "10000,50000")]
    pub(super) pods: Vec<usize>,
    /// Number of concurrent xDS clients
    #[arg(long, default_value_t = 100)]
    pub(super) clients: usize,
    /// Number of runs; the median is reported
    #[arg(long, default_value_t = 5)]
    pub(super) runs: usize,
    /// Use a real API server instead of a directory of manifests; makes a single run, except with --istiod
    #[arg(long)]
    api_server: bool,
    /// Services to create in the API server
    #[arg(long, default_value_t = 2000, requires = "api_server")]
    pub(super) services: usize,
    /// Policies to create in the API server
    #[arg(long, default_value_t = 500, requires = "api_server")]
    pub(super) policies: usize,
    /// Pods to replace in the rolling update
    #[arg(long, default_value_t = 1000, requires = "api_server")]
    pub(super) replaced: usize,
    /// Compare start-up, memory and one change with this `pilot-discovery`, in alternating runs
    #[arg(
        long,
        value_name = "PROGRAM",
        requires = "api_server",
        conflicts_with = "replaced"
    )]
    pub(super) istiod: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
    /// Use the binaries in this directory instead of building them
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
}

/// Results for one cluster size. Times are in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(super) struct Row {
    pub pods: usize,
    /// Time from process start until the cluster is loaded.
    pub ready: f64,
    /// Time from process start until the first client is synced.
    pub first_state: f64,
    /// Resident memory at that point.
    pub kib_per_pod: f64,
    /// Time until all clients are synced, and the peak resident memory of the whole run.
    pub all_clients: f64,
    pub peak_mib: f64,
    /// The growth of resident memory for each further synced client.
    pub kib_per_client: f64,
    /// Time from a change to a pod's file until the last client receives it.
    pub push: f64,
    /// The same with all pods in one file.
    pub push_one_file: f64,
    /// Time until all reconnecting clients are synced, and the number of resources resent.
    pub reconnect: f64,
    pub sent_again: usize,
}

impl Row {
    fn within_bounds(&self) -> bool {
        let max = MAX_PUSH_LATENCY.as_secs_f64() * 1e3;
        self.push <= max
            && self.kib_per_pod <= MAX_KIB_PER_POD
            && self.sent_again == 0
            && memory_within_bounds(self.pods, self.kib_per_client, self.peak_mib)
    }
}

pub(super) fn memory_within_bounds(pods: usize, kib_per_client: f64, peak_mib: f64) -> bool {
    let max_peak = MAX_PEAK_MIB * (pods as f64 / PEAK_PODS).max(1.0);
    kib_per_client <= MAX_KIB_PER_CLIENT && peak_mib <= max_peak
}

/// The growth of resident memory since the first client was synced, for each further client. With few clients it is mostly
/// the allocator's slack.
pub(super) fn kib_per_client(plane: &ControlPlane, first_kib: u64, clients: usize) -> Result<f64> {
    let growth = plane.memory_kib("VmRSS")?.saturating_sub(first_kib);
    Ok(growth as f64 / (clients - 1).max(1) as f64)
}

/// Runs the benchmark and prints the results. Returns whether all bounds are met.
pub(super) fn run(args: &ControlPlaneArgs, environment: &Environment) -> Result<bool> {
    ensure!(
        args.runs > 0 && args.clients > 0,
        "--runs and --clients must be greater than 0"
    );
    if args.api_server {
        return api_server::run(args, environment);
    }
    let bin_dir = resolve_bin_dir(args, environment)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    let mut rows = Vec::new();
    for pods in &args.pods {
        let mut runs = Vec::new();
        for number in 1..=args.runs {
            if !args.json {
                eprintln!("{pods} pods, run {number} of {}", args.runs);
            }
            runs.push(runtime.block_on(measure(&bin_dir, *pods, args.clients))?);
        }
        rows.push(medians(&runs));
    }
    if args.json {
        println!("{}", serde_json::to_string_pretty(&rows)?);
    } else {
        print_table(&rows, args.clients);
    }
    Ok(rows.iter().all(Row::within_bounds))
}

pub(super) fn resolve_bin_dir(
    args: &ControlPlaneArgs,
    environment: &Environment,
) -> Result<PathBuf> {
    match &args.bin_dir {
        Some(dir) => Ok(dir.clone()),
        None => binaries::build(environment, &std::env::current_exe()?),
    }
}

async fn measure(bin_dir: &std::path::Path, pods: usize, clients: usize) -> Result<Row> {
    let files = ClusterFiles::write(size(pods), Layout::FilePerPod)?;
    let started = Instant::now();
    let plane =
        ControlPlane::start(bin_dir, files.root(), Source::Directory(&files.manifests())).await?;
    let ready = started.elapsed();
    let connector = ClientFactory::new(&plane)?;
    let (first, versions) = XdsClient::open(&connector, 0, &ResourceVersions::default())
        .await?
        .initial_sync()
        .await?;
    let first_state = started.elapsed();
    ensure!(
        versions.len() >= pods,
        "only {} of {pods} pods arrived",
        versions.len()
    );
    let first_kib = plane.memory_kib("VmRSS")?;
    let kib_per_pod = first_kib as f64 / pods as f64;

    let tokens = (0..clients).map(|node| plane.token_for_node(node));
    let pod_clients = PodClients::new(&plane, &tokens.collect::<Result<Vec<_>>>()?)?;
    let start = Instant::now();
    let (mut connected, _) = pod_clients.sync(1, ResourceVersions::default()).await?;
    connected.push(first);
    let all_clients = start.elapsed();
    let kib_per_client = kib_per_client(&plane, first_kib, clients)?;

    let mut pushes = Vec::new();
    for version in 1..=CHANGES {
        let (push, updated) = measure_push(&files, version, connected).await?;
        pushes.push(push);
        connected = updated;
    }

    // Reconnect with the current resource versions, which include the changes above.
    let versions = current_versions(&connector).await?;
    drop(connected);
    let start = Instant::now();
    let (_, sent_again) = pod_clients.sync(0, versions).await?;
    let reconnect = start.elapsed();
    let peak_mib = plane.memory_kib("VmHWM")? as f64 / 1024.0;
    plane.stop().await?;

    let push_one_file = measure_push_one_file(bin_dir, pods).await?;
    let milliseconds = |time: Duration| time.as_secs_f64() * 1e3;
    Ok(Row {
        pods,
        ready: milliseconds(ready),
        first_state: milliseconds(first_state),
        kib_per_pod,
        all_clients: milliseconds(all_clients),
        peak_mib,
        kib_per_client,
        push: milliseconds(median(&mut pushes)),
        push_one_file: milliseconds(push_one_file),
        reconnect: milliseconds(reconnect),
        sent_again,
    })
}

/// Changes a pod. Returns the time until the last client receives the push.
async fn measure_push(
    files: &ClusterFiles,
    version: usize,
    clients: Vec<XdsClient>,
) -> Result<(Duration, Vec<XdsClient>)> {
    let prepared = files.stage_change(version)?;
    let mut waiting = JoinSet::new();
    for client in clients {
        waiting.spawn(client.next_push());
    }
    // Let all clients start waiting before the file changes.
    tokio::time::sleep(Duration::from_millis(50)).await;
    let start = Instant::now();
    prepared.commit()?;
    let mut updated = Vec::new();
    while let Some(push) = waiting.join_next().await {
        let (client, resources) = push??;
        ensure!(
            resources == 1,
            "one pod changed, and {resources} resources were sent"
        );
        updated.push(client);
    }
    Ok((start.elapsed(), updated))
}

async fn measure_push_one_file(bin_dir: &std::path::Path, pods: usize) -> Result<Duration> {
    let files = ClusterFiles::write(size(pods), Layout::OneFile)?;
    let plane =
        ControlPlane::start(bin_dir, files.root(), Source::Directory(&files.manifests())).await?;
    let connector = ClientFactory::new(&plane)?;
    let (client, _) = XdsClient::open(&connector, 0, &ResourceVersions::default())
        .await?
        .initial_sync()
        .await?;
    let (mut pushes, mut clients) = (Vec::new(), vec![client]);
    for version in 1..=CHANGES {
        let (push, updated) = measure_push(&files, version, clients).await?;
        pushes.push(push);
        clients = updated;
    }
    drop(clients);
    plane.stop().await?;
    Ok(median(&mut pushes))
}

/// Returns the resource versions of a fully synced client.
async fn current_versions(connector: &ClientFactory) -> Result<ResourceVersions> {
    let client = XdsClient::open(connector, 0, &ResourceVersions::default()).await?;
    Ok(client.initial_sync().await?.1)
}

fn size(pods: usize) -> ClusterSize {
    ClusterSize { pods, services: 10 }
}

/// One client for each node proxy's pod, because the control plane limits the streams of a pod.
pub(super) struct PodClients(Vec<ClientFactory>);

impl PodClients {
    pub(super) fn new(plane: &ControlPlane, tokens: &[String]) -> Result<Self> {
        let factory = |token: &String| ClientFactory::with_token(plane, token);
        Ok(Self(tokens.iter().map(factory).collect::<Result<_>>()?))
    }

    /// Connects all clients but the first `skip` at once, each with `versions`. Returns them when they are synced,
    /// with the total number of resources that they were sent.
    pub(super) async fn sync(
        &self,
        skip: usize,
        versions: ResourceVersions,
    ) -> Result<(Vec<XdsClient>, usize)> {
        let versions = Arc::new(versions);
        let mut running = JoinSet::new();
        for (number, factory) in self.0.iter().cloned().enumerate().skip(skip) {
            let versions = Arc::clone(&versions);
            running.spawn(async move {
                let client = XdsClient::open(&factory, number, &versions).await?;
                client.next_push().await
            });
        }
        let (mut clients, mut sent) = (Vec::new(), 0);
        while let Some(result) = running.join_next().await {
            let (client, resources) = result.context("a client panicked")??;
            clients.push(client);
            sent += resources;
        }
        Ok((clients, sent))
    }
}

pub(super) fn median<T: Copy + PartialOrd>(values: &mut [T]) -> T {
    values.sort_by(|a, b| a.partial_cmp(b).unwrap_or(std::cmp::Ordering::Equal));
    values[values.len() / 2]
}

fn medians(runs: &[Row]) -> Row {
    let median_of =
        |value: fn(&Row) -> f64| median(&mut runs.iter().map(value).collect::<Vec<_>>());
    Row {
        pods: runs[0].pods,
        ready: median_of(|row| row.ready),
        first_state: median_of(|row| row.first_state),
        kib_per_pod: median_of(|row| row.kib_per_pod),
        all_clients: median_of(|row| row.all_clients),
        peak_mib: median_of(|row| row.peak_mib),
        kib_per_client: median_of(|row| row.kib_per_client),
        push: median_of(|row| row.push),
        push_one_file: median_of(|row| row.push_one_file),
        reconnect: median_of(|row| row.reconnect),
        // A resend in any run is a failure.
        sent_again: runs
            .iter()
            .map(|row| row.sent_again)
            .max()
            .unwrap_or_default(),
    }
}

fn print_table(rows: &[Row], clients: usize) {
    println!(
        "| pods | cluster read (ms) | first client synced (ms) | KiB/pod | {clients} clients synced (ms) | KiB/client | peak (MiB) | change to last of {clients} (ms) | same, one file (ms) | {clients} reconnect (ms) | resent | within bounds |"
    );
    println!("|---|---|---|---|---|---|---|---|---|---|---|---|");
    for row in rows {
        println!(
            "| {} | {:.0} | {:.0} | {:.1} | {:.0} | {:.0} | {:.0} | {:.0} | {:.0} | {:.0} | {} | {} |",
            row.pods,
            row.ready,
            row.first_state,
            row.kib_per_pod,
            row.all_clients,
            row.kib_per_client,
            row.peak_mib,
            row.push,
            row.push_one_file,
            row.reconnect,
            row.sent_again,
            if row.within_bounds() { "yes" } else { "no" },
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(push: f64, kib_per_pod: f64, sent_again: usize) -> Row {
        Row {
            pods: 1,
            ready: 0.0,
            first_state: 0.0,
            kib_per_pod,
            all_clients: 0.0,
            peak_mib: 0.0,
            kib_per_client: 0.0,
            push,
            push_one_file: 0.0,
            reconnect: 0.0,
            sent_again,
        }
    }

    #[test]
    fn median_hides_outliers_but_not_resends() {
        let runs = [row(30.0, 8.0, 0), row(900.0, 8.0, 3), row(40.0, 8.0, 0)];
        let median = medians(&runs);
        assert_eq!((median.push, median.sent_again), (40.0, 3));
        assert!(!median.within_bounds());
    }

    #[test]
    fn bounds_are_checked_one_by_one() {
        assert!(row(100.0, 10.0, 0).within_bounds());
        assert!(!row(100.1, 10.0, 0).within_bounds());
        assert!(!row(100.0, 10.1, 0).within_bounds());
        assert!(memory_within_bounds(100_000, 100.0, 800.0));
        assert!(!memory_within_bounds(50_000, 100.1, 400.0));
        assert!(!memory_within_bounds(50_000, 100.0, 400.1));
    }
}
