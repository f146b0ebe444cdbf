// SPDX-License-Identifier: Apache-2.0
//! The hot restart protocol. A new process (the successor) takes over the listeners and the connections of the old one
//! (the predecessor), so that an upgrade drops no connection.
//!
//! ```text
//!  successor                                       predecessor
//!    hello ─────────────────────────────────────►    checks the user ID and version; replies with hello
//!    request each pod's listeners ──────────────►    sends the same sockets; now both accept
//!    when ready, request the admin listeners ───►    sends admin, metrics, readiness
//!    serving ───────────────────────────────────►    stops accepting; no connection was refused
//!                                                    probation: resumes if the successor dies
//!        ◄──────────────────────── connections ──    after the probation, in batches: see `transfer`
//!        ◄──────────────────────────── reports ──    drains what did not move, until it ends or the deadline
//! ```
//! Sockets are passed as file descriptors, so connections in a listen backlog go to the process that accepts next. The
//! predecessor stays connected to the node agent, for pod deletions, and to the control plane, to enforce policies on
//! its remaining connections. It drops the state that it no longer needs. If the agent restarts, only the
//! successor reconnects.

mod predecessor;
mod reports;
mod server;
mod sockets;
pub(crate) mod transfer;
mod wire;

pub(crate) use self::predecessor::Predecessor;
pub(crate) use self::reports::{DrainReport, Predecessors, report_drain};
pub(crate) use self::server::{HandoverServer, HandoverSource, Successor};
pub(crate) use self::sockets::NamedSockets;
pub(crate) use self::wire::{HandoverError, hello};
