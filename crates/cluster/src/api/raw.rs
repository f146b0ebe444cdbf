// SPDX-License-Identifier: Apache-2.0
//! Lists and watches any resource as JSON text, for programs that have their own types.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use backon::BackoffBuilder as _;
use futures_util::StreamExt as _;
use kube::core::{ApiResource, GroupVersionKind};
use kube::runtime::watcher::Event;
use serde_json::value::RawValue;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::spec::Filter;
use super::stream::{self, StreamError, jittered};
use super::watcher::{BACKOFF, PAGE_SIZE};
use crate::client::{Client, RequestError};

/// A failure after this long without one starts the backoff again.
const BACKOFF_RESET: Duration = Duration::from_secs(30);

/// A resource of the API server.
#[derive(Debug, PartialEq, Eq)]
pub struct Resource {
    /// The API group; empty for the core group.
    pub group: &'static str,
    /// The API versions to try, in order of preference. Not empty.
    pub versions: &'static [&'static str],
    /// The kind of its objects.
    pub kind: &'static str,
    /// Its name in URL paths.
    pub plural: &'static str,
}

/// An event of [`watch_raw`].
#[derive(Debug)]
pub enum RawEvent {
    /// A complete list. Objects that it lacks have been deleted.
    Listed(Vec<Box<RawValue>>),
    /// An object was created or changed.
    Applied(Box<RawValue>),
    /// An object was deleted, or no longer matches the filter.
    Deleted(Box<RawValue>),
    /// A request failed and will be retried. The code is 404 if none of the versions is served.
    Failed(RequestError),
}

/// Lists and watches the first served version of a resource, with relists and backoff, until `events` is closed.
pub async fn watch_raw(
    client: Client,
    resource: &'static Resource,
    filter: Filter,
    events: mpsc::Sender<RawEvent>,
) {
    let send = async |event| _ = events.send(event).await;
    let watch = async {
        let (mut delays, mut last_failure) = (BACKOFF.build(), Instant::now());
        let (mut version, mut page_size) = (0, PAGE_SIZE);
        loop {
            let name =
                GroupVersionKind::gvk(resource.group, resource.versions[version], resource.kind);
            let served = ApiResource::from_gvk_with_plural(&name, resource.plural);
            let stream = stream::open(&client, &served, &filter, page_size, Arc::default());
            let mut stream = pin!(stream);
            let mut list = Vec::new();
            while let Some(event) = stream.next().await {
                let (error, mut relist) = match event {
                    Ok(event) => {
                        match event {
                            Event::Init => list.clear(),
                            Event::InitApply(object) => list.push(object.json),
                            Event::InitDone => {
                                send(RawEvent::Listed(std::mem::take(&mut list))).await;
                            }
                            Event::Apply(object) => send(RawEvent::Applied(object.json)).await,
                            Event::Delete(object) => send(RawEvent::Deleted(object.json)).await,
                        }
                        continue;
                    }
                    Err(StreamError::Malformed(error)) => (error, true),
                    Err(StreamError::Request(error)) => (error, false),
                };
                match error {
                    RequestError::Status { code: 404, .. } => {
                        version = (version + 1) % resource.versions.len();
                        if version != 0 {
                            break;
                        }
                        relist = true;
                    }
                    RequestError::Status { code: 410, .. } => relist = true,
                    RequestError::TooLarge(_) => {
                        (page_size, relist) = (page_size.div_ceil(2), true)
                    }
                    _ => {}
                }
                send(RawEvent::Failed(error)).await;
                if last_failure.elapsed() > BACKOFF_RESET {
                    delays = BACKOFF.build();
                }
                last_failure = Instant::now();
                tokio::time::sleep(jittered(delays.next().unwrap_or(BACKOFF_RESET))).await;
                if relist {
                    break;
                }
            }
        }
    };
    tokio::select! {
        () = events.closed() => {}
        _ = Box::pin(watch) => {}
    }
}
