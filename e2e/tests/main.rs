// SPDX-License-Identifier: Apache-2.0
//! The lab's test suites, as one program. `scripts/test` starts a process for each suite, so that its labs stop when
//! it ends. The suites that only `.ci/full` runs are programs of their own, listed in `Cargo.toml`.

mod access;
mod applications;
mod architecture;
mod capture;
mod checkout;
mod cli;
mod cluster_options;
mod compatibility;
mod disk;
mod dns;
mod egress;
mod enrolment;
mod faults;
mod identity;
mod istio;
mod kubernetes;
mod lifetimes;
mod link;
mod manual;
mod network_policies;
mod networks;
mod operator;
mod outages;
mod pods;
mod policy;
mod render;
mod resilience;
mod same_node;
mod services;
mod traffic;
mod transparency;
mod trust;
mod tunnels;
mod udp;
mod upgrade;
mod wasm;
mod waypoint;
