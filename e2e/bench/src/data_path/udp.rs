// SPDX-License-Identifier: Apache-2.0
//! Compares UDP in tunnels with a pair of plain UDP relays, between two nodes.
//!
//! ```text
//!  direct    client ───────────────────────────► server
//!  relay     client ─► relay ────────► relay ──► server      dialled on loopback; no TLS, policy, metrics or log
//!  culvert   client ─► ztunnel ══════► ztunnel ► server
//! ```

pub(crate) mod programs;

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{Lab, LabProcess, proxy_of};
use e2e::host::environment::Environment;
use e2e::topology::Node;

use self::programs::{DATAGRAM_BYTES, FLOWS};
use super::RoundsArgs;
use super::fixture::{Fixture, NodeProxy, ToolProcess, Variant, pod_manifests};
use super::load::{ECHO_PORT, LoadResult};
use super::results::median;

const WITH_UDP: Variant = Variant {
    name: "udp",
    about: "Culvert with ENABLE_UDP",
    variable: ("ENABLE_UDP", "true"),
};
const RELAY_PORT: u16 = 7600;

/// The outstanding datagrams of each flow.
const WINDOWS: [u64; 2] = [1, 8];

struct Contestant {
    name: &'static str,
    client: &'static str,
    target: SocketAddr,
    proxies: Vec<LabProcess>,
}

struct Sample {
    load: LoadResult,
    /// Each datagram passes both proxies, and so does its echo.
    per_cpu_second: f64,
}

impl Contestant {
    fn measure(&self, lab: &Lab, window: u64, seconds: f64) -> Result<Sample> {
        let cpu = || {
            self.proxies
                .iter()
                .map(LabProcess::cpu_seconds)
                .sum::<Result<f64>>()
        };
        let arguments = [
            self.target.to_string(),
            window.to_string(),
            seconds.to_string(),
        ];
        let [target, window, seconds] = arguments.each_ref().map(String::as_str);

        let before = cpu()?;
        let load: LoadResult =
            lab.exec_json(self.client, &["bench-udp", "load", target, window, seconds])?;
        Ok(Sample {
            load,
            per_cpu_second: 2.0 * load.units as f64 / (cpu()? - before),
        })
    }
}

/// Prints a table. Fails only if a flow does.
pub(crate) fn run(args: &RoundsArgs, environment: &Environment) -> Result<bool> {
    let fixture = Fixture::start(
        environment,
        "udp",
        &args.bin_dir(environment)?,
        NodeProxy::Variant(&WITH_UDP),
    )?;
    let lab = &fixture.lab;
    let mut programs = Vec::new();
    let contestants = start_contestants(lab, &mut programs)?;

    println!(
        "{FLOWS} flows of {DATAGRAM_BYTES}-byte datagrams, echoed; the median of {} rounds\n",
        args.rounds
    );
    println!(
        "| outstanding per flow | path | round trips/s | datagrams per CPU second | CPU time, relay = 1 | added p99 | lost |"
    );
    println!("|---|---|---|---|---|---|---|");
    for window in WINDOWS {
        let rounds =
            args.alternate(|index, seconds| contestants[index].measure(lab, window, seconds))?;
        print_rows(window, &contestants, &rounds);
    }

    let labels = [
        ("request_protocol", "udp"),
        ("connection_security_policy", "mutual_tls"),
    ];
    let tunnelled = lab
        .metrics(Node::B)?
        .sum("istio_tcp_connections_opened_total", &labels);
    ensure!(
        tunnelled >= FLOWS as f64,
        "Culvert's flows were not tunnelled"
    );
    Ok(true)
}

fn start_contestants(lab: &Lab, programs: &mut Vec<ToolProcess>) -> Result<[Contestant; 3]> {
    lab.apply(&pod_manifests(&["relay"]))?;
    lab.label("namespace", "culvert", &["culvert.io/udp=enabled"])?;
    for pod in ["client", "far"] {
        lab.wait_ready(&format!("relay/{pod}"))?;
        lab.wait_for_udp_member(&format!("culvert/{pod}"))?;
    }

    let mut start = |pod: &str, arguments: String| {
        let arguments = Vec::from_iter(["bench-udp"].into_iter().chain(arguments.split(' ')));
        let (program, line) = ToolProcess::start(lab.exec_command(pod, &arguments))?;
        programs.push(program);
        lab.process_with_pid(pod, line.trim().parse().context("a process ID")?)
    };
    let loopback = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    for pod in ["relay/far", "culvert/far"] {
        start(pod, format!("serve {ECHO_PORT}"))?;
    }
    let relays = vec![
        start(
            "relay/client",
            format!("relay {RELAY_PORT} {}", lab.v4("relay/far", RELAY_PORT)?),
        )?,
        start(
            "relay/far",
            format!("relay {RELAY_PORT} {}", loopback(ECHO_PORT)),
        )?,
    ];
    let ztunnels = Node::ALL
        .into_iter()
        .map(|node| lab.process(proxy_of(node)));

    Ok([
        Contestant {
            name: "direct",
            client: "relay/client",
            target: lab.v4("relay/far", ECHO_PORT)?,
            proxies: Vec::new(),
        },
        Contestant {
            name: "relay",
            client: "relay/client",
            target: loopback(RELAY_PORT),
            proxies: relays,
        },
        Contestant {
            name: "culvert",
            client: "culvert/client",
            target: lab.v4("culvert/far", ECHO_PORT)?,
            proxies: ztunnels.collect::<Result<_>>()?,
        },
    ])
}

/// Ratios and differences are taken within each round.
fn print_rows(window: u64, contestants: &[Contestant; 3], rounds: &[[Sample; 3]]) {
    for (index, contestant) in contestants.iter().enumerate().skip(1) {
        let of = |value: fn(&Sample, &[Sample; 3]) -> f64| {
            median(rounds.iter().map(|round| value(&round[index], round))).unwrap_or_default()
        };
        let cpu = of(|own, [_, relay, _]| relay.per_cpu_second / own.per_cpu_second);
        println!(
            "| {window} | {} | {:.0} | {:.0} | {cpu:.2} | {:.0} µs | {:.2} % |",
            contestant.name,
            of(|own, _| own.load.units as f64 / own.load.seconds),
            of(|own, _| own.per_cpu_second),
            of(|own, [direct, ..]| own.load.p99_us.unwrap_or_default()
                - direct.load.p99_us.unwrap_or_default()),
            of(|own, _| 100.0 * own.load.errors as f64 / own.load.units as f64),
        );
    }
}
