// SPDX-License-Identifier: Apache-2.0
//! Writes status updates to the cluster.

use std::collections::BTreeSet;

use cluster::status::WriteOutcome;
use cluster::{ObjectKey, StatusPatch, StatusWriter};
use model::index::status::StatusUpdate;
use model::wellknown::FIELD_MANAGER;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::controllers::leader::Leadership;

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
