// SPDX-License-Identifier: Apache-2.0
//! Counts a whole request through a waypoint: from a tunnel, through a policy and a route, to a tunnel, and back.
//!
//! The waypoint runs under callgrind in the lab of the waypoint benchmark. Its counters are reset after a warm-up, and one
//! connection then sends one request at a time.

use anyhow::{Context as _, Result, ensure};
use e2e::host::binaries;
use e2e::host::environment::Environment;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use crate::waypoint::fixture::{BASELINE, Fixture, Variants};

const WARM_UP_SECONDS: f64 = 3.0;
const SECONDS: f64 = 10.0;
/// In the container's own `/tmp`.
const OUT: &str = "/tmp/whole-request";

/// Returns the instructions of one request in this binary of the waypoint.
pub(super) fn count(environment: &Environment, waypoint: &Path) -> Result<u64> {
    let dir = tempfile::tempdir().context("cannot create a directory for callgrind")?;
    let script = dir.path().join("waypoint");
    let text = format!(
        "#!/bin/sh\nexec valgrind --tool=callgrind --quiet --callgrind-out-file={OUT} {waypoint:?} \"$@\"\n"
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
    let vgdb = |command| fixture.in_pod(BASELINE, &["vgdb", "--max-invoke-ms=0", command]);

    fixture.measure(BASELINE, 1, WARM_UP_SECONDS)?;
    vgdb("zero")?;
    let (load, _) = fixture.measure(BASELINE, 1, SECONDS)?;
    vgdb("dump")?;
    ensure!(
        load.errors == 0 && load.units > 0,
        "requests failed under callgrind"
    );
    let counts = fixture.in_pod(BASELINE, &["cat", &format!("{OUT}.1")])?;
    Ok(super::rust_instructions(&counts)? / load.units)
}
