// SPDX-License-Identifier: Apache-2.0
//! The commands: which part of the lab answers to what a person has typed.
//!
//! Commands that enter namespaces do so before anything starts a thread; the others may use a runtime.

mod capture;
mod grammar;
mod kubectl;
mod objects;
mod pods;

use std::io::{IsTerminal as _, Write as _};
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{CommandFactory as _, Parser as _};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

pub use self::grammar::Output;
use self::grammar::{Cli, Up, Verb};
use crate::bench::data_path::load;
use crate::environment::Environment;
use crate::handle::{Access, Lab, Start};
use crate::lab::LabOptions;
use crate::namespaces::Joining;
use crate::state::{Disks, StateDir, process_start};
use crate::table::printable;
use crate::topology::Layout;
use crate::traffic::client::converse;
use crate::traffic::server::serve;
use crate::{
    binaries, conformance, gateway, hostile, lab, link, namespaces, native, peers, status, tour,
};

/// Runs the program: what `main` does.
pub fn main() -> ExitCode {
    let cli = Cli::parse();
    match run(cli) {
        Ok(code) => code,
        Err(error) => {
            let lines: Vec<_> = format!("{error:#}").lines().map(printable).collect();
            eprintln!("e2e: {}", lines.join("\n"));
            ExitCode::FAILURE
        }
    }
}

fn run(cli: Cli) -> Result<ExitCode> {
    let environment = Environment::of_process();
    let name = cli.lab;
    match cli.command {
        Verb::Up(up) => start(&environment, &name, &up),
        Verb::Exec(exec) => exec.run(&environment, &name),
        Verb::Apply(apply) => apply.run(&Access::to_running(&environment, &name)?),
        Verb::Delete(delete) => delete.run(&Access::to_running(&environment, &name)?),
        Verb::Label(label) => label.run(&Access::to_running(&environment, &name)?),
        Verb::Status { output } => {
            show_status(&environment, &name, output).or_else(unless_reader_left)
        }
        Verb::ListWorkloads => {
            let state = StateDir::of_lab(&environment.state_root()?, &name)?;
            objects::join_control_plane(&state)?;
            let workloads = runtime()?.block_on(status::workloads::list(&state))?;
            println!("{}", serde_json::to_string(&workloads)?);
            Ok(ExitCode::SUCCESS)
        }
        Verb::Capture(arguments) => capture::run(&environment, &name, &arguments),
        Verb::Logs(logs) => logs
            .run(&Access::to_running(&environment, &name)?)
            .or_else(unless_reader_left),
        Verb::Kill {
            name: victim,
            stay_down,
        } => {
            let access = Access::to_running(&environment, &name)?;
            match stay_down {
                true => access.hold_down(&victim)?,
                false => access.kill(&victim)?,
            }
            Ok(ExitCode::SUCCESS)
        }
        Verb::Upgrade { name: daemon, env } => {
            let variables = env.iter().map(|pair| {
                pair.split_once('=')
                    .with_context(|| format!("--env {pair}: expected NAME=VALUE"))
            });
            let variables = variables.collect::<Result<Vec<_>>>()?;
            let old = Access::to_running(&environment, &name)?.upgrade(&daemon, &variables)?;
            println!("another process of {daemon} starts beside {}", old.pid);
            Ok(ExitCode::SUCCESS)
        }
        Verb::Start { name: held } => {
            Access::to_running(&environment, &name)?.let_start(&held)?;
            Ok(ExitCode::SUCCESS)
        }
        Verb::Link { terms } => {
            let state = StateDir::of_lab(&environment.state_root()?, &name)?;
            let record = namespaces::join_lab(&state, Joining::FilesAndProcesses)?;
            // Born among the lab's processes: whoever enters network namespaces needs a /proc that knows it.
            let mut command = Command::new(&record.executable);
            command
                .arg("run-link")
                .arg(state.root())
                .arg(terms.to_string());
            namespaces::run_through(command)
        }
        Verb::RunLink { state, terms } => {
            link::run(&StateDir::at(state)?, &terms).map(|()| ExitCode::SUCCESS)
        }
        Verb::Reboot { node } => {
            Access::to_running(&environment, &name)?.reboot(node)?;
            Ok(ExitCode::SUCCESS)
        }
        Verb::Kubectl { arguments } => kubectl::run(&environment, &name, &arguments),
        Verb::Down => down(&environment, &name),
        Verb::Traffic(conversation) => {
            report(runtime()?.block_on(local(async { converse(&conversation).await })))
        }
        Verb::Bench(bench) => match bench.run(&environment)? {
            true => Ok(ExitCode::SUCCESS),
            false => Ok(ExitCode::FAILURE),
        },
        Verb::Peer(peer) => report_of(&runtime()?.block_on(peers::dial(&peer))?),
        Verb::Certificate(request) => report_of(&runtime()?.block_on(peers::request(&request))?),
        Verb::Conformance(authority) => {
            let report = runtime()?.block_on(conformance::check(&authority))?;
            match authority.output {
                Output::Table => print!("{}", report.table()),
                Output::Json => println!("{}", serde_json::to_string_pretty(&report)?),
            }
            Ok(match report.conforms() {
                true => ExitCode::SUCCESS,
                false => ExitCode::FAILURE,
            })
        }
        Verb::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "e2e", &mut script);
            std::io::stdout().write_all(&script).context("output")?;
            Ok(ExitCode::SUCCESS)
        }
        Verb::Resolve(question) => {
            let answered = runtime()?.block_on(question.ask())?;
            println!("{}", serde_json::to_string(&answered)?);
            Ok(if answered.outcome == crate::traffic::Outcome::Done {
                ExitCode::SUCCESS
            } else {
                ExitCode::FAILURE
            })
        }
        Verb::ServeDns { state } => runtime()?
            .block_on(local(crate::dns::server::serve(state)))
            .map(|()| ExitCode::SUCCESS),
        Verb::BenchServe => {
            raise_file_limit();
            runtime()?
                .block_on(local(load::serve()))
                .map(|()| ExitCode::SUCCESS)
        }
        Verb::BenchLoad(load) => {
            raise_file_limit();
            runtime()?
                .block_on(local(load::run(&load)))
                .map(|()| ExitCode::SUCCESS)
        }
        Verb::EnterLab(options) => enter_lab(&options),
        Verb::RunLab(options) => lab::run(&options).map(|()| ExitCode::SUCCESS),
        Verb::Gateway(gateway) => {
            raise_file_limit();
            runtime()?
                .block_on(local(gateway::serve(gateway)))
                .map(|()| ExitCode::SUCCESS)
        }
        Verb::Native(native) => {
            raise_file_limit();
            runtime()?
                .block_on(local(native::run(native)))
                .map(|()| ExitCode::SUCCESS)
        }
        Verb::Hostile(hostile) => {
            raise_file_limit();
            runtime()?
                .block_on(local(async { hostile::run(&hostile).await }))
                .map(|()| ExitCode::SUCCESS)
        }
        Verb::Launch(launch) => launch.exec().map(|()| ExitCode::FAILURE),
        Verb::Serve { services } => {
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

fn runtime() -> Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start a runtime")
}

async fn local<T>(work: impl Future<Output = T>) -> T {
    tokio::task::LocalSet::new().run_until(work).await
}

fn start(environment: &Environment, name: &str, up: &Up) -> Result<ExitCode> {
    ensure!(
        !up.api_server || up.layout == Layout::OneCluster,
        "--api-server is for a lab of one cluster"
    );
    // Said before anything is built.
    drop(StateDir::of_lab(&environment.state_root()?, name)?.lock()?);
    let executable = std::env::current_exe().context("the path of this program")?;
    let bin_dir = match &up.bin_dir {
        Some(folder) => folder
            .canonicalize()
            .with_context(|| format!("--bin-dir {}", folder.display()))?,
        None => binaries::build(environment, &executable)?,
    };
    let manifests = up
        .manifests
        .as_ref()
        .map(|folder| folder.canonicalize())
        .transpose()
        .context("--manifests")?;
    let options = Start {
        name: name.into(),
        executable,
        bin_dir,
        manifests,
        layout: up.layout,
        keep: up.keep,
        disks: Disks::Shared,
        api_server: up.api_server,
    };
    let environment = &match up.api_server {
        true => crate::tools::with_gateway_api(environment)?,
        false => environment.clone(),
    };
    let mut lab = Lab::start(environment, &options, |line| eprintln!("  {line}"))?;
    let _link = up.link.as_ref().map(|terms| lab.link(terms)).transpose()?;
    let proved = match up.no_tour || up.layout != Layout::OneCluster {
        true => None,
        false => Some(tour::walk(&lab, |line| eprintln!("  {line}"))?),
    };
    let mut held = true;
    if let Some(proved) = &proved {
        held = proved.holds();
        match up.output {
            Output::Json => println!("{}", serde_json::to_string_pretty(proved)?),
            Output::Table => print!("{}", proved.table(colour())),
        }
    }
    if !held {
        lab.keep_files()?;
        eprintln!("logs are kept: {}", lab.state().logs().display());
    }
    if up.once {
        lab.stop()?;
        return Ok(if held {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        });
    }
    eprintln!(
        "\nThe mesh stays up until Ctrl-C or `e2e down`. Try `e2e status`, `e2e exec shop/client -- e2e traffic get web.shop:80`."
    );
    wait_for_interrupt(&mut lab)?;
    lab.stop()?;
    Ok(if held {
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

/// Until the user has seen enough, or the lab was ended from elsewhere.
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

/// The step between: this process unshares, its child is pid 1 of the lab.
fn enter_lab(options: &LabOptions) -> Result<ExitCode> {
    let outcome = namespaces::unshare_everything().and_then(|()| {
        let mut command = Command::new("/proc/self/exe");
        command.arg("run-lab").args(["--lab", &options.lab]);
        command
            .arg("--state")
            .arg(&options.state)
            .arg("--bin-dir")
            .arg(&options.bin_dir)
            .args(["--layout", options.layout.name()])
            .args(["--disks", options.disks.name()]);
        if let Some(folder) = &options.manifests {
            command.arg("--manifests").arg(folder);
        }
        if options.keep {
            command.arg("--keep");
        }
        if options.api_server {
            command.arg("--api-server");
        }
        if let Some(folder) = &options.runtime {
            command.arg("--runtime").arg(folder);
        }
        namespaces::run_through(command)
    });
    if let Err(error) = &outcome {
        lab::Message::Failed {
            error: format!("{error:#}"),
        }
        .say();
    }
    outcome
}

fn show_status(environment: &Environment, name: &str, output: Output) -> Result<ExitCode> {
    let access = Access::to_running(environment, name)?;
    let status = runtime()?.block_on(status::gather(&access))?;
    let text = match output {
        Output::Json => serde_json::to_string_pretty(&status)? + "\n",
        Output::Table => status::tables(&status),
    };
    std::io::stdout()
        .write_all(text.as_bytes())
        .context("output")?;
    Ok(ExitCode::SUCCESS)
}

/// Output that a reader such as `head` no longer takes is no failure.
fn unless_reader_left(error: anyhow::Error) -> Result<ExitCode> {
    match error.downcast_ref().map(std::io::Error::kind) {
        Some(std::io::ErrorKind::BrokenPipe) => Ok(ExitCode::SUCCESS),
        _ => Err(error),
    }
}

fn down(environment: &Environment, name: &str) -> Result<ExitCode> {
    let state = StateDir::of_lab(&environment.state_root()?, name)?;
    let record = state.read_record()?;
    if process_start(record.pid) == Some(record.started) {
        let pid = i32::try_from(record.pid).context("the lab's process id")?;
        kill(Pid::from_raw(pid), Signal::SIGTERM)
            .context("cannot end the lab; does it belong to another user?")?;
        crate::handle::eventually("the lab has ended", Duration::from_secs(40), || {
            if process_start(record.pid) == Some(record.started) {
                bail!("process {} still runs", record.pid)
            }
            Ok(())
        })?;
        println!("the lab `{name}` has ended");
    } else {
        println!("the lab `{name}` was not running any more");
    }
    // A lab started with --keep leaves its files; without its record it counts as ended.
    if state.record().exists() {
        std::fs::remove_file(state.record()).context("cannot remove the lab's record")?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Thousands of connections at once take as many descriptors.
fn raise_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // Fewer are enough for most conversations.
    let _kept = setrlimit(Resource::Nofile, limit);
}

fn report(report: crate::traffic::Report) -> Result<ExitCode> {
    println!("{}", serde_json::to_string(&report)?);
    Ok(if report.is_done() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn report_of(report: &peers::Answer) -> Result<ExitCode> {
    println!("{}", serde_json::to_string(report)?);
    Ok(if report.error.is_none() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
