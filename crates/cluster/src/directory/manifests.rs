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
//! published as a placeholder.

mod file;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::overlay::{self, STATUS_DIRECTORY, StatusFileKey, StatusFiles};
use kinds::problem::{self, Problem, Severity};
use kinds::{Batch, Events, Fingerprint, ObjectKey, PackedObject};

use file::{Definition, ManifestFile, location};
use kinds::parse::decode_text;
use snapshot::Precedence;
pub(crate) use snapshot::SnapshotStore;

/// The bytes of a file, or the reason why it could not be read.
pub(crate) type FileContents = Result<Vec<u8>, String>;

#[derive(Debug, Default)]
pub(crate) struct ManifestStore {
    files: BTreeMap<Arc<Path>, ManifestFile>,
    objects: HashMap<Arc<ObjectKey>, ObjectState>,
    status_files: HashMap<ObjectKey, StatusFiles>,
    status_problems: BTreeMap<PathBuf, Problem>,
    /// Problems from merging status files, by object.
    merge_problems: BTreeMap<ObjectKey, Vec<Problem>>,
    /// Problems of the directory itself.
    directory_problems: Vec<Problem>,
    /// Objects defined more than once.
    duplicates: BTreeSet<Arc<ObjectKey>>,
    /// Objects to re-evaluate in the next commit.
    dirty: BTreeSet<Arc<ObjectKey>>,
    /// The problems of the last batch, and whether it was incomplete.
    published_problems: Option<(Vec<Problem>, bool)>,
    /// Whether a directory cannot be listed.
    unlisted: bool,
    snapshots: Option<SnapshotStore>,
    /// Whether the precedence of duplicate definitions has been restored from the snapshot.
    precedence_restored: bool,
    /// Files whose snapshot is out of date.
    unsaved: BTreeSet<Arc<Path>>,
    /// Why the last attempt to save failed.
    save_problem: Option<Problem>,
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
            self.read_status(path, contents);
        } else {
            self.read_manifest(path, contents);
        }
    }

    /// Handles the deletion of a file.
    pub(crate) fn remove(&mut self, path: &Path) {
        if path.starts_with(STATUS_DIRECTORY) {
            self.status_problems.remove(path);
            if let Ok(file_key) = StatusFileKey::from_path(path) {
                self.remove_status(&file_key);
            }
        } else if let Some((path, file)) = self.files.remove_entry(path) {
            for key in file.keys() {
                self.remove_definition(key, &path);
            }
            self.unsaved.insert(path);
        }
    }

    /// The known files under a directory; all files for an empty path.
    pub(crate) fn files_under(&self, directory: &Path) -> Vec<PathBuf> {
        let is_under = |path: &PathBuf| path.starts_with(directory);
        let manifests = self
            .files
            .range::<Path, _>((Bound::Included(directory), Bound::Unbounded));
        let mut paths: Vec<PathBuf> = manifests
            .map(|(path, _)| path)
            .take_while(|path| path.starts_with(directory))
            .map(|path| path.to_path_buf())
            .collect();
        if directory.as_os_str().is_empty() || directory.starts_with(STATUS_DIRECTORY) {
            paths.extend(
                self.status_problems
                    .keys()
                    .filter(|path| is_under(path))
                    .cloned(),
            );
            // An object's status directory is created and deleted with the object, so avoid scanning all objects for
            // it.
            match StatusFileKey::from_path(&directory.join("any.json")) {
                Ok(StatusFileKey { object, .. }) => paths.extend(self.status_paths(&object)),
                Err(_) => paths.extend(
                    self.status_files
                        .keys()
                        .flat_map(|key| self.status_paths(key))
                        .filter(is_under),
                ),
            }
        }
        paths
    }

    fn status_paths(&self, object: &ObjectKey) -> impl Iterator<Item = PathBuf> {
        let managers = self
            .status_files
            .get(object)
            .into_iter()
            .flat_map(StatusFiles::managers);
        managers.map(|manager| {
            StatusFileKey {
                object: object.clone(),
                manager: manager.to_owned(),
            }
            .path()
        })
    }

    /// Replaces the problems of the directory itself.
    pub(crate) fn set_directory_problems(&mut self, problems: Vec<Problem>) {
        self.directory_problems = problems;
    }

    /// Notes that a directory cannot be listed, so that its files are unknown, until the next commit.
    pub(crate) fn mark_unlisted(&mut self) {
        self.unlisted = true;
    }

    /// Whether the file could not be read or parsed.
    pub(crate) fn has_problems(&self, path: &Path) -> bool {
        self.status_problems.contains_key(path)
            || self
                .files
                .get(path)
                .is_some_and(|file| !file.problems.is_empty())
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
        if let Some((snapshots, contents)) = fallback.filter(|_| new.has_errors)
            && let Some(objects) = snapshots.load(&path)
        {
            new = ManifestFile::read(&path, contents, &ManifestFile::restored(objects));
        }
        self.unsaved.insert(Arc::clone(&path));
        self.replace(path, &old, new);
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
                state.sources.push(Arc::clone(&path));
                if state.sources.len() > 1 {
                    self.duplicates.insert(Arc::clone(key));
                }
            }
            self.dirty.insert(Arc::clone(key));
        }
        for key in old.keys() {
            if new.definition(key).is_none() {
                self.remove_definition(key, &path);
            }
        }
        self.files.insert(path, new);
    }

    fn remove_definition(&mut self, key: &Arc<ObjectKey>, path: &Path) {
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

    fn read_status(&mut self, path: &Path, contents: FileContents) {
        let problem = |severity, line, object, field, reason| Problem {
            severity,
            file: path.to_owned(),
            line,
            object,
            field,
            reason,
        };
        let result = match StatusFileKey::from_path(path) {
            Err(reason) => Err(problem(Severity::Info, None, None, None, reason)),
            Ok(file_key) => contents
                .and_then(decode_text)
                .map_err(|reason| (None, None, reason))
                .and_then(|text| overlay::parse(&text, file_key.object.kind))
                .map(|patch| (file_key.clone(), patch))
                .map_err(|(line, field, reason)| {
                    problem(Severity::Error, line, Some(file_key.object), field, reason)
                }),
        };
        match result {
            Ok((StatusFileKey { object, manager }, patch)) => {
                self.status_problems.remove(path);
                self.mark_dirty(&object);
                self.status_files
                    .entry(object)
                    .or_default()
                    .insert(&manager, patch);
            }
            Err(problem) => {
                self.status_problems.insert(path.to_owned(), problem);
            }
        }
    }

    fn remove_status(&mut self, StatusFileKey { object, manager }: &StatusFileKey) {
        if let Some(managers) = self.status_files.get_mut(object) {
            managers.remove(manager);
            if managers.is_empty() {
                self.status_files.remove(object);
            }
            self.mark_dirty(object);
        }
    }

    /// Marks an object for the next commit, if it is defined or published.
    fn mark_dirty(&mut self, object: &ObjectKey) {
        if let Some((key, _)) = self.objects.get_key_value(object) {
            self.dirty.insert(Arc::clone(key));
        }
    }

    /// Returns the changes since the last commit, or None if there are none. The first commit always returns a batch.
    pub(crate) fn commit(&mut self) -> Option<Batch> {
        self.restore_precedence();
        let mut events = Events::default();
        let mut applied = Events::default();
        for key in std::mem::take(&mut self.dirty) {
            match self.effective(&key) {
                None => {
                    self.merge_problems.remove(&*key);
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

    /// Restores the precedence of duplicate definitions from before the restart. Definitions added since come last.
    fn restore_precedence(&mut self) {
        let Some(snapshots) = self
            .snapshots
            .as_ref()
            .filter(|_| !self.precedence_restored)
        else {
            return;
        };
        self.precedence_restored = !self.unlisted;
        let precedence = snapshots.load_precedence();
        let mut previous: HashMap<Arc<Path>, ManifestFile> = HashMap::new();
        for key in &self.duplicates {
            let Some(state) = self.objects.get_mut(key) else {
                continue;
            };
            let order = precedence
                .get(&key.to_string())
                .map_or(&[][..], Vec::as_slice);
            state.sources.sort_by_cached_key(|path| {
                let rank = order
                    .iter()
                    .position(|name| *name == path.to_string_lossy());
                let file = previous.entry(Arc::clone(path)).or_insert_with(|| {
                    ManifestFile::restored(snapshots.load(path).unwrap_or_default())
                });
                (rank.unwrap_or(usize::MAX), file.definition(key).is_none())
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
        // Files may have been deleted while no process was watching.
        if self.published_problems.is_none() && !self.unlisted {
            failure = snapshots
                .retain(self.files.keys().map(|path| &**path))
                .err();
        }
        if self.precedence_restored {
            failure = snapshots
                .store_precedence(&self.precedence())
                .err()
                .or(failure);
        }
        self.unsaved.retain(|path| {
            let objects = self
                .files
                .get(path)
                .into_iter()
                .flat_map(ManifestFile::last_valid);
            let stored = snapshots.store(path, objects);
            stored.map_err(|error| failure = Some(error)).is_err()
        });
        self.save_problem = failure.map(|error| Problem {
            severity: Severity::Warning,
            file: PathBuf::new(),
            line: None,
            object: None,
            field: None,
            reason: format!("failed to save the last valid version of the manifests: {error}"),
        });
    }

    /// The object's active definition, merged with its status files.
    fn effective(&mut self, key: &ObjectKey) -> Option<PackedObject> {
        let source = self
            .objects
            .get(key)
            .and_then(|state| state.sources.first());
        let file = source.and_then(|source| self.files.get(source));
        let Definition { object: base, .. } = file?.definition(key)?;
        let Some(patches) = self.status_files.get(key) else {
            self.merge_problems.remove(key);
            return Some(base.clone());
        };
        let problem = |file: PathBuf, field, reason| Problem {
            severity: Severity::Error,
            file,
            line: None,
            object: Some(key.clone()),
            field,
            reason,
        };
        let (effective, problems) = match overlay::merge(&base.unpack(), &patches.read()) {
            Ok(merged) => {
                let problems = merged.conflicts.into_iter().map(|conflict| {
                    let file_key = StatusFileKey {
                        object: key.clone(),
                        manager: conflict.loser,
                    };
                    let reason = format!(
                        "is already written by {}, which takes precedence",
                        conflict.winner
                    );
                    problem(file_key.path(), Some(conflict.field), reason)
                });
                (PackedObject::new(&merged.object), problems.collect())
            }
            Err(error) => {
                let file = overlay::object_directory(key);
                (
                    base.clone(),
                    vec![problem(file, Some("status".to_owned()), error.to_string())],
                )
            }
        };
        if problems.is_empty() {
            self.merge_problems.remove(key);
        } else {
            self.merge_problems.insert(key.clone(), problems);
        }
        Some(effective)
    }

    fn problems(&self) -> Vec<Problem> {
        let mut problems = self.directory_problems.clone();
        problems.extend(self.save_problem.clone());
        problems.extend(
            self.duplicates
                .iter()
                .flat_map(|key| self.duplicate_problems(key)),
        );
        problems.extend(self.merge_problems.values().flatten().cloned());
        problems.extend(self.status_problems.values().cloned());
        problems.extend(self.files.values().flat_map(|file| &file.problems).cloned());
        problem::sort_and_truncate(problems)
    }

    fn duplicate_problems<'s>(&'s self, key: &'s ObjectKey) -> impl Iterator<Item = Problem> + 's {
        let state = self.objects.get(key);
        let sources = state.map_or(&[][..], |state| state.sources.as_slice());
        let definition = |path: &Path| self.files.get(path).and_then(|file| file.definition(key));
        let winner = sources.first().map(|path| {
            location(
                path,
                definition(path).and_then(|definition| definition.line),
            )
        });
        sources.iter().skip(1).map(move |path| Problem {
            severity: Severity::Error,
            file: path.to_path_buf(),
            line: definition(path).and_then(|definition| definition.line),
            object: Some(key.clone()),
            field: None,
            reason: format!(
                "is already defined in {}, which takes precedence",
                winner.as_deref().unwrap_or_default()
            ),
        })
    }
}

#[cfg(test)]
mod tests;
