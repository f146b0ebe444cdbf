// SPDX-License-Identifier: Apache-2.0
//! Tests of tunnels, the connection pool and the relay over loopback, with the native engine.

#[path = "../common/mod.rs"]
mod common;

mod relay;
mod stream_relay;

mod pool;
mod server;

mod nested;
mod revocation;

mod flood;
mod handover;
mod interop;
mod peers;

/// The engine under test.
const ENGINE: hbone::Engine = hbone::Engine::Native;
