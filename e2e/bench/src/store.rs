// SPDX-License-Identifier: Apache-2.0
//! Black-box benchmark of ztunnel's startup time and memory in a large mesh. Runs the real binary without a node agent
//! or pods, so that it only loads the mesh state.
//!
//! ```text
//!  empty mesh ────────────────────────┐
//!  the mesh as a local file ──────────┼─► ztunnel starts ─► synced ─► one pod changes ─► steady state
//!  the mesh from the control plane ───┘
//! ```

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use serde::Serialize;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use super::control_plane::median;
use super::files::{ClusterFiles, ClusterSize, Layout};
use e2e::control_plane::{self, ControlPlane, memory_kib};
use e2e::host::binaries;
use e2e::host::environment::Environment;
use e2e::host::loopback::{free_port, get};

/// Bounds that apply when the state comes from the control plane.
const MAX_SYNC_TIME: Duration = Duration::from_millis(300);
const MAX_MIB: f64 = 35.0;
/// ztunnel's readiness address, which is not configurable.
const READINESS_ADDR: &str = "127.0.0.1:15021";
/// The readiness task that is pending until the initial sync.
const SYNC_TASK: &str = "state manager";
const SYNC_TIMEOUT: Duration = Duration::from_secs(300);
/// Time for startup buffers to be freed.
const SETTLE_DELAY: Duration = Duration::from_secs(1);
const PODS_PER_NAMESPACE: usize = 500;

/// Arguments of `e2e bench store`.
#[derive(Debug, Clone, Args)]
pub(crate) struct StoreArgs {
    /// Workloads in the mesh
    #[arg(long, default_value_t = 50_000)]
    workloads: usize,
    /// Services in the mesh
    #[arg(long, default_value_t = 5_000)]
    services: usize,
    /// Number of runs; the median is reported
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Use the binaries in this directory instead of building them
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
}

/// Results for one configuration source.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(super) struct Row {
    pub from: &'static str,
    /// Milliseconds from process start to the initial sync.
    pub ready: f64,
    /// User and system CPU time until then, in milliseconds.
    pub cpu: f64,
    /// Resident memory in the steady state, its anonymous part, and the peak.
    pub mib: f64,
    pub own_mib: f64,
    pub peak_mib: f64,
}

const EMPTY: &str = "nothing";
const FILE: &str = "local file";
const CONTROL_PLANE: &str = "control plane";

impl Row {
    fn within_bounds(&self) -> bool {
        self.from != CONTROL_PLANE
            || (self.ready <= MAX_SYNC_TIME.as_secs_f64() * 1e3 && self.mib <= MAX_MIB)
    }
}

/// Runs the benchmark and prints the results. Returns whether all bounds are met.
pub(super) fn run(args: &StoreArgs, environment: &Environment) -> Result<bool> {
    ensure!(
        args.runs > 0 && args.workloads > 0,
        "--runs and --workloads must be greater than 0"
    );
    let bin_dir = match &args.bin_dir {
        Some(dir) => dir.clone(),
        None => binaries::build(environment, &std::env::current_exe()?)?,
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    let rows = runtime.block_on(measure(&bin_dir, args))?;
    if args.json {
        println!("{}", serde_json::to_string_pretty(&rows)?);
    } else {
        print_table(&rows);
    }
    Ok(rows.iter().all(Row::within_bounds))
}

async fn measure(bin_dir: &Path, args: &StoreArgs) -> Result<Vec<Row>> {
    let namespaces = args.workloads.div_ceil(PODS_PER_NAMESPACE);
    let size = ClusterSize {
        pods: args.workloads,
        services: args.services.div_ceil(namespaces).max(1),
    };
    let files = ClusterFiles::write(size, Layout::FilePerPod)?;
    let plane = ControlPlane::start(
        bin_dir,
        files.root(),
        control_plane::Source::Directory(&files.manifests()),
    )
    .await?;
    let dir = tempfile::tempdir().context("cannot create a directory for ztunnel")?;
    let write_file = |name: &str, text: &str| -> Result<PathBuf> {
        let path = dir.path().join(name);
        std::fs::write(&path, text)?;
        Ok(path)
    };
    write_file("token", plane.token())?;
    let empty = write_file("empty.yaml", "{}\n")?;
    let mesh = write_file("mesh.yaml", &local_file(size))?;
    let sources = [
        (EMPTY, Source::File(empty)),
        (FILE, Source::File(mesh)),
        (CONTROL_PLANE, Source::ControlPlane),
    ];
    let mut rows = Vec::new();
    let mut version = 0;
    for (name, from) in &sources {
        let mut runs = Vec::new();
        for number in 1..=args.runs {
            if !args.json {
                eprintln!("{name}, run {number} of {}", args.runs);
            }
            version += 1;
            runs.push(measure_once(bin_dir, &plane, &files, version, &dir, name, from).await?);
        }
        rows.push(medians(&runs));
    }
    plane.stop().await?;
    Ok(rows)
}

/// Where ztunnel gets the mesh state.
enum Source {
    File(PathBuf),
    ControlPlane,
}

async fn measure_once(
    bin_dir: &Path,
    plane: &ControlPlane,
    files: &ClusterFiles,
    version: usize,
    dir: &TempDir,
    name: &'static str,
    from: &Source,
) -> Result<Row> {
    let readiness: SocketAddr = READINESS_ADDR.parse()?;
    ensure!(
        get(readiness, "/healthz/ready").await.is_err(),
        "another process is listening on {READINESS_ADDR}"
    );
    let url = format!("https://{}", plane.address());
    let (admin, stats) = (free_port()?.port(), free_port()?.port());
    let log = std::fs::File::create(dir.path().join("log"))?;
    let mut command = Command::new(bin_dir.join("ztunnel"));
    command
        .env_clear()
        .env("NODE_NAME", "node-0")
        .env("POD_NAME", "ztunnel-0")
        .env("POD_NAMESPACE", "istio-system")
        .env("CA_ADDRESS", &url)
        .env("CA_ROOT_CA", plane.roots())
        .env("XDS_ROOT_CA", plane.roots())
        .env("AUTH_TOKEN", dir.path().join("token"))
        .env("INPOD_UDS", dir.path().join("nobody.sock"))
        .env(
            "PROXY_CONFIG",
            format!("{{proxyAdminPort: {admin}, statsPort: {stats}}}"),
        )
        .stdin(Stdio::null())
        .stderr(log.try_clone()?)
        .stdout(log)
        .kill_on_drop(true);
    match from {
        Source::File(path) => command.env("XDS_ADDRESS", "").env("LOCAL_XDS_PATH", path),
        Source::ControlPlane => command.env("XDS_ADDRESS", &url),
    };
    let started = Instant::now();
    let mut process = command
        .spawn()
        .with_context(|| format!("cannot run ztunnel from {}", bin_dir.display()))?;
    loop {
        // Without a node agent ztunnel never becomes fully ready, so check only the state task.
        if let Ok(response) = get(readiness, "/healthz/ready").await
            && response.starts_with("HTTP/1.1 ")
            && !response.contains(SYNC_TASK)
        {
            break;
        }
        if let Some(status) = process.try_wait()? {
            let log = std::fs::read_to_string(dir.path().join("log")).unwrap_or_default();
            bail!("ztunnel exited ({status}): {log}");
        }
        ensure!(
            started.elapsed() < SYNC_TIMEOUT,
            "ztunnel has not synced after {SYNC_TIMEOUT:?}"
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    let ready = started.elapsed();
    let cpu = cpu_time(&process)?;
    // A real mesh changes constantly.
    files.stage_change(version)?.commit()?;
    tokio::time::sleep(SETTLE_DELAY).await;
    let mib = |field| memory_kib(&process, field).map(|kib| kib as f64 / 1024.0);
    let row = Row {
        from: name,
        ready: ready.as_secs_f64() * 1e3,
        cpu: cpu.as_secs_f64() * 1e3,
        mib: mib("VmRSS")?,
        own_mib: mib("RssAnon")?,
        peak_mib: mib("VmHWM")?,
    };
    process.kill().await.context("cannot kill ztunnel")?;
    Ok(row)
}

/// User and system time of a process so far (proc_pid_stat(5), fields 14 and 15).
fn cpu_time(process: &Child) -> Result<Duration> {
    let id = process.id().context("ztunnel has exited")?;
    let stat = std::fs::read_to_string(format!("/proc/{id}/stat"))?;
    let after_name = stat.rsplit(')').next().unwrap_or_default();
    let ticks: u64 = after_name
        .split_whitespace()
        .skip(11)
        .take(2)
        .map(|ticks| ticks.parse::<u64>().unwrap_or_default())
        .sum();
    Ok(Duration::from_millis(ticks * 10))
}

/// The cluster of [`ClusterFiles`] as a local file.
fn local_file(ClusterSize { pods, services }: ClusterSize) -> String {
    let mut text = String::from("services:\n");
    for namespace in 0..pods.div_ceil(PODS_PER_NAMESPACE) {
        for service in 0..services {
            let number = namespace * services + service;
            let (high, low) = (number / 256 % 256, number % 256);
            let _ = writeln!(
                text,
                "- {{name: s{service}, namespace: ns-{namespace}, hostname: s{service}.ns-{namespace}.svc.cluster.local, vips: [/172.20.{high}.{low}], ports: {{80: 8080}}}}"
            );
        }
    }
    text.push_str("workloads:\n");
    for index in 0..pods {
        let (namespace, app, node) = (index / PODS_PER_NAMESPACE, index % services, index / 100);
        let [_, a, b, c] = u32::try_from(index).unwrap_or_default().to_be_bytes();
        let zone = node % 3;
        let _ = write!(
            text,
            "- uid: Kubernetes//Pod/ns-{namespace}/a{app}-7d8f9c6b5-{index}
  name: a{app}-7d8f9c6b5-{index}
  namespace: ns-{namespace}
  serviceAccount: a{app}
  workloadIps: [10.{a}.{b}.{c}]
  protocol: HBONE
  node: node-{node}
  workloadName: a{app}
  workloadType: pod
  canonicalName: a{app}
  canonicalRevision: v0
  locality: {{region: r, zone: z{zone}, subzone: ''}}
  services: {{ns-{namespace}/s{app}.ns-{namespace}.svc.cluster.local: {{80: 8080}}}}
"
        );
    }
    text
}

fn medians(runs: &[Row]) -> Row {
    let median_of =
        |value: fn(&Row) -> f64| median(&mut runs.iter().map(value).collect::<Vec<_>>());
    Row {
        from: runs[0].from,
        ready: median_of(|row| row.ready),
        cpu: median_of(|row| row.cpu),
        mib: median_of(|row| row.mib),
        own_mib: median_of(|row| row.own_mib),
        peak_mib: median_of(|row| row.peak_mib),
    }
}

fn print_table(rows: &[Row]) {
    println!(
        "| mesh from | synced (ms) | CPU (ms) | resident (MiB) | anonymous (MiB) | peak (MiB) | within bounds |"
    );
    println!("|---|---|---|---|---|---|---|");
    for row in rows {
        println!(
            "| {} | {:.0} | {:.0} | {:.1} | {:.1} | {:.1} | {} |",
            row.from,
            row.ready,
            row.cpu,
            row.mib,
            row.own_mib,
            row.peak_mib,
            if row.within_bounds() { "yes" } else { "no" },
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(from: &'static str, ready: f64, mib: f64) -> Row {
        Row {
            from,
            ready,
            cpu: 0.0,
            mib,
            own_mib: 0.0,
            peak_mib: 0.0,
        }
    }

    #[test]
    fn bounds_apply_only_to_control_plane_source() {
        assert!(row(CONTROL_PLANE, 300.0, 35.0).within_bounds());
        assert!(!row(CONTROL_PLANE, 300.1, 35.0).within_bounds());
        assert!(!row(CONTROL_PLANE, 300.0, 35.1).within_bounds());
        assert!(row(FILE, 5000.0, 90.0).within_bounds());
    }

    #[test]
    fn generated_local_file_is_valid() {
        let size = ClusterSize {
            pods: 1001,
            services: 3,
        };
        let mesh = mesh::LocalConfig::parse(&local_file(size)).expect("a local file");
        assert_eq!((mesh.workloads.len(), mesh.services.len()), (1001, 9));
        assert!(mesh.workloads.iter().all(|pod| pod.services.len() == 1));
    }
}
