// SPDX-License-Identifier: Apache-2.0
//! Measures what connections pay for sharing a tunnel, on links with delay, loss or a rate limit for each flow.
//!
//! A stream cannot change tunnels. So each case runs first with new proxies, and then again with what they have learned.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::{Args, ValueEnum};
use e2e::handle::waypoints::Waypoint;
use e2e::handle::{HANG_TIMEOUT, ImpairedLink, Lab, StartOptions, eventually, proxy_of};
use e2e::host::environment::Environment;
use e2e::network::link::LinkConfig;
use e2e::topology::{Cluster, Layout, Node};

use super::RoundsArgs;
use super::fixture::{Fixture, NodeProxy, ToolProcess, Variant, name_of};
use super::load::transfers::TransfersResult;
use super::load::{BULK_PORT, ECHO_PORT};
use super::results::median;

const ALWAYS: Variant = Variant {
    name: "always-spread",
    about: "Culvert with POOL_ALWAYS_SPREAD",
    variable: ("POOL_ALWAYS_SPREAD", "true"),
};

/// Arguments of `e2e bench links`.
#[derive(Debug, Clone, Args)]
pub(crate) struct LinksArgs {
    #[command(flatten)]
    rounds: RoundsArgs,
    /// The links to measure, each as for `e2e link`
    #[arg(long, value_name = "TERMS", num_args = 1.., default_values = [
        "delay=2ms,loss=0.5%", "delay=2ms,loss=0.05%", "delay=20ms,loss=0.05%", "delay=2ms,flow-rate=30mbit",
    ])]
    links: Vec<String>,
    /// The loads to measure
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "up,down,trips"
    )]
    loads: Vec<Load>,
    /// Which hop crosses the link
    #[arg(long, value_enum, default_value = "pods")]
    hop: Hop,
    /// Also measure this binary as the nodes' ztunnel
    #[arg(long, value_name = "PROGRAM")]
    ztunnel: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Load {
    /// Eight uploads
    Up,
    /// Eight downloads
    Down,
    /// Round trips of one byte beside one upload
    Trips,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Hop {
    /// From one ztunnel to the other
    Pods,
    /// From the client's ztunnel to a waypoint on the server's node
    ToWaypoint,
    /// From a waypoint on the client's node to the server's ztunnel
    FromWaypoint,
    /// From the client's ztunnel to the east-west gateway of another network
    EastWest,
}

impl Load {
    fn title(self) -> &'static str {
        match self {
            Self::Up => "8 uploads, Mbit/s",
            Self::Down => "8 downloads, Mbit/s",
            Self::Trips => "p90 round trip beside an upload, ms",
        }
    }

    fn arguments(self) -> &'static [&'static str] {
        match self {
            Self::Up => &["--streams=8"],
            Self::Down => &["--streams=8", "--down"],
            Self::Trips => &["--streams=1", "--trips"],
        }
    }
}

/// A client and a server, and the proxies between them.
struct Path<'l> {
    lab: &'l Lab,
    client: String,
    target: IpAddr,
    /// The proxies that open tunnels.
    proxies: Vec<String>,
    _server: ToolProcess,
}

impl<'l> Path<'l> {
    fn new(lab: &'l Lab, namespace: &str, hop: Hop) -> Result<Self> {
        let server = format!("{namespace}/far");
        let mut path = Self {
            lab,
            client: format!("{namespace}/client"),
            target: lab.v4(&server, BULK_PORT)?.ip(),
            proxies: vec![proxy_of(Node::A).to_owned()],
            _server: ToolProcess::start(lab.exec_command(&server, &["bench-serve"]))?.0,
        };
        match hop {
            Hop::Pods | Hop::EastWest => {}
            Hop::ToWaypoint => path.add_waypoint(Node::B)?,
            Hop::FromWaypoint => path.add_waypoint(Node::A)?,
        }
        Ok(path)
    }

    /// In a lab with two networks, to a pod of the second.
    fn across_networks(lab: &'l Lab) -> Result<Self> {
        let target = [10, 96, 0, 51].into();
        let service = format!(
            "apiVersion: v1
kind: Service
metadata: {{name: far, namespace: shop, labels: {{istio.io/global: 'true'}}}}
spec: {{selector: {{app: vault}}, clusterIP: {target}, ports: [{{name: tcp-bulk, port: {BULK_PORT}}}, {{name: tcp-echo, port: {ECHO_PORT}}}]}}
"
        );
        for cluster in Cluster::ALL {
            lab.in_cluster(cluster).apply(&service)?;
        }
        lab.wait_ready("shop/client")?;
        lab.wait_ready("shop/vault")?;
        Ok(Self {
            lab,
            client: "shop/client".to_owned(),
            target,
            proxies: vec![proxy_of(Node::A).to_owned()],
            _server: ToolProcess::start(lab.exec_command("shop/vault", &["bench-serve"]))?.0,
        })
    }

    fn add_waypoint(&mut self, node: Node) -> Result<()> {
        let waypoint = Waypoint {
            namespace: "culvert",
            name: "waypoint",
            node,
            waypoint_for: "service",
            vip_suffix: 50,
        };
        self.proxies.push(waypoint.deploy(self.lab)?);
        self.target = [10, 96, 0, 51].into();
        self.lab.label("pod", "culvert/far", &["app=far"])?;
        self.lab.apply(&format!(
            "apiVersion: v1
kind: Service
metadata: {{name: far, namespace: culvert, labels: {{istio.io/use-waypoint: waypoint}}}}
spec: {{selector: {{app: far}}, clusterIP: {}, ports: [{{name: tcp-bulk, port: {BULK_PORT}}}, {{name: tcp-echo, port: {ECHO_PORT}}}]}}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {{name: waypoint, namespace: culvert}}
spec: {{rules: [{{from: [{{source: {{principals: [cluster.local/ns/culvert/sa/waypoint]}}}}]}}]}}
",
            self.target
        ))?;
        // As the pods do.
        let reno = ["sysctl", "-qw", "net.ipv4.tcp_congestion_control=reno"];
        self.lab
            .run_ok(&[&["exec", &waypoint.pod(), "--"], &reno[..]].concat())
            .map(drop)
    }

    fn wait_until_it_works(&self) -> Result<()> {
        let target = format!("{}:{ECHO_PORT}", self.target);
        eventually("the server echoes", HANG_TIMEOUT, || {
            let arguments = ["bench-load", "ping", &target, "--seconds=0.01"];
            self.lab
                .exec_json::<super::load::LoadResult>(&self.client, &arguments)
                .map(drop)
        })
    }

    /// Replaces the proxies, so that they know nothing about the link.
    fn restart_proxies(&self) -> Result<()> {
        self.proxies
            .iter()
            .try_for_each(|proxy| self.lab.kill(proxy))?;
        self.wait_until_it_works()
    }

    fn measure(&self, load: Load, seconds: f64) -> Result<f64> {
        let (target, seconds) = (self.target.to_string(), format!("--seconds={seconds}"));
        let arguments = [&["bench-transfers", &target, &seconds], load.arguments()].concat();
        let result: TransfersResult = self.lab.exec_json(&self.client, &arguments)?;
        Ok(match load {
            Load::Up | Load::Down => result.megabits_per_second,
            Load::Trips => result.p90_ms,
        })
    }
}

/// Prints a table. Fails only if a transfer does.
pub(crate) fn run(args: &LinksArgs, environment: &Environment) -> Result<bool> {
    let links = args.links.iter().map(|terms| {
        terms
            .parse::<LinkConfig>()
            .map_err(|error| anyhow!("--links: {error}"))
    });
    let links = links.collect::<Result<Vec<_>>>()?;
    ensure!(
        args.ztunnel.is_none() || args.hop != Hop::EastWest,
        "--ztunnel cannot be combined with --hop east-west"
    );
    let other = args
        .ztunnel
        .as_deref()
        .map(std::fs::canonicalize)
        .transpose()
        .context("--ztunnel")?;
    let bin_dir = args.rounds.bin_dir(environment)?;

    let start = |name, proxy| Fixture::start(environment, name, &bin_dir, proxy);
    let mut fixtures = vec![start("culvert", NodeProxy::Culvert)?];
    let mut columns = Vec::from(["no mesh", "first", "later"].map(str::to_owned));
    // The variant is a setting of the ztunnels in a lab with one cluster.
    let with_setting = matches!(args.hop, Hop::Pods | Hop::ToWaypoint).then_some(fixtures.len());
    if with_setting.is_some() {
        fixtures.push(start(ALWAYS.name, NodeProxy::Variant(&ALWAYS))?);
        columns.push("first, with the setting".to_owned());
    }
    if let Some(binary) = &other {
        fixtures.push(start("other", NodeProxy::Other(binary))?);
        let name = name_of(binary);
        columns.extend([format!("{name}, first"), format!("{name}, later")]);
    }

    let direct = Path::new(&fixtures[0].lab, "direct", Hop::Pods)?;
    let networks = (args.hop == Hop::EastWest).then(|| start_two_networks(environment, &bin_dir));
    let networks = networks.transpose()?;
    let labs = fixtures.iter().map(|fixture| &fixture.lab);
    let meshed = match &networks {
        Some(lab) => vec![Path::across_networks(lab)?],
        None => {
            let paths = labs.clone().map(|lab| Path::new(lab, "culvert", args.hop));
            paths.collect::<Result<_>>()?
        }
    };
    let impaired = labs
        .chain(&networks)
        .map(|lab| ImpairedLink::start(lab, &LinkConfig::default()));
    let mut impaired = impaired.collect::<Result<Vec<_>>>()?;
    meshed.iter().try_for_each(Path::wait_until_it_works)?;

    println!(
        "| link | load | {} |\n|---|---|{}",
        columns.join(" | "),
        "---|".repeat(columns.len())
    );
    for (terms, link) in args.links.iter().zip(&links) {
        impaired.iter_mut().try_for_each(|one| one.change(link))?;
        for &load in &args.loads {
            let rounds = (0..args.rounds.rounds)
                .map(|_| round(&direct, &meshed, with_setting, load, args.rounds.seconds));
            let rounds = rounds.collect::<Result<Vec<_>>>()?;
            let of = |value: &dyn Fn(&[f64]) -> f64| {
                median(rounds.iter().map(|round| value(round))).unwrap_or_default()
            };
            let cells = (1..columns.len()).map(|n| {
                format!(
                    "{:.1} ({:.2})",
                    of(&|round| round[n]),
                    of(&|round| round[n] / round[0])
                )
            });
            println!(
                "| `{terms}` | {} | {:.1} | {} |",
                load.title(),
                of(&|round| round[0]),
                Vec::from_iter(cells).join(" | ")
            );
        }
    }
    Ok(true)
}

fn start_two_networks(environment: &Environment, bin_dir: &std::path::Path) -> Result<Lab> {
    let start = StartOptions {
        name: format!("bench-networks-{}", std::process::id()),
        executable: std::env::current_exe()?,
        bin_dir: bin_dir.to_owned(),
        manifests: None,
        layout: Layout::TwoNetworks,
        keep: false,
        disks: Default::default(),
        api_server: false,
    };
    Lab::start(environment, &start, |line| eprintln!("  networks: {line}"))
}

/// One value for each column. `with_setting` is the index of the path that always spreads.
fn round(
    direct: &Path<'_>,
    meshed: &[Path<'_>],
    with_setting: Option<usize>,
    load: Load,
    seconds: f64,
) -> Result<Vec<f64>> {
    let mut values = vec![direct.measure(load, seconds)?];
    for (index, path) in meshed.iter().enumerate() {
        path.restart_proxies()?;
        values.push(path.measure(load, seconds)?);
        // The setting makes later transfers no different.
        if Some(index) != with_setting {
            values.push(path.measure(load, seconds)?);
        }
    }
    Ok(values)
}
