// SPDX-License-Identifier: Apache-2.0
//! Linkerd's proxy-to-proxy protocol, for ztunnel and the waypoint: mutual TLS and then a transport header.
//!
//! ```text
//!  client ── TCP to port 4143 ── TLS (SNI, ALPN transport.l5d.io/v1) ── header: port, name, protocol ── data ── server
//! ```
//!
//! One connection carries one stream, and the server does not answer the header: it refuses by closing the connection.
//! Certificates are verified by `identity`, and handshake errors are those of `hbone`, so that the proxies report and
//! retry both protocols in the same way.

mod client;
pub mod header;
mod server;
mod stream;
#[doc(hidden)]
pub mod testing;

pub use client::{Client, Payload};
pub use server::{AcceptError, Accepted, accept};
pub use stream::Stream;

#[cfg(test)]
mod tests;
