// SPDX-License-Identifier: Apache-2.0
//! Packet capture in the background of a test.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Child, ChildStdout, Stdio};

use anyhow::{Context as _, Result, ensure};

use super::LabHandle;
use crate::network::sniff::Traffic;
use crate::topology::Node;

/// A running packet capture on a node's uplink. Dropping it discards the result.
pub struct RunningCapture {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl LabHandle {
    /// Starts a capture on a node's uplink. It is active when this returns.
    pub fn start_capture(&self, node: Node, marker: Option<&str>) -> Result<RunningCapture> {
        let mut arguments = vec!["capture", node.name(), "--output", "json", "--flows"];
        if let Some(marker) = marker {
            arguments.extend(["--marker", marker]);
        }
        let mut process = self
            .command(&arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run e2e capture")?;
        let output = process.stdout.take().context("the capture's output")?;
        let mut capture = RunningCapture {
            process,
            output: BufReader::new(output),
        };
        let mut first = String::new();
        capture
            .output
            .read_line(&mut first)
            .context("the capture's output")?;
        ensure!(
            first.contains("capturing"),
            "the capture on {node} did not start: {first}"
        );
        Ok(capture)
    }

    /// Captures a node's uplink while `during` runs.
    pub fn capture_during<T>(
        &self,
        node: Node,
        marker: Option<&str>,
        during: impl FnOnce() -> Result<T>,
    ) -> Result<(T, Traffic)> {
        let capture = self.start_capture(node, marker)?;
        let outcome = during();
        let traffic = capture.finish()?;
        Ok((outcome?, traffic))
    }
}

impl RunningCapture {
    /// Stops the capture and returns the captured flows.
    pub fn finish(mut self) -> Result<Traffic> {
        drop(self.process.stdin.take());
        let mut rest = String::new();
        self.output
            .read_to_string(&mut rest)
            .context("the capture's output")?;
        self.process.wait().context("the capture")?;
        serde_json::from_str(rest.trim()).with_context(|| format!("the capture printed {rest}"))
    }
}

impl Drop for RunningCapture {
    fn drop(&mut self) {
        let _already_gone = self.process.kill();
        let _reaped = self.process.wait();
    }
}
