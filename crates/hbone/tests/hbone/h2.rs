// SPDX-License-Identifier: Apache-2.0
//! The same tests with the h2 engine instead of the native engine.

#[path = "../common/mod.rs"]
mod common;

#[path = "native/relay.rs"]
mod relay;
#[path = "native/stream_relay.rs"]
mod stream_relay;

#[path = "native/pool.rs"]
mod pool;
#[path = "native/server.rs"]
mod server;

#[path = "native/nested.rs"]
mod nested;

#[path = "native/flood.rs"]
mod flood;

/// The engine under test.
const ENGINE: hbone::Engine = hbone::Engine::H2;
