// SPDX-License-Identifier: Apache-2.0
//! Runs istiod-lite standalone on loopback, with clients that act like ztunnels.

pub mod client;
pub mod conformance;
mod istiod;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, bail, ensure};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::host::loopback::{free_port, get};
use crate::kubernetes::tokens::{
    AUDIENCE, ISSUER, ObjectRef, TokenIssuer, TokenOptions, TokenSubject,
};
use crate::workloads::traffic::http;

const WAIT_TIMEOUT: Duration = Duration::from_secs(300);

/// The control plane's configuration source, which also determines how it authenticates clients.
pub enum Source<'a> {
    /// A manifest directory, with locally signed tokens.
    Directory(&'a Path),
    /// An API server, and a token that it issued.
    Kubernetes { kubeconfig: &'a Path, token: String },
}

/// An istiod-lite process, or Istio's istiod. It is killed on drop.
pub struct ControlPlane {
    process: Child,
    listen: SocketAddr,
    admin: SocketAddr,
    /// The name in its certificate, unless that has its address.
    server_name: Option<&'static str>,
    state: PathBuf,
    token: String,
    /// Signs the tokens for a directory source.
    issuer: Option<TokenIssuer>,
}

impl ControlPlane {
    /// Starts the process and waits until it is ready. Its state and log go under `root`.
    pub async fn start(bin_dir: &Path, root: &Path, source: Source<'_>) -> Result<Self> {
        Self::start_with(bin_dir, root, source, &[]).await
    }

    /// Like [`Self::start`], with additional environment variables.
    pub async fn start_with(
        bin_dir: &Path,
        root: &Path,
        source: Source<'_>,
        variables: &[(&str, &str)],
    ) -> Result<Self> {
        std::fs::create_dir_all(root)?;
        let state = root.join("state");
        let (source, token, issuer) = match source {
            Source::Directory(manifests) => {
                let (source, issuer) = directory_source(root, manifests)?;
                (source, node_proxy_token(&issuer, 0)?, Some(issuer))
            }
            Source::Kubernetes { kubeconfig, token } => {
                let kubeconfig = format!("--kubeconfig={}", kubeconfig.display());
                (
                    vec!["--source=kubernetes".to_owned(), kubeconfig],
                    token,
                    None,
                )
            }
        };
        let (listen, admin) = (free_port()?, free_port()?);
        let log = std::fs::File::create(root.join("log"))?;
        let mut process = Command::new(bin_dir.join("istiod-lite"))
            .args(source)
            .envs(variables.iter().copied())
            .arg(format!("--state={}", state.display()))
            .arg(format!("--audience={AUDIENCE}"))
            .arg(format!("--listen={listen}"))
            .arg(format!("--admin={admin}"))
            .arg("--monitoring=127.0.0.1:0")
            .arg("--name=127.0.0.1")
            .stderr(log.try_clone()?)
            .stdout(log)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot run istiod-lite from {}", bin_dir.display()))?;
        wait_until_ready(&mut process, admin, &root.join("log")).await?;
        Ok(Self {
            process,
            listen,
            admin,
            server_name: None,
            state,
            token,
            issuer,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.listen
    }

    /// Fetches a JSON admin page.
    pub async fn admin_page(&self, path: &str) -> Result<serde_json::Value> {
        let connection = TcpStream::connect(self.admin).await.with_context(|| {
            let log = std::fs::read_to_string(self.state.with_file_name("log"));
            format!("istiod-lite is unreachable: {}", log.unwrap_or_default())
        })?;
        let response = http::get(connection, "admin", path).await?;
        ensure!(
            response.status == 200,
            "{path} returned {}",
            response.status
        );
        Ok(serde_json::from_str(&response.body)?)
    }

    pub fn roots(&self) -> PathBuf {
        self.state.join("root-cert.pem")
    }

    pub fn token(&self) -> &str {
        &self.token
    }

    /// Signs a token for the node proxy's pod on another node. Needs a directory source.
    pub fn token_for_node(&self, node: usize) -> Result<String> {
        let issuer = self.issuer.as_ref();
        node_proxy_token(issuer.context("only the API server issues tokens")?, node)
    }

    /// `VmRSS` or `VmHWM`.
    pub fn memory_kib(&self, field: &str) -> Result<u64> {
        memory_kib(&self.process, field)
    }

    /// The CPU time used so far, in seconds.
    pub fn cpu_seconds(&self) -> Result<f64> {
        let id = self.process.id().context("the process has exited")?;
        crate::host::cpu_time::cpu_seconds(id)
    }

    /// Sends a signal to its process.
    pub fn signal(&self, signal: nix::sys::signal::Signal) -> Result<()> {
        let id = self.process.id().context("the process has exited")?;
        let id = nix::unistd::Pid::from_raw(i32::try_from(id)?);
        nix::sys::signal::kill(id, signal).context("cannot signal istiod-lite")
    }

    /// Sends SIGTERM and waits until the process has exited.
    pub async fn terminate(&mut self) -> Result<()> {
        self.signal(nix::sys::signal::Signal::SIGTERM)?;
        let exited = tokio::time::timeout(WAIT_TIMEOUT, self.process.wait()).await;
        let status = exited.context("istiod-lite still runs after SIGTERM")??;
        ensure!(status.success(), "istiod-lite exited with {status}");
        Ok(())
    }

    pub async fn stop(mut self) -> Result<()> {
        self.process.kill().await.context("cannot kill istiod-lite")
    }
}

/// Generates a signing key. Returns the arguments for a directory source that trusts it, and the key.
fn directory_source(root: &Path, manifests: &Path) -> Result<(Vec<String>, TokenIssuer)> {
    let issuer = TokenIssuer::generate()?;
    let jwks = root.join("jwks.json");
    std::fs::write(&jwks, serde_json::to_vec(&issuer.jwks()?)?)?;
    let arguments = vec![
        format!("--source=dir:{}", manifests.display()),
        format!("--jwks={}", jwks.display()),
        format!("--issuer={ISSUER}"),
    ];
    Ok((arguments, issuer))
}

fn node_proxy_token(issuer: &TokenIssuer, node: usize) -> Result<String> {
    let object_ref = |name: &str| ObjectRef {
        name: name.to_owned(),
        uid: format!("uid-of-{name}"),
    };
    let subject = TokenSubject {
        namespace: "istio-system".to_owned(),
        service_account: object_ref("ztunnel"),
        pod: object_ref(&format!("ztunnel-{node}")),
        node: object_ref(&format!("node-{node}")),
    };
    let options = TokenOptions {
        audience: AUDIENCE.to_owned(),
        lifetime: Duration::from_secs(3600),
        issued_at: SystemTime::now(),
    };
    issuer.issue(&subject, &options)
}

/// Reads a memory field of a process, in KiB (proc_pid_status(5)).
pub fn memory_kib(process: &Child, field: &str) -> Result<u64> {
    let id = process.id().context("the process has exited")?;
    let status = std::fs::read_to_string(format!("/proc/{id}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    let number = line.and_then(|line| line.split_whitespace().next());
    number
        .and_then(|number| number.parse().ok())
        .with_context(|| format!("no {field}"))
}

async fn wait_until_ready(process: &mut Child, admin: SocketAddr, log: &Path) -> Result<()> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !is_ready(admin).await {
        if let Some(status) = process.try_wait()? {
            let log = std::fs::read_to_string(log).unwrap_or_default();
            bail!("the control plane exited ({status}): {log}");
        }
        ensure!(
            Instant::now() < deadline,
            "the control plane is not ready after {WAIT_TIMEOUT:?}"
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    Ok(())
}

async fn is_ready(admin: SocketAddr) -> bool {
    let response = get(admin, "/ready").await;
    response.is_ok_and(|response| response.starts_with("HTTP/1.1 200"))
}
