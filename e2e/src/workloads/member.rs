// SPDX-License-Identifier: Apache-2.0
//! A mesh workload without a ztunnel: it holds the certificate of its own service account and terminates HBONE itself.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use hbone::{Handler, Server};
use identity::{Certificates, ControlPlane, ControlPlaneConfig, IstioCa, RootSource, TokenSource};
use spiffe::{SpiffeId, TrustDomain};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::topology::{CLUSTER_ID, IpFamily, TRUST_DOMAIN};

/// The workload's service account, and the control plane that issues its certificate.
#[derive(Debug, Clone, clap::Args)]
pub struct MeshMember {
    /// Service account, as NAMESPACE/NAME
    #[arg(long)]
    pub account: Account,
    /// Address of the control plane: https://HOST:PORT
    #[arg(long)]
    pub control_plane: String,
    /// ID of the cluster that issued the token
    #[arg(long, default_value = CLUSTER_ID)]
    pub cluster_id: String,
    /// File with the service account token
    #[arg(long)]
    pub token: PathBuf,
    /// File with the root certificates that verify the control plane
    #[arg(long)]
    pub roots: PathBuf,
}

/// A service account with its namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Account {
    pub namespace: String,
    pub name: String,
}

impl std::str::FromStr for Account {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('/') {
            Some((namespace, name))
                if !namespace.is_empty() && !name.is_empty() && !name.contains('/') =>
            {
                Ok(Self {
                    namespace: namespace.into(),
                    name: name.into(),
                })
            }
            _ => Err(format!(
                "invalid service account `{text}`: expected NAMESPACE/NAME"
            )),
        }
    }
}

/// How long open connections may drain after SIGTERM.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

impl MeshMember {
    pub fn identity(&self) -> Result<SpiffeId> {
        let domain: TrustDomain = TRUST_DOMAIN.parse().context("the lab's trust domain")?;
        SpiffeId::new(&domain, &self.account.namespace, &self.account.name)
            .context("the service account is not a valid SPIFFE identity")
    }

    pub fn control_plane(&self) -> Result<ControlPlane> {
        ControlPlane::new(ControlPlaneConfig {
            address: self.control_plane.clone(),
            root: RootSource::File(self.roots.clone()),
            token: TokenSource::File(self.token.clone()),
            cluster_id: self.cluster_id.clone(),
            alt_hostname: None,
            headers: Vec::new(),
        })
        .context("--control-plane")
    }

    /// The workload's certificate, fetched on first use and renewed before it expires.
    pub fn certificates(&self) -> Result<Certificates> {
        let ca = IstioCa::for_own_identity(self.control_plane()?);
        let settings = identity::Config::default();
        Ok(Certificates::new(Arc::new(ca), settings, Handle::current()))
    }
}

/// Serves HBONE as `identity` until SIGTERM, then drains open tunnels for up to 2 s.
pub(crate) async fn serve_tunnels(
    listener: TcpListener,
    identity: SpiffeId,
    certificates: Certificates,
    handler: Arc<impl Handler>,
) -> Result<()> {
    let server = Server::new(hbone::Config::default());
    let (drain, draining) = watch::channel(false);
    let mut tunnels = JoinSet::new();
    let mut terminate = signal(SignalKind::terminate()).context("cannot handle SIGTERM")?;
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((socket, peer)) => {
                    let certificates = certificates.clone();
                    let (server, handler) = (server.clone(), Arc::clone(&handler));
                    let (identity, draining) = (identity.clone(), draining.clone());
                    tunnels.spawn(async move {
                        let served = serve_connection(&server, socket, identity, &certificates, handler, draining);
                        if let Err(error) = served.await {
                            println!("tunnel from {peer}: {error:#}");
                        }
                    });
                }
                // Usually out of file descriptors: wait for other connections to close.
                Err(error) => {
                    println!("cannot accept: {error}");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            },
            Some(_finished) = tunnels.join_next() => {}
            _ = terminate.recv() => break,
        }
    }
    drain.send_replace(true);
    let drained = async { while tunnels.join_next().await.is_some() {} };
    // Connections that are still open are reset when the process exits.
    let _timed_out = tokio::time::timeout(DRAIN_TIMEOUT, drained).await;
    Ok(())
}

async fn serve_connection(
    server: &Server,
    socket: TcpStream,
    identity: SpiffeId,
    certificates: &Certificates,
    handler: Arc<impl Handler>,
    draining: watch::Receiver<bool>,
) -> Result<()> {
    let certificate = certificates
        .certificate(&identity)
        .await
        .context("own certificate")?;
    server
        .serve(socket, certificate, handler, draining)
        .await
        .context("serving")
}

/// Listens on a port of all IPv4 and IPv6 addresses.
pub(crate) fn listen(port: u16) -> Result<TcpListener> {
    let listen = || {
        let address = IpFamily::of_kernel().unspecified();
        let socket = match address {
            IpAddr::V4(_) => tokio::net::TcpSocket::new_v4()?,
            IpAddr::V6(_) => tokio::net::TcpSocket::new_v6()?,
        };
        socket.set_reuseaddr(true)?;
        socket.bind(SocketAddr::new(address, port))?;
        socket.listen(4096)
    };
    listen().with_context(|| format!("cannot listen on port {port}"))
}
