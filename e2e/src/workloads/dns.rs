// SPDX-License-Identifier: Apache-2.0
//! The lab's DNS: a server that acts as the cluster's resolver, and a client that reports every detail of a response.
//!
//! - [`message`]: a DNS codec that is independent of the mesh's, so that it can check it
//! - [`zone`]: builds the server's responses, with every kind of record that a proxy could corrupt; no I/O
//! - [`cluster`]: the records of Services
//! - [`server`]: serves the zone over UDP and TCP, and logs each query to stdout
//! - [`client`]: `e2e resolve`, which sends raw queries and prints the response as JSON

pub mod client;
pub(crate) mod cluster;
pub mod message;
pub(crate) mod server;
pub mod zone;
