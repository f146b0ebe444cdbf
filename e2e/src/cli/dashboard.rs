// SPDX-License-Identifier: Apache-2.0
//! Runs `ambient dashboard` for the lab of `e2e up`, outside the lab's namespaces.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use crate::host::environment::Environment;

/// Stops the dashboard on drop. It also exits when this process dies, which closes its standard input.
pub(super) struct Dashboard {
    child: Child,
    /// The line with its address.
    pub(super) announcement: String,
}

impl Dashboard {
    pub(super) fn start(environment: &Environment, bin_dir: &Path, lab: &str) -> Result<Self> {
        let program = bin_dir.join("ambient");
        // `ambient --lab` runs `e2e`, which `bin_dir` may lack.
        let executable = std::env::current_exe()?;
        let own_dir = executable.parent().unwrap_or(bin_dir).display();
        let child = Command::new(&program)
            .args(["dashboard", "--no-open", "--until-stdin-closes"])
            .arg(format!("--lab={lab}"))
            .env("PATH", format!("{own_dir}:{}", environment.path()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut dashboard = Self {
            child: child.with_context(|| format!("cannot run {}", program.display()))?,
            announcement: String::new(),
        };
        let stdout = dashboard.child.stdout.take().context("no output pipe")?;
        let length = BufReader::new(stdout).read_line(&mut dashboard.announcement)?;
        ensure!(length > 0, "{} exited", program.display());
        Ok(dashboard)
    }
}

impl Drop for Dashboard {
    fn drop(&mut self) {
        // It may have exited already.
        _ = self.child.kill();
        _ = self.child.wait();
    }
}
