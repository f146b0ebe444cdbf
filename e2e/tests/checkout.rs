// SPDX-License-Identifier: Apache-2.0
//! The first commands in a checkout: the lab under `sudo`, and what `scripts/cluster` refuses before it compiles.
//! `.ci/full kind` tests the rest of that script.

use std::fs::Permissions;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::{PermissionsExt as _, chown, symlink};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Result;
use e2e::host::binaries::{self, BINARIES};
use e2e::host::environment::Environment;
use tempfile::TempDir;

const E2E: &str = env!("CARGO_BIN_EXE_e2e");
const READY: &str = "stays up";
const OTHER_USER: u32 = 4321;

fn directory_of_another_user(parent: &Path, mode: u32) -> Result<TempDir> {
    let directory = tempfile::tempdir_in(parent)?;
    chown(&directory, Some(OTHER_USER), Some(OTHER_USER))?;
    std::fs::set_permissions(&directory, Permissions::from_mode(mode))?;
    Ok(directory)
}

/// Starts and stops a lab whose programs and `XDG_RUNTIME_DIR` are those of the user who called `sudo`, and
/// returns its output.
fn lab_under_sudo(home_mode: u32) -> Result<String> {
    let built = binaries::build(&Environment::from_process(), E2E.as_ref())?;
    let home = directory_of_another_user(&built, home_mode)?;
    for program in BINARIES {
        std::fs::hard_link(built.join(program), home.path().join(program))?;
    }

    let runtime = directory_of_another_user(&std::env::temp_dir(), 0o700)?;
    let name = format!("sudo-{home_mode:o}-{}", std::process::id());
    let e2e = || {
        let mut command = Command::new(E2E);
        command
            .args(["--lab", &name])
            .env("XDG_RUNTIME_DIR", runtime.path())
            .stdin(Stdio::null());
        command
    };
    let (reader, writer) = std::io::pipe()?;
    let mut lab = e2e()
        .args(["up", "--no-tour", "--bin-dir"])
        .arg(home.path())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .spawn()?;

    let mut output = Vec::new();
    for line in BufReader::new(reader).lines() {
        let line = line?;
        if line.contains(READY) {
            assert!(e2e().arg("down").status()?.success());
        }
        output.push(line);
    }
    lab.wait()?;
    Ok(output.join("\n"))
}

#[test]
fn the_lab_starts_below_a_home_that_admits_its_group() -> Result<()> {
    let output = lab_under_sudo(0o750)?;
    assert!(output.contains(READY), "{output}");
    Ok(())
}

#[test]
fn the_lab_names_a_home_that_admits_only_its_owner() -> Result<()> {
    let output = lab_under_sudo(0o700)?;
    assert!(output.contains("only user 4321 has access to"), "{output}");
    Ok(())
}

/// What `scripts/cluster` prints when it refuses, on a machine with nothing but a shell's basic programs.
fn cluster_refusal(arguments: &str) -> Result<String> {
    let path = tempfile::tempdir()?;
    for program in "bash dirname gzip mkdir realpath sed tar uname".split(' ') {
        symlink(Path::new("/bin").join(program), path.path().join(program))?;
    }

    let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/cluster"))
        .args(arguments.split_whitespace())
        .env_clear()
        .env("PATH", path.path())
        .env("CARGO_TARGET_DIR", path.path())
        .output()?;
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    Ok(String::from_utf8(output.stderr)?)
}

#[test]
fn the_cluster_script_names_all_missing_programs_at_once() -> Result<()> {
    for (arguments, expected) in [
        ("", "cargo cc readelf strip kubectl kind docker"),
        (
            "--registry=r.example/mesh",
            "cargo cc readelf strip kubectl",
        ),
    ] {
        let refusal = cluster_refusal(arguments)?;
        let missing = refusal
            .lines()
            .filter_map(|line| Some(line.strip_prefix("  - ")?.split_once(" is missing")?.0));
        assert_eq!(Vec::from_iter(missing).join(" "), expected, "{refusal}");
    }
    Ok(())
}

#[test]
fn the_cluster_script_names_a_wrong_argument() -> Result<()> {
    for (arguments, expected) in [
        ("--kind --optimized", "--kind needs a value"),
        (
            "--registry https://r.example",
            "expected HOST[:PORT][/PATH]",
        ),
        ("--registry r.example --kind a", "neither --kind"),
        ("-- --dry-run", "no dry run"),
        ("--set a=b", "follow after --"),
        ("-- --context other", "choose the cluster with"),
    ] {
        let refusal = cluster_refusal(arguments)?;
        assert!(refusal.contains(expected), "{arguments}: {refusal}");
    }
    Ok(())
}
