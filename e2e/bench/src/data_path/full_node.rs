// SPDX-License-Identifier: Apache-2.0
//! Compares a full node with one that has a tenth of its pods: a CNI ADD, idle CPU time, and recovery after a ztunnel crash.
//! Also measures what one pod's new connections do to the round trips of another.
//!
//! The labs use Culvert's pod network. Its agent and the mesh enforce a NetworkPolicy that selects every pod.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use capture::Netns;
use clap::Args;
use e2e::handle::{HANG_TIMEOUT, Lab, StartOptions, eventually, proxy_of};
use e2e::host::binaries::{BINARIES, IPAM_BINARIES};
use e2e::host::environment::Environment;
use e2e::lab::ipam::IpamOptions;
use e2e::topology::{IpamMode, Layout, Node};

use super::RoundsArgs;
use super::fixture::{ToolProcess, name_of};
use super::load::{ECHO_PORT, LoadResult};
use super::results::median;

const IDENTITIES: usize = 100;

/// Pods that are created together while a node is filled.
const BATCH: usize = 25;

/// The pods that wait for a new ztunnel at the same time.
const PROBERS: usize = 8;

/// The first pods are created one at a time, so that ztunnel's two workers take them in turn. The first one opens connections.
const ON_OTHER_WORKER: usize = 1;
const ON_SAME_WORKER: usize = 2;

const DAEMONS: [&str; 3] = ["istio-cni-node-a", "ztunnel-a", "ipam-agent-a"];

const NAMESPACES: &str = "apiVersion: v1
kind: Namespace
metadata: {name: full, labels: {istio.io/dataplane-mode: ambient}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: own-namespace, namespace: full}
spec: {podSelector: {}, ingress: [{from: [{podSelector: {}}]}], egress: [{to: [{podSelector: {}}]}]}
---
apiVersion: v1
kind: Namespace
metadata: {name: direct}
";

/// Arguments of `e2e bench full-node`.
#[derive(Debug, Clone, Args)]
pub(crate) struct FullNodeArgs {
    #[command(flatten)]
    rounds: RoundsArgs,
    /// Mesh pods on the full node
    #[arg(long, default_value_t = 250, value_parser = clap::value_parser!(u16).range(30..))]
    pods: u16,
    /// Seconds over which idle CPU time is measured
    #[arg(long, default_value_t = 60)]
    idle_seconds: u64,
    /// Also measure this binary as the ztunnel of a full node
    #[arg(long, value_name = "PROGRAM")]
    ztunnel: Option<PathBuf>,
}

/// A lab whose first node has `pods` mesh pods. The servers are on the second.
struct FilledNode {
    title: String,
    pods: usize,
    servers: Vec<ToolProcess>,
    lab: Lab,
    _bin_dir: tempfile::TempDir,
}

fn pod(namespace: &str, name: &str, account: usize, node: Node) -> String {
    format!(
        "{{apiVersion: v1, kind: ServiceAccount, metadata: {{name: account-{account}, namespace: {namespace}}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: {namespace}}}
spec: {{nodeName: {node}, serviceAccountName: account-{account}, terminationGracePeriodSeconds: 1, containers: [{{name: app, image: culvert/app}}]}}
---
"
    )
}

impl FilledNode {
    fn start(
        environment: &Environment,
        bin_dir: &Path,
        pods: usize,
        other: Option<&Path>,
    ) -> Result<Self> {
        let links = tempfile::tempdir()?;
        for binary in BINARIES.iter().chain(&IPAM_BINARIES) {
            let target = other
                .filter(|_| *binary == "ztunnel")
                .map_or_else(|| bin_dir.join(binary), Path::to_owned);
            std::os::unix::fs::symlink(target, links.path().join(binary))?;
        }
        let manifests = tempfile::tempdir()?;
        std::fs::write(manifests.path().join("bench.yaml"), NAMESPACES)?;
        let proxy = other.map_or("culvert".to_owned(), name_of);
        let start = StartOptions {
            name: format!(
                "bench-{pods}-{}-{}",
                u8::from(other.is_some()),
                std::process::id()
            ),
            executable: std::env::current_exe()?,
            bin_dir: links.path().to_owned(),
            manifests: Some(manifests.path().to_owned()),
            layout: Layout::OneCluster,
            keep: false,
            disks: Default::default(),
            api_server: true,
        };
        let ipam = IpamOptions {
            mode: Some(IpamMode::MultiPool),
            ..IpamOptions::default()
        };
        let lab = Lab::start_with_ipam(environment, &start, &ipam)?;

        let mut node = Self {
            title: format!("{proxy}, {pods} pods"),
            pods,
            servers: Vec::new(),
            lab,
            _bin_dir: links,
        };
        node.fill()?;
        Ok(node)
    }

    fn fill(&mut self) -> Result<()> {
        eprintln!("  {}: creating the pods", self.title);
        for (namespace, count) in [("full", self.pods), ("direct", 2)] {
            for server in ["echo", "flooded"] {
                let name = format!("{namespace}/{server}");
                self.lab.apply(&pod(namespace, server, 0, Node::B))?;
                self.lab.wait_ready(&name)?;
                self.servers
                    .push(ToolProcess::start(self.lab.exec_command(&name, &["bench-serve"]))?.0);
            }
            let numbers = Vec::from_iter(0..count);
            let (first, rest) = numbers.split_at(count.min(ON_SAME_WORKER + 1));
            for batch in first.chunks(1).chain(rest.chunks(BATCH)) {
                let pods = batch
                    .iter()
                    .map(|n| pod(namespace, &format!("pod-{n}"), n % IDENTITIES, Node::A));
                self.lab.apply(&String::from_iter(pods))?;
                batch.iter().try_for_each(|n| {
                    self.lab
                        .wait_ready(&format!("{namespace}/pod-{n}"))
                        .map(drop)
                })?;
            }
        }
        self.connect_from(&self.namespaces()?)
    }

    fn namespaces(&self) -> Result<Vec<Netns>> {
        let pid = self.lab.state().read_record()?.pid;
        let open = |n| {
            let path = self.lab.pod(&format!("full/pod-{n}"))?.netns;
            Ok(Netns::open(format!("/proc/{pid}/root{}", path.display()))?)
        };
        (0..self.pods).map(open).collect()
    }

    /// Returns when the server has answered each of these pods.
    #[expect(
        clippy::disallowed_methods,
        reason = "no runtime runs on these threads"
    )]
    fn connect_from(&self, pods: &[Netns]) -> Result<()> {
        let server = self.lab.v4("full/echo", ECHO_PORT)?;
        let deadline = Instant::now() + HANG_TIMEOUT;
        let connect = |pod: &Netns| loop {
            match pod.enter(|| echo(server))? {
                Err(_) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(5)),
                result => return result,
            }
        };
        std::thread::scope(|scope| {
            let shares = pods.chunks(pods.len().div_ceil(PROBERS));
            let probers = Vec::from_iter(
                shares.map(|share| scope.spawn(|| share.iter().try_for_each(connect))),
            );
            probers.into_iter().try_for_each(|prober| {
                Ok(prober.join().ok().context("a prober has panicked")??)
            })
        })
    }

    /// Milliseconds that both CNI plugins take for one more pod.
    fn add(&self) -> Result<f64> {
        self.lab.apply(&pod("full", "new", 0, Node::A))?;
        self.lab.wait_ready("full/new")?;
        let log = std::fs::read_to_string(self.lab.state().cni_log())?;
        let seconds = log
            .lines()
            .rev()
            .find_map(|line| line.strip_prefix("ADD full/new "));
        let seconds: f64 = seconds.context("the lab has logged no ADD")?.parse()?;
        self.lab.delete("pod", "full/new")?;
        self.lab.wait_gone("full/new")?;
        Ok(seconds * 1e3)
    }

    /// Milliseconds from the start of a new ztunnel until every pod has had an answer.
    fn recover(&self) -> Result<f64> {
        let (ztunnel, pods) = (proxy_of(Node::A), self.namespaces()?);
        self.lab.kill(ztunnel)?;
        self.connect_from(&pods)?;
        let recovered_at = Instant::now();
        let process = eventually("the new ztunnel is known", HANG_TIMEOUT, || {
            self.lab.process(ztunnel)
        })?;
        Ok(process
            .age()?
            .saturating_sub(recovered_at.elapsed())
            .as_secs_f64()
            * 1e3)
    }

    fn cpu_seconds(&self) -> Result<Vec<f64>> {
        DAEMONS
            .iter()
            .map(|daemon| self.lab.process(daemon)?.cpu_seconds())
            .collect()
    }

    /// The p99 of one pod's round trips in milliseconds, alone and while another pod opens connections as fast as it can.
    fn round_trips(&self, namespace: &str, client: usize, seconds: f64) -> Result<[f64; 2]> {
        let run =
            |client: usize, server: &str, load: &[&str], seconds: f64| -> Result<LoadResult> {
                let target = self
                    .lab
                    .v4(&format!("{namespace}/{server}"), ECHO_PORT)?
                    .to_string();
                let seconds = format!("--seconds={seconds}");
                let arguments = [&["bench-load"], load, &[&target, &seconds]].concat();
                self.lab
                    .exec_json(&format!("{namespace}/pod-{client}"), &arguments)
            };
        let p99 = || {
            anyhow::Ok(
                run(client, "echo", &["ping"], seconds)?
                    .p99_us
                    .context("no round trip")?
                    / 1e3,
            )
        };

        let alone = p99()?;
        std::thread::scope(|scope| {
            let flood = scope.spawn(|| {
                run(
                    0,
                    "flooded",
                    &["connect", "--connections=16"],
                    seconds + 0.5,
                )
            });
            let beside = p99()?;
            ensure!(
                flood.join().ok().context("the load has panicked")??.units > 0,
                "no connection was opened"
            );
            Ok([alone, beside])
        })
    }
}

fn echo(server: SocketAddr) -> std::io::Result<()> {
    let timeout = Duration::from_secs(5);
    let mut socket = TcpStream::connect_timeout(&server, timeout)?;
    socket.set_read_timeout(Some(timeout))?;
    socket.write_all(b"x")?;
    socket.read_exact(&mut [0])
}

/// Prints a table. Fails only if a pod or a connection does.
pub(crate) fn run(args: &FullNodeArgs, environment: &Environment) -> Result<bool> {
    let bin_dir = args.rounds.bin_dir_with(&IPAM_BINARIES, environment)?;
    let other = args
        .ztunnel
        .as_deref()
        .map(std::fs::canonicalize)
        .transpose()
        .context("--ztunnel")?;
    let pods = usize::from(args.pods);
    let start = |pods, other| FilledNode::start(environment, &bin_dir, pods, other);
    let mut nodes = vec![start(pods / 10, None)?, start(pods, None)?];
    nodes.extend(
        other
            .as_deref()
            .map(|other| start(pods, Some(other)))
            .transpose()?,
    );

    let titles = Vec::from_iter(nodes.iter().map(|node| node.title.as_str()));
    println!(
        "| | {} |\n|---|{}",
        titles.join(" | "),
        "---|".repeat(nodes.len())
    );
    // The medians, each with its ratio to the column before it.
    let compare = |title: &str, measure: &dyn Fn(&FilledNode) -> Result<f64>| {
        let rounds = (0..args.rounds.rounds).map(|_| nodes.iter().map(measure).collect());
        let rounds = rounds.collect::<Result<Vec<Vec<f64>>>>()?;
        let of = |value: &dyn Fn(&[f64]) -> f64| {
            median(rounds.iter().map(|round| value(round))).unwrap_or_default()
        };
        let cells = (0..nodes.len()).map(|n| match n {
            0 => format!("{:.1}", of(&|round| round[0])),
            _ => format!(
                "{:.1} ({:.2})",
                of(&|round| round[n]),
                of(&|round| round[n] / round[n - 1])
            ),
        });
        println!("| {title} | {} |", Vec::from_iter(cells).join(" | "));
        anyhow::Ok(())
    };

    compare("CNI ADD, ms", &FilledNode::add)?;

    let cpu = || {
        nodes
            .iter()
            .map(FilledNode::cpu_seconds)
            .collect::<Result<Vec<_>>>()
    };
    let (before, started) = (cpu()?, Instant::now());
    #[expect(clippy::disallowed_methods, reason = "no runtime runs on this thread")]
    std::thread::sleep(Duration::from_secs(args.idle_seconds));
    let (after, elapsed) = (cpu()?, started.elapsed().as_secs_f64());
    for (index, daemon) in DAEMONS.iter().enumerate() {
        let cells = before.iter().zip(&after).map(|(before, after)| {
            format!("{:.2}", (after[index] - before[index]) / elapsed * 100.0)
        });
        println!(
            "| idle `{daemon}`, % of a core | {} |",
            Vec::from_iter(cells).join(" | ")
        );
    }

    for (namespace, client, title) in [
        ("full", ON_SAME_WORKER, "on the same worker"),
        ("full", ON_OTHER_WORKER, "on the other worker"),
        ("direct", 1, "outside the mesh"),
    ] {
        compare(
            &format!("p99 beside new connections ÷ alone, {title}"),
            &|node| {
                let [alone, beside] = node.round_trips(namespace, client, args.rounds.seconds)?;
                eprintln!(
                    "  {}, {title}: p99 {alone:.2} ms alone, {beside:.2} ms beside",
                    node.title
                );
                Ok(beside / alone)
            },
        )?;
    }
    compare("recovery after a ztunnel crash, ms", &FilledNode::recover)?;
    Ok(true)
}
