// SPDX-License-Identifier: Apache-2.0
//! Runs a statically configured Envoy in a pod, with a certificate from the mesh CA.

pub(super) mod config;

use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use e2e::handle::{LabHandle, eventually};
use e2e::host::environment::Environment;

const START_TIMEOUT: Duration = Duration::from_secs(30);
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const HBONE_PORT: u16 = 15008;

/// An Envoy process that is killed on drop.
pub(super) struct Envoy {
    process: Child,
    /// Path of its configuration file, which identifies the process on the machine.
    config_path: String,
}

impl Drop for Envoy {
    fn drop(&mut self) {
        let _already_gone = self.process.kill();
        let _reaped = self.process.wait();
        // The reaped child is only the wrapper that entered the pod. Envoy's ports and base ID are in use until it
        // exits too.
        let exited = eventually("Envoy exits", EXIT_TIMEOUT, || {
            ensure!(self.pid().is_err(), "still running");
            Ok(())
        });
        if let Err(error) = exited {
            eprintln!("{error:#}");
        }
    }
}

impl Envoy {
    /// Starts Envoy in `pod`, whose service account has the same name, and waits until it listens on `port`,
    /// which it must bind last. `make_config` receives the directory with the certificate.
    /// `id` is Envoy's base ID and must be unique on the machine.
    pub(super) fn start(
        lab: &LabHandle,
        pod: &str,
        (binary, id): (&Path, u32),
        port: u16,
        make_config: impl FnOnce(&str) -> String,
    ) -> Result<Self> {
        ensure!(binary.is_file(), "Envoy not found at {}", binary.display());
        let dir = lab.state().root().join(format!("envoy-{id}"));
        std::fs::create_dir_all(&dir)?;
        let cert_dir = dir.to_str().context("path is not valid UTF-8")?;
        issue_certificate(lab, pod, cert_dir)?;
        let config_path = dir.join("envoy.yaml");
        std::fs::write(&config_path, make_config(cert_dir))?;
        let mut command = lab.command(&["exec", pod, "--"]);
        // Unlike Culvert, Envoy does not raise its own file descriptor limit.
        command.args(["sh", "-c", "ulimit -n $(ulimit -Hn); exec \"$@\"", "envoy"]);
        command.arg(binary).arg("-c").arg(&config_path);
        command.args(["--base-id", &id.to_string()]);
        command.args(["--concurrency", "2", "-l", "warning"]);
        let process = command.stdin(Stdio::null()).spawn().context("Envoy")?;
        let mut envoy = Self {
            process,
            config_path: config_path.display().to_string(),
        };
        envoy.wait_ready(port)?;
        Ok(envoy)
    }

    fn wait_ready(&mut self, port: u16) -> Result<()> {
        let condition = format!("Envoy listens on port {port}");
        let exited = eventually(&condition, START_TIMEOUT, || {
            // If Envoy has exited, stop waiting. It has printed the reason.
            if let Some(status) = self.process.try_wait().context("Envoy")? {
                return Ok(Some(status));
            }
            ensure!(listens(self.pid()?, port)?, "no listener on the port");
            Ok(None)
        })?;
        match exited {
            Some(status) => bail!("Envoy exited during startup with {status}; see its output"),
            None => Ok(()),
        }
    }

    /// Returns Envoy's PID as seen from outside the lab.
    pub(super) fn pid(&self) -> Result<u32> {
        for entry in std::fs::read_dir("/proc").context("cannot list processes")? {
            let name = entry?.file_name();
            let Some(pid) = name.to_str().and_then(|name| name.parse().ok()) else {
                continue;
            };
            let cmdline =
                std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let mut args = cmdline.split('\0');
            let is_envoy = args.next().is_some_and(|binary| !binary.contains("e2e"));
            if is_envoy && args.any(|arg| arg == self.config_path) {
                return Ok(pid);
            }
        }
        bail!("Envoy is not running")
    }
}

/// Whether the process's network namespace has a listener on the port.
fn listens(pid: u32, port: u16) -> Result<bool> {
    let path = format!("/proc/{pid}/net/tcp");
    let sockets = std::fs::read_to_string(&path).with_context(|| path.clone())?;
    Ok(has_listener(&sockets, port))
}

/// Whether the kernel's list of TCP sockets has one in state LISTEN (0A) on this port.
fn has_listener(sockets: &str, port: u16) -> bool {
    let local = format!(":{port:04X}");
    sockets.lines().any(|line| {
        let mut columns = line.split_whitespace().skip(1);
        columns
            .next()
            .is_some_and(|address| address.ends_with(&local))
            && columns.nth(1) == Some("0A")
    })
}

/// Finds the Envoy binary in $ENVOY or on the PATH.
pub(super) fn find(environment: &Environment) -> Option<PathBuf> {
    environment.envoy().or_else(|| {
        std::env::split_paths(environment.path())
            .map(|dir| dir.join("envoy"))
            .find(|binary| binary.is_file())
    })
}

/// Returns the YAML of a TLS context for tunnels: mutual TLS 1.3 with mesh certificates.
pub(super) fn tls_context(cert_dir: &str, indent: usize) -> String {
    let text = format!(
        r#"alpn_protocols: [h2]
tls_params: {{tls_minimum_protocol_version: TLSv1_3, tls_maximum_protocol_version: TLSv1_3}}
tls_certificates: [{{certificate_chain: {{filename: "{cert_dir}/certificate.pem"}}, private_key: {{filename: "{cert_dir}/key.pem"}}}}]
validation_context:
  trusted_ca: {{filename: "{cert_dir}/roots.pem"}}
  match_typed_subject_alt_names: [{{san_type: URI, matcher: {{prefix: "spiffe://cluster.local/ns/"}}}}]"#
    );
    text.replace('\n', &format!("\n{}", " ".repeat(indent)))
}

fn issue_certificate(lab: &LabHandle, pod: &str, cert_dir: &str) -> Result<()> {
    let mut arguments = ["native", "certify", "--directory", cert_dir]
        .map(str::to_owned)
        .to_vec();
    arguments.extend(lab.member_args(pod, pod)?);
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let status = lab.exec_command(pod, &arguments).status()?;
    ensure!(status.success(), "no certificate for {pod}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listener_is_distinguished_from_connection_on_its_port() {
        let listens = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid\n   \
            0: 00000000:3AA0 00000000:0000 0A 00000000:00000000 00:00000000 00000000  1337\n";
        let established = listens.replace(" 0A ", " 01 ");
        assert!(has_listener(listens, HBONE_PORT));
        assert!(!has_listener(&established, HBONE_PORT));
        assert!(!has_listener(listens, 15_000));
    }
}
