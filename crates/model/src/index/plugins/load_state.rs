// SPDX-License-Identifier: Apache-2.0
//! What proxies report about their plugins, and the condition that summarizes it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::index::engine::{Table, Work};
use crate::index::state::{Component, State};
use crate::input::istio::wasm_plugin::PluginId;
use crate::object::Problem;
use crate::status::{Condition, LOADED, Verdict, condition};

/// The state of a plugin at a proxy, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LoadState {
    Loaded,
    Loading,
    /// The proxy cannot run plugins.
    Unsupported,
    Failed,
}

/// The state of one version of a plugin.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LoadReport {
    pub state: LoadState,
    /// The proxy and its reason, if it cannot load the plugin or lacks something that the plugin asks for.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

/// The worst report of any number of proxies, by resource name and [public version](crate::output::xds::ResourceVersion::public).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadReports(BTreeMap<String, BTreeMap<String, LoadReport>>);

impl LoadReports {
    /// Adds a report, unless there is a worse one.
    pub fn add(&mut self, name: &str, version: &str, report: LoadReport) {
        let versions = self.0.entry(name.to_owned()).or_default();
        if versions.get(version).is_none_or(|known| *known < report) {
            versions.insert(version.to_owned(), report);
        }
    }

    /// Adds all reports of `other`.
    pub fn merge(&mut self, other: &Self) {
        for (name, version, report) in other.iter() {
            self.add(name, version, report.clone());
        }
    }

    /// Each report with its resource name and version.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str, &LoadReport)> {
        self.0.iter().flat_map(|(name, versions)| {
            versions
                .iter()
                .map(move |(version, report)| (&**name, &**version, report))
        })
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// What the proxies of all replicas report, by resource name and version.
#[derive(Debug, Default)]
pub(crate) struct ProxyReports {
    by_plugin: Table<String, BTreeMap<String, LoadReport>>,
}

impl ProxyReports {
    pub(crate) fn set(&mut self, reports: LoadReports, work: &mut Work) {
        self.by_plugin.set_all(reports.0, work);
    }
}

impl Component for ProxyReports {}

/// A proxy that reports another generation has yet to receive this one.
pub(crate) fn loaded_condition(
    state: &State,
    id: &PluginId,
    generation: i64,
    secret_error: Option<Problem>,
) -> Condition {
    let version = generation.to_string();
    let reports = state.plugins.reports.by_plugin.get(&id.to_string());
    let states = reports.into_iter().flatten().map(|(reported, report)| {
        if *reported == version {
            (report.state, report.detail.as_str())
        } else {
            (LoadState::Loading, "")
        }
    });

    let secret_error = secret_error.map(|error| error.to_string());
    let secret_error = secret_error
        .as_deref()
        .map(|error| (LoadState::Failed, error));
    let (verdict, reason, message) = match secret_error.or(states.max()) {
        None => (
            Verdict::Unknown,
            "NoProxies",
            "no proxy that it applies to is connected",
        ),
        Some((LoadState::Loaded, "")) => {
            (Verdict::True, "Loaded", "loaded by all connected proxies")
        }
        Some((LoadState::Loaded, detail)) => (Verdict::True, "PartiallyInvalid", detail),
        Some((LoadState::Loading, _)) => {
            (Verdict::Unknown, "Loading", "a proxy is still loading it")
        }
        Some((LoadState::Unsupported, detail)) => (Verdict::False, "Unsupported", detail),
        Some((LoadState::Failed, detail)) => (Verdict::False, "LoadFailed", detail),
    };
    condition(LOADED, verdict, reason, message)
}
