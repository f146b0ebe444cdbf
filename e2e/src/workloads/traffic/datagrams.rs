// SPDX-License-Identifier: Apache-2.0
//! A UDP echo server and its clients.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use clap::Args;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::host::stdin_watch::stdin_closed;
use crate::workloads::traffic::client::parse_endpoint;
use crate::workloads::traffic::payload::Payload;
use crate::workloads::traffic::{Outcome, Report};

/// The server answers this with its name and the client's address, and echoes all other datagrams.
const WHO: &[u8] = b"who";
const MAX_DATAGRAM: usize = 65_535;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Args)]
pub(crate) struct DatagramArgs {
    #[arg(value_parser = parse_endpoint)]
    target: SocketAddr,
    /// The lengths of the datagrams to send after the first
    #[arg(long, value_delimiter = ',')]
    sizes: Vec<usize>,
    /// Fill them with this text, so that it can be found in a packet capture; the default is random bytes
    #[arg(long)]
    marker: Option<String>,
    /// How often to send a datagram that gets no response, once per second
    #[arg(long, default_value_t = 30)]
    attempts: u32,
    /// Then keep using the flow until stdin closes
    #[arg(long)]
    hold: bool,
}

pub(super) async fn serve(socket: UdpSocket, name: &str) {
    let mut buffer = vec![0; MAX_DATAGRAM];
    while let Ok((length, peer)) = socket.recv_from(&mut buffer).await {
        let sent = match &buffer[..length] {
            WHO => {
                let client = SocketAddr::new(peer.ip().to_canonical(), peer.port());
                let response = format!("{name} {client}");
                socket.send_to(response.as_bytes(), peer).await
            }
            other => socket.send_to(other, peer).await,
        };
        if let Err(error) = sent {
            println!("cannot respond to {peer}: {error}");
        }
    }
}

/// The report's response is `POD CLIENT_ADDRESS`.
pub(super) async fn run(args: &DatagramArgs) -> Report {
    let mut report = Report::new(Outcome::Done);
    report.target = Some(args.target);
    if let Err(outcome) = use_flow(args, &mut report).await {
        report.outcome = outcome;
    }
    report
}

async fn use_flow(args: &DatagramArgs, report: &mut Report) -> Result<(), Outcome> {
    let socket = match args.target {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?,
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await?,
    };
    // The kernel then discards responses from any other address.
    socket.connect(args.target).await?;
    report.local = Some(socket.local_addr()?);
    let mut flow = Flow {
        socket,
        attempts: args.attempts,
        report,
    };

    let who = flow.exchange(WHO, |_| true).await?;
    flow.report.response = Some(String::from_utf8_lossy(&who).into_owned());

    let mut payload = match &args.marker {
        Some(text) if !text.is_empty() => Payload::marker(text),
        _ => Payload::random(rand::random()),
    };
    for size in &args.sizes {
        let mut datagram = vec![0; *size];
        payload.fill(&mut datagram);
        flow.exchange(&datagram, |echo| echo == datagram).await?;
    }

    if args.hold {
        flow.hold(&who).await?;
    }
    Ok(())
}

struct Flow<'a> {
    socket: UdpSocket,
    attempts: u32,
    report: &'a mut Report,
}

impl Flow<'_> {
    /// Skips unexpected responses, because a repeated datagram may get two.
    async fn exchange(
        &mut self,
        datagram: &[u8],
        is_expected: impl Fn(&[u8]) -> bool,
    ) -> Result<Vec<u8>, Outcome> {
        let mut buffer = vec![0; MAX_DATAGRAM];
        for _attempt in 0..self.attempts {
            self.report.sent += self.socket.send(datagram).await? as u64;
            let response = async {
                loop {
                    let length = self.socket.recv(&mut buffer).await?;
                    if is_expected(&buffer[..length]) {
                        return io::Result::Ok(length);
                    }
                }
            };
            if let Ok(length) = timeout(RETRY_INTERVAL, response).await {
                buffer.truncate(length?);
                self.report.received += buffer.len() as u64;
                return Ok(buffer);
            }
        }
        Err(Outcome::TimedOut)
    }

    /// Prints `open`. The same server must see the same client address until the end.
    async fn hold(&mut self, who: &[u8]) -> Result<(), Outcome> {
        println!("open");
        let mut stop = std::pin::pin!(stdin_closed());
        loop {
            let is_last = timeout(Duration::from_millis(50), &mut stop).await.is_ok();
            let now = self.exchange(WHO, |_| true).await?;
            if now != who {
                return Err(Outcome::Corrupted(
                    String::from_utf8_lossy(&now).into_owned(),
                ));
            }
            if is_last {
                return Ok(());
            }
        }
    }
}
