// SPDX-License-Identifier: Apache-2.0
//! The status files of a manifest directory, by object.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use kinds::parse::decode_text;
use kinds::{Diagnostic, ObjectKey, PackedObject, Severity};

use super::FileContents;
use crate::overlay::{self, StatusFileKey, StatusFiles};

#[derive(Debug, Default)]
pub(super) struct StatusStore {
    files: HashMap<ObjectKey, StatusFiles>,
    file_problems: BTreeMap<PathBuf, Diagnostic>,
    merge_problems: BTreeMap<ObjectKey, Vec<Diagnostic>>,
}

impl StatusStore {
    pub(super) fn read(&mut self, path: &Path, contents: FileContents) {
        let result = match StatusFileKey::from_path(path) {
            Err(reason) => Err(Diagnostic::new(Severity::Info, path, reason)),
            Ok(file_key) => contents
                .and_then(decode_text)
                .map_err(|reason| (None, None, reason))
                .and_then(|text| overlay::parse(&text, file_key.object.kind))
                .map(|patch| (file_key.clone(), patch))
                .map_err(|(line, field, reason)| Diagnostic {
                    line,
                    object: Some(file_key.object),
                    field,
                    ..Diagnostic::new(Severity::Error, path, reason)
                }),
        };
        match result {
            Ok((StatusFileKey { object, manager }, patch)) => {
                self.file_problems.remove(path);
                self.files
                    .entry(object)
                    .or_default()
                    .insert(&manager, patch);
            }
            Err(problem) => {
                self.file_problems.insert(path.to_owned(), problem);
            }
        }
    }

    pub(super) fn remove(&mut self, path: &Path) {
        self.file_problems.remove(path);
        if let Ok(StatusFileKey { object, manager }) = StatusFileKey::from_path(path)
            && let Some(managers) = self.files.get_mut(&object)
        {
            managers.remove(&manager);
            if managers.is_empty() {
                self.files.remove(&object);
            }
        }
    }

    pub(super) fn is_invalid(&self, path: &Path) -> bool {
        self.file_problems.contains_key(path)
    }

    pub(super) fn files_under(&self, directory: &Path) -> Vec<PathBuf> {
        let invalid = self.file_problems.keys();
        let mut paths = Vec::from_iter(invalid.filter(|path| path.starts_with(directory)).cloned());
        // An object's status directory is created and deleted with the object, so avoid scanning all objects for it.
        match StatusFileKey::from_path(&directory.join("any.json")) {
            Ok(StatusFileKey { object, .. }) => paths.extend(self.paths_of(&object)),
            Err(_) => {
                let objects = self.files.keys();
                let all = objects.flat_map(|key| self.paths_of(key));
                paths.extend(all.filter(|path| path.starts_with(directory)));
            }
        }
        paths
    }

    fn paths_of(&self, object: &ObjectKey) -> impl Iterator<Item = PathBuf> {
        let files = self.files.get(object).into_iter();
        let managers = files.flat_map(StatusFiles::managers);
        managers.map(|manager| overlay::file_path(object, manager))
    }

    /// The object with its status.
    pub(super) fn merge(&mut self, key: &ObjectKey, base: &PackedObject) -> PackedObject {
        let Some(patches) = self.files.get(key) else {
            self.merge_problems.remove(key);
            return base.clone();
        };
        let problem = |file: PathBuf, field, reason| Diagnostic {
            object: Some(key.clone()),
            field: Some(field),
            ..Diagnostic::new(Severity::Error, file, reason)
        };
        let (effective, problems) = match overlay::merge(&base.unpack(), &patches.read()) {
            Ok(merged) => {
                let problems = merged.conflicts.into_iter().map(|conflict| {
                    let file = overlay::file_path(key, &conflict.loser);
                    let winner = conflict.winner;
                    let reason = format!("is already written by {winner}, which takes precedence");
                    problem(file, conflict.field, reason)
                });
                (PackedObject::new(&merged.object), problems.collect())
            }
            Err(error) => {
                let file = overlay::object_directory(key);
                let problem = problem(file, "status".to_owned(), error.to_string());
                (base.clone(), vec![problem])
            }
        };
        if problems.is_empty() {
            self.merge_problems.remove(key);
        } else {
            self.merge_problems.insert(key.clone(), problems);
        }
        effective
    }

    /// Call it when an object is deleted. Its files may outlast it.
    pub(super) fn forget_merge(&mut self, key: &ObjectKey) {
        self.merge_problems.remove(key);
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = &Diagnostic> {
        self.merge_problems
            .values()
            .flatten()
            .chain(self.file_problems.values())
    }
}
