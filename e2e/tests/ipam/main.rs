// SPDX-License-Identifier: Apache-2.0
//! Address management against a real API server, with the rights and capabilities of `deploy/ipam`. `.ci/full ipam`
//! runs it.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod agent;
mod benchmark;
mod cidr_groups;
mod cli;
mod clouds;
mod crashes;
mod eni;
mod exhaustion;
mod fixture;
mod load_balancer;
mod manifests;
mod migration;
mod modes;
mod network;
mod network_policies;
mod node_ipam;
mod operator;
mod plugins;
mod selection;
