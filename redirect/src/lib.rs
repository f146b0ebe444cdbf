// SPDX-License-Identifier: Apache-2.0
//! The CNI plugin and node agent, which redirect the traffic of a node's pods to ztunnel.
//!
//! - Pure logic: [`enroll`] decides which pods are in the mesh, [`plan`] builds their [`rules`], [`state`] picks the
//!   agent's next step, [`zds_session`] the next ZDS request.
//! - Kernel: [`program`] enters a network namespace and uses [`nftables`], [`routes`] and [`conntrack`]. [`probes`]
//!   exempts kubelet probes from capture. [`processes`] finds the namespaces of running pods, and [`netns_check`]
//!   verifies them.
//! - Daemon: [`agent`] is the event loop between [`plugin_server`] (calls from the [`cni`] plugin), [`zds_server`]
//!   (ztunnel) and [`checkpoint`] (state on disk).
//! - Node life cycle: [`preflight`] and [`self_test`] check the node, [`install`] installs the plugin, [`taint`]
//!   untaints the node, [`uninstall_check`] decides whether to uninstall on exit. [`istio_rules`] deletes the rules of
//!   Istio's agent, [`cleanup`] ours.

pub mod enroll;
pub mod plan;
pub mod probes;
pub mod rules;

pub mod conntrack;
pub mod dns_listener;
mod expression;
pub mod istio_rules;
pub mod nftables;
pub mod program;
pub mod routes;

mod agent_client;
pub mod cni;
pub mod plugin_api;

pub mod zds_server;
pub mod zds_session;

pub mod agent;
pub mod checkpoint;
pub mod cleanup;
mod cluster_view;
pub mod config;
pub mod install;
pub mod netns_check;
pub mod plugin_server;
pub mod preflight;
pub mod processes;
pub mod self_test;
pub mod state;
pub mod taint;
pub mod uninstall_check;

#[cfg(test)]
mod format_v1;
