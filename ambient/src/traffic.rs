// SPDX-License-Identifier: Apache-2.0
//! Traffic statistics from two samples of the proxies' metrics. No I/O and no clock.
//!
//! [`sample`] parses a metrics page and subtracts two of them. [`flows`] removes what several proxies report, so that
//! each request and connection counts once. [`rows`] and [`edges`] add up the flows.

mod edges;
mod exposition;
mod filter;
mod flows;
mod inventory;
mod resource;
mod rows;
mod sample;
mod stats;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) use admin_api::explain::refusal_status;

pub(crate) use self::edges::Edge;
pub(crate) use self::filter::{Filter, Grouping, Selector};
use self::flows::Flows;
pub(crate) use self::inventory::Inventory;
pub(crate) use self::resource::{Kind, Resource};
pub(crate) use self::rows::Row;
#[cfg(test)]
pub(crate) use self::sample::Path;
pub(crate) use self::sample::{
    GRPC_FAILURES, NO_ENDPOINT, Name, Peer, Reporter, Sample, Security, is_denial,
};
pub(crate) use self::stats::Stats;

/// A sample of each proxy, by the proxy's name.
pub(crate) type Snapshot = BTreeMap<String, Sample>;

/// The traffic between two snapshots.
pub(crate) struct Traffic {
    /// The longest time between a proxy's two samples.
    pub(crate) window: Duration,
    /// That time for each proxy. Rates are per second of the reporting proxy's own window.
    pub(crate) windows: BTreeMap<String, Duration>,
    /// The proxies whose counts from before a restart are missing.
    pub(crate) restarted: Vec<String>,
    flows: Flows,
}

impl Traffic {
    /// Ignores a proxy that is in only one of the snapshots.
    pub(crate) fn between(before: &Snapshot, after: &Snapshot) -> Self {
        let mut windows = BTreeMap::new();
        let (mut reports, mut restarted) = (Vec::new(), Vec::new());
        for (proxy, sample) in after {
            if let Some(earlier) = before.get(proxy) {
                windows.insert(proxy.clone(), sample.elapsed_since(earlier));
                restarted.extend((!sample.is_same_process(earlier)).then(|| proxy.clone()));
                reports.push((&sample.reporter, sample.since(earlier)));
            }
        }
        Self {
            window: windows.values().copied().max().unwrap_or_default(),
            windows,
            restarted,
            flows: Flows::new(reports),
        }
    }

    /// Sorted by namespace and name. Includes the idle entries of `inventory`, unless the filter has `from` or `to`.
    pub(crate) fn rows(
        &self,
        grouping: Grouping,
        filter: &Filter,
        inventory: &Inventory,
    ) -> Vec<Row> {
        rows::rows(&self.flows, grouping, filter, inventory)
    }

    /// Sorted by source and destination. The filter's namespace may be that of either end.
    pub(crate) fn edges(&self, filter: &Filter) -> Vec<Edge> {
        edges::edges(&self.flows, filter)
    }
}
