// SPDX-License-Identifier: Apache-2.0
//! The native engine: an in-place, sans-I/O implementation of TLS 1.3 records and HTTP/2 CONNECT.
//!
//! rustls performs the handshake, and this module takes over with the traffic secrets. Application data is read
//! directly into the buffer where it is encrypted, and written from the buffer where it was decrypted.
//!
//! Records, frames and HPACK are hand-written, in place of those of `rustls` and `h2`, because every tunnelled byte
//! passes through them. The h2 engine is the fallback, and the oracle of the differential tests.
//!
//! ```text
//!  application socket ─ vectored read ─► SendBuffer: frame headers, records ─ seal ─► one write to the tunnel
//!  application socket ◄ vectored write ─ Session: frames ◄─ open in place ─ RecvBuffer ◄─ large reads of the tunnel
//! ```
//!
//! `secrets`, `record`, `send_buffer`, `recv_buffer`, `frame`, `hpack`, `flow_control` and `session` do no I/O: they
//! turn bytes, time and limits into bytes and events. `handshake` and `driver` do the I/O; `stream` is the caller's
//! API.

mod flow_control;
mod frame;
mod hpack;
mod path;
mod record;
mod recv_buffer;
mod secrets;
mod send_buffer;

#[doc(hidden)]
pub mod microbench;

pub(crate) mod buffer_pool;
pub(crate) mod driver;
pub(crate) mod handshake;
pub(crate) mod session;
pub(crate) mod shared;
pub(crate) mod stream;

pub(crate) mod fuzzing;
