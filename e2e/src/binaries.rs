// SPDX-License-Identifier: Apache-2.0
//! Locates the programs that the lab runs.
//!
//! An installed `e2e` uses the programs beside it. One that runs from Cargo's target directory builds them first, in its own
//! profile, so that no stale program is used. Cargo decides what is out of date, so a second call is quick.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use crate::environment::Environment;

/// The programs of the mesh.
pub const PROGRAMS: [&str; 5] = [
    "ztunnel",
    "waypoint",
    "istiod-lite",
    "redirect",
    "redirect-cni",
];

/// Where the sources were when this executable was built.
const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// The directory of the programs, built if necessary. `executable` is the `e2e` program; progress goes to standard error.
pub fn build(environment: &Environment, executable: &Path) -> Result<PathBuf> {
    build_only(&PROGRAMS, environment, executable)
}

/// The same, of some of them.
pub fn build_only(
    programs: &[&str],
    environment: &Environment,
    executable: &Path,
) -> Result<PathBuf> {
    if let Some(folder) = environment.bin_dir() {
        let absolute = folder.canonicalize();
        return absolute.with_context(|| format!("E2E_BIN_DIR={}", folder.display()));
    }
    let folder = executable.parent().context("the folder of this program")?;
    let workspace = Path::new(WORKSPACE);
    if !is_development_build(folder) {
        return Ok(folder.to_owned());
    }
    let target = folder.parent().context("the target directory")?;
    let _one_at_a_time = lock(&folder.join(".e2e-build.lock"))?;
    let mut command = Command::new(environment.cargo()?);
    command
        .current_dir(workspace)
        .arg("build")
        .arg("--target-dir")
        .arg(target)
        .stdin(Stdio::null());
    // By `--bin` and not by `--package`, features stay those of the whole workspace and nothing is built twice.
    for program in programs {
        command.args(["--bin", program]);
    }
    // The other way round: a lab that a test runs takes the programs as the tests' build has made them. They differ in
    // a clock that tests may stop, and in code that nothing of them calls.
    if identity::FOR_TESTS {
        command.args(["--features", "e2e/as-tested"]);
    }
    let profile = folder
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
    // What cargo prints belongs to whoever watches, not into this program's answer.
    command.stdout(std::io::stderr());
    let status = command.status().context("cannot run cargo")?;
    ensure!(
        status.success(),
        "building the mesh's programs failed ({status})"
    );
    Ok(folder.to_owned())
}

/// Whether `folder` is a profile's directory in which Cargo can rebuild the programs as they are. Static programs were built
/// with flags that are not known here.
fn is_development_build(folder: &Path) -> bool {
    folder.join(".cargo-lock").exists()
        && Path::new(WORKSPACE).join("Cargo.toml").is_file()
        && !cfg!(target_feature = "crt-static")
}

fn lock(path: &Path) -> Result<File> {
    let file = File::create(path).with_context(|| format!("cannot make {}", path.display()))?;
    file.lock().context("cannot wait for another build")?;
    Ok(file)
}
