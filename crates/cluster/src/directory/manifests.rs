// SPDX-License-Identifier: Apache-2.0
//! Manifest store: combines all manifest and status files into batches of changes. Its only I/O is in
//! [`SnapshotStore`].
//!
//! ```text
//! read(file, contents) ─┐
//! remove(file) ─────────┴─► manifests, status files ──► commit() ─► Batch: changes since the last one
//! ```
//!
//! Three rules contain errors: an invalid document keeps its previous object, an unreadable file deletes nothing, and
//! of two definitions of an object the one seen first wins. An invalid security resource with no previous version is
//! published as a placeholder. An invalid file keeps its objects when it is moved.

mod file;
#[cfg(test)]
mod format_v2;
#[cfg(test)]
mod format_v3;
#[cfg(test)]
mod format_v4;
mod snapshot;
mod status;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::overlay::{STATUS_DIRECTORY, StatusFileKey};
use kinds::diagnostic::{self, Diagnostic, Severity};
use kinds::{Batch, Events, Fingerprint, Kind, ObjectKey, PackedObject};

use file::{Definition, ManifestFile, duplicate_problem};
use snapshot::Precedence;
pub(crate) use snapshot::SnapshotStore;
use status::StatusStore;

/// The bytes of a file, or the reason why it could not be read.
pub(crate) type FileContents = Result<Vec<u8>, String>;

/// A manifest file without errors. It needs no previous version, so any thread can parse it.
pub(crate) struct ValidFile(ManifestFile);

impl ValidFile {
    pub(crate) fn parse(path: &Path, contents: FileContents) -> Option<Self> {
        let file = ManifestFile::read(path, contents, &ManifestFile::default());
        let is_valid = file.invalid_contents.is_none() && !file.unknown_scope;
        is_valid.then_some(Self(file))
    }
}

#[derive(Debug, Default)]
pub(crate) struct ManifestStore {
    files: BTreeMap<Arc<Path>, ManifestFile>,
    objects: HashMap<Arc<ObjectKey>, ObjectState>,
    statuses: StatusStore,
    /// Problems of the directory itself.
    directory_problems: Vec<Diagnostic>,
    /// Objects defined more than once.
    duplicates: BTreeSet<Arc<ObjectKey>>,
    /// Objects to re-evaluate in the next commit.
    dirty: BTreeSet<Arc<ObjectKey>>,
    /// The problems of the last batch, and whether it was incomplete.
    published_problems: Option<(Vec<Diagnostic>, bool)>,
    /// Whether a directory cannot be listed.
    unlisted: bool,
    snapshots: Option<SnapshotStore>,
    /// Whether a commit has seen all files, and compared them with the snapshots.
    is_restored: bool,
    /// The files that were removed since the last commit.
    removed: Vec<ManifestFile>,
    /// The definitions that were taken out of their files since the last commit.
    dropped: HashMap<Arc<ObjectKey>, Definition>,
    /// The files that got an invalid part of unknown scope, or were refused, since the last commit.
    newly_unreadable: Vec<Arc<Path>>,
    /// Files whose snapshot is out of date.
    unsaved: BTreeSet<Arc<Path>>,
    /// Why the last attempt to save failed.
    save_problem: Option<Diagnostic>,
}

/// Bookkeeping for one object.
#[derive(Debug, Default)]
struct ObjectState {
    /// The files that define it; the first one wins.
    sources: Vec<Arc<Path>>,
    /// Fingerprint of the published version. Consumers store what they need of the object itself.
    published: Option<Fingerprint>,
}

impl ObjectState {
    fn is_unused(&self) -> bool {
        self.sources.is_empty() && self.published.is_none()
    }
}

impl ManifestStore {
    /// With a snapshot store, the last valid version of each file survives a restart.
    pub(crate) fn new(snapshots: Option<SnapshotStore>) -> Self {
        Self {
            snapshots,
            ..Self::default()
        }
    }

    /// Adds or updates a manifest or status file, depending on `path`, which is relative to the directory.
    pub(crate) fn read(&mut self, path: &Path, contents: FileContents) {
        if path.starts_with(STATUS_DIRECTORY) {
            self.statuses.read(path, contents);
            self.mark_owner_dirty(path);
        } else {
            self.read_manifest(path, contents);
        }
    }

    pub(crate) fn is_new_manifest(&self, path: &Path) -> bool {
        !path.starts_with(STATUS_DIRECTORY) && !self.files.contains_key(path)
    }

    /// Like [`Self::read`], for a path that [`Self::is_new_manifest`].
    pub(crate) fn add(&mut self, path: &Path, ValidFile(file): ValidFile) {
        let path = Arc::from(path);
        self.unsaved.insert(Arc::clone(&path));
        self.replace(path, &ManifestFile::default(), file);
    }

    /// Handles the deletion of a file.
    pub(crate) fn remove(&mut self, path: &Path) {
        if path.starts_with(STATUS_DIRECTORY) {
            self.statuses.remove(path);
            self.mark_owner_dirty(path);
        } else if let Some((path, file)) = self.files.remove_entry(path) {
            for (key, definition) in file.definitions() {
                self.remove_definition(key, definition, &path);
            }
            self.unsaved.insert(path);
            self.removed.push(file);
        }
    }

    /// The known files under a directory; all files for an empty path.
    pub(crate) fn files_under(&self, directory: &Path) -> Vec<PathBuf> {
        let from_directory = (Bound::Included(directory), Bound::Unbounded);
        let manifests = self.files.range::<Path, _>(from_directory);
        let mut paths: Vec<PathBuf> = manifests
            .map(|(path, _)| path.to_path_buf())
            .take_while(|path| path.starts_with(directory))
            .collect();
        if directory.as_os_str().is_empty() || directory.starts_with(STATUS_DIRECTORY) {
            paths.extend(self.statuses.files_under(directory));
        }
        paths
    }

    /// Replaces the problems of the directory itself.
    pub(crate) fn set_directory_problems(&mut self, problems: Vec<Diagnostic>) {
        self.directory_problems = problems;
    }

    /// Notes that a directory cannot be listed, so that its files are unknown, until the next commit.
    pub(crate) fn mark_unlisted(&mut self) {
        self.unlisted = true;
    }

    /// Whether the file could not be read or parsed.
    pub(crate) fn has_problems(&self, path: &Path) -> bool {
        let file = self.files.get(path);
        self.statuses.is_invalid(path) || file.is_some_and(|file| !file.problems.is_empty())
    }

    /// Whether the next commit may delete configuration. Pods and their endpoints come and go all the time.
    pub(crate) fn is_losing_configuration(&self) -> bool {
        self.dropped.keys().any(|key| {
            !matches!(key.kind, Kind::Pod | Kind::EndpointSlice) && !self.has_valid_definition(key)
        })
    }

    fn read_manifest(&mut self, path: &Path, contents: FileContents) {
        let (path, old) = match self.files.remove_entry(path) {
            Some(entry) => entry,
            None => (Arc::from(path), ManifestFile::default()),
        };
        let is_new = old.keys().next().is_none();
        let fallback = self.snapshots.as_ref().filter(|_| is_new);
        let fallback = fallback.map(|snapshots| (snapshots, contents.clone()));
        let mut new = ManifestFile::read(&path, contents, &old);
        if let Some((snapshots, contents)) = fallback.filter(|_| new.invalid_contents.is_some())
            && let Some(objects) = snapshots.load(&path)
        {
            new = ManifestFile::read(&path, contents, &ManifestFile::restored(objects));
        }
        if new.unknown_scope && !old.unknown_scope || new.is_refused && !old.is_refused {
            self.newly_unreadable.push(Arc::clone(&path));
        }
        self.unsaved.insert(Arc::clone(&path));
        self.replace(path, &old, new);
    }

    /// Passes the objects of each removed file to the invalid file that may have replaced it: one with the same
    /// contents, or else one that became unreadable at the same time. The latter also gets the security resources that
    /// have left any other file.
    fn follow_moves(&mut self) {
        let newly_unreadable = std::mem::take(&mut self.newly_unreadable);
        if !newly_unreadable.is_empty() {
            let policies = self.dropped.iter().filter(|(key, definition)| {
                key.kind.restricts_access() && !definition.is_placeholder
            });
            let objects = policies.map(|(_, definition)| definition.object.clone());
            self.removed.push(ManifestFile::restored(objects.collect()));
        }

        for removed in std::mem::take(&mut self.removed) {
            let copy = removed.invalid_contents.and_then(|hash| {
                let mut files = self.files.iter();
                files.find(|(_, file)| file.invalid_contents == Some(hash))
            });
            let heirs = copy.map_or_else(
                || newly_unreadable.clone(),
                |(path, _)| vec![Arc::clone(path)],
            );
            for path in heirs {
                self.pass_on(&removed, path);
            }
        }
    }

    fn pass_on(&mut self, removed: &ManifestFile, path: Arc<Path>) {
        let Some(old) = self.files.get(&path) else {
            return;
        };
        let new = old.inheriting(removed, |key| !self.has_valid_definition(key));
        for key in new
            .keys()
            .filter(|key| key.kind.restricts_access() && old.definition(key).is_none())
        {
            tracing::warn!(object = %key, file = %path.display(), "keeping an object that may have moved into an unreadable file");
        }

        let old = self.files.remove(&path).unwrap_or_default();
        self.unsaved.insert(Arc::clone(&path));
        self.replace(path, &old, new);
    }

    /// Keeps an object active that has left its file for an invalid one.
    fn keep_moved_objects(&mut self) {
        let mut dropped = std::mem::take(&mut self.dropped);
        dropped.retain(|key, _| !self.has_valid_definition(key));
        let heirs = self
            .files
            .iter()
            .filter_map(|(path, file)| Some((file.adopting(&dropped)?, Arc::clone(path))));
        for (new, path) in Vec::from_iter(heirs) {
            let old = self.files.remove(&path).unwrap_or_default();
            self.unsaved.insert(Arc::clone(&path));
            self.replace(path, &old, new);
        }
    }

    /// An invalid copy must not take over when the valid file is renamed.
    fn rank_placeholders_last(&mut self) {
        for key in self.duplicates.intersection(&self.dirty) {
            if let Some(state) = self.objects.get_mut(key) {
                state.sources.sort_by_key(|path| {
                    Some(self.files.get(path)?.definition(key)?.is_placeholder)
                });
            }
        }
    }

    /// Forgets a kept version once another file's definition is active, so that it cannot come back.
    fn drop_superseded(&mut self) {
        for key in self.duplicates.clone() {
            let inactive = self
                .objects
                .get(&key)
                .into_iter()
                .flat_map(|state| &state.sources)
                .skip(1);
            let keepers = inactive.filter(|path| {
                self.files
                    .get(*path)
                    .is_some_and(|file| file.only_retains(&key))
            });
            for path in Vec::from_iter(keepers.cloned()) {
                let old = self.files.remove(&path).unwrap_or_default();
                self.unsaved.insert(Arc::clone(&path));
                self.replace(path, &old, old.without(&key));
            }
        }
        self.dropped.clear();
    }

    fn has_valid_definition(&self, key: &ObjectKey) -> bool {
        let sources = self
            .objects
            .get(key)
            .into_iter()
            .flat_map(|state| &state.sources);
        let mut definitions = sources.filter_map(|path| self.files.get(path)?.definition(key));
        definitions.any(|definition| !definition.is_placeholder)
    }

    /// Replaces a file's old contents with the new ones.
    fn replace(&mut self, path: Arc<Path>, old: &ManifestFile, new: ManifestFile) {
        for (key, definition) in new.definitions() {
            let before = old.definition(key);
            if before.is_some_and(|before| before.object.ptr_eq(&definition.object)) {
                continue;
            }
            if before.is_none() {
                let state = self.objects.entry(Arc::clone(key)).or_default();
                if state.sources.is_empty() {
                    // Almost every object is defined in one file.
                    state.sources.reserve_exact(1);
                }
                let active = state.sources.first().and_then(|path| self.files.get(path));
                let has_moved_here =
                    definition.is_current() && active.is_some_and(|file| file.only_retains(key));
                let position = if has_moved_here {
                    0
                } else {
                    state.sources.len()
                };
                state.sources.insert(position, Arc::clone(&path));
                if state.sources.len() > 1 {
                    self.duplicates.insert(Arc::clone(key));
                }
            }
            self.dirty.insert(Arc::clone(key));
        }
        for (key, definition) in old.definitions() {
            if new.definition(key).is_none() {
                self.remove_definition(key, definition, &path);
            }
        }
        self.files.insert(path, new);
    }

    fn remove_definition(&mut self, key: &Arc<ObjectKey>, definition: &Definition, path: &Path) {
        self.dropped.insert(Arc::clone(key), definition.clone());
        if let Some(state) = self.objects.get_mut(key) {
            state.sources.retain(|source| **source != *path);
            if state.sources.len() < 2 {
                self.duplicates.remove(key);
            }
            if state.is_unused() {
                self.objects.remove(key);
            }
        }
        self.dirty.insert(Arc::clone(key));
    }

    /// Marks a status file's object for the next commit, if it is defined or published.
    fn mark_owner_dirty(&mut self, status_file: &Path) {
        if let Ok(StatusFileKey { object, .. }) = StatusFileKey::from_path(status_file)
            && let Some((key, _)) = self.objects.get_key_value(&object)
        {
            self.dirty.insert(Arc::clone(key));
        }
    }

    /// Returns the changes since the last commit, or None if there are none. The first commit always returns a batch.
    pub(crate) fn commit(&mut self) -> Option<Batch> {
        self.restore_deletions();
        self.follow_moves();
        self.keep_moved_objects();
        self.restore_precedence();
        self.rank_placeholders_last();
        self.drop_superseded();
        let mut events = Events::default();
        let mut applied = Events::default();
        for key in std::mem::take(&mut self.dirty) {
            match self.effective(&key) {
                None => {
                    self.statuses.forget_merge(&key);
                    let state = self.objects.remove(&key);
                    if state.is_some_and(|state| state.published.is_some()) {
                        events.push_deleted(ObjectKey::clone(&key));
                    }
                }
                Some(object) => {
                    let fingerprint = Some(object.fingerprint());
                    let state = self.objects.entry(key).or_default();
                    if state.published != fingerprint {
                        state.published = fingerprint;
                        applied.push_applied(object);
                    }
                }
            }
        }
        events.append(applied);
        self.save();
        let incomplete =
            std::mem::take(&mut self.unlisted) || self.files.values().any(|file| file.incomplete);
        let problems = self.problems();
        let current = Some((problems.clone(), incomplete));
        if events.is_empty() && self.published_problems == current {
            return None;
        }
        self.published_problems = current;
        Some(Batch {
            events,
            problems,
            incomplete,
        })
    }

    /// Treats what was deleted or broken while no process was watching as one change.
    fn restore_deletions(&mut self) {
        let (Some(snapshots), false) = (&self.snapshots, self.is_restored || self.unlisted) else {
            return;
        };
        let before = snapshots.load_unreadable();
        let unreadable = self.unreadable_files();
        self.newly_unreadable = unreadable
            .filter(|path| !before.contains(&*path.to_string_lossy()))
            .cloned()
            .collect();
        if self
            .files
            .values()
            .all(|file| file.invalid_contents.is_none())
        {
            return;
        }

        let deleted = snapshots.load_deleted(self.files.keys().map(|path| &**path));
        self.removed
            .extend(deleted.into_iter().map(ManifestFile::restored));
        let existing = self.files.keys().filter_map(|path| snapshots.load(path));
        for file in existing
            .map(ManifestFile::restored)
            .chain(self.removed.iter().cloned())
        {
            for (key, definition) in file.definitions() {
                if !self.has_valid_definition(key) {
                    self.dropped.insert(Arc::clone(key), definition.clone());
                }
            }
        }
    }

    fn unreadable_files(&self) -> impl Iterator<Item = &Arc<Path>> {
        let files = self.files.iter();
        files
            .filter(|(_, file)| file.unknown_scope || file.is_refused)
            .map(|(path, _)| path)
    }

    /// Restores the precedence of duplicate definitions from before the restart. Definitions added since come last.
    fn restore_precedence(&mut self) {
        let (Some(snapshots), false) = (&self.snapshots, self.is_restored) else {
            return;
        };
        let precedence = snapshots.load_precedence();
        let mut previous: HashMap<Arc<Path>, ManifestFile> = HashMap::new();
        for key in &self.duplicates {
            let Some(state) = self.objects.get_mut(key) else {
                continue;
            };
            let order = precedence
                .get(&key.to_string())
                .map_or(&[][..], Vec::as_slice);
            let mut definitions = state
                .sources
                .iter()
                .filter_map(|path| self.files.get(path)?.definition(key));
            let is_newly_defined = order.is_empty() && definitions.any(Definition::is_current);
            state.sources.sort_by_cached_key(|path| {
                let rank = order
                    .iter()
                    .position(|name| *name == path.to_string_lossy());
                let file = previous.entry(Arc::clone(path)).or_insert_with(|| {
                    ManifestFile::restored(snapshots.load(path).unwrap_or_default())
                });
                let has_moved_away = is_newly_defined
                    && self
                        .files
                        .get(path)
                        .is_some_and(|file| file.only_retains(key));
                (
                    has_moved_away,
                    rank.unwrap_or(usize::MAX),
                    file.definition(key).is_none(),
                )
            });
            self.dirty.insert(Arc::clone(key));
        }
    }

    fn precedence(&self) -> Precedence {
        let orders = self.duplicates.iter().filter_map(|key| {
            let sources = self.objects.get(key)?.sources.iter();
            let names = sources.map(|path| path.to_string_lossy().into_owned());
            Some((key.to_string(), names.collect()))
        });
        orders.collect()
    }

    /// Saves snapshots of the changed files. A failed save is retried in the next commit.
    fn save(&mut self) {
        let Some(snapshots) = &self.snapshots else {
            return self.unsaved.clear();
        };
        let mut failure = None;
        let mut listing = None;
        // Files may have been deleted while no process was watching.
        if !self.is_restored && !self.unlisted {
            self.is_restored = true;
            let paths = self.files.keys().map(|path| &**path);
            listing = snapshots
                .retain(paths)
                .map_err(|error| failure = Some(error))
                .ok();
        }
        if self.is_restored {
            let unreadable = self
                .unreadable_files()
                .map(|path| path.to_string_lossy().into_owned());
            failure = snapshots
                .store_unreadable(&unreadable.collect())
                .err()
                .or(failure);
            let stored = snapshots.store_precedence(&self.precedence());
            failure = stored.err().or(failure);
        }
        self.unsaved.retain(|path| {
            let file = self.files.get(path).into_iter();
            let stored = snapshots.store(
                path,
                listing.as_ref(),
                file.flat_map(ManifestFile::last_valid),
            );
            stored.map_err(|error| failure = Some(error)).is_err()
        });
        self.save_problem = failure.map(|error| {
            let reason = format!("failed to save the last valid version of the manifests: {error}");
            Diagnostic::new(Severity::Warning, "", reason)
        });
    }

    /// The object's active definition, merged with its status files.
    fn effective(&mut self, key: &ObjectKey) -> Option<PackedObject> {
        let source = self.objects.get(key)?.sources.first()?;
        let base = &self.files.get(source)?.definition(key)?.object;
        Some(self.statuses.merge(key, base))
    }

    fn problems(&self) -> Vec<Diagnostic> {
        let mut problems = self.directory_problems.clone();
        problems.extend(self.save_problem.clone());
        for key in &self.duplicates {
            problems.extend(self.duplicate_problems(key));
        }
        problems.extend(self.statuses.problems().cloned());
        problems.extend(self.files.values().flat_map(|file| &file.problems).cloned());
        diagnostic::sort_and_truncate(problems)
    }

    fn duplicate_problems(&self, key: &ObjectKey) -> Vec<Diagnostic> {
        let Some([winner, losers @ ..]) = self.objects.get(key).map(|state| &*state.sources) else {
            return Vec::new();
        };
        let line = |path: &Path| self.files.get(path)?.definition(key)?.line;
        let problem = |loser: &Arc<Path>| {
            duplicate_problem(key, (winner, line(winner)), (loser, line(loser)))
        };
        losers.iter().map(problem).collect()
    }
}

#[cfg(test)]
mod tests;
