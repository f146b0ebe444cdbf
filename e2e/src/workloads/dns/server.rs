// SPDX-License-Identifier: Apache-2.0
//! The lab's DNS server: port 53 over UDP and TCP, in its own network namespace next to the nodes. Logs one line per
//! query.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;

use anyhow::{Context as _, Result};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use crate::topology::IpFamily;
use crate::workloads::dns::cluster::RecordsReader;
use crate::workloads::dns::message::Message;
use crate::workloads::dns::zone::{Transport, respond};

/// Serves until the process ends. `state` is the lab's state directory.
pub(crate) async fn serve(state: PathBuf) -> Result<()> {
    let address = SocketAddr::new(IpFamily::of_kernel().unspecified(), 53);
    let udp = UdpSocket::bind(address).await.context("UDP port 53")?;
    let tcp = TcpListener::bind(address).await.context("TCP port 53")?;
    println!("serving on {address}");
    let reader = Rc::new(RecordsReader::new(state));
    tokio::try_join!(serve_udp(udp, &reader), serve_tcp(tcp, &reader)).map(|_| ())
}

async fn serve_udp(socket: UdpSocket, reader: &RecordsReader) -> Result<()> {
    let mut buffer = vec![0; 65_535];
    loop {
        let (length, peer) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            Err(error) => {
                // An ICMP error caused by an earlier response is not fatal.
                println!("udp: {error}");
                continue;
            }
        };
        log_query("udp", peer, &buffer[..length]);
        let records = || reader.read(peer.ip().to_canonical());
        if let Some(response) = respond(&buffer[..length], Transport::Udp, records)
            && let Err(error) = socket.send_to(&response, peer).await
        {
            println!("udp {peer}: failed to send the response: {error}");
        }
    }
}

async fn serve_tcp(listener: TcpListener, reader: &Rc<RecordsReader>) -> Result<()> {
    loop {
        let (socket, peer) = listener.accept().await.context("TCP")?;
        let reader = Rc::clone(reader);
        tokio::task::spawn_local(async move {
            // An error only means that the connection was closed.
            let _closed = serve_connection(socket, peer, &reader).await;
        });
    }
}

async fn serve_connection(
    mut socket: TcpStream,
    peer: SocketAddr,
    reader: &RecordsReader,
) -> Result<()> {
    loop {
        let length = socket.read_u16().await?;
        let mut query = vec![0; length.into()];
        socket.read_exact(&mut query).await?;
        log_query("tcp", peer, &query);
        let records = || reader.read(peer.ip().to_canonical());
        if let Some(response) = respond(&query, Transport::Tcp, records) {
            let length = u16::try_from(response.len())?.to_be_bytes();
            socket.write_all(&[&length[..], &response].concat()).await?;
        }
    }
}

fn log_query(transport: &str, peer: SocketAddr, query: &[u8]) {
    let peer = peer.ip().to_canonical();
    match Message::parse(query) {
        Ok(message) => {
            for question in message.questions {
                println!(
                    "{transport} {peer} {} {}",
                    question.name, question.record_type
                );
            }
        }
        Err(error) => println!("{transport} {peer} unreadable: {error:#}"),
    }
}
