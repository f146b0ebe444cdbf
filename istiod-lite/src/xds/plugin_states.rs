// SPDX-License-Identifier: Apache-2.0
//! The states of plugins: what one proxy reports, and the summary over all streams and replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use ca::authenticate::Caller;
use model::index::{LoadReport, LoadReports, LoadState};
use model::output::xds::ResourceType;
use parking_lot::Mutex;
use proto::ads::ResourceState;
use proto::ads::resource_state::State;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::budget::text_bytes;
use super::cache::ResourceTable;
use super::session::{KeyAccess, Session};

/// Limits on what is stored for one stream.
const MAX_STATES: usize = 1024;
const MAX_KEY_BYTES: usize = 400;
const MAX_REASON_CHARS: usize = 500;
/// How long the report of a closed stream is kept, so that a reconnect does not change any status.
const RECONNECT_GRACE: Duration = Duration::from_secs(3);

/// The latest list from one proxy, by resource name.
#[derive(Debug, Default)]
pub(super) struct ClientStates(BTreeMap<String, ResourceState>);

impl ClientStates {
    pub(super) fn new(states: Vec<ResourceState>) -> Self {
        let states = states.into_iter().take(MAX_STATES);
        let states = states.filter(|state| state.name.len() + state.version.len() <= MAX_KEY_BYTES);
        let entry = |mut state: ResourceState| {
            state.reason = sanitize(&state.reason);
            (std::mem::take(&mut state.name), state)
        };
        Self(states.map(entry).collect())
    }

    /// Counts each reason twice, because the summary has a copy.
    pub(super) fn held_bytes(&self) -> usize {
        let of_state = |(name, state): (&String, &ResourceState)| {
            text_bytes(name) + text_bytes(&state.version) + 2 * text_bytes(&state.reason)
        };
        self.0.iter().map(of_state).sum()
    }

    /// The state of each of `plugins`, which are those of the proxy's gateway. Its reports on others do not count. `None`
    /// until it has subscribed to plugins.
    pub(super) fn reports(
        &self,
        session: &Session,
        caller: &Caller,
        plugins: &ResourceTable,
    ) -> Option<LoadReports> {
        if !session.subscribes_to(ResourceType::Plugin) {
            return None;
        }
        let mut reports = LoadReports::default();
        for (name, plugin) in plugins.iter() {
            let version = plugin.version.to_string();
            let reported = self.0.get(&**name).filter(|state| state.version == version);
            let (state, reason) = match reported.map(|state| (state.state(), &*state.reason)) {
                _ if session.plugin_access() == KeyAccess::Denied => (
                    LoadState::Failed,
                    "it does not run as its Gateway's service account (see the annotation gateway.istio.io/service-account)",
                ),
                None | Some((State::Loading, _)) => (LoadState::Loading, ""),
                Some((State::Loaded, reason)) => (LoadState::Loaded, reason),
                Some((State::Failed, reason)) => (LoadState::Failed, reason),
                Some((State::Unsupported, reason)) => (LoadState::Unsupported, reason),
            };
            let detail = match state {
                LoadState::Loaded | LoadState::Loading if reason.is_empty() => String::new(),
                _ => format!(
                    "pod {}/{}: {reason}",
                    caller.namespace,
                    caller.pod().map_or("", |pod| &pod.name)
                ),
            };
            let public = plugin.version.public(ResourceType::Plugin, plugin.body());
            reports.add(name, &public, LoadReport { state, detail });
        }
        Some(reports)
    }
}

/// One line of printable ASCII. Findings are split at semicolons, so it has none.
fn sanitize(reason: &str) -> String {
    let printable = |character: char| match character {
        ';' => ',',
        ' '..='~' => character,
        _ if character.is_whitespace() => ' ',
        _ => '?',
    };
    reason
        .chars()
        .take(MAX_REASON_CHARS)
        .map(printable)
        .collect()
}

/// The reports of this replica's streams, and of the other replicas.
#[derive(Debug, Default)]
pub(crate) struct PluginStates {
    streams: Mutex<BTreeMap<u64, StreamReports>>,
    peers: Mutex<LoadReports>,
    changed: Notify,
}

#[derive(Debug)]
struct StreamReports {
    /// The UID of the proxy's pod.
    pod: String,
    reports: LoadReports,
    /// Set once the stream is closed.
    expires: Option<Instant>,
}

impl PluginStates {
    /// Replaces the reports of a stream, and those of its pod's closed streams.
    pub(super) fn set(&self, stream: u64, pod: &str, reports: LoadReports) {
        let mut streams = self.streams.lock();
        let before = streams.get(&stream).map(|known| &known.reports);
        if before.map_or(reports.is_empty(), |before| *before == reports) {
            return;
        }
        streams.retain(|_, known| known.expires.is_none() || known.pod != pod);
        let pod = pod.to_owned();
        streams.insert(
            stream,
            StreamReports {
                pod,
                reports,
                expires: None,
            },
        );
        self.changed.notify_one();
    }

    pub(super) fn close(&self, stream: u64) {
        if let Some(known) = self.streams.lock().get_mut(&stream) {
            known.expires = Some(Instant::now() + RECONNECT_GRACE);
            self.changed.notify_one();
        }
    }

    /// Replaces the reports of the other replicas.
    pub(crate) fn set_peers(&self, reports: LoadReports) {
        let mut peers = self.peers.lock();
        if *peers != reports {
            *peers = reports;
            self.changed.notify_one();
        }
    }

    /// The reports of this replica's proxies.
    pub(crate) fn local(&self) -> LoadReports {
        let (mut all, now) = (LoadReports::default(), Instant::now());
        for known in self.streams.lock().values() {
            if known.expires.is_none_or(|expires| expires > now) {
                all.merge(&known.reports);
            }
        }
        all
    }

    /// Waits until any report may have changed, and returns those of all replicas. Cancel safe; for one caller only.
    pub(crate) async fn changed(&self) -> LoadReports {
        let expiry = self
            .streams
            .lock()
            .values()
            .filter_map(|known| known.expires)
            .min();
        let notified = self.changed.notified();
        match expiry {
            Some(expiry) => drop(tokio::time::timeout_at(expiry, notified).await),
            None => notified.await,
        }
        let now = Instant::now();
        self.streams
            .lock()
            .retain(|_, known| known.expires.is_none_or(|expires| expires > now));
        let mut all = self.local();
        all.merge(&self.peers.lock());
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reports(state: LoadState) -> LoadReports {
        let (mut reports, detail) = (LoadReports::default(), String::new());
        reports.add("plugin", "1", LoadReport { state, detail });
        reports
    }

    #[tokio::test(start_paused = true)]
    async fn the_worst_report_counts_until_its_proxy_is_gone() {
        let states = PluginStates::default();
        states.set_peers(reports(LoadState::Loaded));
        states.set(1, "a", reports(LoadState::Loading));
        states.set(2, "b", reports(LoadState::Failed));
        assert_eq!(states.changed().await, reports(LoadState::Failed));
        states.close(2);
        assert_eq!(states.changed().await, reports(LoadState::Failed));
        assert_eq!(states.changed().await, reports(LoadState::Loading));
        // A new stream of the same pod replaces the old one at once.
        states.close(1);
        states.set(3, "a", reports(LoadState::Loaded));
        assert_eq!(states.changed().await, reports(LoadState::Loaded));
    }

    #[test]
    fn a_reason_is_one_bounded_line() {
        assert_eq!(sanitize("a\nb\u{1b}[2J; \u{202e}c"), "a b?[2J, ?c");
        assert_eq!(sanitize(&"x".repeat(5000)).len(), MAX_REASON_CHARS);
    }
}
