// SPDX-License-Identifier: Apache-2.0
//! Black-box tests of the ztunnel binary on one node with two pods, each a network namespace. They check traffic, the
//! access log, metrics and the admin API. Needs root.
//!
//! There are no capture rules here; they belong to the node agent and are tested with it. Instead, the service VIP is
//! assigned to the client's loopback and the service uses the outbound listener's port, so connections reach that
//! listener.

#![expect(clippy::unwrap_used, reason = "helpers of tests fail by panicking")]

mod control_plane;
mod endpoints;
mod harness;
mod idle_connections;
mod raw_tunnel;
mod two_nodes;

mod admin;
mod dns;
mod failover;
mod handover;
mod limits;
mod linkerd;
mod logs;
mod policy;
mod release;
mod resilience;
mod robustness;
mod same_node;
mod socks5;
mod tap;
mod transfer;
mod transfer_faults;
mod tunnel;
mod upgrades;
