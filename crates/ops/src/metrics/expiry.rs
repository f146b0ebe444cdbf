// SPDX-License-Identifier: Apache-2.0
//! Decides which series expire.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{Cell, Family, LastChange, OVERFLOW_LABEL, Series};
use crate::quota::Quota;

/// Users subtract these families to count open connections, so their series that differ only in `response_flags` expire
/// together.
const CONNECTION_FAMILIES: [&str; 2] = [
    "istio_tcp_connections_opened_total",
    "istio_tcp_connections_closed_total",
];

pub(super) fn expire(families: &mut BTreeMap<String, Family>, now: Instant, timeout: Duration) {
    let is_active = |series: &Series| now.saturating_duration_since(series.last.changed) < timeout;
    let mut connections = Vec::new();
    for (name, family) in families.iter_mut() {
        let counts_connections = CONNECTION_FAMILIES.contains(&name.as_str());
        for (labels, series) in &mut family.series {
            let value = series.cell.fingerprint();
            let is_gauge = matches!(series.cell, Cell::Gauge(_));
            if is_gauge || value != series.last.value || series.cell.is_shared() {
                series.last = LastChange {
                    value,
                    changed: now,
                };
            }
            if counts_connections && is_active(series) {
                connections.push(Arc::clone(labels));
            }
        }
    }
    let connections: HashSet<_> = connections.iter().map(|text| without_flags(text)).collect();
    for (name, family) in families {
        let counts_connections = CONNECTION_FAMILIES.contains(&name.as_str());
        let before = family.series.len();
        family.series.retain(|labels, series| {
            is_active(series) || counts_connections && connections.contains(&without_flags(labels))
        });
        if family.series.len() < before {
            family.quota = Quota::default();
            for (labels, series) in &family.series {
                if **labels != *OVERFLOW_LABEL {
                    family.quota.take(series.namespace.as_ref(), series.weight);
                }
            }
        }
    }
}

/// The text before and after the `response_flags` label.
fn without_flags(labels: &str) -> (&str, &str) {
    let split = labels.split_once("response_flags=\"");
    split
        .and_then(|(before, rest)| Some((before, rest.split_once('"')?.1)))
        .unwrap_or((labels, ""))
}

#[cfg(test)]
mod tests {
    use super::super::{Limits, Metrics};
    use super::*;

    #[test]
    fn opened_and_closed_series_of_one_edge_expire_together() {
        let [opened, closed] = CONNECTION_FAMILIES;
        let metrics = Metrics::default();
        let count = |name: &str, to: &str, flags: &str| {
            let labels = [("from", "a"), ("response_flags", flags), ("to", to)];
            metrics.counter(name, &labels).increment(1);
        };
        let sizes = || [opened, closed, "other_total"].map(|name| metrics.counters(name).len());
        for to in ["busy", "idle"] {
            count(opened, to, "-");
            count(closed, to, "CONNECT");
            count("other_total", to, "CONNECT");
        }
        let (start, timeout) = (Instant::now(), Limits::default().idle_timeout);
        metrics.expire(start);
        count(opened, "busy", "-");
        metrics.expire(start + timeout);
        assert_eq!(sizes(), [1, 1, 0]);
        count(closed, "busy", "DENY");
        metrics.expire(start + 2 * timeout);
        assert_eq!(sizes(), [1, 2, 0], "a closed series keeps the opened one");
        metrics.expire(start + 3 * timeout);
        assert_eq!(sizes(), [0, 0, 0]);
    }
}
