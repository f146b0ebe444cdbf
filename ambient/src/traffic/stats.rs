// SPDX-License-Identifier: Apache-2.0
//! The figures of one row or edge.

use serde_json::{Value, json};

/// The increase of counters. Each adds to the rate according to its own proxy's window.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Increase {
    pub(crate) count: u64,
    pub(crate) per_second: f64,
}

impl Increase {
    pub(super) fn add(&mut self, other: Self) {
        self.count = self.count.saturating_add(other.count);
        self.per_second += other.per_second;
    }
}

/// Cumulative bucket counts, sorted by their upper bound in milliseconds.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Histogram(Vec<(f64, u64)>);

impl Histogram {
    pub(super) fn add(&mut self, bound: f64, count: u64) {
        match self
            .0
            .binary_search_by(|(other, _)| other.total_cmp(&bound))
        {
            Ok(index) => self.0[index].1 = self.0[index].1.saturating_add(count),
            Err(index) => self.0.insert(index, (bound, count)),
        }
    }

    /// As PromQL's `histogram_quantile`: linear within a bucket, and at most the highest finite bound.
    pub(crate) fn quantile(&self, quantile: f64) -> Option<f64> {
        let total = self.0.iter().map(|(_, count)| *count).max();
        let rank = quantile * total.filter(|total| *total > 0)? as f64;
        let (mut lower, mut below) = (0.0, 0.0);
        for &(bound, count) in &self.0 {
            // A page is not an atomic snapshot, so a bucket can lag behind the one before it.
            let count = (count as f64).max(below);
            if bound.is_infinite() {
                break;
            } else if count >= rank {
                return Some(lower + (bound - lower) * (rank - below) / (count - below));
            }
            (lower, below) = (bound, count);
        }
        Some(lower)
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Requests {
    pub(crate) total: Increase,
    /// Excludes the denied ones.
    pub(crate) failures: u64,
    pub(crate) denied: u64,
    /// The 4xx responses that the reporter has not denied itself.
    pub(crate) client_errors: u64,
    pub(crate) latency: Histogram,
}

impl Requests {
    /// Of the requests that were not denied.
    pub(crate) fn success_rate(&self) -> Option<f64> {
        let total = self.total.count.saturating_sub(self.denied);
        (total > 0).then(|| total.saturating_sub(self.failures) as f64 / total as f64)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Connections {
    /// At the end of the window.
    pub(crate) open: u64,
    /// The same for UDP. The other figures count a flow as a connection.
    pub(crate) udp_flows: u64,
    /// All attempts, so it includes the failed ones.
    pub(crate) opened: u64,
    /// Includes the denied ones.
    pub(crate) failed: u64,
    pub(crate) denied: u64,
    /// From the client.
    pub(crate) read: Increase,
    /// To the client.
    pub(crate) written: Increase,
    /// Whether any connection has reached the server or its policies, even before the window.
    pub(crate) was_established: bool,
}

/// A part is None if no proxy has a counter for it.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Stats {
    pub(crate) requests: Option<Requests>,
    pub(crate) tcp: Option<Connections>,
}

impl Stats {
    pub(crate) fn add(&mut self, other: &Self) {
        self.add_requests(other.requests.as_ref());
        self.add_connections(other.tcp.as_ref());
    }

    pub(super) fn add_requests(&mut self, other: Option<&Requests>) {
        let Some(other) = other else { return };
        let sum = self.requests.get_or_insert_default();
        sum.total.add(other.total);
        sum.failures = sum.failures.saturating_add(other.failures);
        sum.denied = sum.denied.saturating_add(other.denied);
        sum.client_errors = sum.client_errors.saturating_add(other.client_errors);
        for &(bound, count) in &other.latency.0 {
            sum.latency.add(bound, count);
        }
    }

    pub(super) fn add_connections(&mut self, other: Option<&Connections>) {
        let Some(other) = other else { return };
        let sum = self.tcp.get_or_insert_default();
        sum.open = sum.open.saturating_add(other.open);
        sum.udp_flows = sum.udp_flows.saturating_add(other.udp_flows);
        sum.opened = sum.opened.saturating_add(other.opened);
        sum.failed = sum.failed.saturating_add(other.failed);
        sum.denied = sum.denied.saturating_add(other.denied);
        sum.read.add(other.read);
        sum.written.add(other.written);
        sum.was_established |= other.was_established;
    }

    /// Whether anything happened in the window, or a connection is open.
    pub(crate) fn is_active(&self) -> bool {
        self.requests.as_ref().is_some_and(|r| r.total.count > 0)
            || self.tcp.is_some_and(|tcp| {
                Connections {
                    was_established: false,
                    ..tcp
                } != Connections::default()
            })
    }

    /// Denied requests and connections.
    pub(crate) fn denied(&self) -> u64 {
        let requests = self.requests.as_ref().map_or(0, |requests| requests.denied);
        requests.saturating_add(self.tcp.map_or(0, |tcp| tcp.denied))
    }

    pub(crate) fn json(&self) -> Value {
        let requests = self.requests.as_ref().map(|requests| {
            let quantile = |quantile| requests.latency.quantile(quantile);
            let latency = quantile(0.5)
                .map(|p50| json!({"p50": p50, "p95": quantile(0.95), "p99": quantile(0.99)}));
            json!({
                "count": requests.total.count,
                "failures": requests.failures,
                "denied": requests.denied,
                "perSecond": requests.total.per_second,
                "successRate": requests.success_rate(),
                "latencyMs": latency,
            })
        });
        let tcp = self.tcp.map(|tcp| {
            json!({
                "open": tcp.open,
                "opened": tcp.opened,
                "failed": tcp.failed,
                "denied": tcp.denied,
                "readBytes": tcp.read.count,
                "writeBytes": tcp.written.count,
                "readBytesPerSecond": tcp.read.per_second,
                "writeBytesPerSecond": tcp.written.per_second,
            })
        });
        let mut all = json!({"requests": requests, "tcp": tcp});
        if let Some(flows @ 1..) = self.tcp.map(|tcp| tcp.udp_flows) {
            all["udpFlows"] = flows.into();
        }
        all
    }
}
