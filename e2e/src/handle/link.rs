// SPDX-License-Identifier: Apache-2.0
//! Impairs the link between the nodes of a running lab (delay, loss, rate limit).

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdout, Stdio};

use anyhow::{Context as _, Result, ensure};

use super::LabHandle;
use crate::network::link::LinkConfig;

/// An active link impairment. Dropping it restores the normal link.
#[derive(Debug)]
pub struct ImpairedLink {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl ImpairedLink {
    /// Routes the traffic between the nodes, and to the control plane, over a link with these impairments.
    pub fn start(lab: &LabHandle, settings: &LinkConfig) -> Result<Self> {
        let mut process = lab
            .command(&["link", &settings.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run e2e link")?;
        let output = process.stdout.take().context("the link's output")?;
        let mut link = Self {
            process,
            output: BufReader::new(output),
        };
        link.expect_line("linked")?;
        Ok(link)
    }

    /// Changes the impairments. They are active when this returns.
    pub fn change(&mut self, settings: &LinkConfig) -> Result<()> {
        let input = self.process.stdin.as_mut().context("the link's input")?;
        writeln!(input, "{settings}").context("the link process has exited")?;
        self.expect_line("changed")
    }

    fn expect_line(&mut self, expected: &str) -> Result<()> {
        let mut line = String::new();
        self.output
            .read_line(&mut line)
            .context("the link's output")?;
        ensure!(
            line.trim() == expected,
            "expected `{expected}` from the link process, got {line:?}"
        );
        Ok(())
    }
}

impl Drop for ImpairedLink {
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        let _reaped = self.process.wait();
    }
}
