// SPDX-License-Identifier: Apache-2.0
//! The metrics that plugins define, and the counter of their refused calls.
//!
//! A guest's metric name is a label value in one of three families, so it can neither collide with the proxy's metrics
//! nor add families.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use metrics::{Counter, Gauge, Histogram};
use ops::metrics::Metrics;
use parking_lot::Mutex;

use crate::abi::Status;

const REFUSALS: &str = "culvert_wasm_refused_calls_total";
const COUNTERS: &str = "culvert_wasm_counter_total";
const GAUGES: &str = "culvert_wasm_gauge";
const HISTOGRAMS: &str = "culvert_wasm_histogram";

/// Envoy's default buckets, which plugins are written for.
const BUCKETS: &[f64] = &[
    0.5, 1.0, 5.0, 10.0, 25.0, 50.0, 100.0, 250.0, 500.0, 1e3, 2.5e3, 5e3, 1e4, 3e4, 6e4, 3e5, 6e5,
    1.8e6, 3.6e6,
];

const MAX_NAME_BYTES: usize = 1024;
const OVERFLOW_NAME: &[u8] = b"overflow";

pub(crate) fn describe(registry: &Metrics) {
    registry.describe(
        REFUSALS,
        "Calls of a Wasm plugin that were invalid or exceeded a limit.",
    );
    registry.describe(COUNTERS, "The counters that Wasm plugins define.");
    registry.describe(GAUGES, "The gauges that Wasm plugins define.");
    registry.describe(HISTOGRAMS, "The histograms that Wasm plugins define.");
    registry.buckets(HISTOGRAMS, BUCKETS);
}

/// Counts a plugin's refused calls by reason.
#[derive(Debug, Clone)]
pub(crate) struct Refusals {
    registry: Metrics,
    plugin: Arc<str>,
    counters: HashMap<&'static str, Counter>,
}

impl Refusals {
    pub(crate) fn plugin(&self) -> &str {
        &self.plugin
    }

    pub(crate) fn count(&mut self, reason: &'static str) {
        let labels = [("plugin", &*self.plugin), ("reason", reason)];
        let counter = self.counters.entry(reason);
        let counter = counter.or_insert_with(|| self.registry.counter(REFUSALS, &labels));
        counter.increment(1);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum MetricType {
    Counter,
    Gauge,
    Histogram,
}

impl MetricType {
    const ALL: [Self; 3] = [Self::Counter, Self::Gauge, Self::Histogram];

    pub(crate) fn from_abi(number: u32) -> Option<Self> {
        Self::ALL.get(number as usize).copied()
    }
}

/// The registry's handles cannot be read, so the value is kept beside them.
#[derive(Debug)]
enum Metric {
    Counter(Counter, AtomicU64),
    Gauge(Gauge, Mutex<u64>),
    Histogram(Histogram),
}

/// The metrics of one plugin, shared by its workers and versions. An ID is an index plus one.
#[derive(Debug)]
pub(crate) struct PluginMetrics {
    registry: Metrics,
    plugin: Arc<str>,
    limit: usize,
    ids: Mutex<HashMap<(MetricType, Vec<u8>), u32>>,
    metrics: Box<[OnceLock<Metric>]>,
}

impl PluginMetrics {
    pub(crate) fn new(registry: Metrics, plugin: &str, limit: usize) -> Self {
        let slots = 0..limit + MetricType::ALL.len();
        Self {
            registry,
            plugin: plugin.into(),
            limit,
            ids: Mutex::default(),
            metrics: slots.map(|_| OnceLock::new()).collect(),
        }
    }

    pub(crate) fn refusals(&self) -> Refusals {
        Refusals {
            registry: self.registry.clone(),
            plugin: Arc::clone(&self.plugin),
            counters: HashMap::new(),
        }
    }

    /// Returns the metric's ID. Beyond the limits, the error is the ID of the type's overflow metric: the SDKs panic if
    /// a definition fails.
    pub(crate) fn define(&self, kind: MetricType, name: &[u8]) -> Result<u32, u32> {
        let mut ids = self.ids.lock();
        let fits = name.len() <= MAX_NAME_BYTES
            && (ids.len() < self.limit || ids.contains_key(&(kind, name.to_vec())));
        let name = if fits { name } else { OVERFLOW_NAME };
        let index = ids.len();
        let id = *ids.entry((kind, name.to_vec())).or_insert_with(|| {
            self.metrics[index].get_or_init(|| self.register(kind, name));
            index as u32 + 1
        });
        if fits { Ok(id) } else { Err(id) }
    }

    fn register(&self, kind: MetricType, name: &[u8]) -> Metric {
        let name = name.escape_ascii().to_string();
        let labels = &[("plugin", &*self.plugin), ("name", &name)];
        match kind {
            MetricType::Counter => {
                Metric::Counter(self.registry.counter(COUNTERS, labels), 0.into())
            }
            MetricType::Gauge => Metric::Gauge(self.registry.gauge(GAUGES, labels), 0.into()),
            MetricType::Histogram => Metric::Histogram(self.registry.histogram(HISTOGRAMS, labels)),
        }
    }

    fn metric(&self, id: u32) -> Result<&Metric, Status> {
        let slot = self.metrics.get(id.wrapping_sub(1) as usize);
        slot.and_then(OnceLock::get).ok_or(Status::NotFound)
    }

    pub(crate) fn increment(&self, id: u32, offset: i64) -> Result<(), Status> {
        match self.metric(id)? {
            Metric::Counter(..) if offset > 0 => self.record(id, offset.unsigned_abs()),
            Metric::Gauge(gauge, value) => {
                let mut value = value.lock();
                *value = value.wrapping_add_signed(offset);
                gauge.set(value.cast_signed() as f64);
                Ok(())
            }
            _ => Err(Status::BadArgument),
        }
    }

    /// Adds to a counter, sets a gauge, or observes a sample.
    pub(crate) fn record(&self, id: u32, sample: u64) -> Result<(), Status> {
        match self.metric(id)? {
            Metric::Counter(counter, value) => {
                value.fetch_add(sample, Ordering::Relaxed);
                counter.increment(sample);
            }
            Metric::Gauge(gauge, value) => {
                let mut value = value.lock();
                *value = sample;
                gauge.set(sample.cast_signed() as f64);
            }
            Metric::Histogram(histogram) => histogram.record(sample as f64),
        }
        Ok(())
    }

    pub(crate) fn get(&self, id: u32) -> Result<u64, Status> {
        match self.metric(id)? {
            Metric::Counter(_, value) => Ok(value.load(Ordering::Relaxed)),
            Metric::Gauge(_, value) => Ok(*value.lock()),
            Metric::Histogram(_) => Err(Status::BadArgument),
        }
    }
}

impl Drop for PluginMetrics {
    /// The registry never expires gauges, and a removed plugin's last values would look current.
    fn drop(&mut self) {
        for metric in self.metrics.iter().filter_map(OnceLock::get) {
            if let Metric::Gauge(gauge, _) = metric {
                gauge.set(0.0);
            }
        }
    }
}
