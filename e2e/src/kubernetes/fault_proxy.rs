// SPDX-License-Identifier: Apache-2.0
//! A fault-injecting TCP proxy that can block or slow down connections to a server.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// Bytes copied per read, and so per delay in slow mode.
const CHUNK_SIZE: usize = 16 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Open,
    /// Open connections are dropped and new ones are closed.
    Blocked,
    /// Each chunk is delayed by this long.
    Slow(Duration),
}

/// A proxy from a loopback port to a server. It closes when dropped.
#[derive(Debug)]
pub struct FaultProxy {
    pub address: SocketAddr,
    mode: Arc<watch::Sender<Mode>>,
}

impl FaultProxy {
    pub async fn start(server: SocketAddr) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")
            .await
            .context("cannot bind a loopback port")?;
        let address = listener.local_addr()?;
        let mode = Arc::new(watch::Sender::new(Mode::Open));
        let weak = Arc::downgrade(&mode);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let Some(mode) = weak.upgrade() else { return };
                if *mode.borrow() != Mode::Blocked {
                    tokio::spawn(relay(client, server, mode.subscribe()));
                }
            }
        });
        Ok(Self { address, mode })
    }

    pub fn open(&self) {
        self.mode.send_replace(Mode::Open);
    }

    pub fn block(&self) {
        self.mode.send_replace(Mode::Blocked);
    }

    pub fn slow(&self, delay: Duration) {
        self.mode.send_replace(Mode::Slow(delay));
    }
}

async fn relay(client: TcpStream, server: SocketAddr, mut mode: watch::Receiver<Mode>) {
    let Ok(server) = TcpStream::connect(server).await else {
        return;
    };
    let ((from_client, to_client), (from_server, to_server)) =
        (client.into_split(), server.into_split());
    let (up, down) = (mode.clone(), mode.clone());
    let blocked = async move {
        // An error means that the proxy was dropped.
        let _dropped = mode.wait_for(|mode| *mode == Mode::Blocked).await;
    };
    tokio::select! {
        _ = copy(from_client, to_server, up) => {}
        _ = copy(from_server, to_client, down) => {}
        () = blocked => {}
    }
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mode: watch::Receiver<Mode>,
) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_SIZE];
    loop {
        let count = from.read(&mut buffer).await?;
        if count == 0 {
            return Ok(());
        }
        let current = *mode.borrow();
        if let Mode::Slow(delay) = current {
            tokio::time::sleep(delay).await;
        }
        to.write_all(&buffer[..count]).await?;
    }
}
