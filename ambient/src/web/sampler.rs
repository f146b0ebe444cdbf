// SPDX-License-Identifier: Apache-2.0
//! Samples the proxies' counters on a thread, from the first request on, and builds the graph of a sliding window.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use admin_api::ztunnel::ExternalHost;
use bytes::Bytes;
use http::StatusCode;
use serde_json::{Value, json};

use super::error::{ApiError, unread};
use super::graph::{Figures, Graph};
use super::history::{self, History, Point};
use super::mesh::{Mesh, MeshSource};
use crate::client::external_hosts;
use crate::commands::stat;
use crate::json::extended;
use crate::traffic::{Filter, Grouping, Inventory, Name, Row, Sample, Snapshot, Traffic};

/// The pause between two samples.
const INTERVAL: Duration = Duration::from_secs(3);
/// The same without a browser, for the history. Sampling stops when that is older than the last request.
const UNWATCHED_INTERVAL: Duration = Duration::from_secs(15);
const WATCH_TIMEOUT: Duration = Duration::from_secs(60);
/// The window starts at the oldest sample within this time of the previous one.
const WINDOW: Duration = Duration::from_secs(27);
const FIRST_SAMPLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The mesh and its traffic at the latest sample.
pub(super) struct Observation {
    pub(super) mesh: Arc<Mesh>,
    pub(super) graph: Graph,
    pub(super) unread: Vec<Value>,
    /// The response to `/api/graph`.
    pub(super) body: Bytes,
    pub(super) external_hosts: Vec<ExternalHost>,
    namespaces: Vec<Row>,
    workloads: Vec<Row>,
    read_at: u128,
    /// None after the first sample.
    window: Option<Duration>,
}

impl Observation {
    /// The workloads of a namespace or, if it is empty, the namespaces.
    pub(super) fn overview(&self, namespace: &str) -> Vec<Value> {
        let rows = if namespace.is_empty() {
            &self.namespaces
        } else {
            &self.workloads
        };
        rows.iter()
            .filter(|row| namespace.is_empty() || row.name.namespace == namespace)
            .map(Row::json)
            .collect()
    }

    pub(super) fn with_status(&self, response: Value, unread: &[Value]) -> Value {
        let status = json!({
            "sampling": self.window.is_none(),
            "windowSeconds": self.window.unwrap_or_default().as_secs_f64(),
            "unread": unread,
            "readAt": self.read_at,
        });
        extended(response, status)
    }
}

#[derive(Default)]
pub(super) struct Sampler {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    last_request: Option<Instant>,
    latest: Option<Result<Arc<Observation>, ApiError>>,
    history: History,
}

impl State {
    fn has_request_within(&self, time: Duration) -> bool {
        self.last_request.is_some_and(|at| at.elapsed() <= time)
    }
}

impl Sampler {
    pub(super) fn start(source: Arc<MeshSource>) -> Arc<Self> {
        let sampler = Arc::new(Self::default());
        let shared = Arc::clone(&sampler);
        std::thread::spawn(move || shared.run(&source));
        sampler
    }

    /// Keeps the sampling going. Waits only if there is no earlier sample.
    pub(super) fn latest(&self) -> Result<Arc<Observation>, ApiError> {
        let mut state = self.lock();
        state.last_request = Some(Instant::now());
        self.changed.notify_all();
        let is_empty = |state: &mut State| state.latest.is_none();
        let waited = self
            .changed
            .wait_timeout_while(state, FIRST_SAMPLE_TIMEOUT, is_empty);
        let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        state.latest.clone().unwrap_or_else(|| {
            let message = "the proxies have not responded yet";
            Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, message))
        })
    }

    pub(super) fn history(&self, name: &Name) -> Vec<Point> {
        self.lock().history.of(name)
    }

    fn run(&self, source: &Arc<MeshSource>) {
        let mut window = Window::default();
        loop {
            let mut state = self.lock();
            if !state.has_request_within(history::LENGTH) {
                state.latest = None;
                window = Window::default();
            }
            drop(
                self.changed
                    .wait_while(state, |state| !state.has_request_within(history::LENGTH)),
            );

            let observation = source.mesh().map(|mesh| observe(mesh, &mut window));
            let mut state = self.lock();
            match &observation {
                Ok(it) => state.history.record(
                    it.read_at,
                    it.window.unwrap_or_default(),
                    &it.namespaces,
                    &it.workloads,
                ),
                Err(_) => window = Window::default(),
            }
            state.latest = Some(observation.map(Arc::new));
            self.changed.notify_all();

            drop(self.changed.wait_timeout_while(state, INTERVAL, |_| true));
            drop(self.changed.wait_timeout_while(
                self.lock(),
                UNWATCHED_INTERVAL - INTERVAL,
                |state| !state.has_request_within(WATCH_TIMEOUT),
            ));
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The earlier samples. Each proxy has its own, so that a new proxy counts from its second sample.
#[derive(Default)]
struct Window {
    oldest: Snapshot,
    later: BTreeMap<String, VecDeque<Sample>>,
}

impl Window {
    /// Forgets the proxies that `snapshot` lacks.
    fn push(&mut self, snapshot: Snapshot) {
        self.oldest.retain(|name, _| snapshot.contains_key(name));
        self.later.retain(|name, _| snapshot.contains_key(name));
        for (name, sample) in snapshot {
            let later = self.later.entry(name.clone()).or_default();
            later.push_back(sample);
            while let Some(newest) = later.back()
                && self
                    .oldest
                    .get(&name)
                    .is_none_or(|oldest| newest.elapsed_since(oldest) > WINDOW)
            {
                self.oldest
                    .extend(later.pop_front().map(|next| (name.clone(), next)));
            }
        }
    }
}

fn observe(mesh: Arc<Mesh>, window: &mut Window) -> Observation {
    let proxies = Vec::from_iter(mesh.proxies.iter().map(|entry| Arc::clone(&entry.proxy)));
    let (snapshot, errors) = stat::sample(&proxies);
    // The first sample already shows which edges exist.
    let is_first = window.oldest.is_empty() && !snapshot.is_empty();
    let start = if is_first { &snapshot } else { &window.oldest };
    let traffic = Traffic::between(start, &snapshot);
    let (filter, inventory) = (Filter::default(), Inventory::default());
    let rows = |grouping| traffic.rows(grouping, &filter, &inventory);
    let external_hosts = external_hosts::list(&proxies);
    let figures = Figures {
        external_hosts: external_hosts.clone(),
        workloads: rows(Grouping::Workloads),
        services: rows(Grouping::Services),
        edges: traffic.edges(&filter),
    };
    let mut observation = Observation {
        graph: Graph::new(&mesh.topology, figures),
        unread: [mesh.unread.clone(), errors.iter().map(unread).collect()].concat(),
        body: Bytes::new(),
        external_hosts,
        namespaces: traffic.rows(Grouping::Namespaces, &filter, &mesh.inventory),
        workloads: traffic.rows(Grouping::Workloads, &filter, &mesh.inventory),
        read_at: unix_milliseconds(),
        window: (!is_first).then_some(traffic.window),
        mesh,
    };
    let Graph { nodes, edges } = &observation.graph;
    let response = json!({"nodes": Vec::from_iter(nodes.values()), "edges": edges});
    let response = observation.with_status(response, &observation.unread);
    observation.body = response.to_string().into();
    window.push(snapshot);
    observation
}

pub(super) fn unix_milliseconds() -> u128 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::proxies::ProxyKind;
    use crate::traffic::Reporter;

    #[test]
    fn the_window_slides_for_each_proxy_and_forgets_those_that_are_gone() {
        let start = Instant::now();
        let snapshot = |second: u64, proxies: &[&str]| -> Snapshot {
            let sample = |name: &&str| {
                let reporter = Reporter {
                    kind: ProxyKind::Ztunnel,
                    workload: Name::default(),
                    gateway: String::new(),
                };
                let at = start + Duration::from_secs(second);
                (name.to_string(), Sample::parse("", reporter, at))
            };
            proxies.iter().map(sample).collect()
        };
        let mut window = Window::default();
        (0..48).for_each(|second| window.push(snapshot(second, &["gone", "old"])));
        (48..50).for_each(|second| window.push(snapshot(second, &["new", "old"])));
        let traffic = Traffic::between(&window.oldest, &snapshot(50, &["gone", "new", "old"]));
        let windows = traffic.windows.iter();
        let seconds = Vec::from_iter(windows.map(|(name, time)| (&**name, time.as_secs())));
        assert_eq!(seconds, [("new", 2), ("old", WINDOW.as_secs() + 1)]);
        assert_eq!(window.later.len(), 2);
    }
}
