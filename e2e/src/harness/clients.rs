// SPDX-License-Identifier: Apache-2.0
//! Runs `helm` and `kubectl` at the versions that [`crate::host::tools`] installs, never the host's.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::manifests::documents;

/// A Kubernetes command-line client.
#[derive(Debug, Clone, Copy)]
pub enum Client {
    Helm,
    Kubectl,
}

impl Client {
    /// The path of the binary.
    ///
    /// # Errors
    /// The binary is missing and cannot be installed.
    pub fn path(self) -> Result<PathBuf> {
        let name = match self {
            Self::Helm => "helm",
            Self::Kubectl => "kubectl",
        };
        Ok(crate::host::tools::installed()?.join(name))
    }

    /// A command with an empty environment, except for `HOME`.
    ///
    /// # Errors
    /// See [`Client::path`].
    pub fn command(self, home: &Path) -> Result<Command> {
        let mut command = Command::new(self.path()?);
        command.env_clear().env("HOME", home);
        Ok(command)
    }

    /// Runs the client and returns its stdout.
    ///
    /// # Errors
    /// It cannot be run or exits with a non-zero status. The error includes its stderr.
    pub fn run(self, home: &Path, arguments: &[&str]) -> Result<String> {
        let output = self.command(home)?.args(arguments).output();
        let output = output.with_context(|| format!("running {self:?}"))?;
        ensure!(
            output.status.success(),
            "{self:?} {arguments:?}: {}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).context("the output is not UTF-8")
    }

    /// Runs the client and parses its stdout as YAML documents.
    ///
    /// # Errors
    /// See [`Client::run`]. Also fails on invalid YAML.
    pub fn objects(self, home: &Path, arguments: &[&str]) -> Result<Vec<Value>> {
        documents(&self.run(home, arguments)?)
    }
}
