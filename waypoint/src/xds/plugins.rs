// SPDX-License-Identifier: Apache-2.0
//! The handler of Wasm plugins. A plugin that fails to load is not rejected: its state says why.

use std::sync::Arc;

use prost::Message as _;
use proto::PLUGIN_TYPE_URL;
use proto::ads::ResourceState;
use proxy_core::xds_handlers::log_rejections;
use tokio::sync::watch;
use xds::{Handler, Rejection, Resource};

use crate::plugins::{Plugins, Update};

/// Handles the plugins that apply to this proxy, and reports their states.
pub struct PluginHandler(pub Arc<Plugins>);

impl Handler for PluginHandler {
    fn type_url(&self) -> &'static str {
        PLUGIN_TYPE_URL
    }

    fn states(&self) -> Option<watch::Receiver<Vec<ResourceState>>> {
        Some(self.0.states())
    }

    fn apply(&mut self, resources: Vec<Resource>, removed: Vec<String>) -> Vec<Rejection> {
        let updates = resources.into_iter().map(|resource| Update {
            plugin: proto::waypoint::Plugin::decode(&*resource.body)
                .map_err(|error| format!("Plugin: {error}")),
            name: resource.name,
            version: resource.version,
        });
        let updates: Vec<_> = updates.collect();
        let rejections = updates.iter().filter_map(|update| {
            let reason = update.plugin.as_ref().err()?.clone();
            let name = update.name.to_string();
            Some(Rejection { name, reason })
        });
        let rejections = rejections.collect();
        self.0.apply(updates, &removed);
        log_rejections(rejections)
    }
}
