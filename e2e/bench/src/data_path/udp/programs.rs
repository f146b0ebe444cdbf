// SPDX-License-Identifier: Apache-2.0
//! The programs of the UDP benchmark: an echo server, a plain relay and a load generator. They run in pods.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Subcommand;
use e2e::host::stdin_watch::stdin_closed;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::data_path::load::LoadResult;

pub(super) const FLOWS: usize = 16;
pub(super) const DATAGRAM_BYTES: usize = 1200;

/// After this long without a response, a flow's outstanding datagrams count as lost.
const LOSS_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum Program {
    /// Print the process ID, and echo datagrams until standard input closes
    Serve { port: u16 },
    /// Print the process ID, and relay datagrams until standard input closes
    Relay { port: u16, target: SocketAddr },
    /// Keep a number of datagrams outstanding in each flow, and report the echoes as JSON
    Load {
        target: SocketAddr,
        window: u64,
        seconds: f64,
    },
}

impl Program {
    pub(crate) fn run(&self) -> Result<()> {
        let mut runtime = match self {
            // As the TCP relay, and as ztunnel.
            Self::Relay { .. } => tokio::runtime::Builder::new_multi_thread(),
            _ => tokio::runtime::Builder::new_current_thread(),
        };
        runtime
            .worker_threads(2)
            .enable_all()
            .build()?
            .block_on(async {
                match *self {
                    Self::Serve { port } => drop(tokio::spawn(echo(listen(port).await?))),
                    Self::Relay { port, target } => {
                        drop(tokio::spawn(relay(listen(port).await?.into(), target)))
                    }
                    Self::Load {
                        target,
                        window,
                        seconds,
                    } => {
                        println!(
                            "{}",
                            serde_json::to_string(&load(target, window, seconds).await?)?
                        );
                        return Ok(());
                    }
                }
                println!("{}", std::process::id());
                stdin_closed().await;
                Ok(())
            })
    }
}

async fn listen(port: u16) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).await?;
    // The kernel caps this at `net.core.rmem_max`.
    socket2::SockRef::from(&socket).set_recv_buffer_size(4 << 20)?;
    Ok(socket)
}

async fn connect(target: SocketAddr) -> io::Result<UdpSocket> {
    let socket = listen(0).await?;
    socket.connect(target).await?;
    Ok(socket)
}

async fn echo(socket: UdpSocket) -> io::Result<()> {
    let mut buffer = [0; DATAGRAM_BYTES];
    loop {
        let (length, peer) = socket.recv_from(&mut buffer).await?;
        socket.send_to(&buffer[..length], peer).await?;
    }
}

/// An ordinary tokio program, with an upstream socket and a task for each client.
async fn relay(listener: Arc<UdpSocket>, target: SocketAddr) -> io::Result<()> {
    let mut upstreams = HashMap::new();
    let mut buffer = [0; DATAGRAM_BYTES];
    loop {
        let (length, client) = listener.recv_from(&mut buffer).await?;
        let upstream = match upstreams.entry(client) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let upstream = Arc::new(connect(target).await?);
                tokio::spawn(relay_replies(
                    Arc::clone(&upstream),
                    Arc::clone(&listener),
                    client,
                ));
                entry.insert(upstream)
            }
        };
        upstream.send(&buffer[..length]).await?;
    }
}

async fn relay_replies(
    upstream: Arc<UdpSocket>,
    listener: Arc<UdpSocket>,
    client: SocketAddr,
) -> io::Result<()> {
    let mut buffer = [0; DATAGRAM_BYTES];
    loop {
        let length = upstream.recv(&mut buffer).await?;
        listener.send_to(&buffer[..length], client).await?;
    }
}

/// The result's units are round trips, and its errors are lost datagrams.
async fn load(target: SocketAddr, window: u64, seconds: f64) -> Result<LoadResult> {
    let started = Instant::now();
    let duration = Duration::try_from_secs_f64(seconds)?;
    let flows = JoinSet::from_iter((0..FLOWS).map(|_| flow(target, window, started, duration)));

    let (mut latencies, mut lost) = (Vec::new(), 0);
    for result in flows.join_all().await {
        let (of_flow, lost_in_flow) = result?;
        latencies.extend(of_flow);
        lost += lost_in_flow;
    }
    ensure!(!latencies.is_empty(), "no response from {target}");

    latencies.sort_unstable();
    let percentile = |percent: usize| latencies[(latencies.len() - 1) * percent / 100] as f64 / 1e3;
    Ok(LoadResult {
        units: latencies.len() as u64,
        seconds: started.elapsed().as_secs_f64(),
        p50_us: Some(percentile(50)),
        p99_us: Some(percentile(99)),
        errors: lost,
    })
}

/// Returns each round trip's nanoseconds, and the number of lost datagrams. A datagram starts with the time when it was sent.
async fn flow(
    target: SocketAddr,
    window: u64,
    started: Instant,
    duration: Duration,
) -> io::Result<(Vec<u64>, u64)> {
    let socket = connect(target).await?;
    let now = || started.elapsed().as_nanos() as u64;
    let mut datagram = [0; DATAGRAM_BYTES];
    let (mut latencies, mut outstanding, mut lost) = (Vec::new(), 0, 0);

    while started.elapsed() < duration {
        while outstanding < window {
            datagram[..8].copy_from_slice(&now().to_be_bytes());
            socket.send(&datagram).await?;
            outstanding += 1;
        }
        match timeout(LOSS_TIMEOUT, socket.recv(&mut datagram)).await {
            Ok(received) => {
                received?;
                let sent = datagram
                    .first_chunk()
                    .copied()
                    .map_or(0, u64::from_be_bytes);
                latencies.push(now() - sent);
                outstanding -= 1;
            }
            Err(_) => lost += std::mem::take(&mut outstanding),
        }
    }
    Ok((latencies, lost))
}
