// SPDX-License-Identifier: Apache-2.0
//! The CNI plugin and node agent, which redirect the traffic of a node's pods to ztunnel.
//!
//! | module | purpose |
//! |---|---|
//! | [`config`], [`app`] | the agent's settings, start-up and shutdown |
//! | `agent` | reconcile loop, state, checkpoints, network namespace discovery |
//! | `enroll` | which pods are in the mesh |
//! | [`rules`] | capture plans, and how they are applied: nftables, routes, conntrack, kubelet probes |
//! | [`cni`] | the CNI plugin, its API to the agent, and its installer |
//! | [`zds`] | the ZDS server, which hands pods to ztunnel |
//! | [`test_app`] | the application of `ambient connectivity test` |
//! | [`preflight`] | `redirect preflight` and the capture self-test |
//! | [`cleanup`], [`uninstall`] | `redirect cleanup` and `redirect uninstall` |
//! | [`machine`] | `redirect machine`: capture on a machine outside the cluster |
//!
//! `rules`, `cni` and `zds` do not import each other; `agent` connects them.

mod agent;
pub mod app;
pub mod cleanup;
pub mod cni;
pub mod config;
mod enroll;
pub mod machine;
pub mod preflight;
pub mod rules;
pub mod test_app;
pub mod uninstall;
pub mod zds;

#[cfg(test)]
mod format_v1;
#[cfg(test)]
mod format_v2;
#[cfg(test)]
mod format_v4;
