// SPDX-License-Identifier: Apache-2.0
//! East-west gateway: relays double-HBONE connections from other networks to this network's services without decrypting
//! them.
//!
//! ```text
//!  client's proxy ═ tunnel: "cart.shop.svc.cluster.local:80" ═► gateway ──── opaque bytes ────► 15008 of an endpoint
//!        └────────────── inner tunnel: the gateway sees only TLS records ─────────────────────────────┘
//! ```
//! The outer tunnel authenticates the client to the gateway. Authorization happens at the end of the inner tunnel, by
//! the identity presented there. Endpoints come from the local network's control plane.

mod discovery;
mod endpoints;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use hbone::wire::Authority;
use hbone::{Handler, Incoming, Meter, StopToken};
use http::StatusCode;
use serde::Serialize;
use tokio::net::TcpStream;

use self::discovery::Discovery;
use self::endpoints::{SelectError, pick_endpoint};
use crate::workloads::member;
use crate::workloads::member::MeshMember;

/// Options of `e2e gateway`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Gateway {
    #[command(flatten)]
    pub member: MeshMember,
    /// The gateway's pod name, used in its xDS node ID
    #[arg(long)]
    pub pod: String,
    /// The network that the gateway belongs to
    #[arg(long)]
    pub network: String,
    /// HBONE listen port
    #[arg(long, default_value_t = hbone::wire::PORT)]
    pub port: u16,
    /// Expose only this service; may be repeated. By default all services are exposed
    #[arg(long = "service", value_name = "HOST")]
    pub services: Vec<String>,
}

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves until SIGTERM.
pub(crate) async fn serve(gateway: Gateway) -> Result<()> {
    let identity = gateway.member.identity()?;
    let certificates = gateway.member.certificates()?;
    let discovery = Discovery::start(&gateway).await?;
    // Listen only after the initial xDS sync.
    let listener = member::listen(gateway.port)?;
    println!(
        "gateway of {:?} as {identity} on port {}",
        gateway.network, gateway.port
    );
    let handler = Arc::new(GatewayHandler {
        network: gateway.network,
        exposed: gateway.services,
        discovery,
    });
    member::serve_tunnels(listener, identity, certificates, handler).await
}

struct GatewayHandler {
    network: String,
    exposed: Vec<String>,
    discovery: Discovery,
}

/// The log line for a finished connection.
#[derive(Debug, Serialize)]
struct LogRecord<'a> {
    peer: String,
    authority: String,
    endpoint: Option<SocketAddr>,
    sent: u64,
    received: u64,
    outcome: &'a str,
}

impl Handler for GatewayHandler {
    async fn connect(self: Arc<Self>, mut incoming: Incoming) {
        let meter = Arc::new(Meter::new());
        let (peer, authority) = (
            incoming.peer.to_string(),
            incoming.request.authority.to_string(),
        );
        let log = |endpoint, outcome: &str| {
            let record = LogRecord {
                peer: peer.clone(),
                authority: authority.clone(),
                endpoint,
                sent: meter.sent(),
                received: meter.received(),
                outcome,
            };
            println!("{}", serde_json::json!(record));
        };
        let chosen = match self.select_endpoint(&incoming.request.authority) {
            Ok(endpoint) => endpoint,
            Err(error) => {
                log(None, &error.to_string());
                return incoming.reject(error.status());
            }
        };
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(chosen));
        let connected = tokio::select! {
            connected = connecting => connected,
            cause = incoming.cancelled() => return log(Some(chosen), &format!("the client cancelled: {cause}")),
        };
        let upstream = match connected {
            Ok(Ok(upstream)) => upstream,
            failed => {
                let reason = match failed {
                    Ok(Err(error)) => format!("cannot connect: {error}"),
                    _ => format!("cannot connect within {CONNECT_TIMEOUT:?}"),
                };
                log(Some(chosen), &reason);
                return incoming.reject(StatusCode::SERVICE_UNAVAILABLE);
            }
        };
        let _ = upstream.set_nodelay(true);
        match incoming.accept(None) {
            Ok(stream) => {
                let outcome = stream.relay(upstream, &meter, &StopToken::new()).await;
                log(Some(chosen), &format!("{:?}", outcome.end));
            }
            Err(error) => log(Some(chosen), &error.to_string()),
        }
    }
}

impl GatewayHandler {
    fn select_endpoint(&self, authority: &Authority) -> Result<SocketAddr, SelectError> {
        let Authority::Host(host, port) = authority else {
            return Err(SelectError::NotAHostname(authority.to_string()));
        };
        if !self.exposed.is_empty() && !self.exposed.iter().any(|exposed| exposed == host) {
            return Err(SelectError::NotExposed(host.clone()));
        }
        let store = self.discovery.read();
        pick_endpoint(&store, &self.network, host, *port, &mut rand::rng())
    }
}
