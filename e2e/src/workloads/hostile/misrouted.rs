// SPDX-License-Identifier: Apache-2.0
//! Sends a connection into a pod that is not its destination, by adding a route on the node.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use anyhow::{Context as _, Result};
use rtnetlink::RouteMessageBuilder;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

#[derive(Debug, Clone, clap::Args)]
pub struct MisroutedArgs {
    /// Address of a pod on this node
    #[arg(long)]
    pub pod: Ipv4Addr,
    /// Destination of the connection
    #[arg(long)]
    pub to: SocketAddrV4,
}

/// The result of a misrouted connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MisroutedReport {
    /// Whether the connection was accepted.
    pub connected: bool,
    /// Bytes received.
    #[serde(rename = "heard")]
    pub received: usize,
    /// How the connection ended, or `None` if it is still open.
    pub error: Option<String>,
}

const PROBE_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(args: &MisroutedArgs) -> Result<MisroutedReport> {
    let (connection, link, _) = rtnetlink::new_connection().context("netlink")?;
    tokio::spawn(connection);
    let route = RouteMessageBuilder::<Ipv4Addr>::new_static()
        .destination_prefix(*args.to.ip(), 32)
        .gateway(args.pod)
        .build();
    let added = link.route().add(route.clone()).execute().await;
    added.with_context(|| format!("cannot route {} via {}", args.to.ip(), args.pod))?;
    let report = probe(args).await;
    let removed = link.route().del(route).execute().await;
    removed.context("cannot delete the route")?;
    Ok(report)
}

async fn probe(args: &MisroutedArgs) -> MisroutedReport {
    let mut report = MisroutedReport {
        connected: false,
        received: 0,
        error: None,
    };
    let exchange = async {
        let mut socket = TcpStream::connect(args.to).await?;
        report.connected = true;
        socket.write_all(b"is anybody there?\n").await?;
        let mut buffer = [0; 256];
        loop {
            match socket.read(&mut buffer).await? {
                0 => return Err(std::io::Error::other("closed by the peer")),
                count => report.received += count,
            }
        }
    };
    let result: Result<std::io::Result<()>, _> =
        tokio::time::timeout(PROBE_TIMEOUT, exchange).await;
    report.error = result
        .ok()
        .and_then(Result::err)
        .map(|error| error.to_string());
    report
}
