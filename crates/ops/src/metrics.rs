// SPDX-License-Identifier: Apache-2.0
//! The metrics registry: counters, gauges and histograms, exposed as OpenMetrics or Prometheus text.
//!
//! It is a recorder for the `metrics` crate, so any code can use that crate's macros. Hot paths avoid lookups:
//! [`Metrics::counter`] and its siblings resolve a label set once and return a handle to an atomic value. Handles to
//! the same label set share that value.
//!
//! Two limits bound memory. [`Metrics::expire`] drops a series that has no live handle and has not changed for
//! [`Limits::idle_timeout`]; a series with a live handle is always exposed, and so is a gauge. A family has at most
//! [`Limits::series_per_family`] series, of which no namespace can take all. Further label sets share one series
//! labelled `overflow="true"`, so sums stay correct and the loss of detail is visible.
//!
//! The registry is hand-written, in place of `metrics-exporter-prometheus`, for these two rules: cached handles must
//! survive idle expiry, and the number of series must be capped.

mod cells;
mod expiry;
#[cfg(target_os = "linux")]
mod handle_cache;
mod process;
#[cfg(target_os = "linux")]
mod runtime;
mod shares;
mod text;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use parking_lot::RwLock;

use cells::{CounterCell, GaugeCell, HistogramCell};
#[cfg(target_os = "linux")]
pub use handle_cache::HandleCache;
pub use shares::namespace_of;

use crate::quota::Quota;
use text::escape;

/// The cardinality and expiry limits of a registry.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The maximum number of label sets per family, excluding the overflow series. A very long one counts as several.
    pub series_per_family: usize,
    /// How long a series without a live handle is still exposed.
    pub idle_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            series_per_family: 20_000,
            idle_timeout: Duration::from_secs(15 * 60),
        }
    }
}

/// The text format of the exposition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Exposition {
    /// Every counter's samples end in `_total`.
    #[default]
    OpenMetrics,
    /// Prometheus text 0.0.4: a counter has exactly the name that it was registered under, as istiod's names need.
    Prometheus,
}

/// Bucket bounds in seconds, for histograms that have none configured.
const DEFAULT_BUCKETS: &[f64] = &[0.0005, 0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 5.0];

const OVERFLOW_LABEL: &str = "overflow=\"true\"";

/// The metrics registry of a process. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Metrics(Arc<Registry>);

#[derive(Debug, Default)]
struct Registry {
    limits: Limits,
    exposition: Exposition,
    families: RwLock<BTreeMap<String, Family>>,
    before_scrape: Hooks,
}

type Hook = Arc<dyn Fn() + Send + Sync>;

#[derive(Default)]
struct Hooks(RwLock<Vec<Hook>>);

impl std::fmt::Debug for Hooks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} hooks", self.0.read().len())
    }
}

#[derive(Debug, Default)]
struct Family {
    help: String,
    buckets: Option<&'static [f64]>,
    /// The family's gauges only increase, and are exposed as counters.
    monotonic: bool,
    series: HashMap<Arc<str>, Series>,
    quota: Quota,
}

#[derive(Debug, Clone)]
struct Series {
    cell: Cell,
    /// Whose share it counts against.
    namespace: Option<Arc<str>>,
    /// How many series it counts as.
    weight: usize,
    last: LastChange,
}

#[derive(Debug, Clone, Copy)]
struct LastChange {
    value: u64,
    changed: Instant,
}

#[derive(Debug, Clone)]
enum Cell {
    Counter(Arc<CounterCell>),
    Gauge(Arc<GaugeCell>),
    Histogram(Arc<HistogramCell>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Counter,
    Gauge,
    Histogram,
}

impl Metrics {
    /// Creates an OpenMetrics registry with the given limits.
    pub fn new(limits: Limits) -> Self {
        Self::with_exposition(Exposition::OpenMetrics, limits)
    }

    /// Creates a registry with the given format and limits.
    pub fn with_exposition(exposition: Exposition, limits: Limits) -> Self {
        Self(Arc::new(Registry {
            limits,
            exposition,
            ..Registry::default()
        }))
    }

    /// The format of [`Self::render`].
    pub fn exposition(&self) -> Exposition {
        self.0.exposition
    }

    /// Installs this registry as the global recorder of the `metrics` crate.
    ///
    /// # Errors
    /// Fails if the process already has one.
    pub fn install(&self) -> Result<(), metrics::SetRecorderError<Self>> {
        metrics::set_global_recorder(self.clone())
    }

    /// Gives a family its HELP text; a counter's name ends in `_total`.
    pub fn describe(&self, name: &str, help: &str) {
        let mut families = self.0.families.write();
        families.entry(name.to_owned()).or_default().help = help.to_owned();
    }

    /// Sets a histogram's bucket upper bounds, ascending and without +Inf. Call it before the first sample.
    pub fn buckets(&self, name: &str, bounds: &'static [f64]) {
        let mut families = self.0.families.write();
        families.entry(name.to_owned()).or_default().buckets = Some(bounds);
    }

    /// Exposes a family of gauges that only increase as a counter with fractional values. Its name must end in
    /// `_total`.
    pub fn mark_monotonic(&self, name: &str) {
        let mut families = self.0.families.write();
        families.entry(name.to_owned()).or_default().monotonic = true;
    }

    /// The counter of a label set. A new series is exposed at once, with a value of zero.
    pub fn counter(&self, name: &str, labels: &[(&str, &str)]) -> Counter {
        self.counter_for(namespace_of(labels), name, labels)
    }

    /// As [`Self::counter`], for labels that a namespace can change. The series counts against its share.
    pub fn counter_for(
        &self,
        namespace: Option<&str>,
        name: &str,
        labels: &[(&str, &str)],
    ) -> Counter {
        match self.cell(
            namespace,
            name,
            &label_text(labels.iter().copied()),
            Kind::Counter,
        ) {
            Some(Cell::Counter(cell)) => Counter::from_arc(cell),
            _ => Counter::noop(),
        }
    }

    /// The gauge of a label set.
    pub fn gauge(&self, name: &str, labels: &[(&str, &str)]) -> Gauge {
        match self.cell(
            namespace_of(labels),
            name,
            &label_text(labels.iter().copied()),
            Kind::Gauge,
        ) {
            Some(Cell::Gauge(cell)) => Gauge::from_arc(cell),
            _ => Gauge::noop(),
        }
    }

    /// The histogram of a label set.
    pub fn histogram(&self, name: &str, labels: &[(&str, &str)]) -> Histogram {
        self.histogram_for(namespace_of(labels), name, labels)
    }

    /// As [`Self::histogram`], for labels that a namespace can change. The series counts against its share.
    pub fn histogram_for(
        &self,
        namespace: Option<&str>,
        name: &str,
        labels: &[(&str, &str)],
    ) -> Histogram {
        match self.cell(
            namespace,
            name,
            &label_text(labels.iter().copied()),
            Kind::Histogram,
        ) {
            Some(Cell::Histogram(cell)) => Histogram::from_arc(cell),
            _ => Histogram::noop(),
        }
    }

    /// Registers a hook that updates values before each scrape.
    pub fn before_scrape(&self, update: impl Fn() + Send + Sync + 'static) {
        self.0.before_scrape.0.write().push(Arc::new(update));
    }

    /// The current values of a counter family, by rendered label set, for admin pages.
    pub fn counters(&self, name: &str) -> BTreeMap<String, u64> {
        let families = self.0.families.read();
        let series = families
            .get(name)
            .into_iter()
            .flat_map(|family| &family.series);
        let counters = series.filter_map(|(labels, series)| match &series.cell {
            Cell::Counter(cell) => Some((labels.to_string(), cell.0.load(Ordering::Relaxed))),
            Cell::Gauge(_) | Cell::Histogram(_) => None,
        });
        counters.collect()
    }

    /// The number of series in all families.
    pub fn series(&self) -> usize {
        let families = self.0.families.read();
        families.values().map(|family| family.series.len()).sum()
    }

    /// Drops the series that have no live handle and have not changed for [`Limits::idle_timeout`]. Call periodically.
    /// Gauges stay: an unchanged value is still current, and alerts depend on it. The counters of an edge's opened and
    /// closed connections expire together.
    pub fn expire(&self, now: Instant) {
        let mut families = self.0.families.write();
        expiry::expire(&mut families, now, self.0.limits.idle_timeout);
    }

    /// Renders the exposition, with families and series sorted. Empty families are omitted.
    pub fn render(&self) -> String {
        // A copy: a hook may register series or further hooks.
        let hooks = self.0.before_scrape.0.read().clone();
        hooks.iter().for_each(|update| update());
        let mut out = String::with_capacity(16 * 1024);
        let families = self.0.families.read();
        for (name, family) in families.iter() {
            text::render_family(&mut out, name, family, self.0.exposition);
        }
        process::render(&mut out, self.0.exposition);
        out.push_str("# EOF\n");
        out
    }

    /// Gets or creates a series. Returns `None` if the family has another metric type, because mixing types would make
    /// the whole page unparsable.
    fn cell(&self, namespace: Option<&str>, name: &str, labels: &str, kind: Kind) -> Option<Cell> {
        {
            let families = self.0.families.read();
            let existing = families.get(name).and_then(|f| f.series.get(labels));
            if let Some(series) = existing {
                return (series.cell.kind() == kind).then(|| series.cell.clone());
            }
        }
        let mut families = self.0.families.write();
        let family = families.entry(name.to_owned()).or_default();
        let same_kind = |series: &Series| series.cell.kind() == kind;
        if !family.series.values().next().is_none_or(same_kind) {
            tracing::error!(
                metric = name,
                ?kind,
                "metric is already registered as another kind"
            );
            return None;
        }
        let limit = self.0.limits.series_per_family;
        let bounds = (kind == Kind::Histogram).then(|| family.buckets.unwrap_or(DEFAULT_BUCKETS));
        let weight = shares::weight(labels, bounds);
        let full =
            weight > family.quota.room(namespace, limit) && !family.series.contains_key(labels);
        let labels = if full { OVERFLOW_LABEL } else { labels };
        if let Some(series) = family.series.get(labels) {
            return Some(series.cell.clone());
        }
        let cell = match kind {
            Kind::Counter => Cell::Counter(Arc::default()),
            Kind::Gauge => Cell::Gauge(Arc::default()),
            Kind::Histogram => {
                Cell::Histogram(Arc::new(HistogramCell::new(bounds.unwrap_or_default())))
            }
        };
        let namespace = namespace.map(Arc::from);
        if !full {
            family.quota.take(namespace.as_ref(), weight);
        }
        let series = Series {
            cell: cell.clone(),
            namespace,
            weight,
            last: LastChange {
                value: 0,
                changed: Instant::now(),
            },
        };
        family.series.insert(labels.into(), series);
        Some(cell)
    }

    fn cell_for_key(&self, key: &Key, kind: Kind) -> Option<Cell> {
        let labels = label_text(key.labels().map(|label| (label.key(), label.value())));
        self.cell(None, key.name(), &labels, kind)
    }
}

impl Recorder for Metrics {
    fn describe_counter(&self, key: KeyName, _: Option<Unit>, help: SharedString) {
        self.describe(key.as_str(), &help);
    }

    fn describe_gauge(&self, key: KeyName, _: Option<Unit>, help: SharedString) {
        self.describe(key.as_str(), &help);
    }

    fn describe_histogram(&self, key: KeyName, _: Option<Unit>, help: SharedString) {
        self.describe(key.as_str(), &help);
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        match self.cell_for_key(key, Kind::Counter) {
            Some(Cell::Counter(cell)) => Counter::from_arc(cell),
            _ => Counter::noop(),
        }
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        match self.cell_for_key(key, Kind::Gauge) {
            Some(Cell::Gauge(cell)) => Gauge::from_arc(cell),
            _ => Gauge::noop(),
        }
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        match self.cell_for_key(key, Kind::Histogram) {
            Some(Cell::Histogram(cell)) => Histogram::from_arc(cell),
            _ => Histogram::noop(),
        }
    }
}

impl Cell {
    fn kind(&self) -> Kind {
        match self {
            Self::Counter(_) => Kind::Counter,
            Self::Gauge(_) => Kind::Gauge,
            Self::Histogram(_) => Kind::Histogram,
        }
    }

    /// Whether a handle outside the registry exists.
    fn is_shared(&self) -> bool {
        let holders = match self {
            Self::Counter(cell) => Arc::strong_count(cell),
            Self::Gauge(cell) => Arc::strong_count(cell),
            Self::Histogram(cell) => Arc::strong_count(cell),
        };
        holders > 1
    }

    /// A number that changes whenever the value does.
    fn fingerprint(&self) -> u64 {
        match self {
            Self::Counter(cell) => cell.0.load(Ordering::Relaxed),
            Self::Gauge(cell) => cell.0.load(Ordering::Relaxed),
            Self::Histogram(cell) => cell.count(),
        }
    }
}

/// Renders `a="x",b="y"` in the given order. Callers use a fixed label order, so equal sets have equal text.
fn label_text<'a>(labels: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let mut text = String::with_capacity(256);
    for (key, value) in labels {
        if !text.is_empty() {
            text.push(',');
        }
        text.push_str(key);
        text.push_str("=\"");
        escape(&mut text, value);
        text.push('"');
    }
    text
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;

    fn samples(metrics: &Metrics) -> Vec<String> {
        let text = metrics.render();
        text.lines()
            .filter(|line| !line.starts_with('#') && !line.starts_with("process_"))
            .map(str::to_owned)
            .collect()
    }

    #[test]
    fn prometheus_text_keeps_counter_names_as_registered() {
        let metrics = Metrics::with_exposition(Exposition::Prometheus, Limits::default());
        metrics.counter("pushes", &[]).increment(1);
        metrics.counter("pushes_total", &[]).increment(2);
        let text = metrics.render();
        for lines in [
            "# TYPE pushes counter\npushes 1\n",
            "# TYPE pushes_total counter\npushes_total 2\n",
            "# TYPE process_cpu_seconds_total counter\nprocess_cpu_seconds_total ",
        ] {
            assert!(text.contains(lines), "{lines} in {text}");
        }
    }

    #[test]
    fn the_exposition_is_open_metrics_text() {
        let metrics = Metrics::default();
        metrics.describe("requests_total", "Requests, \"all\".");
        metrics
            .counter("requests_total", &[("code", "2\"0\\0\n")])
            .increment(3);
        metrics.gauge("open", &[]).set(1.5);
        metrics.buckets("seconds", &[0.1, 1.0]);
        let seconds = metrics.histogram("seconds", &[("a", "b")]);
        for value in [0.1, 0.5, 7.0] {
            seconds.record(value);
        }
        let text = metrics.render();
        let (registered, rest) = text.split_once("# HELP process_open_fds").unwrap();
        assert_eq!(
            registered,
            "# HELP open \n# TYPE open gauge\nopen 1.5\n\
             # HELP requests Requests, \\\"all\\\".\n# TYPE requests counter\n\
             requests_total{code=\"2\\\"0\\\\0\\n\"} 3\n\
             # HELP seconds \n# TYPE seconds histogram\n\
             seconds_bucket{a=\"b\",le=\"0.1\"} 1\n\
             seconds_bucket{a=\"b\",le=\"1\"} 2\n\
             seconds_bucket{a=\"b\",le=\"+Inf\"} 3\n\
             seconds_count{a=\"b\"} 3\nseconds_sum{a=\"b\"} 7.6\n"
        );
        assert!(rest.ends_with("# EOF\n"), "{rest}");
    }

    #[test]
    fn handles_and_macros_of_one_label_set_share_a_value() {
        let metrics = Metrics::default();
        let first = metrics.counter("x_total", &[("a", "1")]);
        let second = metrics.counter("x_total", &[("a", "1")]);
        first.increment(1);
        second.increment(2);
        metrics::with_local_recorder(&metrics, || {
            metrics::counter!("x_total", "a" => "1").increment(4)
        });
        assert_eq!(samples(&metrics), ["x_total{a=\"1\"} 7"]);
    }

    #[test]
    fn a_series_expires_only_when_idle_and_without_a_live_handle() {
        let metrics = Metrics::new(Limits {
            idle_timeout: Duration::from_secs(60),
            ..Limits::default()
        });
        let live = metrics.counter("x_total", &[("a", "held")]);
        metrics.counter("x_total", &[("a", "dropped")]).increment(1);
        let start = Instant::now();
        metrics.expire(start);
        assert_eq!(metrics.series(), 2, "the series changed recently");
        metrics.expire(start + Duration::from_secs(61));
        assert_eq!(samples(&metrics), ["x_total{a=\"held\"} 0"]);
        live.increment(5);
        assert_eq!(
            samples(&metrics),
            ["x_total{a=\"held\"} 5"],
            "a live handle was detached"
        );
    }

    #[test]
    fn the_text_of_a_histogram_is_bounded_whatever_its_labels() {
        const SERIES: usize = 100;
        for length in [10, 1000, 10_000] {
            let metrics = Metrics::new(Limits {
                series_per_family: SERIES,
                ..Limits::default()
            });
            for number in 0..2 * SERIES {
                let path = format!("{number:0length$}");
                metrics.histogram("seconds", &[("path", &path)]).record(1.0);
            }

            let bytes = metrics.render().len();
            assert!(bytes < SERIES * 5000, "{length}: {bytes}");
        }
    }

    #[test]
    fn an_unchanged_gauge_does_not_expire() {
        let metrics = Metrics::default();
        metrics.gauge("leader", &[]).set(1.0);
        let start = Instant::now();
        metrics.expire(start);
        metrics.expire(start + 2 * Limits::default().idle_timeout);
        assert_eq!(samples(&metrics), ["leader 1"]);
    }

    #[test]
    fn label_sets_beyond_the_limit_share_one_overflow_series() {
        let metrics = Metrics::new(Limits {
            series_per_family: 2,
            ..Limits::default()
        });
        for name in ["a", "b", "c", "d", "a"] {
            metrics.counter("x_total", &[("n", name)]).increment(1);
        }
        assert_eq!(
            samples(&metrics),
            [
                "x_total{n=\"a\"} 2",
                "x_total{n=\"b\"} 1",
                "x_total{overflow=\"true\"} 2"
            ]
        );
    }

    #[test]
    fn a_namespace_with_many_series_leaves_room_for_another() {
        let metrics = Metrics::new(Limits {
            series_per_family: 100,
            ..Limits::default()
        });
        let count = |namespace: &str, path: usize| {
            let labels = [
                ("destination_service_namespace", namespace),
                ("path", &path.to_string()),
            ];
            metrics.counter("x_total", &labels).increment(1);
        };
        let series_of = |text: &str| {
            samples(&metrics)
                .iter()
                .filter(|line| line.contains(text))
                .count()
        };
        (0..200).for_each(|path| count("acme", path));
        (0..10).for_each(|path| count("shop", path));
        assert_eq!(["acme", "shop", "overflow"].map(series_of), [80, 10, 1]);

        let start = Instant::now();
        metrics.expire(start);
        metrics.expire(start + Limits::default().idle_timeout);
        (200..400).for_each(|path| count("acme", path));
        assert_eq!(series_of("acme"), 80, "expired series still count");
    }

    #[test]
    fn a_long_label_set_counts_as_several_series() {
        let metrics = Metrics::new(Limits {
            series_per_family: 100,
            ..Limits::default()
        });
        for number in 0..100 {
            let value = format!("{number:015000}");
            metrics.counter("x_total", &[("n", &value)]).increment(1);
        }
        assert_eq!(metrics.series(), 10 + 1);
    }

    #[test]
    fn hooks_run_before_each_scrape() {
        let metrics = Metrics::default();
        let (gauge, scrapes) = (metrics.gauge("x", &[]), Arc::new(AtomicU64::new(0)));
        let counter = Arc::clone(&scrapes);
        metrics.before_scrape(move || {
            gauge.set(counter.fetch_add(1, Ordering::Relaxed) as f64);
        });
        assert_eq!(samples(&metrics), ["x 0"]);
        assert_eq!(samples(&metrics), ["x 1"]);
    }

    #[test]
    fn monotonic_gauge_is_exposed_as_a_fractional_counter() {
        let metrics = Metrics::default();
        metrics.mark_monotonic("busy_seconds_total");
        metrics.gauge("busy_seconds_total", &[]).set(1.25);
        let text = metrics.render();
        assert!(
            text.contains("# TYPE busy_seconds counter\nbusy_seconds_total 1.25\n"),
            "{text}"
        );
    }

    #[test]
    fn conflicting_metric_type_does_not_corrupt_the_page() {
        let metrics = Metrics::default();
        metrics.counter("x_total", &[]).increment(1);
        metrics.gauge("x_total", &[("a", "b")]).set(2.0);
        assert_eq!(samples(&metrics), ["x_total 1"]);
    }
}
