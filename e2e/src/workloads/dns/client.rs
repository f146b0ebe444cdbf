// SPDX-License-Identifier: Apache-2.0
//! `e2e resolve`: sends one raw DNS query and reports the whole response as JSON.
//!
//! Without `--udp` or `--tcp` it acts like a stub resolver: UDP first, then TCP if the response is truncated.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::Args;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

use crate::workloads::dns::message::{Edns, Message, QuerySpec, hex, query, type_number, unhex};
use crate::workloads::traffic::Outcome;

#[derive(Debug, Clone, Args)]
pub struct Resolve {
    /// Name to query; no search domain is applied
    pub name: String,
    /// A, SRV, TYPE65280
    #[arg(default_value = "A", value_parser = type_number)]
    pub record_type: u16,
    /// DNS server; defaults to the first nameserver in /etc/resolv.conf
    #[arg(long)]
    pub server: Option<IpAddr>,
    /// Over UDP only
    #[arg(long, conflicts_with = "tcp")]
    pub udp: bool,
    /// Over TCP only
    #[arg(long)]
    pub tcp: bool,
    /// Use EDNS and advertise this UDP payload size
    #[arg(long, value_name = "BYTES")]
    pub edns: Option<u16>,
    /// With EDNS: set the DNSSEC OK bit
    #[arg(long, requires = "edns")]
    pub dnssec: bool,
    /// With EDNS: add an option
    #[arg(long, value_name = "CODE=HEX", requires = "edns", value_parser = parse_option)]
    pub option: Vec<(u16, String)>,
    /// Send this many queries from the same UDP socket
    #[arg(long, default_value_t = 1)]
    pub times: u32,
    /// Timeout in milliseconds
    #[arg(long, default_value_t = 10_000, value_name = "MS")]
    pub patience: u64,
}

fn parse_option(text: &str) -> Result<(u16, String), String> {
    let (code, bytes) = text.split_once('=').ok_or("expected CODE=HEX")?;
    unhex(bytes).map_err(|error| error.to_string())?;
    let code = code.parse().map_err(|error| format!("`{code}`: {error}"))?;
    Ok((code, bytes.to_owned()))
}

/// The result of `e2e resolve`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ResolveReport {
    pub outcome: Outcome,
    pub server: SocketAddr,
    /// `udp`, `tcp`, or `udp, tcp` if the UDP response was truncated.
    pub transport: String,
    /// The number of responses received.
    #[serde(rename = "answered")]
    pub responses: u32,
    pub milliseconds: u64,
    /// The last query and the last response, in hex.
    pub query: String,
    pub response: String,
    pub message: Option<Message>,
}

impl ResolveReport {
    /// The parsed response, or an error if there is none.
    pub fn message(&self) -> Result<&Message> {
        self.message.as_ref().with_context(|| format!("{self:?}"))
    }
}

impl Resolve {
    pub async fn run(&self) -> Result<ResolveReport> {
        let server = match self.server {
            Some(server) => server,
            None => first_nameserver(&std::fs::read_to_string("/etc/resolv.conf")?)?,
        };
        let server = SocketAddr::new(server, 53);
        let started = Instant::now();
        let mut report = ResolveReport {
            outcome: Outcome::Done,
            server,
            transport: if self.tcp { "tcp" } else { "udp" }.into(),
            responses: 0,
            milliseconds: 0,
            query: String::new(),
            response: String::new(),
            message: None,
        };
        if let Err(outcome) = self.exchange(server, &mut report).await {
            report.outcome = outcome;
        }
        report.milliseconds = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        Ok(report)
    }

    async fn exchange(
        &self,
        server: SocketAddr,
        report: &mut ResolveReport,
    ) -> Result<(), Outcome> {
        if !self.tcp {
            let unspecified: SocketAddr = match server {
                SocketAddr::V4(_) => (std::net::Ipv4Addr::UNSPECIFIED, 0).into(),
                SocketAddr::V6(_) => (std::net::Ipv6Addr::UNSPECIFIED, 0).into(),
            };
            let socket = UdpSocket::bind(unspecified).await?;
            socket.connect(server).await?;
            for _ in 0..self.times {
                self.over_udp(&socket, report).await?;
            }
            let truncated = report
                .message
                .as_ref()
                .is_some_and(|message| message.has_flag("tc"));
            if self.udp || !truncated {
                return Ok(());
            }
            report.transport = "udp, tcp".into();
        }
        self.over_tcp(server, report).await
    }

    fn build_query(&self, report: &mut ResolveReport) -> Result<Vec<u8>, Outcome> {
        let spec = QuerySpec {
            id: rand::random(),
            name: &self.name,
            record_type: self.record_type,
            edns: self.edns.map(|payload| Edns {
                payload,
                version: 0,
                dnssec_ok: self.dnssec,
                options: self.option.clone(),
            }),
        };
        let bytes = query(&spec).map_err(|error| Outcome::Failed(format!("{error:#}")))?;
        report.query = hex(&bytes);
        Ok(bytes)
    }

    async fn over_udp(
        &self,
        socket: &UdpSocket,
        report: &mut ResolveReport,
    ) -> Result<(), Outcome> {
        let query = self.build_query(report)?;
        socket.send(&query).await?;
        let mut buffer = vec![0; 65_535];
        let length = self.with_timeout(socket.recv(&mut buffer)).await?;
        self.record_response(&buffer[..length], &query, report)
    }

    async fn over_tcp(
        &self,
        server: SocketAddr,
        report: &mut ResolveReport,
    ) -> Result<(), Outcome> {
        let query = self.build_query(report)?;
        let mut socket = self.with_timeout(TcpStream::connect(server)).await?;
        let length = u16::try_from(query.len()).unwrap_or(u16::MAX).to_be_bytes();
        socket.write_all(&[&length[..], &query].concat()).await?;
        let length = self.with_timeout(socket.read_u16()).await?;
        let mut response = vec![0; length.into()];
        self.with_timeout(socket.read_exact(&mut response)).await?;
        self.record_response(&response, &query, report)
    }

    fn record_response(
        &self,
        response: &[u8],
        query: &[u8],
        report: &mut ResolveReport,
    ) -> Result<(), Outcome> {
        report.response = hex(response);
        report.responses += 1;
        let corrupted = |error: anyhow::Error| Outcome::Corrupted(format!("{error:#}"));
        let message = Message::parse(response).map_err(corrupted)?;
        if response[..2] != query[..2] {
            return Err(Outcome::Corrupted(
                "the response ID does not match the query".into(),
            ));
        }
        report.message = Some(message);
        Ok(())
    }

    async fn with_timeout<T>(
        &self,
        future: impl Future<Output = std::io::Result<T>>,
    ) -> Result<T, Outcome> {
        let limit = Duration::from_millis(self.patience);
        Ok(tokio::time::timeout(limit, future)
            .await
            .map_err(|_| Outcome::TimedOut)??)
    }
}

fn first_nameserver(resolv_conf: &str) -> Result<IpAddr> {
    let mut servers = resolv_conf.lines().filter_map(|line| {
        let mut fields = line.split_whitespace();
        (fields.next()? == "nameserver").then(|| fields.next())?
    });
    let server = servers
        .next()
        .context("/etc/resolv.conf has no nameserver")?;
    server
        .parse()
        .with_context(|| format!("/etc/resolv.conf: nameserver {server}"))
}
