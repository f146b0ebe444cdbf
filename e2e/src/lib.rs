// SPDX-License-Identifier: Apache-2.0
//! The lab: a real two-node mesh on one machine, with nodes and pods as network namespaces.
//!
//! It simulates the rest of a cluster: the container runtime, the primary CNI plugin, the kubelets and the service
//! account token issuer. The mesh binaries are the real ones, and run with the capabilities that a cluster grants them.
//!
//! Two more crates of this package use the lab: the test suites in `tests/`, and the benchmarks in `bench/src/`.
//!
//! From the outside in:
//! - [`cli`]: the `e2e` command
//! - [`tour`]: the checks that `e2e up` runs
//! - [`harness`]: tools that several test suites share
//! - [`handle`]: starts, controls and observes a lab; the API for the tour and the tests
//! - [`lab`]: the lab process: daemons, kubelets, container runtime
//! - [`control_plane`]: a standalone control plane, its clients, and the CA conformance suite
//! - [`workloads`]: the servers, clients and misbehaving peers that run in pods
//! - [`network`]: links, impairment and packet capture
//! - `isolation`: namespaces and capabilities of the lab's processes
//! - [`manifests`]: the lab's objects, and those of `deploy/base`
//! - [`kubernetes`]: a real API server without nodes, and service account tokens
//! - [`logs`]: log excerpts for a failing test
//! - [`state`], [`topology`]: the state directory; nodes and addresses
//! - [`host`], [`output`]: environment variables, binaries and ports; tables for the terminal

pub mod cli;
pub mod control_plane;
pub mod handle;
pub mod harness;
pub mod host;
mod isolation;
pub mod kubernetes;
pub mod lab;
pub mod logs;
pub mod manifests;
pub mod network;
pub mod output;
pub mod state;
pub mod topology;
pub mod tour;
pub mod workloads;
