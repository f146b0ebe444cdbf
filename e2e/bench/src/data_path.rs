// SPDX-License-Identifier: Apache-2.0
//! Data path benchmark. Runs the same cases in the lab without a proxy, through Culvert and through other proxies.
//!
//! ```text
//!  idle connections ─► memory
//!  for each round ─► for each case ─► for each contestant, in rotating order ─► rate, latency, CPU time
//! ```
//! Rates are compared within a round, so that background load affects all contestants equally.

mod cases;
mod cpu_ratios;
mod envoy;
pub(super) mod fixture;
pub(crate) mod full_node;
pub(crate) mod links;
pub(crate) mod load;
pub(crate) mod network_policies;
mod plot;
mod policies;
pub(crate) mod relay;
mod report;
pub(crate) mod results;
mod rounds;
pub(crate) mod udp;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;

use self::cases::{BenchCase, CASES};
use self::fixture::{Fixture, NodeProxy, Runner, VARIANTS};
use self::results::{Machine, Memory, Results, Sample};
pub(crate) use self::rounds::RoundsArgs;
use e2e::handle::ImpairedLink;
use e2e::host::binaries;
use e2e::host::environment::Environment;
use e2e::network::link::LinkConfig;
use e2e::output::OutputFormat;

/// Delay before each memory measurement.
const SETTLE_DELAY: Duration = Duration::from_secs(3);

/// Arguments of `e2e bench data-path`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DataPathArgs {
    /// Number of rounds; the median is reported
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Duration of each case, per contestant and round
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Run only these benchmark cases
    #[arg(long, value_delimiter = ',', value_name = "WORK")]
    works: Vec<String>,
    /// Also measure this binary as the nodes' ztunnel; may be repeated. The targets apply if its name starts with `istio`
    #[arg(long, value_name = "PROGRAM")]
    ztunnel: Vec<PathBuf>,
    /// Impair the link between the nodes, as `e2e link` does: delay=20ms,loss=1%,rate=100mbit,mtu=1400
    #[arg(long, value_name = "TERMS")]
    link: Option<LinkConfig>,
    /// Skip Envoy, even if $ENVOY is set or it is on the PATH
    #[arg(long)]
    no_envoy: bool,
    /// Skip Culvert with AES-128-GCM and with the h2 engine
    #[arg(long)]
    no_variants: bool,
    /// Idle connections to open from one pod for the memory measurement; 0 skips it
    #[arg(long, default_value_t = 10_000)]
    idle: usize,
    /// Output format
    #[arg(long, value_enum, default_value = "table")]
    output: OutputFormat,
    /// Save the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Read the results from this file instead of measuring
    #[arg(long, value_name = "FILE", conflicts_with_all = ["save", "rounds", "works", "ztunnel", "link"])]
    from: Option<PathBuf>,
    /// Write the table into this document, between its markers
    #[arg(long, value_name = "FILE")]
    document: Option<PathBuf>,
    /// Plot the ratios to this SVG file
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// Use the binaries in this directory instead of building them
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
}

/// Measures or loads the results and reports them. Returns whether all samples are free of errors.
pub(crate) fn run(args: &DataPathArgs, environment: &Environment) -> Result<bool> {
    let results = match &args.from {
        Some(file) => {
            let text = std::fs::read_to_string(file)
                .with_context(|| format!("cannot read {}", file.display()))?;
            serde_json::from_str(&text)
                .with_context(|| format!("{} is not a valid results file", file.display()))?
        }
        None => measure(args, environment)?,
    };
    if let Some(file) = &args.save {
        write(file, &(serde_json::to_string_pretty(&results)? + "\n"))?;
    }
    if let Some(file) = &args.plot {
        write(file, &plot::svg(&results))?;
    }
    let report = report::markdown(&results);
    if let Some(file) = &args.document {
        let document = std::fs::read_to_string(file)
            .with_context(|| format!("cannot read {}", file.display()))?;
        let document = report::replace_report(&document, &report);
        write(file, &document.with_context(|| file.display().to_string())?)?;
    }
    match args.output {
        OutputFormat::Table => {
            println!("{report}");
            for goal in cpu_ratios::goals(&results) {
                println!("- {goal}");
            }
        }
        OutputFormat::Json => println!("{}", serde_json::to_string_pretty(&results)?),
    }
    Ok(results.samples.iter().all(|sample| sample.errors == 0))
}

fn write(file: &Path, text: &str) -> Result<()> {
    std::fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))
}

fn measure(args: &DataPathArgs, environment: &Environment) -> Result<Results> {
    ensure!(
        args.rounds > 0 && args.seconds > 0.0,
        "--rounds and --seconds must be greater than 0"
    );
    let cases = select_cases(&args.works)?;
    let bin_dir = match &args.bin_dir {
        Some(dir) => dir.canonicalize()?,
        None => binaries::build(environment, &std::env::current_exe()?)?,
    };
    let start = |name: &str, proxy| Fixture::start(environment, name, &bin_dir, proxy);
    let variants = if args.no_variants { &[][..] } else { &VARIANTS };
    let others = args.ztunnel.iter().map(|binary| {
        let found = binary.canonicalize();
        found.with_context(|| format!("--ztunnel {}", binary.display()))
    });
    let others = others.collect::<Result<Vec<_>>>()?;
    let mut fixtures = vec![start("culvert", NodeProxy::Culvert)?];
    for variant in variants {
        fixtures.push(start(variant.name, NodeProxy::Variant(variant))?);
    }
    for (number, binary) in others.iter().enumerate() {
        fixtures.push(start(&format!("other{number}"), NodeProxy::Other(binary))?);
    }
    let envoy = super::envoy::find(environment).filter(|_| !args.no_envoy);
    if envoy.is_none() {
        eprintln!("skipping Envoy: disabled, or not found in $ENVOY or on the PATH");
    }
    let mut runners = Runner::builtin(&fixtures, envoy.as_deref())?;
    for (number, variant) in variants.iter().enumerate() {
        runners.push(Runner::for_variant(&fixtures, 1 + number, variant)?);
    }
    for (number, binary) in args.ztunnel.iter().enumerate() {
        let name = fixture::name_of(binary);
        let taken = runners.iter().any(|runner| runner.contestant.name == name);
        let name = match taken || name == "ztunnel" {
            true => format!("{name}-{}", number + 2),
            false => name,
        };
        let fixture = 1 + variants.len() + number;
        runners.push(Runner::for_binary(&fixtures, fixture, &name, binary)?);
    }
    let mut links = Vec::new();
    if let Some(terms) = &args.link {
        for fixture in &fixtures {
            links.push(ImpairedLink::start(&fixture.lab, terms)?);
        }
    }
    for runner in &runners {
        runner.warm_up(&fixtures)?;
    }
    // Measure memory first: allocations left over from the load cases would hide the growth.
    let mut memory = Vec::new();
    if args.idle > 0 {
        for runner in runners.iter().filter(|runner| runner.is_node_proxy()) {
            memory.push(measure_memory(runner, &fixtures, args.idle)?);
        }
    }
    let mut samples = Vec::new();
    for round in 0..args.rounds {
        for case in &cases {
            for index in 0..runners.len() {
                // Rotate the order, so that no contestant always runs first.
                let runner = &runners[(index + round) % runners.len()];
                if !runner.supports(case) {
                    continue;
                }
                let sample = sample(runner, &fixtures, case, round, args.seconds)?;
                eprintln!(
                    "round {}, {}, {}: {:.2} {}, {:.3} s/{}",
                    round + 1,
                    case.id,
                    sample.contestant,
                    sample.rate,
                    case.unit(),
                    sample.cpu,
                    case.cpu_unit()
                );
                samples.push(sample);
            }
        }
    }
    Ok(Results {
        machine: machine(&bin_dir)?,
        rounds: args.rounds,
        seconds: args.seconds,
        link: args.link.as_ref().map(LinkConfig::to_string),
        contestants: runners
            .iter()
            .map(|runner| runner.contestant.clone())
            .collect(),
        samples,
        memory,
    })
}

fn select_cases(names: &[String]) -> Result<Vec<&'static BenchCase>> {
    if names.is_empty() {
        return Ok(CASES.iter().collect());
    }
    let find = |name: &String| {
        BenchCase::find(name).with_context(|| {
            let all: Vec<_> = CASES.iter().map(|case| case.id).collect();
            format!("unknown case {name:?}; expected one of: {}", all.join(", "))
        })
    };
    names.iter().map(find).collect()
}

fn sample(
    runner: &Runner,
    fixtures: &[Fixture],
    case: &BenchCase,
    round: usize,
    seconds: f64,
) -> Result<Sample> {
    let name = &runner.contestant.name;
    let (result, cpu_time) = runner
        .measure(fixtures, case, seconds)
        .with_context(|| format!("{} with {name}", case.id))?;
    Ok(Sample {
        case: case.id.into(),
        contestant: name.clone(),
        round,
        rate: case.rate(result.units, result.seconds),
        cpu: cpu_time / case.to_cpu_units(result.units),
        p50_us: result.p50_us,
        p99_us: result.p99_us,
        errors: result.errors,
    })
}

fn measure_memory(runner: &Runner, fixtures: &[Fixture], connections: usize) -> Result<Memory> {
    #[expect(clippy::disallowed_methods, reason = "no runtime runs on this thread")]
    let memory = || {
        std::thread::sleep(SETTLE_DELAY);
        fixtures[runner.fixture].memory()
    };
    let before = memory()?;
    let holder = runner.hold_idle(fixtures, connections)?;
    let open = memory()?;
    drop(holder);
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    let growth = open.saturating_sub(before) as f64;
    Ok(Memory {
        contestant: runner.contestant.name.clone(),
        connections: connections as u64,
        idle_mib: mib(before),
        open_mib: mib(open),
        closed_mib: mib(memory()?),
        kib_per_connection_and_side: growth / 1024.0 / connections as f64 / 2.0,
    })
}

pub(super) fn machine(bin_dir: &Path) -> Result<Machine> {
    let cpuinfo = std::fs::read_to_string("/proc/cpuinfo").context("/proc/cpuinfo")?;
    let model = cpuinfo
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split_once(':'));
    let memory = std::fs::read_to_string("/proc/meminfo").context("/proc/meminfo")?;
    let kib: f64 = memory
        .split_whitespace()
        .nth(1)
        .and_then(|number| number.parse().ok())
        .context("cannot parse MemTotal in /proc/meminfo")?;
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").context("osrelease")?;
    let profile = bin_dir.file_name().and_then(|name| name.to_str());
    Ok(Machine {
        processor: model.map_or("unnamed", |(_, name)| name.trim()).into(),
        cpus: std::thread::available_parallelism()?.get(),
        memory_gib: kib / f64::from(1 << 20),
        // Drop the suffix added by distributions and hosting providers.
        kernel: kernel.trim().split('-').next().unwrap_or_default().into(),
        profile: profile.unwrap_or("unknown").into(),
    })
}
