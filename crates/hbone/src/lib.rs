// SPDX-License-Identifier: Apache-2.0
//! HBONE, the mesh's tunnel protocol: HTTP/2 CONNECT over mutual TLS 1.3 on port 15008.
//!
//! Given a certificate source, a pool key and sockets, this crate provides one stream per proxied connection and
//! reports its byte counts and close reason. It is independent of pods, policies and the control plane. No h2 type
//! appears in the public API, so the engine can be replaced without changing callers.
//!
//! ```text
//! application ── TcpStream ─┐                                     ┌─ TcpStream ── application
//!              relay (bytes)│  Pool::open          Server::serve  │relay (bytes)
//!                           └► Stream ═ tunnel ═══════ Incoming ──┘
//! ```
//!
//! A destination behind another network's gateway is reached by double HBONE: a per-connection tunnel inside a stream.
//!
//! Modules, each using only those after it: `pool`, `server` and `double_hbone`; `client`; `handover` (moves a tunnel to
//! another process); `stream_relay`; `stream`; `tunnel`; `engine` (native HTTP/2 and TLS records); `relay`; `h2_stream`;
//! `suspended` (the state of a tunnel that moves); [`wire`] (CONNECT headers).
//!
//! Invariants:
//! * Buffering per connection is bounded: flow-control credit is returned only as bytes reach the application, and an
//!   application is read only while the tunnel has send capacity.
//! * A slow reader stalls only its own writer, and no pattern of small frames closes a shared tunnel.
//! * FIN and RST are mirrored: FIN ↔ END_STREAM, RST ↔ RST_STREAM, on every path, also when a task is aborted.
//! * A peer that sends bulk data or many small frames uses up its poll budget and then yields to other tasks.
//! * Readable data is sent at once, batched into few frames, records and writes. Nothing is delayed to wait for more.

pub mod datagrams;
pub mod wire;

mod config;
mod error;

mod client;
mod double_hbone;
mod engine;
mod handover;
mod pool;
mod server;
mod tunnel;

mod h2_stream;
mod meter;
mod poll_budget;
mod relay;
mod role;
mod signals;
mod stop;
mod stream;
mod stream_relay;
mod suspended;

mod bridge;
mod chunks;
mod io;
mod keepalive;

#[doc(hidden)]
pub mod fuzzing;

#[doc(hidden)]
pub use engine::microbench;

pub use client::{BoxFuture, Dial, TunnelInfo};
pub use config::{Config, Engine};
pub use double_hbone::GatewayTarget;
pub use engine::buffer_pool::free_spare_buffers;
pub use error::{InnerTunnelError, OpenError, ServeError, TunnelError, TunnelFault};
pub use handover::{MovableTunnel, ResumedStream, SuspendError, TunnelRegistry};
pub use meter::{ByteCounter, Meter};
pub use pool::Pool;
pub use relay::{
    RESET_GRACE, RelayEnd, RelayOutcome, Side, SocketPair, TcpRelayEnd, relay_socket_pair,
    relay_tcp,
};
pub use server::{Handler, Incoming, Server};
pub use stop::StopToken;
pub use stream::Stream;
pub use stream_relay::{PeekedBytes, relay_streams};
pub use suspended::{
    Attachment, ResumeError, SuspendedTunnel, TunnelKeys, TunnelState, ValidityState,
};
pub use tunnel::PoolKey;
