// SPDX-License-Identifier: Apache-2.0
//! Misbehaving peers for robustness tests of the lab's HBONE ports and control plane.
//!
//! Each tool takes a target and optionally a certificate (issued by [`forge`], outside the lab), and prints what it
//! observed as one JSON value. The tests make the assertions.
//!
//! - [`forge`]: forged certificates
//! - [`handshake`]: one TLS handshake
//! - [`misrouted`]: one connection routed into a pod that is not its destination
//! - [`request`]: one request inside a tunnel
//! - [`frame_flood`]: HTTP/2 frame floods inside a tunnel
//! - [`connection_flood`]: many connections that never complete a handshake
//! - [`grpc`]: one raw gRPC call to the control plane
//! - [`fake_xds`]: a fake xDS server that sends invalid responses
//! - [`http2`]: minimal HTTP/2 frame encoding and decoding

pub mod connection_flood;
pub mod fake_xds;
pub mod forge;
pub mod frame_flood;
pub mod grpc;
pub mod handshake;
pub mod http2;
pub mod misrouted;
mod request;

use anyhow::Result;
use serde::Serialize;

/// Subcommands of `e2e hostile`.
#[derive(Debug, Clone, clap::Subcommand)]
pub enum HostileCommand {
    /// Perform one TLS handshake
    Shake(handshake::HandshakeArgs),
    /// Send one request through a tunnel
    Ask(request::RequestArgs),
    /// Flood a tunnel with frames until the time is up or the peer closes it
    Flood(frame_flood::FrameFloodArgs),
    /// Open many connections that never complete a handshake, until stdin closes
    Crowd(connection_flood::ConnectionFloodArgs),
    /// Call the control plane
    Grpc(grpc::GrpcArgs),
    /// Route a connection into a pod that is not its destination
    Stray(misrouted::MisroutedArgs),
    /// Replace the control plane and send invalid xDS responses, until stdin closes
    Mimic(fake_xds::FakeXdsArgs),
}

pub async fn run(command: &HostileCommand) -> Result<()> {
    match command {
        HostileCommand::Shake(args) => print(&handshake::run(args).await?),
        HostileCommand::Ask(args) => print(&request::run(args).await?),
        HostileCommand::Flood(args) => print(&frame_flood::run(args).await?),
        HostileCommand::Crowd(args) => print(&connection_flood::run(args).await?),
        HostileCommand::Grpc(args) => print(&grpc::run(args).await?),
        HostileCommand::Stray(args) => print(&misrouted::run(args).await?),
        HostileCommand::Mimic(args) => fake_xds::run(args).await,
    }
}

fn print(report: &impl Serialize) -> Result<()> {
    println!("{}", serde_json::to_string(report)?);
    Ok(())
}
