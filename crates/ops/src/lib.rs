// SPDX-License-Identifier: Apache-2.0
//! Process infrastructure shared by the mesh daemons: entry point, environment variables, logging, metrics, telemetry
//! export, readiness, admin servers, file watching, worker threads, accept loop, handshake limiting and graceful
//! shutdown.
//!
//! Code that is specific to one daemon does not belong here. This crate knows nothing about pods, tunnels or policies.

pub mod admin;
pub mod env_vars;
pub mod export;
pub mod file_watcher;
pub mod handshake_limiter;
pub mod health;
pub mod listen;
pub mod logging;
pub mod metrics;
pub mod program;
pub mod serve;
pub mod shutdown;
pub mod task;
pub mod workers;
