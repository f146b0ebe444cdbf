// SPDX-License-Identifier: Apache-2.0
//! The loader of a build without the feature `wasm`. It reports every plugin as unsupported.

use std::sync::Arc;

use l7_proxy::plugin::{PluginHealth, PluginState};
use l7_proxy::proxy::Proxy;
use ops::metrics::Metrics;
use proto::ads::resource_state::State;
use proto::waypoint as wire;

use super::config::{ModuleServer, PluginsConfig};
use super::outcome::{Failure, RunningDump};

const REASON: &str = "this waypoint was built without Wasm support: build it with `--features wasm`, or start the lab with `e2e up --wasm`";

pub(super) struct Loader;

/// No plugin ever runs.
#[derive(Clone)]
pub(super) enum Version {}

impl Loader {
    pub(super) fn new(
        _: &Arc<Proxy>,
        _: &PluginsConfig,
        _: Option<ModuleServer>,
        _: &Metrics,
    ) -> Self {
        Self
    }

    pub(super) async fn load(
        &self,
        _: &str,
        _: &wire::Plugin,
        _: Option<&Version>,
    ) -> Result<Version, Failure> {
        Err(Failure {
            state: State::Unsupported,
            ..Failure::new("unsupported", REASON.to_owned())
        })
    }
}

impl Version {
    pub(super) fn state(&self) -> PluginState {
        match *self {}
    }

    pub(super) async fn next_health(&self, _: &PluginHealth) -> PluginHealth {
        match *self {}
    }

    pub(super) fn dump(&self) -> RunningDump {
        match *self {}
    }
}
