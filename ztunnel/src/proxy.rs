// SPDX-License-Identifier: Apache-2.0
//! The connection handlers, one per listener of a pod, and the per-pod [`context`] that they use.
//!
//! | handler | port | traffic |
//! |---|---|---|
//! | [`outbound`] | 15001 | captured from the pod |
//! | [`socks5`] | 15080 | from the pod, with an explicit destination |
//! | [`inbound`] | 15008 | HBONE to the pod |
//! | [`passthrough`] | 15006 | plaintext to the pod |
//! | [`linkerd`] | 15006 | Linkerd's mutual TLS to port 4143 of the pod |
//! | [`dns`] | 15053, 15054 | the pod's DNS queries, and its UDP to the addresses of ServiceEntries |
//! | [`udp`] | 15001, 15006, 15008 | the pod's other UDP, if it opts in |

pub(crate) mod connections;
pub(crate) mod context;
mod detour;
pub(crate) mod dns;
pub(crate) mod dry_run;
pub(crate) mod egress;
pub(crate) mod held_syns;
pub(crate) mod inbound;
pub(crate) mod judge;
mod linkerd;
pub(crate) mod network_policies;
pub(crate) mod new_waypoints;
pub(crate) mod older_connections;
pub(crate) mod outbound;
pub(crate) mod passthrough;
pub(crate) mod relay;
pub(crate) mod resume;
pub(crate) mod socks5;
mod socks5_reply;
pub(crate) mod suspended;
mod throughput_hints;
pub(crate) mod udp;
