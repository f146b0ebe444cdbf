// SPDX-License-Identifier: Apache-2.0
//! Watches one kind: discovers its API version, parses the objects of its stream, and reports failures.
//!
//! ```text
//!            ┌── CRD not installed: poll ──┐
//!            ▼                             │
//!  discover version ──► paged list ──► watch ──► connection ends: resume from the last resource version
//!            ▲                           │
//!            └── 404, or 410 Gone ───────┘
//! ```
//!
//! Failures are retried with exponential backoff and delete nothing: if the server is unreachable, or does not serve a
//! kind whose CRD still exists, all objects keep their last known state.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use bytes::Bytes;
use futures_util::StreamExt as _;
use http::Request;
use kinds::{Kind, PackedObject, Severity, parse};
use kube::core::{ApiResource, GroupVersionKind};
use kube::runtime::watcher::Event;
use serde::Deserialize;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use super::cache::WatchUpdate;
use super::spec::{Projection, WatchSpec, crd_path, group_path};
use super::stream::{self, ACCEPT_METADATA, RawObject, StreamError, jittered};
use crate::client::{Client, RequestError};

pub(super) const PAGE_SIZE: u32 = 250;
const MAX_DISCOVERY_BYTES: usize = 4 << 20;
/// How often to check whether a missing CRD has been installed.
const CRD_POLL_INTERVAL: Duration = Duration::from_secs(4);
/// The same for advisory kinds, which most clusters never install.
const ADVISORY_CRD_POLL_INTERVAL: Duration = Duration::from_secs(60);
pub(super) const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(100))
    .with_max_delay(Duration::from_secs(10))
    .without_max_times();
/// Failures that last less than this are not reported.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(5);

pub(super) struct KindWatcher {
    client: Client,
    spec: WatchSpec,
    updates: mpsc::Sender<(Kind, WatchUpdate)>,
    page_size: u32,
    /// Whether a list has completed at least once.
    synced: bool,
    /// When the current series of failures began, and its remaining delays.
    failures: Option<(Instant, ExponentialBackoff)>,
    /// When the watch last became healthy; None after a failure.
    healthy_since: Option<Instant>,
    problem: Option<(Severity, String)>,
}

impl KindWatcher {
    pub(super) fn new(
        client: Client,
        spec: WatchSpec,
        updates: mpsc::Sender<(Kind, WatchUpdate)>,
    ) -> Self {
        Self {
            client,
            spec,
            updates,
            page_size: PAGE_SIZE,
            synced: false,
            failures: None,
            healthy_since: None,
            problem: None,
        }
    }

    /// Runs until its task is aborted.
    pub(super) async fn run(mut self) {
        loop {
            match self.discover().await {
                Ok(Some(version)) => self.watch(version).await,
                Ok(None) => {}
                Err(error) => self.back_off(&error).await,
            }
        }
    }

    /// Lists and watches, until an error requires a relist.
    async fn watch(&mut self, version: &str) {
        let watching = Arc::new(Notify::new());
        let kind = self.spec.kind;
        let name = GroupVersionKind::gvk(kind.group(), version, kind.name());
        let events = stream::open(
            &self.client,
            &ApiResource::from_gvk_with_plural(&name, kind.plural()),
            &self.spec.filter(),
            self.page_size,
            watching.clone(),
        );
        let mut events = pin!(events);
        loop {
            let event = tokio::select! {
                biased;
                () = watching.notified() => {
                    self.mark_healthy().await;
                    continue;
                }
                event = events.next() => event.expect("broken invariant: a watcher stream never ends"),
            };
            match event {
                Ok(event) => self.on_event(event).await,
                Err(StreamError::Malformed(error)) => return self.back_off(&error).await,
                Err(StreamError::Request(error)) => {
                    let relist = self.prepare_relist(&error);
                    self.back_off(&error).await;
                    if relist {
                        return;
                    }
                }
            }
        }
    }

    async fn on_event(&mut self, event: Event<RawObject>) {
        let kind = self.spec.kind;
        let update = match event {
            Event::Init => Ok(WatchUpdate::ListStarted),
            Event::InitDone => {
                self.synced = true;
                self.send(WatchUpdate::ListComplete).await;
                return self.mark_healthy().await;
            }
            Event::InitApply(object) | Event::Apply(object) => {
                // The server may send the full object although only metadata was requested. The rest must not count as
                // a change.
                let parsed = match self.spec.projection {
                    Projection::Full => parse::object(kind, object.json.get()),
                    Projection::Metadata => parse::metadata(kind, object.json.get()),
                };
                parsed.map(|object| WatchUpdate::Applied(object.key(), PackedObject::new(&object)))
            }
            Event::Delete(object) => parse::key(kind, object.json.get()).map(WatchUpdate::Deleted),
        };
        self.send(update.unwrap_or_else(WatchUpdate::Invalid)).await;
    }

    /// Returns whether the error requires a relist, and adjusts that list to it.
    fn prepare_relist(&mut self, error: &RequestError) -> bool {
        match error {
            RequestError::Status { code: 410, .. } => {
                tracing::info!(kind = %self.spec.kind, %error, "watch expired (410 Gone), relisting");
            }
            // The API version or the whole kind may have been removed. If it returns, its objects are new ones.
            RequestError::Status { code: 404, .. } => {}
            RequestError::TooLarge(_) => self.page_size = (self.page_size / 2).max(1),
            _ => return false,
        }
        true
    }

    /// Reports the error if failures have outlasted the grace period, and waits for the next attempt.
    async fn back_off(&mut self, error: &RequestError) {
        tracing::debug!(kind = %self.spec.kind, %error, "watch interrupted");
        // An older installation's role may lack this kind, and must still start.
        let is_optional = self.spec.kind == Kind::TrafficExtension && error.code() == Some(403);
        if is_optional && !self.synced {
            self.send_empty_list().await;
        }
        // A watch that fails right after it starts does not reset the backoff.
        let healthy_since = self.healthy_since.take();
        if healthy_since.is_some_and(|since| since.elapsed() > FAILURE_GRACE_PERIOD) {
            self.failures = None;
        }
        let (since, delays) = self
            .failures
            .get_or_insert_with(|| (Instant::now(), BACKOFF.build()));
        let delay = delays
            .next()
            .expect("broken invariant: the backoff has no attempt limit");
        if since.elapsed() > FAILURE_GRACE_PERIOD {
            let problem = match self.spec.kind.is_advisory() {
                true => (
                    Severity::Warning,
                    format!("can't be watched, so it is not checked: {error}"),
                ),
                false if is_optional => (
                    Severity::Warning,
                    format!("can't be watched, so new objects are not applied: {error}"),
                ),
                false => (
                    Severity::Error,
                    format!("watch failed, keeping the last known state: {error}"),
                ),
            };
            self.set_problem(Some(problem)).await;
        }
        tokio::time::sleep(jittered(delay)).await;
    }

    async fn send(&self, update: WatchUpdate) {
        // The receiver is dropped only when this task is aborted.
        _ = self.updates.send((self.spec.kind, update)).await;
    }

    async fn set_problem(&mut self, problem: Option<(Severity, String)>) {
        if self.problem == problem {
            return;
        }
        self.problem.clone_from(&problem);
        if let Some((Severity::Error, reason)) = &problem
            && !self.synced
        {
            // No batch can report the problem before the initial sync, so log it.
            tracing::warn!(kind = %self.spec.kind, reason, "initial sync is not complete");
        }
        self.send(WatchUpdate::KindProblem(problem)).await;
    }

    async fn mark_healthy(&mut self) {
        self.healthy_since.get_or_insert_with(Instant::now);
        self.set_problem(None).await;
    }

    /// Returns the API version in which the kind is served. If there is none, reports that and waits for the poll
    /// interval.
    async fn discover(&mut self) -> Result<Option<&'static str>, RequestError> {
        let kind = self.spec.kind;
        let Some(crd) = crd_path(kind) else {
            return Ok(kind.versions().first().copied());
        };
        // The CRD is authoritative: discovery can lag behind both its creation and its deletion.
        let crd_forbidden = match get(&self.client, &crd, ACCEPT_METADATA).await {
            Ok(_) => None,
            Err(error) if error.code() == Some(404) => {
                self.wait_for_crd().await;
                return Ok(None);
            }
            // Without permission to read CRDs, discovery may still find the kind.
            Err(error) if error.code() == Some(403) => Some(error),
            Err(error) => return Err(error),
        };
        for version in kind.versions() {
            match get(&self.client, &group_path(kind, version), "application/json").await {
                Ok(text) if serves(kind, &text)? => return Ok(Some(version)),
                Err(error) if error.code() != Some(404) => return Err(error),
                _ => {}
            }
        }
        if let Some(forbidden) = crd_forbidden {
            return Err(forbidden);
        }
        if !self.synced {
            self.send_empty_list().await;
        }
        let supported = kind.versions().join(", ");
        let reason = format!(
            "the CRD exists but serves no supported version ({supported}), keeping the last known state"
        );
        self.set_problem(Some((Severity::Error, reason))).await;
        tokio::time::sleep(jittered(CRD_POLL_INTERVAL)).await;
        Ok(None)
    }

    async fn wait_for_crd(&mut self) {
        self.failures = None;
        if !matches!(self.problem, Some((Severity::Info, _))) {
            self.send_empty_list().await;
        }
        let reason = "the CRD is not installed".to_owned();
        let (problem, interval) = match self.spec.kind.is_advisory() {
            true => (None, ADVISORY_CRD_POLL_INTERVAL),
            false => (Some((Severity::Info, reason)), CRD_POLL_INTERVAL),
        };
        self.set_problem(problem).await;
        tokio::time::sleep(jittered(interval)).await;
    }

    async fn send_empty_list(&mut self) {
        self.synced = true;
        self.send(WatchUpdate::ListStarted).await;
        self.send(WatchUpdate::ListComplete).await;
    }
}

async fn get(client: &Client, path: &str, accept: &str) -> Result<Bytes, RequestError> {
    let request = Request::get(path)
        .header(http::header::ACCEPT, accept)
        .body(Vec::new())
        .expect("broken invariant: discovery paths are constants");
    client.read(request, MAX_DISCOVERY_BYTES).await
}

/// Whether a discovery response (`APIResourceList`) contains the kind.
fn serves(kind: Kind, text: &[u8]) -> Result<bool, RequestError> {
    #[derive(Deserialize)]
    struct Resources {
        #[serde(default)]
        resources: Vec<Resource>,
    }
    #[derive(Deserialize)]
    struct Resource {
        name: String,
    }
    let list: Resources = serde_json::from_slice(text).map_err(RequestError::malformed)?;
    Ok(list.resources.iter().any(|r| r.name == kind.plural()))
}

#[cfg(test)]
mod tests;
