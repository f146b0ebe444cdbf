// SPDX-License-Identifier: Apache-2.0
//! Writes status updates to the cluster.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use cluster::status::WriteOutcome;
use cluster::{ObjectKey, StatusPatch, StatusWriter};
use futures_util::{StreamExt as _, stream};
use model::index::Index;
use model::index::status::{StatusUpdate, compute_updates};
use model::wellknown::FIELD_MANAGER;
use ops::shutdown::DrainSignal;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use crate::clock::now;
use crate::controllers::leader::Leadership;

/// Status updates are computed in chunks of this many objects, so that the index is locked only briefly.
const STATUS_CHUNK: usize = 16;
/// Retry interval for status updates that could not be written, for example on a full disk or while another replica is
/// the leader.
const STATUS_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// How fast status is written.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pace {
    /// How many chunks are written at the same time.
    concurrency: usize,
    /// The wait before each round of writes.
    delay: Duration,
}

impl Pace {
    /// A write changes the `resourceVersion`. With the delay, a client that edits an object several times in a row gets no
    /// conflict, and causes one write.
    pub(crate) const API_SERVER: Self = Self {
        concurrency: 4,
        delay: Duration::from_millis(250),
    };
    /// Status files of different objects share directories, which a concurrent removal could delete.
    pub(crate) const DIRECTORY: Self = Self {
        concurrency: 1,
        delay: Duration::ZERO,
    };
}

/// Work queue of objects whose status may need an update.
#[derive(Debug, Default)]
pub(crate) struct StatusQueue {
    pub(crate) pending: Mutex<BTreeSet<ObjectKey>>,
    pub(crate) notify: Notify,
}

impl StatusQueue {
    pub(crate) fn add(&self, objects: BTreeSet<ObjectKey>) {
        if !objects.is_empty() {
            self.pending.lock().extend(objects);
            self.notify.notify_one();
        }
    }

    /// Takes the objects after `delay`. One that changes meanwhile is left to the next call, but not twice in a row.
    async fn take_settled(
        &self,
        delay: Duration,
        postponed: &mut BTreeSet<ObjectKey>,
    ) -> BTreeSet<ObjectKey> {
        let objects = mem::take(&mut *self.pending.lock());
        if delay.is_zero() {
            return objects;
        }
        tokio::time::sleep(delay).await;

        let changed = self.pending.lock();
        let (later, settled) = objects
            .into_iter()
            .partition(|object| changed.contains(object) && !postponed.contains(object));
        *postponed = later;
        settled
    }
}

/// The status writer, and the leadership that decides whether this replica may use it.
#[derive(Debug, Clone)]
pub(crate) struct StatusSink {
    pub(crate) writer: StatusWriter,
    pub(crate) leadership: Leadership,
}

impl StatusSink {
    /// Writes the status of the queued objects until the drain.
    pub(crate) async fn run(
        self,
        index: Arc<RwLock<Index>>,
        queue: Arc<StatusQueue>,
        pace: Pace,
        drain: DrainSignal,
    ) {
        let Self { writer, leadership } = self;
        let (objects, cleaner) = (Arc::clone(&index), writer.clone());
        let retained = tokio::task::spawn_blocking(move || {
            cleaner.retain(|object| objects.read().status_target(object).is_some())
        });
        if let Ok(Err(error)) = retained.await {
            tracing::warn!(%error, "failed to remove stale status conditions");
        }

        let (mut failed, mut postponed) = (BTreeSet::new(), BTreeSet::new());
        loop {
            tokio::select! {
                () = queue.notify.notified() => {}
                () = tokio::time::sleep(STATUS_RETRY_INTERVAL), if !failed.is_empty() => {}
                () = drain.requested() => return,
            }
            queue.pending.lock().append(&mut failed);
            let objects = queue.take_settled(pace.delay, &mut postponed).await;
            if !leadership.is_held() {
                // A deleted object took its status with it. Dropping it bounds the queue on a non-leader.
                let index = index.read();
                failed = objects;
                failed.retain(|object| index.status_target(object).is_some());
                continue;
            }

            let write = |chunk: Vec<ObjectKey>| {
                let (index, writer, leadership) =
                    (Arc::clone(&index), writer.clone(), leadership.clone());
                tokio::task::spawn_blocking(move || {
                    let updates =
                        compute_updates(&index.read(), &chunk.into_iter().collect(), now());
                    write_all(&writer, &leadership, &updates)
                })
            };
            let chunks = stream::iter(objects).chunks(STATUS_CHUNK);
            let mut results = chunks.map(write).buffer_unordered(pace.concurrency);
            while let Some(result) = results.next().await {
                // The runtime reports a panic in there; the next change retries.
                failed.append(&mut result.unwrap_or_default());
            }
        }
    }
}

/// Writes the updates while this replica is the leader. Returns the objects to retry.
pub(crate) fn write_all(
    writer: &StatusWriter,
    leadership: &Leadership,
    updates: &[StatusUpdate],
) -> BTreeSet<ObjectKey> {
    let mut failed = BTreeSet::new();
    for update in updates {
        if !leadership.is_held() {
            failed.insert(update.object().clone());
            continue;
        }
        let result = match update {
            StatusUpdate::Remove { object } => writer.remove(object),
            StatusUpdate::Deleted { object } => writer.on_deleted(object),
            StatusUpdate::WriteLoadBalancer {
                object,
                uid,
                status,
            } => {
                let mut patch = StatusPatch::default();
                patch
                    .status
                    .insert("loadBalancer".to_owned(), serde_json::json!(status));
                writer.write(object, uid, &patch)
            }
            StatusUpdate::WriteParents {
                object,
                uid,
                version,
                list,
                entries,
            } => {
                let mut patch = StatusPatch {
                    foreign_entries: entries.others.clone(),
                    resource_version: version.clone(),
                    ..StatusPatch::default()
                };
                let parents = serde_json::json!(entries.own);
                patch.status.insert((*list).to_owned(), parents);
                writer.write(object, uid, &patch)
            }
            StatusUpdate::Write {
                object,
                uid,
                conditions,
                addresses,
                target_ref,
                others,
                version,
            } => {
                let others = others.iter().map(|condition| serde_json::json!(condition));
                let mut patch = StatusPatch {
                    foreign_entries: others.collect(),
                    resource_version: version.clone(),
                    ..StatusPatch::default()
                };
                let mut set = |field: &str, value| patch.status.insert(field.to_owned(), value);
                if !conditions.is_empty() {
                    set("conditions", serde_json::json!(conditions));
                }
                if let Some(target) = target_ref.as_ref().filter(|_| !conditions.is_empty()) {
                    set("targetRef", serde_json::json!(target));
                }
                if let Some(addresses) = addresses.as_ref().filter(|list| !list.is_empty()) {
                    set("addresses", serde_json::json!(addresses));
                }
                writer.write(object, uid, &patch)
            }
        };
        match result {
            Ok(WriteOutcome::Changed | WriteOutcome::Unchanged) => {}
            Ok(WriteOutcome::Outdated) => {
                metrics::counter!("culvert_status_write_conflicts_total").increment(1);
                failed.insert(update.object().clone());
            }
            Err(error) => {
                metrics::counter!("culvert_status_write_failures_total").increment(1);
                tracing::warn!(%error, "failed to write status");
                failed.insert(update.object().clone());
            }
        }
    }
    failed
}

/// The field manager for status writes. Each revision has its own, so that when an object moves to another revision,
/// the old one does not remove the new one's conditions.
pub(crate) fn field_manager(revisions: &[String]) -> String {
    let is_default = revisions.iter().any(|revision| revision == "default");
    match revisions.first() {
        Some(first) if !is_default => format!("{FIELD_MANAGER}-{first}"),
        _ => FIELD_MANAGER.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_revision_has_its_own_field_manager() {
        let manager = |revisions: &[&str]| {
            let revisions: Vec<String> = revisions.iter().map(|&name| name.to_owned()).collect();
            field_manager(&revisions)
        };
        assert_eq!(manager(&[]), "istiod-lite");
        assert_eq!(manager(&["next", "default"]), "istiod-lite");
        assert_eq!(manager(&["next"]), "istiod-lite-next");
    }
}
