// SPDX-License-Identifier: Apache-2.0
//! A pod that terminates HBONE itself, like one with a sidecar. The node proxy is not involved.
//!
//! ```text
//!  other proxies ═ 15008 ═► serve ─► application on loopback
//!  application ─► loopback port ─► forward ═ tunnel ═► 15008 of a pod
//! ```

use std::fmt::Write as _;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use hbone::wire::{Authority, ConnectRequest};
use hbone::{BoxFuture, Dial, Handler, Incoming, Meter, Pool, PoolKey, StopToken};
use http::StatusCode;
use identity::{CaClient as _, CsrRequest, IstioCa};
use spiffe::SpiffeId;
use tokio::net::{TcpListener, TcpStream};

use crate::host::stdin_watch::stdin_closed;
use crate::workloads::cert_probe::signing_request;
use crate::workloads::member;
use crate::workloads::member::MeshMember;

/// The subcommands of `e2e native`.
#[derive(Debug, Clone, clap::Subcommand)]
pub(crate) enum Native {
    /// Accept HBONE tunnels and relay them to the application on loopback
    Serve {
        #[command(flatten)]
        member: MeshMember,
    },
    /// Listen on a loopback port, print it, and tunnel its connections to a pod until stdin closes
    Forward {
        #[command(flatten)]
        member: MeshMember,
        /// The application's address
        #[arg(long)]
        to: SocketAddr,
        /// The tunnel endpoint, if it is not the application's address
        #[arg(long)]
        through: Option<IpAddr>,
        /// The identity that the tunnel endpoint must present
        #[arg(long, value_name = "SPIFFE_ID")]
        expect: SpiffeId,
    },
    /// Request this pod's certificate and write certificate.pem, key.pem and roots.pem
    Certify {
        #[command(flatten)]
        member: MeshMember,
        #[arg(long)]
        directory: PathBuf,
    },
}

pub(crate) async fn run(native: Native) -> Result<()> {
    match native {
        Native::Serve { member } => serve(&member).await,
        Native::Forward {
            member,
            to,
            through,
            expect,
        } => forward(&member, to, through.unwrap_or(to.ip()), expect).await,
        Native::Certify { member, directory } => certify(&member, &directory).await,
    }
}

async fn serve(member: &MeshMember) -> Result<()> {
    let identity = member.identity()?;
    let certificates = member.certificates()?;
    let listener = member::listen(hbone::wire::PORT)?;
    println!("accepting tunnels as {identity}");
    member::serve_tunnels(listener, identity, certificates, Arc::new(LoopbackHandler)).await
}

struct LoopbackHandler;

impl Handler for LoopbackHandler {
    async fn connect(self: Arc<Self>, incoming: Incoming) {
        let (peer, authority) = (incoming.peer.clone(), incoming.request.authority.clone());
        let port = match &authority {
            Authority::Addr(address) if address.port() != hbone::wire::PORT => address.port(),
            _ => return incoming.reject(StatusCode::BAD_REQUEST),
        };
        let local = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port);
        let Ok(application) = TcpStream::connect(local).await else {
            return incoming.reject(StatusCode::SERVICE_UNAVAILABLE);
        };
        let _ = application.set_nodelay(true);
        let meter = Arc::new(Meter::new());
        let end = match incoming.accept(None) {
            Ok(stream) => {
                let outcome = stream.relay(application, &meter, &StopToken::new()).await;
                format!("{:?}", outcome.end)
            }
            Err(error) => error.to_string(),
        };
        let record = serde_json::json!({
            "peer": peer.to_string(), "authority": authority.to_string(),
            "sent": meter.sent(), "received": meter.received(), "outcome": end,
        });
        println!("{record}");
    }
}

struct DirectDialer;

impl Dial for DirectDialer {
    fn dial(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<TcpStream>> {
        Box::pin(TcpStream::connect(to))
    }
}

async fn forward(
    member: &MeshMember,
    to: SocketAddr,
    tunnel: IpAddr,
    expect: SpiffeId,
) -> Result<()> {
    let pool = Pool::new(hbone::Config::default(), Arc::new(member.certificates()?));
    let key = PoolKey {
        source: member.identity()?,
        destination: Arc::new([expect]),
        address: SocketAddr::new(tunnel, hbone::wire::PORT),
        source_ip: IpAddr::from(Ipv4Addr::UNSPECIFIED),
    };
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        .await
        .context("cannot listen on loopback")?;
    let port = listener
        .local_addr()
        .context("cannot get the local port")?
        .port();
    println!("{port}");
    let accepting = async {
        loop {
            let Ok((socket, _)) = listener.accept().await else {
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            };
            let _ = socket.set_nodelay(true);
            let (pool, key) = (pool.clone(), key.clone());
            tokio::spawn(async move {
                let request = ConnectRequest::new(to.into());
                match pool.open(&key, &DirectDialer, request).await {
                    Ok((stream, _peer)) => {
                        let meter = Arc::new(Meter::new());
                        stream.relay(socket, &meter, &StopToken::new()).await;
                    }
                    Err(error) => {
                        println!("{error}");
                        // Reset the connection, so that the client does not see a clean close.
                        let _ = socket.set_zero_linger();
                    }
                }
            });
        }
    };
    tokio::select! {
        () = accepting => Ok(()),
        () = stdin_closed() => Ok(()),
    }
}

async fn certify(member: &MeshMember, directory: &Path) -> Result<()> {
    let identity = member.identity()?;
    let (csr_pem, key) = signing_request(&identity)?;
    let request = CsrRequest {
        csr_pem,
        identity,
        ttl: Duration::from_secs(3600),
    };
    let chain = IstioCa::for_own_identity(member.control_plane()?)
        .sign(request)
        .await
        .context("the certificate request failed")?;
    let (roots, certificates) = chain
        .split_last()
        .context("the certificate chain is empty")?;
    let mut text = String::new();
    for certificate in certificates {
        writeln!(text, "{}", certificate.trim()).context("cannot format a certificate")?;
    }
    for (name, text) in [
        ("certificate.pem", text.as_str()),
        ("key.pem", &key),
        ("roots.pem", roots),
    ] {
        let path = directory.join(name);
        std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}
