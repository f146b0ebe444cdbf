// SPDX-License-Identifier: Apache-2.0
//! In-pod traffic capture: constants and Linux primitives shared by the node agent (`redirect`) and `ztunnel`.
//!
//! - [`contract`]: ports, marks, addresses and table names
//! - [`netns`]: open, enter and identify a network namespace
//! - [`processes`]: the processes of each pod
//! - [`socket`]: original destination, marks, listeners, original-source client sockets
//! - [`conntrack`]: the original destination of a redirected UDP datagram
//! - [`in_transit`]: the TCP data that has yet to leave a pod
//! - [`listener_lookup`]: whether an address has a listener
//! - [`udp`]: receive captured datagrams, and send datagrams between any two addresses
//! - [`seqpacket`]: packets over a unix socket, with file descriptors
//! - [`readiness`]: wait for any socket with tokio
//! - [`tcp_info`]: the round-trip time, window and losses of a TCP connection
//! - [`tcp_md5`]: signatures for a TCP connection
//! - [`tun`]: TUN devices for the links of the test lab
//! - [`xtables`]: read and replace a table of legacy iptables
//! - [`memory`]: return freed heap memory to the kernel
//!
//! All `unsafe` code of the project lives here. The crate has no notion of Kubernetes' objects, policies or protocols, and depends on
//! no other workspace crate.

pub mod conntrack;
pub mod contract;
pub mod in_transit;
pub mod listener_lookup;
pub mod memory;
pub mod netns;
pub mod processes;
pub mod readiness;
pub mod seqpacket;
pub mod socket;
pub mod socket_table;
pub mod tcp_info;
pub mod tcp_md5;
pub mod tun;
pub mod udp;
pub mod xtables;

pub use netns::{Netns, NetnsId};
