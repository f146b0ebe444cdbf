// SPDX-License-Identifier: Apache-2.0
//! Relay pair contestant: two user-space hops without TLS, HTTP/2, policy or telemetry, as a reference for CPU time.
//!
//! ```text
//!  client ─► captured ─► relay ── TCP: the destination port, then the bytes ──► relay ─► server
//! ```
//! It is an ordinary tokio program: two worker threads, and an upstream connection and two buffers for each connection.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result};
use capture::contract::{INBOUND_HBONE_PORT, OUTBOUND_PORT, PACKET_MARK};
use socket2::SockRef;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional_with_sizes};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::load::{CHUNK_SIZE, set_sysctls};
use e2e::host::stdin_watch::stdin_closed;
use e2e::lab::services::nat;

/// Captures the pod's outbound connections, prints the process ID, and relays until stdin closes.
pub(crate) fn run() -> Result<()> {
    // Connections inherit the congestion control of their listener.
    set_sysctls()?;
    nat::capture_outbound()?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        tokio::spawn(serve(listen(OUTBOUND_PORT).await?, outbound));
        tokio::spawn(serve(listen(INBOUND_HBONE_PORT).await?, inbound));
        println!("{}", std::process::id());
        stdin_closed().await;
        Ok(())
    })
}

async fn listen(port: u16) -> Result<TcpListener> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await;
    listener.with_context(|| format!("port {port}"))
}

/// A failed connection is closed, and the load generator counts it.
async fn serve<F>(listener: TcpListener, relay: fn(TcpStream) -> F) -> io::Result<()>
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    loop {
        tokio::spawn(relay(listener.accept().await?.0));
    }
}

async fn outbound(client: TcpStream) -> io::Result<()> {
    let destination = capture::socket::original_dst(&client)?;
    let mut peer = connect((destination.ip(), INBOUND_HBONE_PORT).into()).await?;
    peer.write_u16(destination.port()).await?;
    copy(client, peer).await
}

async fn inbound(mut peer: TcpStream) -> io::Result<()> {
    let port = peer.read_u16().await?;
    let server = connect((peer.local_addr()?.ip(), port).into()).await?;
    copy(peer, server).await
}

async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    SockRef::from(&socket).set_mark(PACKET_MARK.value)?;
    socket.set_nodelay(true)?;
    socket.connect(address).await
}

async fn copy(mut downstream: TcpStream, mut upstream: TcpStream) -> io::Result<()> {
    downstream.set_nodelay(true)?;
    copy_bidirectional_with_sizes(&mut downstream, &mut upstream, CHUNK_SIZE, CHUNK_SIZE)
        .await
        .map(drop)
}
