// SPDX-License-Identifier: Apache-2.0
//! The tests of `networks` with a real API server for each cluster, and with the bound on the time to avoid a cluster
//! that is cut off. `.ci/full multi-cluster` runs them.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod cli;
#[path = "../networks/declared.rs"]
mod declared;
#[path = "../networks/endpoints.rs"]
mod endpoints;
#[path = "../networks/entries.rs"]
mod entries;
#[path = "../networks/exposure.rs"]
mod exposure;
#[path = "../networks/fixture.rs"]
mod fixture;
mod istiod;
#[path = "../networks/links.rs"]
mod links;
#[path = "../networks/passthrough.rs"]
mod passthrough;
#[path = "../networks/tunnels.rs"]
mod tunnels;
#[path = "../networks/waypoint_matrix.rs"]
mod waypoint_matrix;
#[path = "../networks/waypoints.rs"]
mod waypoints;

const API_SERVERS: bool = true;
