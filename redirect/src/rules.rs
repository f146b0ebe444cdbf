// SPDX-License-Identifier: Apache-2.0
//! Traffic capture rules for pods and the node.
//!
//! [`plan`] builds the rules in the types of [`model`]; both are pure. [`program`] enters a network namespace and
//! applies a plan with [`nftables`], [`routes`] and `conntrack`. [`probes`] exempts kubelet probes from capture, with [`pods_cgroup`].
//! `listeners` detects ztunnel's DNS listener, and `istio` deletes the iptables rules of Istio's agent.

mod conntrack;
pub(crate) mod istio;
mod listeners;
pub mod plan;
pub mod pods_cgroup;
pub mod probes;
pub mod program;
pub mod routes;
pub(crate) mod udp_direction;

pub use nftables::{self, model};
