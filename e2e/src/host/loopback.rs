// SPDX-License-Identifier: Apache-2.0
//! Free ports for servers on loopback, and raw HTTP requests to them.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpListener};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use anyhow::{Result, bail};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Below the kernel's ephemeral range, so a free port stays free until its server binds it.
const PORTS: Range<u16> = 20_000..32_000;

/// A free loopback address. This process never returns the same port twice.
pub fn free_port() -> Result<SocketAddr> {
    static ALLOCATED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    let mut allocated = ALLOCATED.lock().unwrap_or_else(PoisonError::into_inner);
    for _ in 0..1000 {
        let address = SocketAddr::from(([127, 0, 0, 1], rand::random_range(PORTS)));
        if !allocated.contains(&address.port()) && TcpListener::bind(address).is_ok() {
            allocated.insert(address.port());
            return Ok(address);
        }
    }
    bail!("no free port among {PORTS:?}")
}

/// Sends an HTTP GET and returns the raw response.
pub async fn get(address: SocketAddr, path: &str) -> std::io::Result<String> {
    send_request(address, "GET", path, "").await
}

/// Sends an HTTP POST and returns the raw response.
pub async fn post(address: SocketAddr, path: &str, body: &str) -> std::io::Result<String> {
    send_request(address, "POST", path, body).await
}

async fn send_request(
    address: SocketAddr,
    method: &str,
    path: &str,
    body: &str,
) -> std::io::Result<String> {
    let mut socket = TcpStream::connect(address).await?;
    let length = body.len();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    socket.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    socket.read_to_string(&mut response).await?;
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_ports_are_unique_and_not_ephemeral() {
        let ports: Vec<_> = (0..200).map(|_| free_port().unwrap().port()).collect();
        let unique: BTreeSet<_> = ports.iter().collect();
        assert_eq!(unique.len(), ports.len());
        assert!(ports.iter().all(|port| PORTS.contains(port)));
    }
}
