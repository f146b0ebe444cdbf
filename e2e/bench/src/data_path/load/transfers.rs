// SPDX-License-Identifier: Apache-2.0
//! The load of `bench links`: transfers that the receiver times, and round trips beside them.
//!
//! On a slow link the sockets' buffers take minutes to drain. So the receiver stops counting after the given time.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::Args;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout_at};

use super::{BULK_PORT, CHUNK_SIZE, DOWN, ECHO_PORT, connect, ping, set_sysctls};

/// Asks the server to count for the number of milliseconds that follows.
pub(super) const TIMED_UP: u8 = b't';

/// Slow start is not measured.
const RAMP_UP: Duration = Duration::from_secs(1);

/// Arguments of `e2e bench-transfers`.
#[derive(Debug, Clone, Args)]
pub(crate) struct TransfersArgs {
    target: IpAddr,
    #[arg(long)]
    streams: usize,
    #[arg(long)]
    seconds: f64,
    /// The server sends
    #[arg(long)]
    down: bool,
    /// Also echo single bytes, on a connection that is opened with the others
    #[arg(long)]
    trips: bool,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct TransfersResult {
    pub(crate) megabits_per_second: f64,
    /// Of the round trips. 0 without them.
    pub(crate) p90_ms: f64,
}

pub(crate) async fn run(args: &TransfersArgs) -> Result<()> {
    set_sysctls()?;
    let duration = Duration::from_secs_f64(args.seconds);
    let mut echo = None;
    if args.trips {
        let socket = echo.insert(connect(SocketAddr::new(args.target, ECHO_PORT)).await?);
        ping(socket).await?;
    }

    let mut transfers = JoinSet::new();
    for _ in 0..args.streams {
        let socket = connect(SocketAddr::new(args.target, BULK_PORT)).await?;
        transfers.spawn_local(transfer(socket, args.down, duration));
    }

    let mut trips = Vec::new();
    if let Some(socket) = &mut echo {
        sleep(RAMP_UP).await;
        let end = Instant::now() + duration;
        while let started = Instant::now()
            && started < end
        {
            ping(socket).await?;
            trips.push(started.elapsed());
        }
        trips.sort_unstable();
    }

    let bytes = transfers
        .join_all()
        .await
        .into_iter()
        .sum::<Result<u64>>()?;
    let result = TransfersResult {
        megabits_per_second: bytes as f64 * 8e-6 / args.seconds,
        p90_ms: trips
            .get(trips.len() * 9 / 10)
            .map_or(0.0, |trip| trip.as_secs_f64() * 1e3),
    };
    println!("{}", serde_json::to_string(&result)?);
    Ok(())
}

/// The bytes that have arrived within `duration`.
async fn transfer(mut socket: TcpStream, is_down: bool, duration: Duration) -> Result<u64> {
    socket.set_zero_linger()?;
    if is_down {
        socket.write_u8(DOWN).await?;
        return Ok(count(&mut socket, duration).await?);
    }

    socket.write_u8(TIMED_UP).await?;
    socket.write_u32(duration.as_millis().try_into()?).await?;
    let ((mut reader, mut writer), block) = (socket.split(), vec![0; CHUNK_SIZE]);
    let sending = async { while writer.write_all(&block).await.is_ok() {} };
    tokio::select! {
        counted = reader.read_u64() => counted.context("the server's count"),
        () = sending => anyhow::bail!("the upload was cut"),
    }
}

/// The server's side of an upload.
pub(super) async fn receive(mut socket: TcpStream) -> std::io::Result<()> {
    let duration = Duration::from_millis(socket.read_u32().await?.into());
    let bytes = count(&mut socket, duration).await?;
    socket.write_u64(bytes).await?;
    tokio::io::copy(&mut socket, &mut tokio::io::sink())
        .await
        .map(drop)
}

/// Counts the bytes that arrive within `duration`, after [`RAMP_UP`].
async fn count(socket: &mut TcpStream, duration: Duration) -> std::io::Result<u64> {
    let start = Instant::now() + RAMP_UP;
    let (mut block, mut total) = (vec![0; CHUNK_SIZE], 0);
    while Instant::now() < start + duration
        && let Ok(read) = timeout_at((start + duration).into(), socket.read(&mut block)).await
    {
        match read? {
            0 => return Err(std::io::ErrorKind::UnexpectedEof.into()),
            bytes if Instant::now() >= start => total += bytes as u64,
            _ => {}
        }
    }
    Ok(total)
}
