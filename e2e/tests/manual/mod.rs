// SPDX-License-Identifier: Apache-2.0
//! The manual in `docs/` is true: its commands run, and its reference pages match the code.
//!
//! - [`guides`]: runs the commands and checks the manifests of the quickstart, the troubleshooting page and the guides
//! - [`cli`], [`metrics`], [`settings`]: generate their reference pages; `BLESS=1` rewrites them
//! - [`terminal`], [`output`]: run a page's commands, and compare their output
//! - [`page`]: reads and updates Markdown

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod cli;
mod findings;
mod guides;
mod metrics;
mod output;
mod page;
mod settings;
mod terminal;

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use e2e::host::binaries::{BINARIES, build_only};
use e2e::host::environment::Environment;

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const E2E: &str = env!("CARGO_BIN_EXE_e2e");

/// The path of a program of this workspace. The first call builds them.
fn program(name: &str) -> PathBuf {
    static DIRECTORY: LazyLock<PathBuf> = LazyLock::new(|| {
        let programs = [&BINARIES[..], &["ambient", "ipam"]].concat();
        build_only(&programs, &Environment::from_process(), Path::new(E2E)).unwrap()
    });
    match name {
        "e2e" => E2E.into(),
        _ => DIRECTORY.join(name),
    }
}
