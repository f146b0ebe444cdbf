// SPDX-License-Identifier: Apache-2.0
//! The terminal of a guide's reader: a shell on the lab's host `external`, with the real kubectl.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab};
use e2e::topology::Cluster;
use tempfile::{NamedTempFile, TempDir};

use crate::manual::{E2E, REPOSITORY, program};

/// Only guards against a hang. While other suites start their labs, one `kubectl apply` can take a minute, and an
/// unoptimized waypoint needs minutes to compile a Go module.
pub(crate) const BLOCK_TIMEOUT: Duration = HANG_TIMEOUT.saturating_mul(4);

/// The exit status of `timeout` when it has ended its command.
const TIMED_OUT: i32 = 124;

/// The file `environment` has the variables that a page asks its reader to set.
const PRELUDE: &str = "PATH=$PROGRAMS:$EAST:$PATH\n. ./environment\n";

/// A working directory that has `deploy/`, as an unpacked release does.
pub(crate) struct Terminal<'a> {
    lab: &'a Lab,
    directory: TempDir,
}

impl<'a> Terminal<'a> {
    pub(crate) fn open(lab: &'a Lab) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        symlink(
            Path::new(REPOSITORY).join("deploy"),
            directory.path().join("deploy"),
        )?;
        fs::write(directory.path().join("environment"), "")?;
        let terminal = Self { lab, directory };
        terminal.run_on_host(
            r#"type jq || echo "PATH=\$PATH:$("$REPOSITORY/scripts/tools" jq)" >environment"#,
        )?;
        Ok(terminal)
    }

    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the standard output of a script that must succeed.
    pub(crate) fn run(&self, script: &str) -> Result<String> {
        self.run_with_timeout(script, BLOCK_TIMEOUT)
    }

    pub(crate) fn run_with_timeout(&self, script: &str, timeout: Duration) -> Result<String> {
        self.run_under(
            &[E2E, "--lab", self.lab.name(), "exec", "external", "--"],
            script,
            timeout,
        )
    }

    /// Like [`Self::run`], outside the lab, whose name is in `LAB`.
    pub(crate) fn run_on_host(&self, script: &str) -> Result<String> {
        self.run_under(&[], script, BLOCK_TIMEOUT)
    }

    fn run_under(&self, launcher: &[&str], script: &str, timeout: Duration) -> Result<String> {
        // A background process would keep a pipe open.
        let stdout = NamedTempFile::new()?;
        let stderr = NamedTempFile::new()?;
        let state = self.lab.state();
        let status = Command::new("timeout")
            .arg(timeout.as_secs().to_string())
            .args(launcher)
            .args(["bash", "-euc", &[PRELUDE, script].concat()])
            .current_dir(self.directory())
            .envs([("REPOSITORY", REPOSITORY), ("LAB", self.lab.name())])
            .env("PROGRAMS", program("ambient").with_file_name(""))
            .env("EAST", state.kubernetes())
            .env("WEST", state.for_cluster(Cluster::Second).kubernetes())
            .env("KUBECONFIG", state.kubeconfig())
            .env("KUBECACHEDIR", state.kubernetes().join("cache"))
            .env_remove("KUBECTL")
            .stdin(Stdio::null())
            .stdout(stdout.reopen()?)
            .stderr(stderr.reopen()?)
            .status()?;

        let stdout = fs::read_to_string(stdout)?;
        let stderr = fs::read_to_string(stderr)?;
        ensure!(
            status.code() != Some(TIMED_OUT),
            "a command hung, after:\n{stdout}{stderr}"
        );
        ensure!(status.success(), "{status}:\n{stdout}{stderr}");
        Ok(stdout)
    }
}
