// SPDX-License-Identifier: Apache-2.0
//! Status writes of controllers that derive all statuses from their caches in each pass.
//!
//! A write is conditional on the version that was read. A failed one is not retried as it is: the next pass plans it
//! again, if it is still needed.

use std::time::{Duration, SystemTime};

use cluster::k8s_openapi::jiff::Timestamp;
use futures_util::{StreamExt as _, stream};
use ipam_core::resource::Metadata;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::api::{Api, Key, Resource};

const CONCURRENT_WRITES: usize = 8;
/// Changes within this time share one pass.
pub(crate) const MIN_PASS_INTERVAL: Duration = Duration::from_millis(100);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The current time, for a condition.
pub(crate) fn now() -> String {
    let now = Timestamp::try_from(SystemTime::now()).unwrap_or_default();
    format!("{now:.0}")
}

/// Collects the writes of a pass, and paces the passes.
#[derive(Debug)]
pub(crate) struct StatusWriter {
    api: Api,
    queue: Vec<(&'static Resource, Key, Value)>,
    /// Set while passes have something to write.
    retry_delay: Option<Duration>,
}

impl StatusWriter {
    pub(crate) fn new(api: &Api) -> Self {
        Self {
            api: api.clone(),
            queue: Vec::new(),
            retry_delay: None,
        }
    }

    /// Queues a merge patch of the object's status.
    pub(crate) fn push(&mut self, resource: &'static Resource, object: &Metadata, status: Value) {
        let metadata = json!({"resourceVersion": object.resource_version});
        let patch = json!({"metadata": metadata, "status": status});
        let key = Key::new(&object.namespace, &object.name);
        self.queue.push((resource, key, patch));
    }

    /// Sends the queued writes.
    pub(crate) async fn flush(&mut self) {
        let doubled = |delay: Duration| (delay * 2).min(MAX_RETRY_DELAY);
        let delay = self.retry_delay.map_or(MIN_RETRY_DELAY, doubled);
        self.retry_delay = (!self.queue.is_empty()).then_some(delay);
        let api = &self.api;
        stream::iter(std::mem::take(&mut self.queue))
            .for_each_concurrent(CONCURRENT_WRITES, |(resource, key, patch)| async move {
                // A conflict or a missing object only means that the cache is behind.
                if let Err(error) = api.patch_status(resource, &key, &patch).await
                    && !matches!(error.code(), Some(404 | 409))
                {
                    let kind = resource.kind;
                    tracing::warn!(kind, object = %key, %error, "failed to write a status");
                    metrics::counter!("culvert_ipam_status_write_errors_total", "kind" => kind)
                        .increment(1);
                }
            })
            .await;
        sleep(MIN_PASS_INTERVAL).await;
    }

    /// Completes when a pass is due even without a change, because the last one had writes.
    pub(crate) async fn retry(&self) {
        match self.retry_delay {
            Some(delay) => sleep(delay).await,
            None => std::future::pending().await,
        }
    }
}
