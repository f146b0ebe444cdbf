// SPDX-License-Identifier: Apache-2.0
//! The entry point of a proxy binary: parses arguments and configuration, starts logging, runs the proxy and returns
//! the exit code.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::process::ExitCode;
use std::time::Duration;

use crate::env_vars::{ConfigError, environment};
use crate::logging::{self, LogConfig, Logs, TargetAliases};
use crate::serve::raise_descriptor_limit;

/// How long to wait at exit for the log to be flushed.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The settings that every binary's configuration provides.
pub trait Config {
    /// The other crates that a log directive for the program's crate selects.
    const LOG_ALIASES: TargetAliases = &[];

    /// The logging configuration.
    fn log(&self) -> &LogConfig;
    /// The effective environment variables, with secrets redacted.
    fn effective(&self) -> &BTreeMap<String, String>;
}

/// A binary that has no flags and is configured by environment variables.
pub struct Program<C> {
    /// Its name and version, as `version` prints them.
    pub name: (&'static str, &'static str),
    /// What `help` prints.
    pub help: fn() -> String,
    /// Parses the environment variables.
    pub configure: fn(BTreeMap<String, String>) -> Result<C, ConfigError>,
}

impl<C: Config> Program<C> {
    /// Runs `NAME [proxy|version|help]`. Further arguments appear in existing manifests and are ignored. `app` runs on
    /// a single-threaded runtime reserved for control tasks; tasks still running when it returns are abandoned.
    pub fn run<E: Display>(self, app: impl AsyncFnOnce(C, Logs) -> Result<(), E>) -> ExitCode {
        let (name, version) = self.name;
        let version = crate::version::full(version);
        match std::env::args().nth(1).as_deref() {
            None | Some("proxy") => self.run_proxy(app),
            Some("version" | "--version" | "-V") => {
                println!("{name} {version}");
                ExitCode::SUCCESS
            }
            Some("help" | "--help" | "-h") => {
                print!("{}", (self.help)());
                ExitCode::SUCCESS
            }
            Some(other) => {
                eprint!("unknown argument {other:?}\n\n{}", (self.help)());
                ExitCode::FAILURE
            }
        }
    }

    fn run_proxy<E: Display>(self, app: impl AsyncFnOnce(C, Logs) -> Result<(), E>) -> ExitCode {
        let config = match (self.configure)(environment()) {
            Ok(config) => config,
            Err(error) => {
                eprintln!("{error}");
                return ExitCode::FAILURE;
            }
        };
        let logs = match logging::init_with_aliases(config.log(), C::LOG_ALIASES) {
            Ok(logs) => logs,
            Err(error) => {
                eprintln!("RUST_LOG: {error}");
                return ExitCode::FAILURE;
            }
        };
        tracing::info!(version = crate::version::full(self.name.1), "starting");
        for (name, value) in config.effective() {
            tracing::info!(name, value, "configuration");
        }
        raise_descriptor_limit();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let code = match runtime {
            Ok(runtime) => {
                let code = runtime.block_on(async {
                    tokio::select! {
                        result = app(config, logs.clone()) => exit_code(result),
                        panicked = crate::task::panicked() => exit_code(Err(panicked)),
                    }
                });
                runtime.shutdown_background();
                code
            }
            Err(error) => exit_code(Err(format!("cannot start the control runtime: {error}"))),
        };
        logs.flush(LOG_FLUSH_TIMEOUT);
        code
    }
}

fn exit_code<E: Display>(result: Result<(), E>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}
