// SPDX-License-Identifier: Apache-2.0
//! Integration tests of the control plane. One module for each suite, and their fixtures.

#[allow(unreachable_pub, reason = "shared with the benchmarks")]
mod support;

mod control_plane;
mod fail_closed;
mod findings;
mod istio_clients;
mod mesh_config;
mod revocation;
mod xds_budgets;
