// SPDX-License-Identifier: Apache-2.0
//! Locates the binaries that the lab runs.
//!
//! An installed `e2e` uses the binaries next to it. One that runs from Cargo's target directory first builds them in
//! its own profile, so that none is stale. Cargo decides what is out of date, so a second call is quick.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use crate::host::environment::Environment;

/// The mesh's binaries.
pub const BINARIES: [&str; 5] = [
    "ztunnel",
    "waypoint",
    "istiod-lite",
    "redirect",
    "redirect-cni",
];

/// The binaries for address management, which only a lab with `--ipam` needs.
pub const IPAM_BINARIES: [&str; 2] = ["ipam", "ipam-cni"];

/// The program that runs `e2e bench`.
pub const BENCHMARKS: &str = "e2e-bench";

/// The Cargo feature that lets the waypoint run Wasm plugins. Tests always enable it.
pub const WASM: &str = "wasm";

/// The workspace root at build time.
const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Returns the directory of the binaries, building them if necessary. `executable` is the `e2e` binary. Progress goes
/// to stderr.
pub fn build(environment: &Environment, executable: &Path) -> Result<PathBuf> {
    build_only(&BINARIES, environment, executable)
}

/// Like [`build`], for the given binaries only.
pub fn build_only(
    binaries: &[&str],
    environment: &Environment,
    executable: &Path,
) -> Result<PathBuf> {
    build_with_features(binaries, &[], environment, executable)
}

/// Like [`build_only`], with Cargo features such as [`WASM`].
pub fn build_with_features(
    binaries: &[&str],
    features: &[&str],
    environment: &Environment,
    executable: &Path,
) -> Result<PathBuf> {
    if let Some(dir) = environment.bin_dir() {
        let absolute = dir.canonicalize();
        return absolute.with_context(|| format!("E2E_BIN_DIR={}", dir.display()));
    }
    build_next_to(binaries, features, environment, executable)
}

/// Returns the directory of `executable`. If that is Cargo's target directory, builds the binaries there first.
pub(crate) fn build_next_to(
    binaries: &[&str],
    features: &[&str],
    environment: &Environment,
    executable: &Path,
) -> Result<PathBuf> {
    let dir = executable
        .parent()
        .context("the executable has no parent directory")?;
    let workspace = Path::new(WORKSPACE);
    if !is_development_build(dir) {
        return Ok(dir.to_owned());
    }
    let target = dir.parent().context("the target directory")?;
    let _build_lock = lock(&dir.join(".e2e-build.lock"))?;
    let mut command = Command::new(environment.cargo()?);
    command
        .current_dir(workspace)
        .arg("build")
        .arg("--target-dir")
        .arg(target)
        .stdin(Stdio::null());
    // `--bin`, unlike `--package`, keeps the workspace's feature set, so nothing is built twice.
    for binary in binaries {
        command.args(["--bin", binary]);
    }
    // Likewise, a lab run by a test reuses the binaries of the test build. They differ only in a clock that tests can
    // pause and in code that the binaries never call.
    if identity::FOR_TESTS {
        command.args(["--features", "e2e/as-tested", "--features", WASM]);
    }
    for feature in features {
        command.args(["--features", feature]);
    }
    let profile = dir
        .file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default();
    match profile {
        "debug" if identity::FOR_TESTS => {
            command.args(["--profile", "test"]);
        }
        "debug" => {}
        "release" => {
            command.arg("--release");
        }
        other => {
            command.args(["--profile", other]);
        }
    }
    // Keep Cargo's output out of this command's stdout.
    command.stdout(std::io::stderr());
    let status = command.status().context("cannot run cargo")?;
    ensure!(
        status.success(),
        "building the mesh's binaries failed ({status})"
    );
    Ok(dir.to_owned())
}

/// Whether `dir` is a profile directory in which Cargo can rebuild the same binaries. Static binaries were built with
/// flags that are unknown here.
fn is_development_build(dir: &Path) -> bool {
    dir.join(".cargo-lock").exists()
        && Path::new(WORKSPACE).join("Cargo.toml").is_file()
        && !cfg!(target_feature = "crt-static")
}

fn lock(path: &Path) -> Result<File> {
    let file = File::create(path).with_context(|| format!("cannot create {}", path.display()))?;
    file.lock().context("cannot wait for another build")?;
    Ok(file)
}
