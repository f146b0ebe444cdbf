// SPDX-License-Identifier: Apache-2.0
//! A long-lived client connection, for tests of what closes it.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

use super::HANG_TIMEOUT;
use crate::workloads::traffic::Report;

/// A connection that is held open in a pod.
#[derive(Debug)]
pub struct HeldConnection {
    process: Child,
    lines: mpsc::Receiver<String>,
}

impl HeldConnection {
    /// Starts the client and waits until its connection works.
    pub(super) fn start(mut client: Command) -> Result<Self> {
        let client = client.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = client.spawn().context("cannot run e2e exec")?;
        let lines = read_lines(process.stdout.take().context("the client's output")?);
        match lines.recv_timeout(HANG_TIMEOUT).as_deref() {
            Ok("open") => Ok(Self { process, lines }),
            Ok(other) => bail!("the connection did not open: {other}"),
            Err(_) => bail!("the client printed nothing"),
        }
    }

    /// Waits until the proxy or the server closes the connection.
    pub fn wait_closed(mut self, timeout: Duration) -> Result<Report> {
        let report = self.report(timeout);
        // After a timeout the client is still running.
        let _already_gone = self.process.kill();
        self.process.wait().context("the client")?;
        report
    }

    /// Closes the connection from the client side.
    pub fn close(mut self) -> Result<Report> {
        drop(self.process.stdin.take());
        let report = self.report(HANG_TIMEOUT);
        self.process.wait().context("the client")?;
        report
    }

    fn report(&self, timeout: Duration) -> Result<Report> {
        let line = self
            .lines
            .recv_timeout(timeout)
            .with_context(|| format!("the connection was still open after {timeout:?}"))?;
        serde_json::from_str(&line).with_context(|| format!("the client printed {line}"))
    }
}

impl Drop for HeldConnection {
    fn drop(&mut self) {
        let _already_gone = self.process.kill();
        let _reaped = self.process.wait();
    }
}

fn read_lines(output: impl std::io::Read + Send + 'static) -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    receiver
}
