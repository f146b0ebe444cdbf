// SPDX-License-Identifier: Apache-2.0
//! `ztunnel [proxy|version|help]`.

use std::collections::BTreeMap;
use std::process::ExitCode;

use ops::env_vars::ConfigError;
use ops::program::Program;
use ztunnel::app;
use ztunnel::config::{Config, ConfigSources, RESTRICTED_VARIABLES, VARIABLES};

/// mimalloc has no per-allocation header and no lock between workers.
#[cfg(not(feature = "jemalloc"))]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    Program {
        name: ("ztunnel", build_info::version!()),
        help,
        configure,
    }
    .run(app::run)
}

fn configure(variables: BTreeMap<String, String>) -> Result<Config, ConfigError> {
    Config::from_sources(&ConfigSources {
        variables,
        mesh_config: std::fs::read_to_string("./etc/istio/config/mesh").ok(),
        cpus: std::thread::available_parallelism().map_or(1, usize::from),
    })
}

fn help() -> String {
    let usage = "ztunnel: the per-node L4 proxy of the mesh\n\nusage: ztunnel [proxy|version|help]";
    ops::env_vars::help(usage, VARIABLES.iter().chain(RESTRICTED_VARIABLES))
}
