// SPDX-License-Identifier: Apache-2.0
//! Process infrastructure shared by the mesh daemons.
//!
//! - Start and stop: [`program`], [`env_vars`], [`duration`], [`file_watcher`], [`shutdown`]
//! - Threads and connections: [`workers`], [`task`], [`listen`], [`serve`], [`http_server`], [`handshake_limiter`]
//! - Limits that namespaces share: [`quota`]
//! - Observability: [`logging`], [`metrics`], [`export`], [`health`], [`probe`], [`admin`], [`pprof`]
//!
//! Code that is specific to one daemon does not belong here. This crate knows nothing about pods, tunnels or policies.

pub mod admin;
pub mod duration;
pub mod env_vars;
pub mod export;
pub mod file_watcher;
pub mod handshake_limiter;
pub mod health;
pub mod http_server;
pub mod listen;
pub mod logging;
pub mod metrics;
pub mod pprof;
pub mod probe;
pub mod program;
pub mod quota;
pub mod serve;
pub mod shutdown;
pub mod task;
pub mod version;
#[cfg(target_os = "linux")]
pub mod workers;
