// SPDX-License-Identifier: Apache-2.0
//! `e2e-bench`: the reproducible benchmarks behind `e2e bench …`. Results are in `docs/performance.md`.
//!
//! The program also has every other command of `e2e`, because the labs that it starts run it in their pods.

mod control_plane;
mod data_path;
mod gateway;
mod instructions;
mod loads;
mod store;

mod waypoint;

mod api_server;
mod comparison;
mod envoy;
mod files;
#[cfg(test)]
mod format_v1;
#[cfg(test)]
mod format_v2;

use std::process::ExitCode;

use anyhow::Result;
use clap::{ArgMatches, Command, FromArgMatches as _, Subcommand};
use e2e::cli;
use e2e::host::environment::Environment;

use crate::data_path::{load, relay, udp};

fn main() -> ExitCode {
    cli::exit_code(run(&command().get_matches()))
}

/// The command line of `e2e`, with the benchmarks and their workloads.
fn command() -> Command {
    let lab = cli::command().bin_name("e2e");
    let lab = lab.mut_subcommand("bench", |bench| {
        let bench = bench.subcommand_required(true).arg_required_else_help(true);
        Bench::augment_subcommands(bench)
    });
    Workload::augment_subcommands(lab)
}

fn run(matches: &ArgMatches) -> Result<ExitCode> {
    match matches.subcommand() {
        Some(("bench", bench)) => {
            let bench = Bench::from_arg_matches(bench)?;
            let meets_bounds = bench.run(&Environment::from_process())?;
            Ok(if meets_bounds {
                ExitCode::SUCCESS
            } else {
                ExitCode::FAILURE
            })
        }
        Some((name, _)) if Workload::has_subcommand(name) => {
            Workload::from_arg_matches(matches)?.run()?;
            Ok(ExitCode::SUCCESS)
        }
        _ => cli::run(matches, command),
    }
}

// The programs that the benchmarks run in pods. On these enums, clap would use a doc comment as the parent's help.
#[derive(Debug, Subcommand)]
enum Workload {
    /// Serve `bench-load` until standard input closes; run it in a pod
    #[command(name = "bench-serve", hide = true)]
    Serve,
    /// Relay a pod's connections without TLS until standard input closes; run it in the pods at both ends
    #[command(name = "bench-relay", hide = true)]
    Relay,
    /// Run one benchmark workload and report the result as JSON; run it in a pod
    #[command(name = "bench-load", hide = true)]
    Load(load::LoadArgs),
    /// Run the transfers of `bench links` and report the result as JSON; run it in a pod
    #[command(name = "bench-transfers", hide = true)]
    Transfers(load::transfers::TransfersArgs),
    /// The programs of `bench udp`; run them in a pod
    #[command(name = "bench-udp", hide = true, subcommand)]
    Udp(udp::programs::Program),
}

impl Workload {
    fn run(&self) -> Result<()> {
        cli::raise_file_limit();
        match self {
            Self::Serve => cli::runtime()?.block_on(cli::local(load::serve())),
            Self::Relay => relay::run(),
            Self::Udp(program) => program.run(),
            Self::Transfers(args) => {
                cli::runtime()?.block_on(cli::local(load::transfers::run(args)))
            }
            Self::Load(args) => cli::runtime()?.block_on(cli::local(load::run(args))),
        }
    }
}

// The available benchmarks.
#[derive(Debug, Clone, Subcommand)]
enum Bench {
    /// Compare the data path with no proxy and other proxies: throughput, request and connection rates, latency, CPU
    /// time
    #[command(
        after_help = "Examples:\n  e2e bench data-path --rounds 3 --works http-16,ping-1\n  e2e bench data-path --ztunnel /path/to/another/ztunnel\n  e2e bench data-path --save e2e/bench/data-path.json\n  e2e bench data-path --from e2e/bench/data-path.json --document docs/performance.md --plot e2e/bench/data-path.svg"
    )]
    DataPath(data_path::DataPathArgs),
    /// Compare the ingress gateway with Envoy, then measure its memory and route changes with many routes
    #[command(
        after_help = "Examples:\n  e2e bench gateway --envoy /path/to/envoy --save e2e/bench/gateway.json\n  e2e bench gateway --rounds 1 --seconds 1 --cases tls-64B --routes 100 --changes 20"
    )]
    Gateway(gateway::GatewayArgs),
    /// Write the routes of `bench gateway` and report the result as JSON; run it in `external`
    #[command(hide = true)]
    GatewayRoutes(gateway::routes::RoutesArgs),
    /// Compare instruction counts of the data path's I/O-free code with the saved baseline; needs valgrind
    Instructions(instructions::InstructionsArgs),
    /// Measure the control plane with many pods: initial sync time, memory, push latency to many clients, reconnects
    #[command(
        after_help = "Examples:\n  e2e bench control-plane --bin-dir target/release\n  e2e bench control-plane --api-server --pods 10000 --clients 200"
    )]
    ControlPlane(control_plane::ControlPlaneArgs),
    /// Measure a node with 250 pods: a CNI ADD, idle CPU time, recovery after a ztunnel crash, and a noisy neighbour
    #[command(
        after_help = "Examples:\n  e2e bench full-node\n  e2e bench full-node --ztunnel /path/to/istio-ztunnel --rounds 5"
    )]
    FullNode(data_path::full_node::FullNodeArgs),
    /// Compare transfers and round trips with those outside the mesh, on links with delay, loss or a limit for each flow
    #[command(
        after_help = "Examples:\n  e2e bench links --rounds 3\n  e2e bench links --links delay=20ms,loss=1% --loads up --hop to-waypoint"
    )]
    Links(data_path::links::LinksArgs),
    /// Compare the waypoint and the gateway with Envoy under gRPC, browsers' requests, tokens, uploads and TLS handshakes; needs h2load
    #[command(
        after_help = "Examples:\n  e2e bench loads --envoy /path/to/envoy\n  e2e bench loads --rounds 1 --seconds 1 --loads grpc-unary,jwt"
    )]
    Loads(loads::LoadsArgs),
    /// Compare the CPU time of a new connection with 1,000 NetworkPolicies and with none
    NetworkPolicy(data_path::RoundsArgs),
    /// Compare UDP in tunnels with a pair of plain relays: datagrams per CPU second, and added latency
    Udp(data_path::RoundsArgs),
    /// Measure ztunnel's startup time and memory in a large mesh, configured by xDS or by a local file
    Store(store::StoreArgs),
    /// Compare the waypoint with Envoy: requests through a header route and an authorization policy, and memory
    #[command(
        after_help = "Examples:\n  e2e bench waypoint --envoy /path/to/envoy --json\n  e2e bench waypoint --rounds 1 --seconds 1 --connections 16 --high-concurrency 500"
    )]
    Waypoint(waypoint::WaypointArgs),
}

impl Bench {
    /// Runs the benchmark and prints the results. Returns whether all bounds are met.
    fn run(&self, environment: &Environment) -> Result<bool> {
        match self {
            Self::DataPath(args) => data_path::run(args, environment),
            Self::Gateway(args) => gateway::run(args, environment),
            Self::GatewayRoutes(args) => gateway::routes::run(args),
            Self::Instructions(args) => instructions::run(args, environment),
            Self::ControlPlane(args) => control_plane::run(args, environment),
            Self::FullNode(args) => data_path::full_node::run(args, environment),
            Self::Links(args) => data_path::links::run(args, environment),
            Self::Loads(args) => loads::run(args, environment),
            Self::NetworkPolicy(args) => data_path::network_policies::run(args, environment),
            Self::Udp(args) => udp::run(args, environment),
            Self::Store(args) => store::run(args, environment),
            Self::Waypoint(args) => waypoint::run(args, environment),
        }
    }
}
