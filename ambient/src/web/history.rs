// SPDX-License-Identifier: Apache-2.0
//! The rates of the last 15 minutes, for the mesh, each namespace and each workload. Pure.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde::Serialize;

use crate::traffic::{Name, Row, Stats};

pub(super) const LENGTH: Duration = Duration::from_secs(15 * 60);
const MIN_STEP_MILLISECONDS: u128 = 5_000;

/// By time. A namespace's key has no name, and the mesh's is empty. What is idle has no entry.
#[derive(Default)]
pub(super) struct History(VecDeque<(u128, BTreeMap<Name, Rates>)>);

/// Counts are per second, and latencies in milliseconds.
#[derive(Debug, Clone, Copy, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Rates {
    requests: f64,
    failed_requests: f64,
    denied_requests: f64,
    connections: f64,
    failed_connections: f64,
    denied_connections: f64,
    p50: Option<f64>,
    p99: Option<f64>,
}

#[derive(Serialize)]
pub(super) struct Point {
    time: u128,
    #[serde(flatten)]
    rates: Rates,
}

impl Rates {
    fn new(stats: &Stats, window: Duration) -> Self {
        let rate = |count: u64| count as f64 / window.as_secs_f64();
        let requests = stats.requests.clone().unwrap_or_default();
        let tcp = stats.tcp.unwrap_or_default();
        Self {
            requests: requests.total.per_second,
            failed_requests: rate(requests.failures),
            denied_requests: rate(requests.denied),
            connections: rate(tcp.opened),
            failed_connections: rate(tcp.failed.saturating_sub(tcp.denied)),
            denied_connections: rate(tcp.denied),
            p50: requests.latency.quantile(0.5),
            p99: requests.latency.quantile(0.99),
        }
    }
}

impl History {
    pub(super) fn record(
        &mut self,
        time: u128,
        window: Duration,
        namespaces: &[Row],
        workloads: &[Row],
    ) {
        self.0
            .retain(|(then, _)| (*then..=then + LENGTH.as_millis()).contains(&time));
        if window.is_zero()
            || self
                .0
                .back()
                .is_some_and(|(last, _)| time - last < MIN_STEP_MILLISECONDS)
        {
            return;
        }

        let mut mesh = Stats::default();
        namespaces.iter().for_each(|row| mesh.add(&row.stats));
        let namespaces = namespaces
            .iter()
            .map(|row| (Name::new(&row.name.namespace, ""), &row.stats));
        let all = workloads
            .iter()
            .map(|row| (row.name.clone(), &row.stats))
            .chain(namespaces)
            .chain([(Name::default(), &mesh)]);
        let active = all
            .filter(|(_, stats)| stats.is_active())
            .map(|(name, stats)| (name, Rates::new(stats, window)));
        self.0.push_back((time, active.collect()));
    }

    pub(super) fn of(&self, name: &Name) -> Vec<Point> {
        self.0
            .iter()
            .map(|(time, all)| Point {
                time: *time,
                rates: all.get(name).copied().unwrap_or_default(),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_15_minutes_are_kept() {
        let mut history = History::default();
        (0..=3600)
            .for_each(|second| history.record(second * 1000, Duration::from_secs(30), &[], &[]));
        let points = history.of(&Name::default());
        assert_eq!((points[0].time, points.len()), (2_700_000, 181));
    }
}
