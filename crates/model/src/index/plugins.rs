// SPDX-License-Identifier: Apache-2.0
//! WasmPlugins and TrafficExtensions. A plugin is one resource for each proxy that it applies to; services and gateways
//! only refer to it.
//!
//! The traffic of an invalid fail-closed plugin is blocked.

pub(crate) mod chain;
mod closed_pods;
pub(crate) mod load_state;
mod placement;
pub(crate) mod plugin;

use super::state::area;

area! {
    /// The plugins, and what proxies report about them.
    Plugins {
        objects: plugin::PluginObjects,
        placement: placement::Placement,
        reports: load_state::ProxyReports,
    }
}
