// SPDX-License-Identifier: Apache-2.0
//! Waypoint benchmark against Envoy, with the same client, server and ztunnels. The proxy under test terminates the
//! tunnel, routes by a header, authorizes the request and forwards it through another tunnel.
//!
//! ```text
//!  client ─► ztunnel ═► culvert or envoy ═► ztunnel ─► server        CPU time and memory: of the proxy in the middle
//! ```
//! Both proxies run every case in each round, so that background load affects them equally.

mod envoy;
pub(super) mod fixture;
mod linkerd;
mod results;
pub(super) mod tokens;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;

use self::fixture::{Fixture, MANY_ROUTES_CONNECTIONS, Variants};
use self::results::{Memory, Results, Sample};
use super::comparison::ComparisonArgs;
use super::data_path::load::IDLE_SETTLE_DELAY;
use super::data_path::{self};
use e2e::host::binaries;
use e2e::host::environment::Environment;

/// Arguments of `e2e bench waypoint`.
#[derive(Debug, Clone, Args)]
pub(crate) struct WaypointArgs {
    #[command(flatten)]
    comparison: ComparisonArgs,
    /// Numbers of concurrent connections, each sending requests sequentially
    #[arg(long, value_delimiter = ',', default_value = "16,64,256,2000")]
    connections: Vec<usize>,
    /// Connections in the high-concurrency case, also used to measure memory; 0 skips it
    #[arg(
        long = "high-concurrency",
        value_name = "CONNECTIONS",
        default_value_t = 15_000,
        default_value_if("linkerd", "true", "0")
    )]
    crowd: usize,
    /// Routes in the many-routes case; 0 or 1 skips it
    #[arg(long, default_value_t = 1000, default_value_if("linkerd", "true", "0"))]
    routes: usize,
    /// Run this Wasm module in every proxy; it must add the response header `x-plugins`, as those of `e2e/wasm/build` do
    #[arg(long, value_name = "FILE")]
    plugin: Option<PathBuf>,
    /// Also measure this other build of the waypoint
    #[arg(long, value_name = "PROGRAM")]
    baseline: Option<PathBuf>,
    /// Also measure the linkerd2-proxy of $LINKERD_PROXY; skips the cases with many routes and high concurrency
    #[arg(long, conflicts_with_all = ["plugin", "routes", "crowd"])]
    linkerd: bool,
    /// Also measure calls that skip the waypoint, and that the server's ztunnel sends through it
    #[arg(long, conflicts_with = "baseline")]
    detour: bool,
}

/// Runs the benchmark and prints the results. Returns whether there was no error and no regression from the baseline.
pub(super) fn run(args: &WaypointArgs, environment: &Environment) -> Result<bool> {
    ensure!(
        !args.connections.is_empty(),
        "--connections must not be empty"
    );
    if args.linkerd {
        environment.linkerd_proxy()?;
    }
    let features = args.plugin.as_ref().map(|_| binaries::WASM);
    let (bin_dir, envoy) = args.comparison.binaries(features.as_slice(), environment)?;
    let variants = Variants {
        plugin: args.plugin.as_ref().map(absolute).transpose()?,
        baseline: args.baseline.as_ref().map(absolute).transpose()?,
        has_linkerd: args.linkerd,
        has_detour: args.detour,
        jwks: None,
    };
    let contestants = 1
        + usize::from(envoy.is_some())
        + usize::from(args.baseline.is_some())
        + usize::from(args.linkerd)
        + usize::from(args.detour);
    let minutes = (args.estimate(contestants).as_secs_f64() / 60.0).ceil();
    eprintln!(
        "measuring {contestants} contestant(s), {} rounds: this takes about {minutes} min",
        args.comparison.rounds
    );
    let mut results = Results {
        machine: data_path::machine(&bin_dir)?,
        rounds: args.comparison.rounds,
        seconds: args.comparison.seconds,
        peak_connections: args.crowd,
        routes: args.routes,
        plugin: variants.plugin.clone(),
        samples: Vec::new(),
        memory: Vec::new(),
    };
    let mut fixture = Fixture::start(environment, &bin_dir, envoy, variants)?;
    // Print partial results even after a failure: they took minutes to collect.
    let outcome = measure_all(args, &mut fixture, &mut results);
    match args.comparison.json {
        true => println!("{}", serde_json::to_string_pretty(&results)?),
        false => print!("{}", results.markdown()),
    }
    outcome?;
    Ok(results.passed())
}

fn absolute(path: impl AsRef<Path>) -> Result<String> {
    let path = path.as_ref();
    let found = path.canonicalize();
    Ok(found
        .with_context(|| path.display().to_string())?
        .display()
        .to_string())
}

fn measure_all(args: &WaypointArgs, fixture: &mut Fixture, results: &mut Results) -> Result<()> {
    let Results {
        samples, memory, ..
    } = results;
    memory.extend(measure_memory(fixture, "idle")?);
    if args.crowd > 0 {
        // Measure before any load, so that leftover allocations do not distort the result.
        let usage = fixture.idle_memory(args.crowd)?.into_iter();
        memory.extend(usage.map(|(contestant, bytes)| Memory {
            contestant,
            when: format!("{} connections", args.crowd),
            bytes,
        }));
    }
    fixture.warm_up()?;
    for round in 0..args.comparison.rounds {
        for connections in &args.connections {
            measure(args, fixture, (*connections, 1, round), samples)?;
        }
        if args.routes > 1 {
            let case = (MANY_ROUTES_CONNECTIONS, args.routes, round);
            fixture.with_routes(args.routes, |fixture| {
                fixture.warm_up()?;
                measure(args, fixture, case, samples)
            })?;
            fixture.warm_up()?;
        }
        if args.crowd > 0 {
            measure(args, fixture, (args.crowd, 1, round), samples)?;
            // Keep the teardown of these connections out of the next case.
            #[expect(clippy::disallowed_methods, reason = "no runtime runs on this thread")]
            std::thread::sleep(IDLE_SETTLE_DELAY);
        }
    }
    if args.routes > 1 {
        fixture.restart_waypoint()?;
        let when = format!("{} routes", args.routes);
        memory.extend(fixture.with_routes(args.routes, |fixture| measure_memory(fixture, &when))?);
    }
    Ok(())
}

/// Minimum duration of the high-concurrency case. Its first requests alone take seconds, because they open connections.
const MIN_HIGH_CONCURRENCY_SECONDS: f64 = 10.0;

/// Connections that a slow machine opens sequentially per second, with or without a request.
const CONNECTS_PER_SECOND: f64 = 2000.0;

/// Seconds to start the lab, or to switch to many routes and back.
const SETUP_SECONDS: f64 = 20.0;

impl WaypointArgs {
    /// Returns the duration in seconds of the case with this many connections.
    fn seconds(&self, connections: usize) -> f64 {
        match connections == self.crowd {
            true => self.comparison.seconds.max(MIN_HIGH_CONCURRENCY_SECONDS),
            false => self.comparison.seconds,
        }
    }

    /// Estimates the duration of the whole benchmark.
    fn estimate(&self, contestants: usize) -> Duration {
        let case = |connections: usize| {
            self.seconds(connections) + connections as f64 / CONNECTS_PER_SECOND
        };
        let peak = (self.crowd > 0).then_some(self.crowd);
        let many = (self.routes > 1).then_some(MANY_ROUTES_CONNECTIONS);
        let cases = self.connections.iter().copied().chain(peak).chain(many);
        let rounds = self.comparison.rounds as f64 * cases.map(case).sum::<f64>();
        let idle = match self.crowd {
            0 => 0.0,
            count => count as f64 / CONNECTS_PER_SECOND + IDLE_SETTLE_DELAY.as_secs_f64(),
        };
        let setup = SETUP_SECONDS * many.map_or(1.0, |_| self.comparison.rounds as f64 + 2.0);
        let settling = peak.map_or(0.0, |_| {
            self.comparison.rounds as f64 * IDLE_SETTLE_DELAY.as_secs_f64()
        });
        Duration::from_secs_f64(setup + settling + contestants as f64 * (rounds + idle))
    }
}

fn measure_memory(fixture: &Fixture, label: &str) -> Result<Vec<Memory>> {
    let contestants = fixture.contestants().into_iter();
    contestants
        .map(|contestant| {
            Ok(Memory {
                contestant: contestant.into(),
                when: label.into(),
                bytes: fixture.memory(contestant)?,
            })
        })
        .collect()
}

/// Runs one round of one case for every contestant.
fn measure(
    args: &WaypointArgs,
    fixture: &Fixture,
    (connections, routes, round): (usize, usize, usize),
    samples: &mut Vec<Sample>,
) -> Result<()> {
    let contestants = fixture.contestants();
    for index in 0..contestants.len() {
        // Rotate the order, so that neither always runs first.
        let contestant = contestants[(index + round) % contestants.len()];
        let seconds = args.seconds(connections);
        let (result, cpu_time) = fixture.measure(contestant, connections, seconds)?;
        let sample = Sample {
            contestant: contestant.into(),
            connections,
            routes,
            round,
            requests: result.units,
            seconds: result.seconds,
            rate: result.units as f64 / result.seconds,
            cpu_per_10k: cpu_time / result.units as f64 * 10_000.0,
            p50_us: result.p50_us.unwrap_or_default(),
            p99_us: result.p99_us.unwrap_or_default(),
            errors: result.errors,
        };
        eprintln!(
            "round {}, {connections} connections, {routes} routes, {contestant}: {:.0} requests/s, {:.3} s/10,000, p99 {:.0} µs, {} errors",
            round + 1,
            sample.rate,
            sample.cpu_per_10k,
            sample.p99_us,
            sample.errors
        );
        samples.push(sample);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Command {
        #[command(flatten)]
        args: WaypointArgs,
    }

    #[test]
    fn duration_estimate_follows_arguments() {
        let estimate = |arguments: &[&str], contestants| {
            let all = ["bench"].iter().chain(arguments);
            let command = Command::try_parse_from(all).unwrap();
            command.args.estimate(contestants).as_secs()
        };
        let base = ["--rounds", "1", "--seconds", "2", "--connections", "2000"];
        let minimal = [&base[..], &["--high-concurrency", "0", "--routes", "0"]].concat();
        assert_eq!((estimate(&minimal, 1), estimate(&minimal, 2)), (23, 26));
        let large = [&base[..], &["--high-concurrency", "16000", "--routes", "0"]].concat();
        assert_eq!(estimate(&large, 1), 23 + 18 + 8 + 8 + 8);
        assert!(estimate(&[], 2) < 20 * 60, "{}", estimate(&[], 2));
    }
}
