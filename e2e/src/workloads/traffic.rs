// SPDX-License-Identifier: Apache-2.0
//! Test traffic for the lab: small servers that run in pods ([`server`]), and clients that print the exact outcome of
//! their connection as one JSON object ([`client`]). [`load`] generates continuous traffic and streams events.

mod admission;
mod chain;
pub(crate) mod client;
mod datagrams;
pub(crate) mod http;
pub(crate) mod load;
mod payload;
pub mod proxy_protocol;
mod requests;
pub(crate) mod server;
mod source_port;
mod tls;
mod web;

use std::io;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// How a client's exchange ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "kind", content = "detail")]
pub enum Outcome {
    /// Succeeded, with every byte verified.
    Done,
    /// The connection was refused.
    Refused,
    /// The connection was reset.
    Reset,
    /// The peer closed the stream before the exchange was complete.
    Closed,
    TimedOut,
    /// The received data is not what was expected.
    Corrupted(String),
    Failed(String),
}

/// A client's result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub outcome: Outcome,
    pub target: Option<SocketAddr>,
    /// The local address of the client's last connection, even if that was reset before `connect` returned.
    pub local: Option<SocketAddr>,
    pub connections: u64,
    pub sent: u64,
    pub received: u64,
    pub milliseconds: u64,
    /// The server's response, where relevant: a greeting, an HTTP body or a receipt.
    #[serde(rename = "answer")]
    pub response: Option<String>,
    /// The HTTP response headers, one line each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<String>,
}

impl Report {
    pub fn new(outcome: Outcome) -> Self {
        Self {
            outcome,
            target: None,
            local: None,
            connections: 0,
            sent: 0,
            received: 0,
            milliseconds: 0,
            response: None,
            headers: Vec::new(),
        }
    }

    pub fn is_done(&self) -> bool {
        self.outcome == Outcome::Done
    }

    /// Returns the value of a response header. The name is case-insensitive.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find_map(|line| {
            let (key, value) = line.split_once(':')?;
            key.eq_ignore_ascii_case(name).then(|| value.trim())
        })
    }
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Done => f.write_str("done"),
            Self::Refused => f.write_str("refused"),
            Self::Reset => f.write_str("reset"),
            Self::Closed => f.write_str("closed early"),
            Self::TimedOut => f.write_str("timed out"),
            Self::Corrupted(detail) => write!(f, "corrupted: {detail}"),
            Self::Failed(detail) => write!(f, "failed: {detail}"),
        }
    }
}

impl From<io::Error> for Outcome {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::ConnectionRefused => Self::Refused,
            io::ErrorKind::ConnectionReset
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::ConnectionAborted => Self::Reset,
            io::ErrorKind::UnexpectedEof => Self::Closed,
            io::ErrorKind::TimedOut => Self::TimedOut,
            _ => Self::Failed(error.to_string()),
        }
    }
}
