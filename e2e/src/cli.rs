// SPDX-License-Identifier: Apache-2.0
//! Dispatches the `e2e` subcommands.
//!
//! Commands that enter namespaces do so before any thread starts; the others may use a runtime.

mod args;
mod benchmarks;
mod capture;
mod dashboard;
mod kubectl;
mod objects;
mod pods;

use std::io::{IsTerminal as _, Write as _};
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{CommandFactory as _, FromArgMatches as _};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use self::args::{Cli, CliCommand, UpArgs};
use self::dashboard::Dashboard;
use crate::control_plane::conformance;
use crate::handle::{ImpairedLink, Lab, LabHandle, LabVariant, StartOptions, status};
use crate::host::binaries;
use crate::host::environment::Environment;
use crate::isolation::namespaces;
use crate::isolation::namespaces::JoinScope;
use crate::lab::LabOptions;
use crate::lab::given_ca::GivenCa;
use crate::network::{link, routes};
use crate::output::{OutputFormat, printable};
use crate::state::{DiskMode, StateDir, process_start_time};
use crate::topology::{Layout, Location, Node, PrimaryCni};
use crate::workloads::traffic::client::run_client;
use crate::workloads::traffic::server::serve;
use crate::workloads::{cert_probe, hostile, native};
use crate::{lab, tour};

/// Parses the command line and runs the command.
pub fn main() -> ExitCode {
    let delegated = benchmarks::delegate(&Environment::from_process());
    exit_code(delegated.and_then(|()| run(&command().get_matches(), command)))
}

/// The command line of `e2e`, in which `bench` has no subcommands. `e2e-bench` adds them.
pub fn command() -> clap::Command {
    Cli::command()
}

/// The exit code for the result of a command. An error is printed.
pub fn exit_code(result: Result<ExitCode>) -> ExitCode {
    match result {
        Ok(code) => code,
        Err(error) => {
            let lines: Vec<_> = format!("{error:#}").lines().map(printable).collect();
            eprintln!("e2e: {}", lines.join("\n"));
            ExitCode::FAILURE
        }
    }
}

/// Runs any command but `bench`. `command` returns the command line that produced `matches`.
pub fn run(matches: &clap::ArgMatches, command: fn() -> clap::Command) -> Result<ExitCode> {
    let cli = Cli::from_arg_matches(matches)?;
    let environment = Environment::from_process();
    let name = cli.lab;
    match cli.command {
        CliCommand::Up(up) => start(&environment, &name, &up),
        CliCommand::Exec(exec) => exec.run(&environment, &name),
        CliCommand::Apply(apply) => apply.run(&LabHandle::attach(&environment, &name)?),
        CliCommand::Delete(delete) => delete.run(&LabHandle::attach(&environment, &name)?),
        CliCommand::Label(label) => label.run(&LabHandle::attach(&environment, &name)?),
        CliCommand::Status { output } => {
            show_status(&environment, &name, output).or_else(ignore_broken_pipe)
        }
        CliCommand::ListWorkloads => {
            let state = StateDir::for_lab(&environment.state_root()?, &name)?;
            objects::join_control_plane(&state)?;
            let workloads = runtime()?.block_on(status::workloads::list(&state))?;
            println!("{}", serde_json::to_string(&workloads)?);
            Ok(ExitCode::SUCCESS)
        }
        CliCommand::Capture(arguments) => capture::run(&environment, &name, &arguments),
        CliCommand::Logs(logs) => logs
            .run(&LabHandle::attach(&environment, &name)?)
            .or_else(ignore_broken_pipe),
        CliCommand::Kill {
            name: target,
            stay_down,
        } => {
            let handle = LabHandle::attach(&environment, &name)?;
            match stay_down {
                true => handle.keep_down(&target)?,
                false => handle.kill(&target)?,
            }
            Ok(ExitCode::SUCCESS)
        }
        CliCommand::Upgrade { name: daemon, env } => {
            anyhow::ensure!(
                daemon.contains("ztunnel"),
                "{daemon} has no hot restart, which only ztunnel has: use `e2e kill {daemon}`"
            );
            let variables = env.iter().map(|pair| {
                pair.split_once('=')
                    .with_context(|| format!("--env {pair}: expected NAME=VALUE"))
            });
            let variables = variables.collect::<Result<Vec<_>>>()?;
            let old = LabHandle::attach(&environment, &name)?.upgrade(&daemon, &variables)?;
            println!(
                "started a new process of {daemon} alongside pid {}",
                old.pid
            );
            Ok(ExitCode::SUCCESS)
        }
        CliCommand::Start { name: target } => {
            LabHandle::attach(&environment, &name)?.allow_start(&target)?;
            Ok(ExitCode::SUCCESS)
        }
        CliCommand::Link { settings } => {
            let state = StateDir::for_lab(&environment.state_root()?, &name)?;
            let record = namespaces::join_lab(&state, JoinScope::MountsAndPids)?;
            ensure!(
                PrimaryCni::from(record.ipam) == PrimaryCni::Simulated,
                "the link carries only the lab's own pod network; start the lab without --ipam"
            );
            // Run as a child in the lab's pid namespace: entering network namespaces needs a /proc that lists the
            // process.
            let mut command = Command::new(&record.executable);
            command
                .arg("run-link")
                .arg(state.root())
                .arg(settings.to_string());
            namespaces::run_to_exit(command)
        }
        CliCommand::RunLink { state, settings } => {
            link::run(&StateDir::at(state)?, &settings).map(|()| ExitCode::SUCCESS)
        }
        CliCommand::Partition { heal } => {
            let state = StateDir::for_lab(&environment.state_root()?, &name)?;
            let layout = namespaces::join_lab(&state, JoinScope::Mounts)?.layout;
            ensure!(
                layout != Layout::OneCluster,
                "this lab has one cluster; use `e2e link loss=100%`"
            );
            let path = match heal {
                true => routes::Path::Open,
                false => routes::Path::BlackHole,
            };
            for node in Node::ALL {
                namespaces::join_network(&state.netns(&Location::Node(node)))?;
                runtime()?.block_on(routes::replace(node, layout, path))?;
            }
            Ok(ExitCode::SUCCESS)
        }
        CliCommand::Reboot { node } => {
            LabHandle::attach(&environment, &name)?.reboot(node)?;
            Ok(ExitCode::SUCCESS)
        }
        CliCommand::Kubectl { arguments } => kubectl::run(&environment, &name, &arguments),
        CliCommand::Down => down(&environment, &name),
        CliCommand::Traffic(args) => {
            print_report(runtime()?.block_on(local(async { run_client(&args).await })))
        }
        CliCommand::Bench => bail!("only {} runs benchmarks", binaries::BENCHMARKS),
        CliCommand::Peer(peer) => print_peer_report(&runtime()?.block_on(cert_probe::dial(&peer))?),
        CliCommand::Certificate(request) => {
            print_peer_report(&runtime()?.block_on(cert_probe::request(&request))?)
        }
        CliCommand::Conformance(args) => {
            let report = runtime()?.block_on(conformance::check(&args))?;
            match args.output {
                OutputFormat::Table => print!("{}", report.table()),
                OutputFormat::Json => println!("{}", serde_json::to_string_pretty(&report)?),
            }
            Ok(match report.conforms() {
                true => ExitCode::SUCCESS,
                false => ExitCode::FAILURE,
            })
        }
        CliCommand::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut command(), "e2e", &mut script);
            std::io::stdout().write_all(&script).context("output")?;
            Ok(ExitCode::SUCCESS)
        }
        CliCommand::Resolve(query) => {
            let result = runtime()?.block_on(query.run())?;
            println!("{}", serde_json::to_string(&result)?);
            Ok(
                if result.outcome == crate::workloads::traffic::Outcome::Done {
                    ExitCode::SUCCESS
                } else {
                    ExitCode::FAILURE
                },
            )
        }
        CliCommand::ServeDns { state } => runtime()?
            .block_on(local(crate::workloads::dns::server::serve(state)))
            .map(|()| ExitCode::SUCCESS),
        CliCommand::EnterLab(options) => enter_lab(&options),
        CliCommand::RunLab(options) => lab::run(&options).map(|()| ExitCode::SUCCESS),
        CliCommand::Native(native) => {
            raise_file_limit();
            runtime()?
                .block_on(local(native::run(native)))
                .map(|()| ExitCode::SUCCESS)
        }
        CliCommand::Hostile(hostile) => {
            raise_file_limit();
            runtime()?
                .block_on(local(async { hostile::run(&hostile).await }))
                .map(|()| ExitCode::SUCCESS)
        }
        CliCommand::LinkerdSidecar(command) => command.run().map(|()| ExitCode::SUCCESS),
        CliCommand::Launch(launch) => launch.exec().map(|()| ExitCode::FAILURE),
        CliCommand::Serve { services } => {
            raise_file_limit();
            let name = nix::unistd::gethostname()
                .ok()
                .and_then(|name| name.into_string().ok())
                .unwrap_or_default();
            let name = std::env::vars()
                .find(|(key, _)| key == "POD_NAME")
                .map_or(name, |(_, value)| value);
            let tls_file = std::env::vars().find(|(key, _)| key == "TLS_FILE");
            let tls_file = tls_file.map(|(_, path)| path.into());
            runtime()?
                .block_on(local(serve(name, tls_file, services)))
                .map(|()| ExitCode::SUCCESS)
        }
    }
}

/// A single-threaded runtime.
pub fn runtime() -> Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start a runtime")
}

/// Lets `future` spawn tasks that are not `Send`.
pub async fn local<T>(future: impl Future<Output = T>) -> T {
    tokio::task::LocalSet::new().run_until(future).await
}

fn start(environment: &Environment, name: &str, up: &UpArgs) -> Result<ExitCode> {
    // Fail before building anything if the lab is already running.
    drop(StateDir::for_lab(&environment.state_root()?, name)?.lock()?);
    if let Some(dir) = &up.cluster.ca {
        GivenCa::read(dir)?;
    }
    let executable = std::env::current_exe().context("cannot find the current executable")?;
    let build = |programs: &[&str]| match &up.bin_dir {
        Some(dir) => dir
            .canonicalize()
            .with_context(|| format!("--bin-dir {}", dir.display())),
        None => {
            let features = up.wasm.then_some(binaries::WASM);
            binaries::build_with_features(programs, features.as_slice(), environment, &executable)
        }
    };
    let mut programs = binaries::BINARIES.to_vec();
    // To link clusters.
    programs.extend((up.layout != Layout::OneCluster).then_some("ambient"));
    programs.extend(up.ipam.mode.iter().flat_map(|_| binaries::IPAM_BINARIES));
    let bin_dir = build(&programs)?;
    let manifests = up
        .manifests
        .as_ref()
        .map(|dir| dir.canonicalize())
        .transpose()
        .context("--manifests")?;
    let options = StartOptions {
        name: name.into(),
        executable: executable.clone(),
        bin_dir,
        manifests,
        layout: up.layout,
        keep: up.keep,
        disks: DiskMode::Shared,
        api_server: up.api_server || up.ipam.mode.is_some() || up.cluster.needs_api_server(),
    };
    let environment = &match options.api_server {
        true => crate::host::tools::with_gateway_api(environment)?,
        false => environment.clone(),
    };
    let variant = match up.linkerd {
        true => LabVariant::Linkerd,
        false if up.ipam.mode.is_some() => LabVariant::Ipam(&up.ipam),
        false => LabVariant::Default,
    };
    let mut lab = Lab::start_with(environment, &options, variant, &up.cluster, |line| {
        eprintln!("  {line}")
    })?;
    let _link = up
        .link
        .as_ref()
        .map(|settings| ImpairedLink::start(&lab, settings))
        .transpose()?;
    let results = match up.no_tour || up.layout != Layout::OneCluster {
        true => None,
        false => Some(tour::run(&lab, |line| eprintln!("  {line}"))?),
    };
    let mut passed = true;
    if let Some(results) = &results {
        passed = results.passed();
        match up.output {
            OutputFormat::Json => println!("{}", serde_json::to_string_pretty(results)?),
            OutputFormat::Table => print!("{}", results.table(colour())),
        }
    }
    if !passed {
        lab.keep_files()?;
        eprintln!("logs are kept: {}", lab.state().logs().display());
    }
    if up.once {
        lab.stop()?;
        return Ok(if passed {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        });
    }
    // Built only now, so that the tour does not wait for it.
    let dashboard = build(&["ambient"]).and_then(|dir| Dashboard::start(environment, &dir, name));
    match &dashboard {
        Ok(dashboard) => eprintln!("\n{}", dashboard.announcement.trim_end()),
        Err(error) => eprintln!("\nThere is no dashboard: {error:#}"),
    }
    eprintln!(
        "The mesh stays up until Ctrl-C or `e2e down`. Try `e2e status`, `e2e exec shop/client -- e2e traffic get web.shop:80`."
    );
    wait_for_interrupt(&mut lab)?;
    drop(dashboard);
    lab.stop()?;
    Ok(if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn colour() -> tour::Colour {
    if std::io::stdout().is_terminal() {
        tour::Colour::Ansi
    } else {
        tour::Colour::None
    }
}

/// Waits for SIGINT, SIGTERM or SIGHUP, or until the lab exits.
fn wait_for_interrupt(lab: &mut Lab) -> Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    runtime()?.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt()).context("cannot handle SIGINT")?;
        let mut terminate = signal(SignalKind::terminate()).context("cannot handle SIGTERM")?;
        let mut hangup = signal(SignalKind::hangup()).context("cannot handle SIGHUP")?;
        loop {
            tokio::select! {
                _ = interrupt.recv() => return Ok(()),
                _ = terminate.recv() => return Ok(()),
                _ = hangup.recv() => return Ok(()),
                () = tokio::time::sleep(Duration::from_millis(300)) => if !lab.is_running() { return Ok(()) },
            }
        }
    })
}

/// Unshares the namespaces and runs `e2e run-lab`, which becomes pid 1 of the lab.
fn enter_lab(options: &LabOptions) -> Result<ExitCode> {
    let outcome = namespaces::unshare_all().and_then(|()| {
        let mut command = Command::new("/proc/self/exe");
        command.arg("run-lab").args(["--lab", &options.lab]);
        command
            .arg("--state")
            .arg(&options.state)
            .arg("--bin-dir")
            .arg(&options.bin_dir)
            .args(["--layout", options.layout.name()])
            .args(["--disks", options.disks.name()]);
        if let Some(dir) = &options.manifests {
            command.arg("--manifests").arg(dir);
        }
        if options.keep {
            command.arg("--keep");
        }
        if options.api_server {
            command.arg("--api-server");
        }
        if options.linkerd {
            command.arg("--linkerd");
        }
        command.args(options.ipam.arguments());
        command.args(options.cluster.arguments());
        if let Some(dir) = &options.runtime {
            command.arg("--runtime").arg(dir);
        }
        namespaces::run_to_exit(command)
    });
    if let Err(error) = &outcome {
        lab::LabEvent::Failed {
            error: format!("{error:#}"),
        }
        .emit();
    }
    outcome
}

fn show_status(environment: &Environment, name: &str, output: OutputFormat) -> Result<ExitCode> {
    let handle = LabHandle::attach(environment, name)?;
    let status = runtime()?.block_on(status::gather(&handle))?;
    let text = match output {
        OutputFormat::Json => serde_json::to_string_pretty(&status)? + "\n",
        OutputFormat::Table => status::tables(&status),
    };
    std::io::stdout()
        .write_all(text.as_bytes())
        .context("output")?;
    Ok(ExitCode::SUCCESS)
}

/// Treats a broken pipe, as from `| head`, as success.
fn ignore_broken_pipe(error: anyhow::Error) -> Result<ExitCode> {
    match error.downcast_ref().map(std::io::Error::kind) {
        Some(std::io::ErrorKind::BrokenPipe) => Ok(ExitCode::SUCCESS),
        _ => Err(error),
    }
}

fn down(environment: &Environment, name: &str) -> Result<ExitCode> {
    let state = StateDir::for_lab(&environment.state_root()?, name)?;
    let record = state.read_record()?;
    if process_start_time(record.pid) == Some(record.started) {
        let pid = i32::try_from(record.pid).context("the lab's process id")?;
        kill(Pid::from_raw(pid), Signal::SIGTERM)
            .context("cannot stop the lab; does it belong to another user?")?;
        crate::handle::eventually("the lab has stopped", Duration::from_secs(40), || {
            if process_start_time(record.pid) == Some(record.started) {
                bail!("process {} is still running", record.pid)
            }
            Ok(())
        })?;
        println!("the lab `{name}` has stopped");
    } else {
        println!("the lab `{name}` had already stopped");
    }
    // A lab started with --keep leaves its files. Removing its record marks it as stopped.
    if state.record().exists() {
        std::fs::remove_file(state.record()).context("cannot remove the lab's record")?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Raises the soft limit on open files to the hard limit, for thousands of concurrent connections.
pub fn raise_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // The default limit is enough for most tests.
    let _best_effort = setrlimit(Resource::Nofile, limit);
}

fn print_report(print_report: crate::workloads::traffic::Report) -> Result<ExitCode> {
    println!("{}", serde_json::to_string(&print_report)?);
    Ok(if print_report.is_done() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn print_peer_report(report: &cert_probe::CertReport) -> Result<ExitCode> {
    println!("{}", serde_json::to_string(report)?);
    Ok(if report.error.is_none() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
