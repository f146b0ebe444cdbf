// SPDX-License-Identifier: Apache-2.0
//! List and watch loop for one kind, like client-go's reflector. Runs until the receiver is dropped.
//!
//! ```text
//!            ┌── CRD not installed: poll ──┐
//!            ▼                             │
//!  discover version ──► list (streamed or paged) ──► watch ──► connection ends: resume from the last resource version
//!                        ▲                             │
//!                        └── 410 Gone: watch expired ──┘
//! ```
//!
//! Failures are retried with exponential backoff and delete nothing: if the server is unreachable, or does not serve a
//! kind whose CRD still exists, all objects keep their last known state.

use std::time::Duration;

use http::Request;
use http_body_util::BodyExt as _;
use kube::client::Body;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::cache::WatchUpdate;
use super::protocol::{self, Projection, WatchEvent, WatchSpec, WatchStart};
use crate::client::{Client, RequestError, error_chain};
use kinds::problem::Severity;
use kinds::{Kind, PackedObject, parse};

/// Size limit of a watch event. The server stores no object larger than 1.5 MiB.
const MAX_LINE_BYTES: usize = 16 << 20;
const MAX_PAGE_BYTES: usize = 64 << 20;
const PAGE_SIZE: usize = 250;
const MAX_DISCOVERY_BYTES: usize = 4 << 20;
/// The server sends at least one bookmark per minute.
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(150);
/// Timeout between the initial events of a streamed list. A server without streaming lists never sends the final
/// bookmark.
const LIST_IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// How often to check whether a missing CRD has been installed.
const CRD_POLL_INTERVAL: Duration = Duration::from_secs(4);
/// The same for advisory kinds, which most clusters never install.
const ADVISORY_CRD_POLL_INTERVAL: Duration = Duration::from_secs(60);
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));
/// Failures that last less than this are not reported.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(5);

pub(crate) struct KindWatcher {
    client: Client,
    spec: WatchSpec,
    updates: mpsc::Sender<(Kind, WatchUpdate)>,
    /// The API version to request; None until discovery finds it.
    group_version: Option<&'static str>,
    /// Where to resume the watch; None if a relist is needed.
    resource_version: Option<String>,
    /// Whether the server supports streaming lists.
    can_stream: bool,
    /// The last streamed list failed, so plain lists are used until one succeeds.
    stream_failed: bool,
    page_size: usize,
    /// Whether a list has completed at least once.
    synced: bool,
    backoff: Option<Backoff>,
    /// When the watch last became healthy; None after a failure.
    healthy_since: Option<Instant>,
    problem: Option<(Severity, String)>,
}

struct Backoff {
    since: Instant,
    delay: Duration,
}

/// Why a list or watch ended.
enum WatchError {
    /// The receiver was dropped.
    Closed,
    Failed(RequestError),
}

impl From<RequestError> for WatchError {
    fn from(error: RequestError) -> Self {
        Self::Failed(error)
    }
}

impl KindWatcher {
    pub(crate) fn new(
        client: Client,
        spec: WatchSpec,
        updates: mpsc::Sender<(Kind, WatchUpdate)>,
    ) -> Self {
        Self {
            client,
            spec,
            updates,
            group_version: None,
            resource_version: None,
            can_stream: true,
            stream_failed: false,
            page_size: PAGE_SIZE,
            synced: false,
            backoff: None,
            healthy_since: None,
            problem: None,
        }
    }

    /// Runs until the receiver is dropped.
    pub(crate) async fn run(mut self) {
        loop {
            let error = match self.step().await {
                Ok(()) => continue,
                Err(WatchError::Closed) => return,
                Err(WatchError::Failed(error)) => error,
            };
            tracing::debug!(kind = %self.spec.kind, %error, "watch interrupted");
            let delay = self.on_error(&error);
            if self.grace_period_expired() {
                let problem = match self.spec.kind.is_advisory() {
                    true => (
                        Severity::Warning,
                        format!("can't be watched, so it is not checked: {error}"),
                    ),
                    false => (
                        Severity::Error,
                        format!("watch failed, keeping the last known state: {error}"),
                    ),
                };
                if self.set_problem(Some(problem)).await.is_err() {
                    return;
                }
            }
            tokio::time::sleep(delay).await;
        }
    }

    /// Runs one discovery, list or watch to its end.
    async fn step(&mut self) -> Result<(), WatchError> {
        let Some(version) = self.group_version else {
            return self.discover().await;
        };
        match &self.resource_version {
            Some(resource_version) => {
                let url = self
                    .spec
                    .watch_url(version, WatchStart::Version(resource_version));
                self.watch(&url, Phase::Watching).await
            }
            None if self.can_stream && !self.stream_failed => {
                let url = self.spec.watch_url(version, WatchStart::InitialEvents);
                let result = self.watch(&url, Phase::Listing).await;
                // Fall back on any error, like client-go: with an old etcd, the server returns 500 here but serves
                // plain lists.
                self.stream_failed = result.is_err() && self.resource_version.is_none();
                result
            }
            None => {
                self.list(version).await?;
                self.stream_failed = false;
                Ok(())
            }
        }
    }

    /// Adjusts the next attempt to the error, and returns the backoff delay.
    fn on_error(&mut self, error: &RequestError) -> Duration {
        let listing = self.resource_version.is_none();
        match error {
            _ if error.code() == Some(410) => {
                tracing::info!(kind = %self.spec.kind, %error, "watch expired (410 Gone), relisting");
                self.resource_version = None;
            }
            // The API version or the whole kind may have been removed. If it returns, its objects are new ones.
            _ if error.code() == Some(404) => {
                (self.group_version, self.resource_version) = (None, None)
            }
            RequestError::Status {
                code: 400 | 422, ..
            }
            | RequestError::Timeout(_)
                if listing && self.group_version.is_some() =>
            {
                self.can_stream = false;
            }
            RequestError::TooLarge(_) => self.page_size = (self.page_size / 2).max(1),
            _ => {}
        }
        // A watch that fails right after it starts does not reset the backoff.
        let healthy_since = self.healthy_since.take();
        if healthy_since.is_some_and(|since| since.elapsed() > FAILURE_GRACE_PERIOD) {
            self.backoff = None;
        }
        let backoff = self.backoff.get_or_insert_with(|| Backoff {
            since: Instant::now(),
            delay: BACKOFF_RANGE.0,
        });
        let delay = backoff.delay;
        backoff.delay = (delay * 2).min(BACKOFF_RANGE.1);
        jittered(delay)
    }

    fn grace_period_expired(&self) -> bool {
        let backoff = self.backoff.as_ref();
        backoff.is_some_and(|backoff| backoff.since.elapsed() > FAILURE_GRACE_PERIOD)
    }

    async fn send(&self, update: WatchUpdate) -> Result<(), WatchError> {
        let sent = self.updates.send((self.spec.kind, update)).await;
        sent.map_err(|_| WatchError::Closed)
    }

    async fn set_problem(&mut self, problem: Option<(Severity, String)>) -> Result<(), WatchError> {
        if self.problem == problem {
            return Ok(());
        }
        self.problem.clone_from(&problem);
        if let Some((Severity::Error, reason)) = &problem
            && !self.synced
        {
            // No batch can report the problem before the initial sync, so log it.
            tracing::warn!(kind = %self.spec.kind, reason, "initial sync is not complete");
        }
        self.send(WatchUpdate::KindProblem(problem)).await
    }

    async fn mark_healthy(&mut self) -> Result<(), WatchError> {
        self.healthy_since.get_or_insert_with(Instant::now);
        self.set_problem(None).await
    }

    /// Discovers the API version in which the kind is served, or that its CRD is missing.
    async fn discover(&mut self) -> Result<(), WatchError> {
        let kind = self.spec.kind;
        let Some(crd) = protocol::crd_path(kind) else {
            self.group_version = kind.versions().first().copied();
            return Ok(());
        };
        // The CRD is authoritative: discovery can lag behind both its creation and its deletion.
        let crd = get(&crd, protocol::ACCEPT_METADATA);
        let crd_forbidden = match self.client.read(crd, MAX_DISCOVERY_BYTES).await {
            Ok(_) => None,
            Err(error) if error.code() == Some(404) => return self.wait_for_crd().await,
            // Without permission to read CRDs, discovery may still find the kind.
            Err(error) if error.code() == Some(403) => Some(error),
            Err(error) => return Err(error.into()),
        };
        for version in kind.versions() {
            let path = protocol::group_path(kind, version);
            match self
                .client
                .read(get(&path, JSON), MAX_DISCOVERY_BYTES)
                .await
            {
                Ok(text) if protocol::serves(kind, &text)? => {
                    self.group_version = Some(version);
                    return Ok(());
                }
                Ok(_) => {}
                Err(error) if error.code() == Some(404) => {}
                Err(error) => return Err(error.into()),
            }
        }
        if let Some(forbidden) = crd_forbidden {
            return Err(forbidden.into());
        }
        if !self.synced {
            self.send_empty_list().await?;
        }
        let supported = kind.versions().join(", ");
        let reason = format!(
            "the CRD exists but serves no supported version ({supported}), keeping the last known state"
        );
        self.set_problem(Some((Severity::Error, reason))).await?;
        tokio::time::sleep(jittered(CRD_POLL_INTERVAL)).await;
        Ok(())
    }

    async fn wait_for_crd(&mut self) -> Result<(), WatchError> {
        if self.spec.kind.is_advisory() {
            self.backoff = None;
            self.send_empty_list().await?;
            self.set_problem(None).await?;
            tokio::time::sleep(jittered(ADVISORY_CRD_POLL_INTERVAL)).await;
            return Ok(());
        }
        if self
            .problem
            .as_ref()
            .is_none_or(|(severity, _)| *severity != Severity::Info)
        {
            self.send_empty_list().await?;
        }
        self.backoff = None;
        let reason = "the CRD is not installed".to_owned();
        self.set_problem(Some((Severity::Info, reason))).await?;
        tokio::time::sleep(jittered(CRD_POLL_INTERVAL)).await;
        Ok(())
    }

    async fn send_empty_list(&mut self) -> Result<(), WatchError> {
        (self.resource_version, self.synced) = (None, true);
        self.send(WatchUpdate::ListStarted).await?;
        self.send(WatchUpdate::ListComplete).await
    }

    /// Lists all objects with pagination.
    async fn list(&mut self, group_version: &'static str) -> Result<(), WatchError> {
        self.send(WatchUpdate::ListStarted).await?;
        let mut next: Option<String> = None;
        loop {
            let url = self
                .spec
                .list_url(group_version, self.page_size, next.as_deref());
            let request = get(&url, self.spec.list_accept());
            let text = self.client.read(request, MAX_PAGE_BYTES).await?;
            let page = protocol::parse_page(&text)?;
            for item in page.items {
                self.on_applied(item.get()).await?;
            }
            let Some(token) = page.next else {
                self.send(WatchUpdate::ListComplete).await?;
                (self.resource_version, self.synced) = (Some(page.version), true);
                return self.mark_healthy().await;
            };
            next = Some(token);
        }
    }

    async fn watch(&mut self, url: &str, mut phase: Phase) -> Result<(), WatchError> {
        let body = self.client.open(get(url, self.spec.accept())).await?;
        let mut lines = LineReader::new(body);
        if phase == Phase::Listing {
            self.send(WatchUpdate::ListStarted).await?;
        } else {
            self.mark_healthy().await?;
        }
        while let Some(line) = lines.next(phase.idle_timeout()).await? {
            let resource_version = match protocol::parse_event(line)? {
                WatchEvent::Applied { json, version } => {
                    self.on_applied(json).await?;
                    version
                }
                WatchEvent::Deleted { json, version } => {
                    self.on_deleted(json).await?;
                    version
                }
                WatchEvent::Bookmark { version, complete } => {
                    if complete && phase == Phase::Listing {
                        phase = Phase::Watching;
                        self.synced = true;
                        self.send(WatchUpdate::ListComplete).await?;
                        self.mark_healthy().await?;
                    }
                    version
                }
                WatchEvent::Error(error) => return Err(error.into()),
                WatchEvent::Unknown(kind) => {
                    tracing::debug!(kind = %self.spec.kind, line = kind, "ignoring watch event of unknown type");
                    continue;
                }
            };
            // The resource versions of the initial events are unordered, so a watch cannot resume from them.
            if phase == Phase::Watching && !resource_version.is_empty() {
                self.resource_version = Some(resource_version);
            }
        }
        match phase {
            Phase::Watching => {
                // Jitter, because a server restart ends all watches at once.
                tokio::time::sleep(jittered(BACKOFF_RANGE.0)).await;
                Ok(())
            }
            Phase::Listing => {
                let reason = "the connection ended before all objects were listed";
                Err(RequestError::Transport(reason.to_owned()).into())
            }
        }
    }

    async fn on_applied(&self, json: &str) -> Result<(), WatchError> {
        let kind = self.spec.kind;
        // The server may send the full object although only metadata was requested. The rest must not count as a
        // change.
        let parsed = match self.spec.projection {
            Projection::Full => parse::object(kind, json),
            Projection::Metadata => parse::metadata(kind, json),
        };
        self.send(match parsed {
            Ok(object) => WatchUpdate::Applied(object.key(), PackedObject::new(&object)),
            Err(finding) => WatchUpdate::Invalid(finding),
        })
        .await
    }

    async fn on_deleted(&self, json: &str) -> Result<(), WatchError> {
        self.send(match parse::key(self.spec.kind, json) {
            Ok(key) => WatchUpdate::Deleted(key),
            Err(finding) => WatchUpdate::Invalid(finding),
        })
        .await
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Listing,
    Watching,
}

impl Phase {
    fn idle_timeout(self) -> Duration {
        match self {
            Self::Listing => LIST_IDLE_TIMEOUT,
            Self::Watching => WATCH_IDLE_TIMEOUT,
        }
    }
}

const JSON: &str = "application/json";

fn get(url: &str, accept: &str) -> Request<Vec<u8>> {
    Request::get(url)
        .header(http::header::ACCEPT, accept)
        .body(Vec::new())
        .expect("broken invariant: paths consist of names and escaped text")
}

/// A random duration between 50 % and 100 % of `time`.
fn jittered(time: Duration) -> Duration {
    time.mul_f64(0.5 + rand::random::<f64>() / 2.0)
}

/// Splits a response body into lines.
struct LineReader {
    body: Body,
    buffer: Vec<u8>,
    /// Offset of the next line in the buffer.
    start: usize,
    /// Offset at which the search for a newline resumes.
    searched: usize,
}

impl LineReader {
    fn new(body: Body) -> Self {
        Self {
            body,
            buffer: Vec::new(),
            start: 0,
            searched: 0,
        }
    }

    /// Returns the next line, or None at the end of the body. A trailing partial line is discarded.
    async fn next(&mut self, idle_timeout: Duration) -> Result<Option<&str>, RequestError> {
        let end = loop {
            if let Some(at) = self.buffer[self.searched..]
                .iter()
                .position(|byte| *byte == b'\n')
            {
                break self.searched + at;
            }
            self.buffer.drain(..self.start);
            (self.start, self.searched) = (0, self.buffer.len());
            if self.buffer.is_empty() && self.buffer.capacity() > MAX_IDLE_BUFFER_BYTES {
                self.buffer = Vec::new();
            }
            if self.buffer.len() > MAX_LINE_BYTES {
                return Err(RequestError::TooLarge(MAX_LINE_BYTES));
            }
            match tokio::time::timeout(idle_timeout, self.body.frame()).await {
                Err(_) => return Err(RequestError::Timeout(idle_timeout)),
                Ok(None) => return Ok(None),
                Ok(Some(Err(error))) => return Err(RequestError::Transport(error_chain(&error))),
                Ok(Some(Ok(frame))) => {
                    if let Some(data) = frame.data_ref() {
                        self.buffer.extend_from_slice(data);
                    }
                }
            }
        };
        let line = self.start..end;
        (self.start, self.searched) = (end + 1, end + 1);
        str::from_utf8(&self.buffer[line])
            .map(Some)
            .map_err(|error| RequestError::Transport(format!("not valid UTF-8: {error}")))
    }
}

/// An empty buffer with more capacity is freed, so that one large object does not pin memory.
const MAX_IDLE_BUFFER_BYTES: usize = 256 << 10;

#[cfg(test)]
mod tests;
