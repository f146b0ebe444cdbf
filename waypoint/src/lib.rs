// SPDX-License-Identifier: Apache-2.0
//! The waypoint: the mesh's L7 proxy. Services and pods that are bound to a waypoint receive their traffic through it.
//! In gateway mode, the same program is an ingress gateway, and in east-west mode the entry point from other networks.
//!
//! This crate is the program around [`l7_proxy`], which serves the connections, and [`l7_rules`], which makes the
//! decisions. The library serves only the `waypoint` binary and its tests, and has no stable API.
//!
//! | module | job |
//! |---|---|
//! | [`config`] | environment variables |
//! | [`app`] | startup and shutdown |
//! | [`xds`] | applies the control plane's resources |
//! | [`listener`] | accepts HBONE tunnels |
//! | [`gateway`] | accepts connections from outside the mesh |
//! | [`east_west`] | relays tunnels from other networks |
//! | [`plugins`] | loads Wasm plugins and reports their state |
//! | `worker` | hands a socket to a worker thread |
//! | `admin` | config dump and debug pages |

mod admin;
pub mod app;
pub mod config;
pub mod east_west;
pub mod gateway;
pub mod listener;
pub mod plugins;
mod rollout;
mod worker;
pub mod xds;
