// SPDX-License-Identifier: Apache-2.0
//! The figures as table cells, under the headings of `linkerd viz stat`. A figure that no proxy has is `-`.

use crate::output::note;
use crate::traffic::Stats;

pub(crate) const RATES: [&str; 2] = ["SUCCESS", "RPS"];
pub(crate) const LATENCIES: [&str; 3] = ["LATENCY_P50", "LATENCY_P95", "LATENCY_P99"];
pub(crate) const CONNECTIONS: [&str; 4] = ["TCP_CONN", "DENIED", "TCP_OPENED", "TCP_FAILED"];
pub(crate) const WIDE: [&str; 2] = ["READ_BYTES/SEC", "WRITE_BYTES/SEC"];

pub(crate) fn or_dash(cell: Option<impl ToString>) -> String {
    cell.map_or_else(|| "-".to_owned(), |cell| cell.to_string())
}

pub(crate) fn rates(stats: &Stats) -> [String; 2] {
    let requests = stats.requests.as_ref();
    let success = requests.and_then(|requests| requests.success_rate());
    // One failure in many must not read as 100.00%.
    let percent = |rate: f64| {
        if rate < 1.0 {
            (rate * 100.0).min(99.99)
        } else {
            100.0
        }
    };
    [
        success.map(|rate| format!("{:.2}%", percent(rate))),
        requests.map(|requests| format!("{:.1}rps", requests.total.per_second)),
    ]
    .map(or_dash)
}

pub(crate) fn latencies(stats: &Stats) -> [String; 3] {
    [0.5, 0.95, 0.99].map(|quantile| {
        let latency = stats
            .requests
            .as_ref()
            .and_then(|r| r.latency.quantile(quantile));
        or_dash(latency.map(|ms| format!("{ms:.*}ms", usize::from(ms < 10.0))))
    })
}

pub(crate) fn connections(stats: &Stats) -> [String; 4] {
    let denied = (*stats != Stats::default()).then(|| stats.denied());
    let tcp = stats.tcp;
    [
        tcp.map(|tcp| tcp.open),
        denied,
        tcp.map(|tcp| tcp.opened),
        tcp.map(|tcp| tcp.failed),
    ]
    .map(or_dash)
}

pub(crate) fn wide(stats: &Stats) -> [String; 2] {
    let bytes = [
        stats.tcp.map(|tcp| tcp.read),
        stats.tcp.map(|tcp| tcp.written),
    ];
    bytes.map(|bytes| or_dash(bytes.map(|bytes| format!("{:.1}B/s", bytes.per_second))))
}

/// Explains the dashes of traffic that only ztunnels have seen.
pub(crate) fn explain_missing_requests<'s>(mut all: impl Iterator<Item = &'s Stats>) {
    if all.any(|stats| stats.requests.is_none() && stats.tcp.is_some()) {
        note(
            "request figures are \"-\" where no waypoint or ingress gateway has counted HTTP requests; see `ambient waypoint apply`",
        );
    }
}
