// SPDX-License-Identifier: Apache-2.0
//! Entry point of the node agent and its subcommands: parses the command line and sets up logging.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::Parser;
use redirect::config::{COMMAND_LINE, Config};
use redirect::{app, cleanup, machine, preflight, test_app, uninstall};
use tracing::error;

fn main() -> ExitCode {
    let mut args = std::env::args();
    match args.nth(1).as_deref() {
        Some("preflight") => return preflight(),
        Some("cleanup") => return report(cleanup::run(&subcommand_arguments())),
        Some("uninstall") => return report(uninstall::run(&subcommand_arguments())),
        Some("machine") => return report(machine::run(&subcommand_arguments())),
        Some("test-app") => return report(test_app::run()),
        _ => {}
    }
    let config = match Config::read(&COMMAND_LINE.variables()) {
        Ok(config) => config,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::from(2);
        }
    };
    let logs = match ops::logging::init_with_aliases(&config.log, &[("cluster", &["kinds"])]) {
        Ok(logs) => logs,
        Err(error) => {
            eprintln!("logging: {error}");
            return ExitCode::from(2);
        }
    };
    let result = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("starting the runtime")
        .and_then(|runtime| runtime.block_on(app::run(config)));
    let code = match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            error!(error = format!("{error:#}"), "agent failed");
            ExitCode::FAILURE
        }
    };
    logs.flush(Duration::from_secs(1));
    code
}

/// `redirect preflight …`
fn preflight() -> ExitCode {
    let arguments: preflight::Arguments = subcommand_arguments();
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let settings = Config::read(&variables.collect());
    let (text, passed) = preflight::run(&arguments, settings.err());
    print!("{text}");
    if arguments.keep_running {
        loop {
            std::thread::park();
        }
    }
    if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn subcommand_arguments<T: Parser>() -> T {
    T::parse_from(std::env::args().skip(1))
}

/// Prints a subcommand's result.
fn report(result: anyhow::Result<String>) -> ExitCode {
    match result {
        Ok(summary) => {
            println!("{summary}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}
