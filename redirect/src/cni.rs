// SPDX-License-Identifier: Apache-2.0
//! The CNI plugin, its API to the node agent, and its installer.
//!
//! ```text
//!  container runtime ──► plugin ──► client ── api, over a Unix socket ──► server ──► agent
//! ```
//! `install` copies the plugin to the node and adds it to the runtime's network configuration. Without an agent, the plugin uses `lookup`.

pub mod api;
mod flush;
pub(crate) mod install;
pub(crate) mod lookup;
pub(crate) mod plugin;
pub(crate) mod server;

pub use plugin::{fuzzing, run};
