// SPDX-License-Identifier: Apache-2.0
//! Status overlay: merges the field managers' status files into an object's manifest. No I/O.
//!
//! ```text
//! .status/<Kind>/<namespace or _>/<name>/<manager>.json
//! {"uid": "…", "metadata": {"annotations": {"k": "v"}}, "status": {"podIP": "…", "conditions": […]}}
//! ```
//!
//! Annotations are merged by key, the status by top-level key, `conditions` by `type`, and `parents` and `ancestors` by
//! `controllerName`. Status files override the manifest. If two managers write the same field, the conflict is reported
//! and the first by name wins.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use kinds::parse::{check_label, check_subdomain, partial_object};
use kinds::{Kind, Object, ObjectKey, Scope};

/// The subdirectory of the manifest directory that holds status files.
pub(crate) const STATUS_DIRECTORY: &str = ".status";

/// The namespace path segment of cluster-scoped objects.
const NO_NAMESPACE: &str = "_";

/// The status lists in which each controller has its own entries.
const PER_CONTROLLER_LISTS: [&str; 2] = ["parents", "ancestors"];

/// The on-disk form of a status patch.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct StatusFile {
    /// The object's UID, so that the file does not apply to a later object with the same name.
    pub(crate) uid: String,
    #[serde(default, skip_serializing_if = "StatusFileMetadata::is_empty")]
    pub(crate) metadata: StatusFileMetadata,
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    pub(crate) status: Map<String, Value>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct StatusFileMetadata {
    #[serde(default)]
    pub(crate) annotations: BTreeMap<String, String>,
}

impl StatusFileMetadata {
    fn is_empty(&self) -> bool {
        self.annotations.is_empty()
    }
}

/// The status files of one object, by manager. Stored compactly, since every pod may have some.
#[derive(Debug, Default)]
pub(crate) struct StatusFiles(Vec<(Box<str>, StoredStatus)>);

#[derive(Debug)]
enum StoredStatus {
    Json(Box<[u8]>),
    /// Used if the JSON would not round-trip.
    Decoded(Box<StatusFile>),
}

impl StatusFiles {
    pub(crate) fn insert(&mut self, manager: &str, patch: StatusFile) {
        self.remove(manager);
        let stored = match serde_json::to_vec(&patch) {
            Ok(json)
                if serde_json::from_slice(&json)
                    .is_ok_and(|decoded: StatusFile| decoded == patch) =>
            {
                StoredStatus::Json(json.into())
            }
            _ => StoredStatus::Decoded(Box::new(patch)),
        };
        // Almost every object has only one or two managers.
        self.0.reserve_exact(1);
        self.0.push((manager.into(), stored));
    }

    pub(crate) fn remove(&mut self, manager: &str) {
        self.0.retain(|(name, _)| **name != *manager);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn managers(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(manager, _)| &**manager)
    }

    pub(crate) fn read(&self) -> BTreeMap<String, StatusFile> {
        let read = |(manager, stored): &(Box<str>, StoredStatus)| {
            let patch = match stored {
                StoredStatus::Json(json) => serde_json::from_slice(json)
                    .expect("broken invariant: the round trip was checked on insert"),
                StoredStatus::Decoded(patch) => StatusFile::clone(patch),
            };
            (String::from(&**manager), patch)
        };
        self.0.iter().map(read).collect()
    }
}

/// Identifies a status file by object and field manager.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StatusFileKey {
    pub(crate) object: ObjectKey,
    pub(crate) manager: String,
}

impl StatusFileKey {
    /// The file's path, relative to the manifest directory.
    pub(crate) fn path(&self) -> PathBuf {
        file_path(&self.object, &self.manager)
    }

    /// The inverse of `path`.
    pub(crate) fn from_path(path: &Path) -> Result<Self, String> {
        const EXPECTED: &str = "expected .status/<Kind>/<namespace or _>/<name>/<manager>.json";
        let parts: Vec<&str> = path
            .components()
            .map(|component| match component {
                Component::Normal(part) => part.to_str().ok_or(EXPECTED),
                _ => Err(EXPECTED),
            })
            .collect::<Result<_, _>>()?;
        let [STATUS_DIRECTORY, kind, namespace, name, file] = parts[..] else {
            return Err(EXPECTED.to_owned());
        };
        let kind = Kind::from_name(kind).ok_or("ignored: unsupported kind")?;
        let namespace = match (kind.scope(), namespace) {
            (Scope::Cluster, NO_NAMESPACE) => None,
            (Scope::Cluster, _) => {
                return Err(format!("a {kind} is cluster-scoped: expected _"));
            }
            (Scope::Namespace, namespace) => {
                check_label(namespace)
                    .map_err(|reason| format!("namespace {namespace:?} {reason}"))?;
                Some(namespace.to_owned())
            }
        };
        check_subdomain(name).map_err(|reason| format!("name {name:?} {reason}"))?;
        let manager = file.strip_suffix(".json").ok_or(EXPECTED)?;
        Ok(Self {
            object: ObjectKey {
                kind,
                namespace,
                name: name.to_owned(),
            },
            manager: manager.to_owned(),
        })
    }
}

/// The directory that holds the object's status files.
pub(crate) fn object_directory(object: &ObjectKey) -> PathBuf {
    let namespace = object.namespace.as_deref().unwrap_or(NO_NAMESPACE);
    let kind = object.kind.as_str();
    PathBuf::from_iter([STATUS_DIRECTORY, kind, namespace, &object.name])
}

/// The path of a manager's status file for the object, relative to the manifest directory.
pub(crate) fn file_path(object: &ObjectKey, manager: &str) -> PathBuf {
    object_directory(object).join(format!("{manager}.json"))
}

/// Parses a status file and validates it against the kind's type, so that it can be merged later. The error is the
/// line, the field and the reason.
pub(crate) fn parse(
    text: &str,
    kind: Kind,
) -> Result<StatusFile, (Option<u32>, Option<String>, String)> {
    partial_object(kind, text)
}

/// Two managers wrote the same field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FieldConflict {
    pub(crate) field: String,
    pub(crate) winner: String,
    pub(crate) loser: String,
}

/// An object with its status files merged in.
pub(crate) struct MergeResult {
    pub(crate) object: Object,
    pub(crate) conflicts: Vec<FieldConflict>,
}

/// Merges status files into an object. Files for another UID are ignored.
pub(crate) fn merge<'p>(
    base: &Object,
    patches: impl IntoIterator<Item = (&'p String, &'p StatusFile)>,
) -> Result<MergeResult, serde_json::Error> {
    let mut merger = Merger::default();
    for (manager, patch) in patches {
        if patch.uid == base.uid() {
            merger.add(manager, patch);
        }
    }
    merger.apply_to(base.clone())
}

#[derive(Default)]
struct Merger {
    annotations: BTreeMap<String, String>,
    status: Map<String, Value>,
    /// The entries of `conditions` and of the per-controller lists, by list name.
    lists: BTreeMap<String, Vec<Value>>,
    /// The manager that owns each field.
    owners: BTreeMap<String, String>,
    conflicts: Vec<FieldConflict>,
}

impl Merger {
    fn add(&mut self, manager: &str, patch: &StatusFile) {
        for (key, value) in &patch.metadata.annotations {
            if self.claim(format!("metadata.annotations[{key:?}]"), manager) {
                self.annotations.insert(key.clone(), value.clone());
            }
        }
        for (key, value) in &patch.status {
            match value {
                Value::Array(conditions) if key == "conditions" => {
                    for condition in conditions {
                        let field = format!("status.conditions[{}]", condition_type(condition));
                        if self.claim(field, manager) {
                            let all = self.lists.entry(key.clone()).or_default();
                            all.push(condition.clone());
                        }
                    }
                }
                Value::Array(entries) if PER_CONTROLLER_LISTS.contains(&key.as_str()) => {
                    let controllers: BTreeSet<&str> = entries.iter().map(controller_name).collect();
                    for controller in controllers {
                        if self.claim(format!("status.{key}[{controller}]"), manager) {
                            let own = entries.iter().filter(|p| controller_name(p) == controller);
                            let all = self.lists.entry(key.clone()).or_default();
                            all.extend(own.cloned());
                        }
                    }
                }
                _ => {
                    if self.claim(format!("status.{key}"), manager) {
                        self.status.insert(key.clone(), value.clone());
                    }
                }
            }
        }
    }

    fn claim(&mut self, field: String, manager: &str) -> bool {
        match self.owners.get(&field) {
            Some(winner) => {
                let (winner, loser) = (winner.clone(), manager.to_owned());
                self.conflicts.push(FieldConflict {
                    field,
                    winner,
                    loser,
                });
                false
            }
            None => {
                self.owners.insert(field, manager.to_owned());
                true
            }
        }
    }

    fn apply_to(self, mut object: Object) -> Result<MergeResult, serde_json::Error> {
        if !self.annotations.is_empty() {
            let annotations = object.metadata_mut().annotations.get_or_insert_default();
            annotations.extend(self.annotations);
        }
        if !self.status.is_empty() || !self.lists.is_empty() {
            let mut status = match object.status_json()? {
                Value::Object(status) => status,
                _ => Map::new(),
            };
            status.extend(self.status);
            for (list, entries) in self.lists {
                let merge_key = match list.as_str() {
                    "conditions" => condition_type,
                    _ => controller_name,
                };
                let mut all = match status.remove(&list) {
                    Some(Value::Array(all)) => all,
                    _ => Vec::new(),
                };
                all.retain(|old| entries.iter().all(|new| merge_key(new) != merge_key(old)));
                all.extend(entries);
                status.insert(list, Value::Array(all));
            }
            object.set_status_json(Value::Object(status))?;
        }
        let conflicts = self.conflicts;
        Ok(MergeResult { object, conflicts })
    }
}

fn condition_type(condition: &Value) -> &str {
    condition["type"].as_str().unwrap_or_default()
}

fn controller_name(parent: &Value) -> &str {
    parent["controllerName"].as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests;
