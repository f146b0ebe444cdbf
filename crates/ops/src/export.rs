// SPDX-License-Identifier: Apache-2.0
//! Batched background export of telemetry, such as spans and log records.
//!
//! ```text
//!  any thread: enqueue ─► queue ─► ExportDispatcher::run ─► queue and task per destination ─► ExportClient
//!                         full: dropped                     full, or too many: dropped        failed: retried, then dropped
//! ```
//!
//! Producers never block, and a slow or unavailable destination loses only its own items. Drops are counted by reason.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::time::Duration;

use metrics::Counter;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::warn;

use crate::metrics::Metrics;

/// Capacity of the shared queue, before items are dispatched by destination.
const QUEUE_CAPACITY: usize = 4096;
/// Capacity of each destination's queue, which fills while a batch is being sent.
const DESTINATION_CAPACITY: usize = 4096;
const MAX_DESTINATIONS: usize = 16;
const MAX_BATCH_SIZE: usize = 512;
/// How long items are collected before a partial batch is sent.
const BATCH_DELAY: Duration = Duration::from_millis(500);
/// The timeout of one attempt to send a batch.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// A destination's task exits after this long without items.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Attempts per batch, including the first.
const MAX_ATTEMPTS: u32 = 4;
/// The maximum backoff before the first retry. It doubles with each further retry.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
/// A batch is dropped if its destination requests a longer delay.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

const EXPORTED: (&str, &str) = (
    "culvert_telemetry_exported_total",
    "Spans and log records accepted by a collector (unstable)",
);
const RETRIES: (&str, &str) = (
    "culvert_telemetry_retries_total",
    "Batches of spans or log records that were retried after a temporary failure (unstable)",
);
const DROPPED: (&str, &str) = (
    "culvert_telemetry_dropped_total",
    "Spans and log records that were dropped: the queue was full (queue), there are too many collectors (collectors), or the collector did not accept them (collector) (unstable)",
);

/// Sends batches to one destination.
pub trait ExportClient<T>: Send + 'static {
    /// Sends a batch once.
    fn export(&mut self, batch: Vec<T>) -> impl Future<Output = ExportResult> + Send;
}

/// The result of sending a batch.
#[derive(Debug)]
pub enum ExportResult {
    /// The destination accepted the batch. Items that it rejected are not retried.
    Accepted {
        /// How many items it rejected.
        rejected: usize,
        /// Its reason or warning; may be empty.
        message: String,
    },
    /// A temporary failure.
    Retry {
        /// What failed.
        error: String,
        /// The minimum delay before the next attempt.
        delay: Duration,
    },
    /// A permanent failure.
    Rejected {
        /// What failed.
        error: String,
    },
}

/// The export queue for one signal. `K` identifies a destination.
pub struct Exporter<K, T> {
    queue: mpsc::Sender<(K, T)>,
    /// `None` once the dispatcher has been taken.
    dispatcher: Mutex<Option<ExportDispatcher<K, T>>>,
    dropped: Counter,
}

/// The receiving end of an [`Exporter`], which dispatches items to per-destination tasks.
pub struct ExportDispatcher<K, T> {
    receiver: mpsc::Receiver<(K, T)>,
    stats: ExportMetrics,
}

#[derive(Clone)]
struct ExportMetrics {
    signal: &'static str,
    metrics: Metrics,
}

impl ExportMetrics {
    fn dropped(&self, reason: &str) -> Counter {
        let labels = [("reason", reason), ("signal", self.signal)];
        self.metrics.counter(DROPPED.0, &labels)
    }
}

impl<K, T> Exporter<K, T> {
    /// Creates an exporter. `signal` is the metric label value: `traces` or `logs`.
    pub fn new(signal: &'static str, metrics: Metrics) -> Self {
        for (name, help) in [EXPORTED, RETRIES, DROPPED] {
            metrics.describe(name, help);
        }
        let (queue, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let stats = ExportMetrics { signal, metrics };
        Self {
            dropped: stats.dropped("queue"),
            queue,
            dispatcher: Mutex::new(Some(ExportDispatcher { receiver, stats })),
        }
    }

    /// Queues an item for a destination, or drops it if the queue is full. Never blocks.
    pub fn enqueue(&self, destination: K, item: T) {
        if self.queue.try_send((destination, item)).is_err() {
            self.dropped.increment(1);
        }
    }

    /// Takes the dispatcher. Only the first call returns it.
    pub fn take_dispatcher(&self) -> Option<ExportDispatcher<K, T>> {
        self.dispatcher.lock().take()
    }
}

impl<K, T> ExportDispatcher<K, T>
where
    K: Hash + Eq + Clone + std::fmt::Display + Send + 'static,
    T: Clone + Send + Sync + 'static,
{
    /// Dispatches items until the exporter is dropped. `new_client` creates the client for a destination.
    pub async fn run<D: ExportClient<T>>(mut self, new_client: impl Fn(&K) -> D) {
        let mut senders: HashMap<K, mpsc::Sender<T>> = HashMap::new();
        let mut tasks = JoinSet::new();
        while let Some((destination, item)) = self.receiver.recv().await {
            while tasks.try_join_next().is_some() {}
            if senders
                .get(&destination)
                .is_none_or(mpsc::Sender::is_closed)
            {
                senders.retain(|_, sender| !sender.is_closed());
                if senders.len() >= MAX_DESTINATIONS {
                    self.stats.dropped("collectors").increment(1);
                    continue;
                }
                let (sender, items) = mpsc::channel(DESTINATION_CAPACITY);
                let client = new_client(&destination);
                tasks.spawn(run_destination(
                    destination.to_string(),
                    items,
                    client,
                    self.stats.clone(),
                ));
                senders.insert(destination.clone(), sender);
            }
            if let Some(sender) = senders.get(&destination)
                && sender.try_send(item).is_err()
            {
                self.stats.dropped("queue").increment(1);
            }
        }
    }
}

/// Batches and sends one destination's items until it becomes idle.
async fn run_destination<T: Clone + Send + Sync, D: ExportClient<T>>(
    destination: String,
    mut items: mpsc::Receiver<T>,
    mut client: D,
    stats: ExportMetrics,
) {
    let signal = stats.signal;
    let exported = stats.metrics.counter(EXPORTED.0, &[("signal", signal)]);
    let retries = stats.metrics.counter(RETRIES.0, &[("signal", signal)]);
    let mut batch = Vec::new();
    loop {
        match timeout(IDLE_TIMEOUT, items.recv_many(&mut batch, MAX_BATCH_SIZE)).await {
            // Close the queue, then flush any item that raced with the timeout.
            Err(_) => {
                items.close();
                continue;
            }
            Ok(0) => return,
            Ok(_) => {}
        }
        // A full batch leaves at once.
        let deadline = Instant::now() + BATCH_DELAY;
        while let room @ 1.. = MAX_BATCH_SIZE - batch.len()
            && let Ok(1..) = timeout_at(deadline, items.recv_many(&mut batch, room)).await
        {}

        let count = batch.len();
        let (dropped, error) =
            send_with_retries(&mut client, &std::mem::take(&mut batch), &retries).await;
        exported.increment((count - dropped) as u64);
        if dropped > 0 {
            stats.dropped("collector").increment(dropped as u64);
            warn!(
                signal,
                collector = destination,
                dropped,
                error,
                "dropped telemetry that the collector did not accept"
            );
        } else if !error.is_empty() {
            warn!(
                signal,
                collector = destination,
                warning = error,
                "the collector sent a warning"
            );
        }
    }
}

/// Sends a batch, with retries. Returns how many items were dropped, and the destination's message.
async fn send_with_retries<T: Clone + Sync>(
    client: &mut impl ExportClient<T>,
    batch: &[T],
    retries: &Counter,
) -> (usize, String) {
    let mut attempt = 1;
    loop {
        let response = timeout(EXPORT_TIMEOUT, client.export(batch.to_vec())).await;
        let response = response.unwrap_or_else(|_| ExportResult::Retry {
            error: format!("no response within {EXPORT_TIMEOUT:?}"),
            delay: Duration::ZERO,
        });
        match response {
            ExportResult::Accepted { rejected, message } => {
                return (rejected.min(batch.len()), message);
            }
            ExportResult::Retry { delay, .. }
                if attempt < MAX_ATTEMPTS && delay <= MAX_RETRY_DELAY =>
            {
                let percent = 50 + RandomState::new().hash_one(attempt) % 51;
                let backoff = INITIAL_BACKOFF * (1 << (attempt - 1)) * percent as u32 / 100;
                sleep(backoff.max(delay)).await;
                retries.increment(1);
                attempt += 1;
            }
            ExportResult::Retry { error, .. } | ExportResult::Rejected { error } => {
                return (batch.len(), error);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// The batches that each destination received.
    type Received = Arc<Mutex<Vec<(&'static str, Vec<u32>)>>>;

    /// Records batches, hangs or fails, depending on its name.
    struct FakeClient {
        name: &'static str,
        received: Received,
    }

    impl ExportClient<u32> for FakeClient {
        async fn export(&mut self, batch: Vec<u32>) -> ExportResult {
            let error = "it is broken".to_owned();
            match self.name {
                "slow" => return std::future::pending().await,
                "broken" => return ExportResult::Rejected { error },
                name => self.received.lock().push((name, batch)),
            }
            if self.name == "throttling" && self.received.lock().len() == 1 {
                let delay = Duration::from_secs(20);
                return ExportResult::Retry { error, delay };
            }
            ExportResult::Accepted {
                rejected: usize::from(self.name == "partial"),
                message: String::new(),
            }
        }
    }

    struct Fixture {
        metrics: Metrics,
        exporter: Exporter<&'static str, u32>,
        received: Received,
    }

    fn fixture() -> Fixture {
        let metrics = Metrics::default();
        Fixture {
            exporter: Exporter::new("logs", metrics.clone()),
            metrics,
            received: Arc::default(),
        }
    }

    impl Fixture {
        fn run(&self) {
            let received = Arc::clone(&self.received);
            let dispatcher = self.exporter.take_dispatcher().unwrap();
            tokio::spawn(dispatcher.run(move |name: &&'static str| FakeClient {
                name,
                received: Arc::clone(&received),
            }));
        }

        fn dropped(&self, reason: &str) -> u64 {
            let labels = format!("reason=\"{reason}\",signal=\"logs\"");
            let dropped = self.metrics.counters(DROPPED.0);
            dropped.get(&labels).copied().unwrap_or_default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn items_within_the_batch_delay_are_sent_together() {
        let fixture = fixture();
        fixture.run();
        fixture.exporter.enqueue("a", 1);
        fixture.exporter.enqueue("b", 2);
        sleep(BATCH_DELAY / 2).await;
        fixture.exporter.enqueue("a", 3);
        sleep(BATCH_DELAY).await;
        let mut received = fixture.received.lock().clone();
        received.sort();
        assert_eq!(received, [("a", vec![1, 3]), ("b", vec![2])]);
        let exported = fixture.metrics.counters(EXPORTED.0);
        assert_eq!(exported.get("signal=\"logs\""), Some(&3), "{exported:?}");
        // A destination whose idle task has exited gets a new one.
        sleep(IDLE_TIMEOUT * 2).await;
        fixture.exporter.enqueue("a", 4);
        sleep(BATCH_DELAY * 2).await;
        assert_eq!(fixture.received.lock().last(), Some(&("a", vec![4])));
    }

    #[tokio::test(start_paused = true)]
    async fn a_fast_destination_gets_100_000_items_a_second() {
        let fixture = fixture();
        fixture.run();
        for number in 0..100_000 {
            fixture.exporter.enqueue("a", number);
            if number % 100 == 0 {
                sleep(Duration::from_millis(1)).await;
            }
        }
        sleep(BATCH_DELAY * 2).await;
        let received = fixture.received.lock();
        assert!(
            received
                .iter()
                .flat_map(|(_, batch)| batch)
                .copied()
                .eq(0..100_000)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn slow_or_broken_destination_loses_only_its_own_items() {
        let fixture = fixture();
        fixture.run();
        for number in 0..u32::try_from(DESTINATION_CAPACITY).unwrap() + 700 {
            fixture.exporter.enqueue("slow", number);
            if number % 500 == 0 {
                // Lets the dispatcher run.
                sleep(BATCH_DELAY).await;
            }
        }
        fixture.exporter.enqueue("broken", 1);
        fixture.exporter.enqueue("a", 1);
        sleep(BATCH_DELAY * 2).await;
        assert_eq!(*fixture.received.lock(), [("a", vec![1])]);
        assert_eq!(fixture.dropped("collector"), 1);
        assert!(fixture.dropped("queue") > 0);
        sleep(EXPORT_TIMEOUT * (MAX_ATTEMPTS + 1)).await;
        assert!(
            fixture.dropped("collector") > 1,
            "the batch is dropped after the last attempt"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn retry_waits_for_the_delay_requested_by_the_collector() {
        let fixture = fixture();
        fixture.run();
        fixture.exporter.enqueue("throttling", 1);
        sleep(Duration::from_secs(20)).await;
        assert_eq!(fixture.received.lock().len(), 1);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(*fixture.received.lock(), vec![("throttling", vec![1]); 2]);
        assert_eq!(fixture.dropped("collector"), 0);
        assert_eq!(fixture.metrics.counters(RETRIES.0)["signal=\"logs\""], 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_partial_success_is_counted_and_not_retried() {
        let fixture = fixture();
        fixture.run();
        for number in 0..3 {
            fixture.exporter.enqueue("partial", number);
        }
        sleep(MAX_RETRY_DELAY).await;
        assert_eq!(fixture.received.lock().len(), 1);
        assert_eq!(fixture.dropped("collector"), 1);
        assert_eq!(fixture.metrics.counters(EXPORTED.0)["signal=\"logs\""], 2);
    }

    #[tokio::test(start_paused = true)]
    async fn full_queue_drops_instead_of_blocking() {
        let fixture = fixture();
        for number in 0..u32::try_from(QUEUE_CAPACITY).unwrap() + 5 {
            fixture.exporter.enqueue("a", number);
        }
        assert_eq!(fixture.dropped("queue"), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn number_of_destinations_is_limited() {
        let fixture = fixture();
        fixture.run();
        let name = |number: usize| -> &'static str { format!("n{number}").leak() };
        for number in 0..MAX_DESTINATIONS + 2 {
            fixture.exporter.enqueue(name(number), 1);
        }
        sleep(BATCH_DELAY * 2).await;
        assert_eq!(fixture.received.lock().len(), MAX_DESTINATIONS);
        assert_eq!(fixture.dropped("collectors"), 2);
    }
}
