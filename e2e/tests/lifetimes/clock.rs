// SPDX-License-Identifier: Apache-2.0
//! A per-process clock offset that can be changed at run time, through `LD_PRELOAD`. Setting the system clock needs
//! root and affects every process.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// Compiles the preload library and returns its path.
pub(crate) fn build() -> Result<PathBuf> {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR"));
    // Test runs may overlap, and a library that is in use must not be written to.
    let library = dir.join("libclock.so");
    let temporary = dir.join(format!("libclock.so.{:016x}", rand::random::<u64>()));
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/lifetimes/clock.c");
    let output = Command::new("cc")
        .args(["-std=c23", "-shared", "-fPIC", "-O2", "-o"])
        .args([&temporary, &source])
        .output()
        .context("cannot run cc, the C compiler")?;
    ensure!(
        output.status.success(),
        "cc {}: {}",
        source.display(),
        String::from_utf8_lossy(&output.stderr)
    );
    std::fs::rename(&temporary, &library).context("cannot rename the library")?;
    Ok(library)
}

/// Sets the offset from real time for the processes that read this file.
pub(crate) fn set(file: &Path, seconds: i64) -> Result<()> {
    // Written in place: the processes have it mapped.
    let mut file = std::fs::File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(file)
        .with_context(|| format!("cannot open {}", file.display()))?;
    file.write_all(&seconds.to_ne_bytes())
        .context("cannot set a clock")
}
