// SPDX-License-Identifier: Apache-2.0
//! `waypoint [proxy|version|help]`.

use std::collections::BTreeMap;
use std::process::ExitCode;

use ops::env_vars::ConfigError;
use ops::program::Program;
use waypoint::app;
use waypoint::config::{Config, Sources, VARIABLES};

/// Each request makes dozens of allocations, up to the size of a connection buffer. With many concurrent connections
/// the libc allocator used 20 % of the machine's CPU (see `ARCHITECTURE.md`).
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    #[cfg(feature = "wasm")]
    if std::env::args().nth(1).as_deref() == Some(wasm::TrialCompiler::SUBCOMMAND) {
        return wasm::TrialCompiler::child_main(std::env::args().skip(2));
    }

    Program {
        name: ("waypoint", build_info::version!()),
        help,
        configure,
    }
    .run(app::run)
}

fn configure(variables: BTreeMap<String, String>) -> Result<Config, ConfigError> {
    Config::from_sources(&Sources {
        variables,
        cpus: std::thread::available_parallelism().map_or(1, usize::from),
    })
}

fn help() -> String {
    let usage = "waypoint: the L7 proxy of the mesh\n\nusage: waypoint [proxy|version|help]";
    ops::env_vars::help(usage, VARIABLES)
}
