// SPDX-License-Identifier: Apache-2.0
//! Exports the Tokio runtime metrics of the workers, read at each scrape.

use metrics::{Counter, Gauge};
use tokio::runtime::Handle;

use super::Metrics;
use crate::workers::Workers;

const BUSY_SECONDS: &str = "tokio_worker_total_busy_duration_seconds_total";

const FAMILIES: [(&str, &str); 6] = [
    ("tokio_num_workers", "Number of proxy worker threads"),
    (
        "tokio_global_queue_depth",
        "Tasks waiting in the global queues of the proxy workers",
    ),
    ("tokio_num_alive_tasks", "Live tasks on the proxy workers"),
    (BUSY_SECONDS, "Time that a proxy worker was busy"),
    (
        "tokio_worker_park_count_total",
        "Times that a proxy worker parked",
    ),
    (
        "tokio_worker_park_unpark_count_total",
        "Times that a proxy worker parked or unparked",
    ),
];

/// One worker's runtime and its metric handles.
struct WorkerMetrics {
    runtime: Handle,
    busy: Gauge,
    parks: Counter,
    parks_and_unparks: Counter,
}

impl WorkerMetrics {
    fn update(&self) {
        let stats = self.runtime.metrics();
        // Each runtime has one worker, its thread.
        self.busy
            .set(stats.worker_total_busy_duration(0).as_secs_f64());
        self.parks.absolute(stats.worker_park_count(0));
        self.parks_and_unparks
            .absolute(stats.worker_park_unpark_count(0));
    }
}

impl Workers {
    /// Registers the runtime metrics of the workers.
    pub fn register_metrics(&self, metrics: &Metrics) {
        for (name, help) in FAMILIES {
            metrics.describe(name, help);
        }
        metrics.mark_monotonic(BUSY_SECONDS);
        let workers = self.runtimes().enumerate().map(|(index, runtime)| {
            let index = index.to_string();
            let labels = [("worker", index.as_str())];
            WorkerMetrics {
                runtime: runtime.clone(),
                busy: metrics.gauge(BUSY_SECONDS, &labels),
                parks: metrics.counter("tokio_worker_park_count_total", &labels),
                parks_and_unparks: metrics.counter("tokio_worker_park_unpark_count_total", &labels),
            }
        });
        let workers: Vec<_> = workers.collect();
        metrics
            .gauge("tokio_num_workers", &[])
            .set(workers.len() as f64);
        let queued = metrics.gauge("tokio_global_queue_depth", &[]);
        let alive = metrics.gauge("tokio_num_alive_tasks", &[]);
        metrics.before_scrape(move || {
            workers.iter().for_each(WorkerMetrics::update);
            let sum = |count: fn(&Handle) -> usize| -> usize {
                workers.iter().map(|worker| count(&worker.runtime)).sum()
            };
            queued.set(sum(|runtime| runtime.metrics().global_queue_depth()) as f64);
            alive.set(sum(|runtime| runtime.metrics().num_alive_tasks()) as f64);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn worker_activity_appears_in_the_metrics() {
        let workers = Workers::start(2).unwrap();
        let metrics = Metrics::default();
        workers.register_metrics(&metrics);
        let home = workers.assign_home();
        let (done, wait) = std::sync::mpsc::channel();
        workers.spawn(home, async move {
            let end = Instant::now() + Duration::from_millis(50);
            while Instant::now() < end {}
            let _ = done.send(());
            std::future::pending::<()>().await;
        });
        wait.recv().unwrap();
        let page = metrics.render();
        let value = |sample: &str| -> f64 {
            let line = page.lines().find_map(|line| line.strip_prefix(sample));
            line.unwrap_or_else(|| panic!("{sample} in {page}"))
                .trim()
                .parse()
                .unwrap()
        };
        assert!((value("tokio_num_workers ") - 2.0).abs() < f64::EPSILON);
        assert!(value("tokio_num_alive_tasks ") >= 1.0);
        // Tokio reports busy time only after the work has finished.
        let end = Instant::now() + Duration::from_secs(5);
        while !metrics.render().lines().any(|line| {
            line.strip_prefix("tokio_worker_total_busy_duration_seconds_total{worker=\"0\"} ")
                .is_some_and(|busy| (0.05..10.0).contains(&busy.parse::<f64>().unwrap()))
        }) {
            assert!(Instant::now() < end, "{}", metrics.render());
        }
    }
}
