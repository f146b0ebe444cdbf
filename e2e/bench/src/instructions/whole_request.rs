// SPDX-License-Identifier: Apache-2.0
//! Counts a whole request through a waypoint: from a tunnel, through a policy and a route, to a tunnel, and back.
//!
//! The waypoint runs under callgrind in the lab of the waypoint benchmark. Its counters are reset after a warm-up, and one
//! connection then sends one request at a time.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use e2e::host::binaries;
use e2e::host::environment::Environment;

use crate::waypoint::fixture::{BASELINE, Fixture, Variants};

const WARM_UP_SECONDS: f64 = 3.0;
const SECONDS: f64 = 10.0;

/// Returns the instructions of one request in this binary of the waypoint.
pub(super) fn count(environment: &Environment, waypoint: &Path) -> Result<u64> {
    let dir = tempfile::tempdir().context("cannot create a directory for callgrind")?;
    let [script, out, pipes] = ["waypoint", "callgrind.out", "vgdb"].map(|it| dir.path().join(it));
    let pipes = format!("--vgdb-prefix={}", pipes.display());
    let text = format!(
        "#!/bin/sh\nexec valgrind --tool=callgrind --quiet {pipes:?} --callgrind-out-file={out:?} {waypoint:?} \"$@\"\n"
    );
    fs::write(&script, text)?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;

    let others = binaries::build(environment, &std::env::current_exe()?)?;
    let variants = Variants {
        baseline: Some(script.display().to_string()),
        ..Variants::default()
    };
    let fixture = Fixture::start(environment, &others, None, variants)?;
    // Without ptrace, valgrind takes the command when the waypoint next runs, which its probe ensures.
    let command = |name: &str| {
        let mut vgdb = Command::new("vgdb");
        let output = vgdb.args([&pipes, "--max-invoke-ms=0", name]).output()?;
        ensure!(output.status.success(), "vgdb {name}: {output:?}");
        Ok(())
    };

    fixture.measure(BASELINE, 1, WARM_UP_SECONDS)?;
    command("zero")?;
    let (load, _) = fixture.measure(BASELINE, 1, SECONDS)?;
    command("dump")?;
    ensure!(
        load.errors == 0 && load.units > 0,
        "requests failed under callgrind"
    );
    Ok(super::rust_instructions(&out.with_extension("out.1"))? / load.units)
}
