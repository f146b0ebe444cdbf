// SPDX-License-Identifier: Apache-2.0
//! Object cache: turns the watchers' updates into batches of changes. No I/O.
//!
//! Nothing is published until all non-advisory kinds have synced, so the first batch is the full state. An object that
//! fails to decode keeps its last valid version, and is deleted only when the server deletes it. A security resource
//! with no valid version is published as a placeholder.

use std::collections::{BTreeMap, HashMap};

use kinds::diagnostic::{self, Diagnostic, Severity};
use kinds::parse::{Finding, SecurityImpact};
use kinds::{Batch, Events, Fingerprint, Kind, ObjectKey, PackedObject};

/// An update from the watcher of one kind.
#[derive(Debug)]
pub enum WatchUpdate {
    /// A full list begins: the objects up to `ListComplete` are all that exist.
    ListStarted,
    ListComplete,
    Applied(ObjectKey, PackedObject),
    /// An object that failed to decode.
    Invalid(Box<Finding>),
    Deleted(ObjectKey),
    /// The current problem with watching the kind; None if the watch is healthy.
    KindProblem(Option<(Severity, String)>),
}

#[derive(Debug, Default)]
pub(crate) struct ObjectCache {
    kinds: BTreeMap<Kind, KindCache>,
    /// Unpublished changes; None is a deletion.
    pending: BTreeMap<ObjectKey, Option<PackedObject>>,
    invalid: BTreeMap<ObjectKey, Diagnostic>,
    kind_problems: BTreeMap<Kind, Diagnostic>,
    published_problems: Option<Vec<Diagnostic>>,
    /// Whether the problems may have changed since the last commit.
    problems_dirty: bool,
}

/// The cached objects of one kind.
#[derive(Debug, Default)]
struct KindCache {
    objects: HashMap<ObjectKey, CachedObject>,
    /// Incremented at the start of each list.
    generation: u32,
    synced: bool,
    /// The initial sync does not wait for it.
    is_advisory: bool,
}

#[derive(Debug)]
struct CachedObject {
    /// Fingerprint of the last valid version. Consumers store what they need of the object itself.
    last_valid: Option<Fingerprint>,
    /// Whether consumers have received the object.
    published: bool,
    /// The list generation in which the object was last seen.
    generation: u32,
}

impl ObjectCache {
    pub(crate) fn new(specs: &[super::WatchSpec]) -> Self {
        let kinds = specs.iter().map(|spec| {
            (
                spec.kind,
                KindCache {
                    is_advisory: spec.is_advisory(),
                    ..KindCache::default()
                },
            )
        });
        Self {
            kinds: kinds.collect(),
            ..Self::default()
        }
    }

    pub(crate) fn apply(&mut self, kind: Kind, update: WatchUpdate) {
        match update {
            WatchUpdate::ListStarted => self.kind_cache(kind).generation += 1,
            WatchUpdate::ListComplete => self.on_list_complete(kind),
            WatchUpdate::Applied(key, object) => self.on_applied(key, object),
            WatchUpdate::Invalid(finding) => self.on_invalid(kind, *finding),
            WatchUpdate::Deleted(key) => {
                let cached = self.kind_cache(kind).objects.remove(&key);
                self.on_deleted(key, cached);
            }
            WatchUpdate::KindProblem(kind_problem) => {
                self.problems_dirty = true;
                match kind_problem {
                    None => self.kind_problems.remove(&kind),
                    Some((severity, reason)) => {
                        let problem = Diagnostic::new(severity, "", format!("{kind}: {reason}"));
                        self.kind_problems.insert(kind, problem)
                    }
                };
            }
        }
    }

    fn kind_cache(&mut self, kind: Kind) -> &mut KindCache {
        self.kinds.entry(kind).or_default()
    }

    /// Deletes the objects that were not in the completed list.
    fn on_list_complete(&mut self, kind: Kind) {
        let kind_cache = self.kind_cache(kind);
        kind_cache.synced = true;
        let current = kind_cache.generation;
        let stale = kind_cache
            .objects
            .extract_if(|_, cached| cached.generation != current);
        for (key, cached) in stale.collect::<Vec<_>>() {
            self.on_deleted(key, Some(cached));
        }
    }

    fn on_applied(&mut self, key: ObjectKey, object: PackedObject) {
        self.problems_dirty |= self.invalid.remove(&key).is_some();
        let fingerprint = Some(object.fingerprint());
        let cached = self.mark_seen(&key);
        if cached.last_valid != fingerprint {
            cached.last_valid = fingerprint;
            self.pending.insert(key, Some(object));
        }
    }

    fn on_invalid(&mut self, kind: Kind, finding: Finding) {
        self.problems_dirty = true;
        let problem = finding.to_diagnostic("", None);
        let Some(key) = finding.object else {
            // Not expected: the server stores no object without a name.
            let Finding { field, reason, .. } = finding;
            tracing::warn!(%kind, field, reason, "ignoring object without a valid name");
            return;
        };
        if self.mark_seen(&key).last_valid.is_none()
            && let SecurityImpact::Policy(placeholder) = finding.impact
        {
            self.pending.insert(key.clone(), Some(placeholder));
        }
        self.invalid.insert(key, problem);
    }

    fn mark_seen(&mut self, key: &ObjectKey) -> &mut CachedObject {
        let published = matches!(self.pending.get(key), Some(None));
        let kind_cache = self.kinds.entry(key.kind).or_default();
        let cached = kind_cache
            .objects
            .entry(key.clone())
            .or_insert(CachedObject {
                last_valid: None,
                published,
                generation: 0,
            });
        cached.generation = kind_cache.generation;
        cached
    }

    fn on_deleted(&mut self, key: ObjectKey, cached: Option<CachedObject>) {
        self.problems_dirty |= self.invalid.remove(&key).is_some();
        match cached {
            Some(cached) if cached.published => {
                self.pending.insert(key, None);
            }
            // It was never published, so no deletion is needed.
            Some(_) => {
                self.pending.remove(&key);
            }
            None => {}
        }
    }

    /// Whether there may be something to commit.
    pub(crate) fn has_pending(&self) -> bool {
        let all_synced = || {
            let mut kinds = self.kinds.values();
            kinds.all(|kind_cache| kind_cache.synced || kind_cache.is_advisory)
        };
        (self.published_problems.is_none() || self.problems_dirty || !self.pending.is_empty())
            && all_synced()
    }

    /// Returns the unpublished changes as a batch, or None if there are none.
    pub(crate) fn commit(&mut self) -> Option<Batch> {
        if !self.has_pending() {
            return None;
        }
        self.problems_dirty = false;
        let (mut events, mut applied) = (Events::default(), Events::default());
        for (key, change) in std::mem::take(&mut self.pending) {
            match change {
                None => events.push_deleted(key),
                Some(object) => {
                    if let Some(cached) = self.kind_cache(key.kind).objects.get_mut(&key) {
                        cached.published = true;
                    }
                    applied.push_applied(object);
                }
            }
        }
        events.append(applied);
        let all = self.kind_problems.values().chain(self.invalid.values());
        let problems = diagnostic::sort_and_truncate(all.cloned().collect());
        if events.is_empty() && self.published_problems.as_ref() == Some(&problems) {
            return None;
        }
        self.published_problems = Some(problems.clone());
        Some(Batch {
            events,
            problems,
            incomplete: false,
        })
    }
}

#[cfg(test)]
mod tests;
