// SPDX-License-Identifier: Apache-2.0
//! Istio's `istio_tcp_*` counters. For every reporter, `received` counts the bytes from the client.

use std::sync::Arc;

use hbone::{ByteCounter, Meter};
use metrics::Counter;
use ops::metrics::Metrics;

const FAMILIES: [(&str, &str); 4] = [
    (
        "istio_tcp_connections_opened_total",
        "The total number of TCP connections opened",
    ),
    (
        "istio_tcp_connections_closed_total",
        "The total number of TCP connections closed",
    ),
    (
        "istio_tcp_received_bytes_total",
        "The total number of bytes received from clients",
    ),
    (
        "istio_tcp_sent_bytes_total",
        "The total number of bytes sent to clients",
    ),
];

/// The near side of a relay: the peer whose bytes its meter counts as sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NearSide {
    Client,
    Endpoint,
}

/// The counters of one label set that do not depend on how a connection ends.
pub struct TcpCounters {
    pub opened: Counter,
    /// The templates for each connection's meter, by [`NearSide`].
    meters: [Meter; 2],
}

/// Adapts a metrics counter to the relay's byte counting.
struct ByteTotal(Counter);

impl ByteCounter for ByteTotal {
    fn add(&self, bytes: u64) {
        self.0.increment(bytes);
    }
}

impl TcpCounters {
    /// Registers the help texts.
    pub fn describe(metrics: &Metrics) {
        for (name, help) in FAMILIES {
            metrics.describe(name, help);
        }
    }

    /// `counter` registers the series of this label set in the named family.
    pub fn new(counter: impl Fn(&str) -> Counter) -> Self {
        let received = Arc::new(ByteTotal(counter("istio_tcp_received_bytes_total")));
        let sent = Arc::new(ByteTotal(counter("istio_tcp_sent_bytes_total")));
        Self {
            opened: counter("istio_tcp_connections_opened_total"),
            meters: [
                Meter::with_counters(received.clone(), sent.clone()),
                Meter::with_counters(sent, received),
            ],
        }
    }

    /// A meter for one connection, which also feeds the byte counters.
    pub fn meter(&self, near: NearSide) -> Arc<Meter> {
        Arc::new(self.meters[near as usize].fork())
    }
}
