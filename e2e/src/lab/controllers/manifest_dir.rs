// SPDX-License-Identifier: Apache-2.0
//! The manifest directory as the controllers' store: reads the files that changed, and writes single objects.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use cluster::{Document, Documents};
use serde_json::{Value, json};

use super::snapshot::Key;
use crate::state::write_atomically;

pub(super) struct ManifestDir {
    path: PathBuf,
    files: BTreeMap<PathBuf, CachedFile>,
}

#[derive(Default)]
struct CachedFile {
    /// Inode, size and ctime.
    version: (u64, u64, i64, i64),
    /// The last valid content. It is kept while the file is invalid, as in every other reader of the directory.
    objects: Vec<Value>,
}

impl ManifestDir {
    pub(super) fn new(path: PathBuf) -> Self {
        Self {
            path,
            files: BTreeMap::new(),
        }
    }

    /// Returns whether any file changed since the last call.
    pub(super) fn scan(&mut self) -> Result<bool> {
        let entries =
            std::fs::read_dir(&self.path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let entries = entries.with_context(|| format!("cannot list {}", self.path.display()))?;
        let mut before = std::mem::take(&mut self.files);
        let mut changed = false;
        for entry in entries {
            let (path, name) = (
                entry.path(),
                entry.file_name().to_string_lossy().to_lowercase(),
            );
            let is_manifest = [".yaml", ".yml", ".json"]
                .iter()
                .any(|suffix| name.ends_with(suffix));
            let Ok(metadata) = entry.metadata() else {
                continue;
            };
            if name.starts_with('.') || !is_manifest {
                continue;
            }
            let mut file = before.remove(&path).unwrap_or_default();
            let version = (
                metadata.ino(),
                metadata.size(),
                metadata.ctime(),
                metadata.ctime_nsec(),
            );
            if std::mem::replace(&mut file.version, version) != version {
                changed = true;
                let documents = Documents::read([&path]);
                let objects: Option<Vec<Value>> =
                    documents.objects.into_iter().map(with_defaults).collect();
                if let Some(objects) = objects.filter(|_| documents.problems.is_empty()) {
                    file.objects = objects;
                }
            }
            self.files.insert(path, file);
        }
        Ok(changed || !before.is_empty())
    }

    pub(super) fn objects(&self) -> BTreeMap<Key, Value> {
        let all = self.files.values().flat_map(|file| &file.objects);
        all.map(|object| (Key::of(object), object.clone()))
            .collect()
    }

    pub(super) fn write(&self, key: &Key, object: &Value) -> Result<()> {
        let text =
            serde_saphyr::to_string(object).context("cannot serialize the object as YAML")?;
        write_atomically(&self.file_of(key)?, text.as_bytes())
    }

    pub(super) fn remove(&self, key: &Key) -> Result<()> {
        let path = self.file_of(key)?;
        std::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))
    }

    /// The file that holds the object, or the one that `apply` would store it in.
    fn file_of(&self, key: &Key) -> Result<PathBuf> {
        let mut files = self.files.iter();
        let found =
            files.find(|(_, file)| file.objects.iter().any(|object| Key::of(object) == *key));
        if let Some((path, file)) = found {
            ensure!(
                file.objects.len() == 1,
                "the lab does not change {}, which holds several objects; use `e2e apply`",
                path.display()
            );
            return Ok(path.clone());
        }
        let kind = key.kind.to_ascii_lowercase();
        let namespace = Some(key.namespace.as_str()).filter(|name| !name.is_empty());
        let name = format!("{kind}.{}.{}.yaml", namespace.unwrap_or("_"), key.name);
        ensure!(!name.contains('/'), "metadata: a name must not contain /");
        Ok(self.path.join(name))
    }
}

/// Fills in the namespace and uid that readers assign to the object. `None` if it is invalid.
fn with_defaults(document: Document) -> Option<Value> {
    let (typed, problems) = document.object();
    let is_invalid = typed.is_none()
        && problems
            .iter()
            .any(|problem| problem.severity == cluster::Severity::Error);
    if is_invalid || document.name().is_empty() {
        return None;
    }
    let (namespace, uid) = match &typed {
        Some(typed) => (json!(typed.metadata().namespace), typed.uid().to_owned()),
        None => (
            json!(document.namespace()),
            Key::of(&document.value).to_string(),
        ),
    };
    let mut object = document.value;
    for (field, value) in [("namespace", namespace), ("uid", json!(uid))] {
        if object["metadata"][field].is_null() && !value.is_null() {
            object["metadata"][field] = value;
        }
    }
    Some(object)
}
