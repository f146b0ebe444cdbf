// SPDX-License-Identifier: Apache-2.0
//! One node: the CNI plugin, the agent and the kernel, in network namespaces. Needs root.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod datapath;
mod fixture;
mod plugin;
mod recovery;
mod refusals;
mod rest;
mod sequences;
