// SPDX-License-Identifier: Apache-2.0
//! Forwards a loopback port of a pod through an HBONE tunnel that the pod opens itself, bypassing ztunnel's routing.

use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};

use anyhow::{Context as _, Result, ensure};

use super::LabHandle;
use crate::workloads::traffic::Outcome;

/// An HBONE tunnel that a pod opens itself.
#[derive(Debug, Clone, Copy)]
pub struct TunnelSpec<'a> {
    /// The client pod. Its service account has the same name.
    pub pod: &'a str,
    /// The destination address.
    pub to: SocketAddr,
    /// The HBONE server, if it is not the destination.
    pub through: Option<IpAddr>,
    /// The expected identity of the server.
    pub expect: &'a str,
}

/// A forwarded port. Dropping it closes the port.
pub struct TunnelForward {
    lab: LabHandle,
    pod: String,
    process: Child,
    _stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
    port: u16,
}

impl LabHandle {
    /// The [`crate::workloads::member::MeshMember`] flags with which a process in `pod` authenticates as `account`.
    pub fn member_args(&self, pod: &str, account: &str) -> Result<Vec<String>> {
        let record = self.pod(pod)?;
        let volumes = self.state().node(record.node).join("volumes");
        let token = volumes.join(record.pod.slug()).join("tokens/istio-token");
        let roots = self.state().root_certificates();
        let control_plane = format!(
            "https://{}:{}",
            crate::topology::CONTROL_PLANE_NAME,
            crate::topology::CONTROL_PLANE_PORT
        );
        let flags = [
            ("--account", account.to_owned()),
            ("--control-plane", control_plane),
            ("--token", token.display().to_string()),
            ("--roots", roots.display().to_string()),
        ];
        let pairs = flags.into_iter();
        Ok(pairs
            .flat_map(|(flag, value)| [flag.to_owned(), value])
            .collect())
    }

    /// Opens a loopback port that forwards through `tunnel`.
    pub fn forward(&self, tunnel: TunnelSpec<'_>) -> Result<TunnelForward> {
        let to = tunnel.to.to_string();
        let mut arguments = vec!["native".to_owned(), "forward".to_owned()];
        arguments.extend(self.member_args(tunnel.pod, tunnel.pod)?);
        arguments.extend(["--to", &to, "--expect", tunnel.expect].map(str::to_owned));
        if let Some(through) = tunnel.through {
            arguments.extend(["--through".to_owned(), through.to_string()]);
        }
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let mut command = self.exec_command(tunnel.pod, &arguments);
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run e2e exec")?;
        let stdin = process.stdin.take().context("the forwarder's input")?;
        let mut stdout = BufReader::new(process.stdout.take().context("the forwarder's output")?);
        let mut line = String::new();
        stdout
            .read_line(&mut line)
            .context("the forwarder's output")?;
        let port = line.trim().parse();
        Ok(TunnelForward {
            lab: self.clone(),
            pod: tunnel.pod.to_owned(),
            process,
            _stdin: stdin,
            stdout,
            port: port
                .with_context(|| format!("the forwarder printed {line:?} instead of a port"))?,
        })
    }
}

impl TunnelForward {
    /// The address to connect to, inside the pod.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Makes a connection, which must be reset, and returns the forwarder's error message.
    pub fn connect_error(&mut self) -> Result<String> {
        let report = self.lab.traffic(&self.pod, &["echo", &self.address()])?;
        ensure!(report.outcome == Outcome::Reset, "{report:?}");
        let mut line = String::new();
        self.stdout
            .read_line(&mut line)
            .context("the forwarder's output")?;
        Ok(line)
    }
}

impl Drop for TunnelForward {
    fn drop(&mut self) {
        let _already_gone = self.process.kill();
        let _reaped = self.process.wait();
    }
}
