// SPDX-License-Identifier: Apache-2.0
//! The list and watch loop of one resource: relists, page size and backoff.
//!
//! ```text
//!            ┌──── not served: poll ───────┐
//!            ▼                             │
//!  choose version ──► paged list ──► watch ──► connection ends: resume from the last resource version
//!            ▲                           │
//!            └── 404, or 410 Gone ───────┘
//! ```
//!
//! Failures are retried with exponential backoff and delete nothing. A [`Subscriber`] chooses the API version, and
//! decodes the objects.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use futures_util::StreamExt as _;
use kube::core::{ApiResource, GroupVersionKind};
use kube::runtime::watcher::Event;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::spec::{Filter, Resource};
use super::stream::{self, RawObject, StreamError, jittered};
use crate::client::{Client, RequestError};

const PAGE_SIZE: u32 = 250;
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(100))
    .with_max_delay(Duration::from_secs(10))
    .without_max_times();
/// A watch that fails sooner after its start does not reset the backoff.
const MIN_HEALTHY_TIME: Duration = Duration::from_secs(5);

/// The receiver of a watch's events.
pub(super) trait Subscriber {
    /// The API version for the next list. It returns `None` after waiting, if it should be asked again.
    async fn choose_version(&mut self) -> Result<Option<&'static str>, RequestError>;

    async fn on_event(&mut self, event: Event<RawObject>);

    /// A list has completed, or the server has accepted a watch.
    async fn on_healthy(&mut self) {}

    /// A request has failed, in a series of failures that began at `since`.
    async fn on_failure(&mut self, error: RequestError, since: Instant) -> Retry;
}

/// When a failed request is repeated.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Retry {
    AfterBackoff,
    /// The subscriber has another API version to try.
    AtOnce,
}

pub(super) struct ListWatch<S> {
    client: Client,
    resource: Resource,
    filter: Filter,
    subscriber: S,
    page_size: u32,
    failures: Option<Failures>,
    /// `None` after a failure.
    healthy_since: Option<Instant>,
}

/// The current series of failures.
struct Failures {
    since: Instant,
    delays: ExponentialBackoff,
}

impl<S: Subscriber> ListWatch<S> {
    pub(super) fn new(client: Client, resource: Resource, filter: Filter, subscriber: S) -> Self {
        Self {
            client,
            resource,
            filter,
            subscriber,
            page_size: PAGE_SIZE,
            failures: None,
            healthy_since: None,
        }
    }

    /// Runs until its task is aborted.
    pub(super) async fn run(mut self) {
        loop {
            match self.subscriber.choose_version().await {
                Ok(Some(version)) => self.watch(version).await,
                Ok(None) => self.failures = None,
                Err(error) => self.back_off(error).await,
            }
        }
    }

    /// Lists and watches, until an error requires a relist.
    async fn watch(&mut self, version: &str) {
        let watching = Arc::new(Notify::new());
        let name = GroupVersionKind::gvk(self.resource.group, version, self.resource.kind);
        let mut events = pin!(stream::open(
            &self.client,
            &ApiResource::from_gvk_with_plural(&name, self.resource.plural),
            &self.filter,
            self.page_size,
            watching.clone(),
        ));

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
                Ok(Event::InitDone) => {
                    self.subscriber.on_event(Event::InitDone).await;
                    self.mark_healthy().await;
                }
                Ok(event) => self.subscriber.on_event(event).await,
                Err(StreamError::Malformed(error)) => return self.back_off(error).await,
                Err(StreamError::Request(error)) => {
                    let relist = self.prepare_relist(&error);
                    self.back_off(error).await;
                    if relist {
                        return;
                    }
                }
            }
        }
    }

    /// Returns whether the error requires a relist, and adjusts that list to it.
    fn prepare_relist(&mut self, error: &RequestError) -> bool {
        match error {
            RequestError::Status { code: 410, .. } => {
                tracing::info!(kind = %self.resource.kind, %error, "watch expired (410 Gone), relisting");
            }
            // The API version or the whole kind may have been removed. If it returns, its objects are new ones.
            RequestError::Status { code: 404, .. } => {}
            RequestError::TooLarge(_) => self.page_size = (self.page_size / 2).max(1),
            _ => return false,
        }
        true
    }

    /// Reports the error, and waits for the next attempt.
    async fn back_off(&mut self, error: RequestError) {
        tracing::debug!(kind = %self.resource.kind, %error, "watch interrupted");

        let healthy_since = self.healthy_since.take();
        if healthy_since.is_some_and(|since| since.elapsed() > MIN_HEALTHY_TIME) {
            self.failures = None;
        }
        let failures = self.failures.get_or_insert_with(|| Failures {
            since: Instant::now(),
            delays: BACKOFF.build(),
        });

        if self.subscriber.on_failure(error, failures.since).await == Retry::AfterBackoff {
            let delay = failures.delays.next();
            let delay = delay.expect("broken invariant: the backoff has no attempt limit");
            tokio::time::sleep(jittered(delay)).await;
        }
    }

    async fn mark_healthy(&mut self) {
        self.healthy_since.get_or_insert_with(Instant::now);
        self.subscriber.on_healthy().await;
    }
}
