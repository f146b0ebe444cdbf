// SPDX-License-Identifier: Apache-2.0
//! Runs `helm` and `kubectl` at the versions that [`crate::tools`] installs, never those of the machine.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::manifests::documents;

/// One of the programs.
#[derive(Debug, Clone, Copy)]
pub enum Client {
    Helm,
    Kubectl,
}

impl Client {
    /// The program's path.
    ///
    /// # Errors
    /// It is missing and cannot be installed.
    pub fn path(self) -> Result<PathBuf> {
        let name = match self {
            Self::Helm => "helm",
            Self::Kubectl => "kubectl",
        };
        Ok(crate::tools::installed()?.join(name))
    }

    /// The program with nothing of this process' surroundings; `home` is where it may keep what it likes.
    ///
    /// # Errors
    /// As of [`Client::path`].
    pub fn command(self, home: &Path) -> Result<Command> {
        let mut command = Command::new(self.path()?);
        command.env_clear().env("HOME", home);
        Ok(command)
    }

    /// What it prints.
    ///
    /// # Errors
    /// It can't be run, or ends with another status than 0: what it complained of.
    pub fn run(self, home: &Path, arguments: &[&str]) -> Result<String> {
        let output = self.command(home)?.args(arguments).output();
        let output = output.with_context(|| format!("running {self:?}"))?;
        ensure!(
            output.status.success(),
            "{self:?} {arguments:?}: {}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).context("it is no text")
    }

    /// The objects that it prints as YAML.
    ///
    /// # Errors
    /// As of [`Client::run`], and if that is no YAML.
    pub fn objects(self, home: &Path, arguments: &[&str]) -> Result<Vec<Value>> {
        documents(&self.run(home, arguments)?)
    }
}
