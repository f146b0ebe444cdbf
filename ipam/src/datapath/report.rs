// SPDX-License-Identifier: Apache-2.0
//! What the datapath's tasks have found, for the agent's API and metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;

use admin_api::ipam::Connectivity;
use parking_lot::Mutex;
use tracing::{info, warn};

use crate::rest::Mtu;

const ERRORS: &str = "culvert_ipam_datapath_errors";

pub(super) fn describe_metric() {
    metrics::describe_gauge!(
        ERRORS,
        "Routes, rules and files that the agent currently fails to install."
    );
}

/// Clones share their content.
#[derive(Debug, Clone, Default)]
pub(crate) struct Report(Arc<Mutex<Content>>);

#[derive(Debug, Default)]
struct Content {
    errors: BTreeMap<&'static str, BTreeSet<String>>,
    /// The parts whose errors are failures.
    essential: BTreeSet<&'static str>,
    connectivity: Connectivity,
    mtu: Mtu,
}

impl Report {
    /// Replaces the errors of a part. Each is logged once, and counted in a gauge while it lasts.
    pub(crate) fn set_errors(
        &self,
        part: &'static str,
        errors: impl IntoIterator<Item = impl Display>,
    ) {
        let errors = BTreeSet::from_iter(errors.into_iter().map(|error| format!("{error:#}")));
        metrics::gauge!(ERRORS, "part" => part).set(errors.len() as f64);

        let mut content = self.0.lock();
        let previous = content.errors.entry(part).or_default();
        for error in errors.difference(previous) {
            warn!(part, error, "failed to configure the node, retrying");
        }
        if errors.is_empty() && !previous.is_empty() {
            info!(part, "the node is configured");
        }
        *previous = errors;
    }

    /// Like [`Self::set_errors`], for an error that leaves a feature off for the whole node.
    pub(crate) fn set_failure(&self, part: &'static str, error: Option<impl Display>) {
        self.0.lock().essential.insert(part);
        self.set_errors(part, error);
    }

    /// One message for each part that has errors.
    pub(crate) fn messages(&self) -> Vec<String> {
        self.0.lock().errors.iter().filter_map(message).collect()
    }

    /// Those of the messages that are failures.
    pub(crate) fn failures(&self) -> Vec<String> {
        let content = self.0.lock();
        let essential = content
            .errors
            .iter()
            .filter(|(part, _)| content.essential.contains(*part));
        essential.filter_map(message).collect()
    }

    pub(crate) fn connectivity(&self) -> Connectivity {
        self.0.lock().connectivity.clone()
    }

    pub(super) fn set_connectivity(&self, connectivity: Connectivity) {
        self.0.lock().connectivity = connectivity;
    }

    pub(crate) fn mtu(&self) -> Mtu {
        self.0.lock().mtu
    }

    pub(super) fn set_mtu(&self, mtu: Mtu) {
        self.0.lock().mtu = mtu;
    }
}

fn message((part, errors): (&&str, &BTreeSet<String>)) -> Option<String> {
    let first = errors.first()?;
    Some(match errors.len() - 1 {
        0 => format!("failed to configure the node ({part}): {first}"),
        more => format!("failed to configure the node ({part}): {first}, and {more} more"),
    })
}
