// SPDX-License-Identifier: Apache-2.0
//! The load generator's server, with one port per kind of load.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::{
    BULK_PORT, CHUNK_SIZE, ECHO_PORT, HTTP_PORT, REQUEST, REQUESTS_PORT, UP, requests, response,
    set_sysctls, transfers,
};
use e2e::host::stdin_watch::stdin_closed;

/// Prints `ready` once it listens, and serves until stdin closes.
pub(crate) async fn serve() -> Result<()> {
    set_sysctls()?;
    let response: Rc<[u8]> = response().into();
    for port in [BULK_PORT, HTTP_PORT, ECHO_PORT, REQUESTS_PORT] {
        let listener = TcpListener::bind(("::", port))
            .await
            .with_context(|| format!("port {port}"))?;
        let response = Rc::clone(&response);
        tokio::task::spawn_local(async move {
            // Ignore accept errors: an aborted client needs nothing, and descriptor exhaustion fails the benchmark
            // elsewhere.
            loop {
                let Ok((socket, _)) = listener.accept().await else {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    continue;
                };
                let _ = socket.set_nodelay(true);
                let response = Rc::clone(&response);
                tokio::task::spawn_local(async move {
                    // Clients may close their connections abruptly.
                    let _ = match port {
                        BULK_PORT => bulk(socket).await,
                        HTTP_PORT => serve_http(socket, &response).await,
                        REQUESTS_PORT => requests::serve(socket, &response).await,
                        _ => echo(socket).await,
                    };
                });
            }
        });
    }
    println!("ready");
    stdin_closed().await;
    Ok(())
}

pub(super) async fn bulk(mut socket: TcpStream) -> std::io::Result<()> {
    let mut block = vec![0; CHUNK_SIZE];
    match socket.read_u8().await? {
        transfers::TIMED_UP => transfers::receive(socket).await,
        UP => {
            let mut total = 0u64;
            loop {
                match socket.read(&mut block).await? {
                    0 => break,
                    count => total += count as u64,
                }
            }
            socket.write_u64(total).await
        }
        _ => {
            let (mut reader, mut writer) = socket.split();
            let mut ignored = [0];
            // Sends until the client closes its side.
            loop {
                tokio::select! {
                    biased;
                    closed = reader.read(&mut ignored) => return closed.map(drop),
                    written = writer.write_all(&block) => written?,
                }
            }
        }
    }
}

pub(super) async fn serve_http(mut socket: TcpStream, response: &[u8]) -> std::io::Result<()> {
    let (mut block, mut pending) = (vec![0; 16 << 10], 0);
    loop {
        let count = socket.read(&mut block).await?;
        if count == 0 {
            return Ok(());
        }
        pending += count;
        while pending >= REQUEST.len() {
            pending -= REQUEST.len();
            socket.write_all(response).await?;
        }
    }
}

pub(super) async fn echo(mut socket: TcpStream) -> std::io::Result<()> {
    let mut byte = [0; 64];
    loop {
        let count = socket.read(&mut byte).await?;
        if count == 0 {
            return Ok(());
        }
        socket.write_all(&byte[..count]).await?;
    }
}
