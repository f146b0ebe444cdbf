// SPDX-License-Identifier: Apache-2.0
//! Multi-cluster: two linked clusters that read manifest directories, on separate networks and on a flat one.
//! `multi_cluster` runs the same modules with real API servers.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod declared;
mod endpoints;
mod entries;
mod exposure;
mod fixture;
mod links;
mod passthrough;
mod tunnels;
mod waypoint_matrix;
mod waypoints;

const API_SERVERS: bool = false;
