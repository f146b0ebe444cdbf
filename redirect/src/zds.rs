// SPDX-License-Identifier: Apache-2.0
//! ZDS, the protocol by which the agent hands pods and their network namespaces to ztunnel.
//!
//! [`server`] owns the socket and the connections. [`session`] is the pure state machine of one connection.

pub mod server;
pub mod session;
