// SPDX-License-Identifier: Apache-2.0
//! Writes object status: to the API server, or as one small file per object and field manager next to the manifests.
//!
//! Files are replaced atomically. See `overlay` for their location and format.

mod apply;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::json;
use tokio::runtime::Handle;

use crate::client::{Client, RequestError};
use crate::overlay::{STATUS_DIRECTORY, StatusFile, StatusFileKey, StatusFileMetadata, file_path};
use apply::ListType;
use kinds::{Kind, ObjectKey, StatusPatch};

/// Timeout for an annotation request to the API server.
const ANNOTATE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a status could not be written or removed.
#[derive(Debug, thiserror::Error)]
pub enum StatusError {
    #[error("status writer {0:?}: the name must consist of a-z, 0-9 and -")]
    Manager(String),
    #[error("status of {object}: {part:?} is not a valid file name")]
    Name { object: ObjectKey, part: String },
    #[error("status of {object}: {source}")]
    Encode {
        object: ObjectKey,
        source: serde_json::Error,
    },
    #[error("status of {object}: {path}: {source}", path = path.display())]
    Io {
        object: ObjectKey,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{path}: {source}", path = path.display())]
    List { path: PathBuf, source: io::Error },
    #[error("status of {object}: {source}")]
    Request {
        object: ObjectKey,
        source: RequestError,
    },
}

impl StatusError {
    /// Whether the API server is unreachable or failing, as opposed to an error about one object.
    pub fn is_outage(&self) -> bool {
        let Self::Request { source, .. } = self else {
            return false;
        };
        source.code().is_none_or(|code| code >= 500)
    }
}

/// The result of a status write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    Changed,
    /// The status is already up to date, or the object does not exist.
    Unchanged,
    /// The object's UID or resource version has changed: reconcile it again.
    Outdated,
}

/// Writes status as one field manager, whose name must be unique. All calls block, on a small file or on the API
/// server.
#[derive(Clone, Debug)]
pub struct StatusWriter {
    backend: StatusBackend,
    manager: String,
}

#[derive(Clone, Debug)]
enum StatusBackend {
    /// Status files in this manifest directory.
    Directory(PathBuf),
    Api(ApiBackend),
}

#[derive(Clone, Debug)]
struct ApiBackend {
    client: Client,
    runtime: Handle,
    /// The list type of `status.conditions` per kind, once known. It differs between CRDs, and determines whether other
    /// managers' conditions must be sent again.
    condition_list_types: Arc<Mutex<BTreeMap<Kind, ListType>>>,
}

impl ApiBackend {
    fn write(
        &self,
        manager: &str,
        object: &ObjectKey,
        uid: &str,
        patch: &StatusPatch,
    ) -> Result<WriteOutcome, RequestError> {
        let kind = object.kind;
        let resend_foreign = !patch.foreign_entries.is_empty()
            && (kind.controller_status_list().is_some()
                || self.condition_list_types.lock().get(&kind) != Some(&ListType::Map));
        let merged = match resend_foreign {
            true => with_foreign(kind, patch),
            false => without_foreign(patch),
        };
        if merged.status.is_empty() && merged.annotations.is_empty() {
            return self.clear_status(manager, object);
        }
        let applied = apply::apply(&self.client, manager, object, uid, &merged);
        let applied = self.runtime.block_on(applied)?;
        if let Some(list) = applied.conditions {
            self.condition_list_types.lock().insert(kind, list);
            if resend_foreign && list == ListType::Map {
                // The list is a map, so apply again without the other managers' entries to give up ownership of them.
                return self.write(manager, object, uid, &without_foreign(patch));
            }
        }
        Ok(applied.outcome)
    }

    fn clear_status(
        &self,
        manager: &str,
        object: &ObjectKey,
    ) -> Result<WriteOutcome, RequestError> {
        let request = apply::clear_status(&self.client, manager, object);
        self.runtime.block_on(request)
    }
}

impl StatusWriter {
    /// Writes status files under `directory`, which holds the manifests.
    pub fn new(directory: impl AsRef<Path>, manager: &str) -> Result<Self, StatusError> {
        let backend = StatusBackend::Directory(directory.as_ref().to_owned());
        Self::with_backend(backend, manager)
    }

    /// Writes to an API server, using the caller's runtime. Call `write` and `remove` only on a thread that may block.
    pub fn to_server(client: Client, manager: &str) -> Result<Self, StatusError> {
        let server = ApiBackend {
            client,
            runtime: Handle::current(),
            condition_list_types: Arc::default(),
        };
        Self::with_backend(StatusBackend::Api(server), manager)
    }

    fn with_backend(backend: StatusBackend, manager: &str) -> Result<Self, StatusError> {
        let valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if manager.is_empty() || manager.len() > 63 || !manager.bytes().all(valid) {
            return Err(StatusError::Manager(manager.to_owned()));
        }
        Ok(Self {
            backend,
            manager: manager.to_owned(),
        })
    }

    /// Replaces this manager's status for the object with this UID.
    pub fn write(
        &self,
        object: &ObjectKey,
        uid: &str,
        patch: &StatusPatch,
    ) -> Result<WriteOutcome, StatusError> {
        let root = match &self.backend {
            StatusBackend::Directory(root) => root,
            StatusBackend::Api(server) => {
                let written = server.write(&self.manager, object, uid, patch);
                return with_object_context(object, written);
            }
        };
        let is_empty = patch.status.is_empty() && patch.annotations.is_empty();
        if is_empty && !patch.foreign_entries.is_empty() {
            return self.remove(object);
        }
        let path = self.path(root, object)?;
        let file = StatusFile {
            uid: uid.to_owned(),
            metadata: StatusFileMetadata {
                annotations: patch.annotations.clone(),
            },
            status: patch.status.clone(),
        };
        let mut text = serde_json::to_vec_pretty(&file).map_err(|source| StatusError::Encode {
            object: object.clone(),
            source,
        })?;
        text.push(b'\n');
        if fs::read(&path).is_ok_and(|existing| existing == text) {
            return Ok(WriteOutcome::Unchanged);
        }
        write_atomically(root, &path, &text).map_err(|source| StatusError::Io {
            object: object.clone(),
            path,
            source,
        })?;
        Ok(WriteOutcome::Changed)
    }

    /// Removes this manager's status for the object.
    pub fn remove(&self, object: &ObjectKey) -> Result<WriteOutcome, StatusError> {
        let root = match &self.backend {
            StatusBackend::Directory(root) => root,
            StatusBackend::Api(server) => {
                return with_object_context(object, server.clear_status(&self.manager, object));
            }
        };
        let path = self.path(root, object)?;
        match fs::remove_file(&path) {
            Ok(()) => {
                // Removes the directory if this was its last file.
                let _in_use = path.parent().map(fs::remove_dir);
                Ok(WriteOutcome::Changed)
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(WriteOutcome::Unchanged),
            Err(source) => Err(StatusError::Io {
                object: object.clone(),
                path,
                source,
            }),
        }
    }

    /// Sets or removes an annotation of the object with this UID. On an API server this ignores field ownership and
    /// times out after 2 s. In a directory it keeps only the other annotations of this manager's status file.
    pub fn annotate(
        &self,
        object: &ObjectKey,
        uid: &str,
        annotation: &str,
        value: Option<&str>,
    ) -> Result<WriteOutcome, StatusError> {
        match (&self.backend, value) {
            (StatusBackend::Api(server), value) => {
                let annotations = json!({ annotation: value });
                let request =
                    apply::annotate(&server.client, &self.manager, object, uid, &annotations);
                let result = server.runtime.block_on(async {
                    let result = tokio::time::timeout(ANNOTATE_TIMEOUT, request).await;
                    result.unwrap_or(Err(RequestError::Timeout(ANNOTATE_TIMEOUT)))
                });
                with_object_context(object, result)
            }
            (StatusBackend::Directory(root), value) => {
                let stored = fs::read(self.path(root, object)?).unwrap_or_default();
                let stored = serde_json::from_slice::<StatusFile>(&stored).ok();
                let stored = stored.filter(|file| file.uid == uid).unwrap_or_default();

                let mut annotations = stored.metadata.annotations;
                match value {
                    Some(value) => annotations.insert(annotation.to_owned(), value.to_owned()),
                    None => annotations.remove(annotation),
                };
                if annotations.is_empty() {
                    return self.remove(object);
                }
                let patch = StatusPatch {
                    annotations,
                    ..StatusPatch::default()
                };
                self.write(object, uid, &patch)
            }
        }
    }

    /// Cleans up after a deleted object. A no-op on an API server, which deletes the status with the object.
    pub fn on_deleted(&self, object: &ObjectKey) -> Result<WriteOutcome, StatusError> {
        match &self.backend {
            StatusBackend::Directory(_) => self.remove(object),
            StatusBackend::Api(_) => Ok(WriteOutcome::Unchanged),
        }
    }

    /// Removes this manager's status for all objects for which `keep` is false, for example after a restart. A no-op on
    /// an API server.
    pub fn retain(&self, mut keep: impl FnMut(&ObjectKey) -> bool) -> Result<(), StatusError> {
        let StatusBackend::Directory(root) = &self.backend else {
            return Ok(());
        };
        for kind in Kind::ALL.iter().chain(Kind::LINKERD) {
            let directory = Path::new(STATUS_DIRECTORY).join(kind.as_str());
            for namespace in list_names(root, &directory)? {
                let directory = directory.join(namespace);
                for name in list_names(root, &directory)? {
                    let file = directory.join(name).join(format!("{}.json", self.manager));
                    if let Ok(StatusFileKey { object, .. }) = StatusFileKey::from_path(&file)
                        && !keep(&object)
                    {
                        self.remove(&object)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn path(&self, root: &Path, object: &ObjectKey) -> Result<PathBuf, StatusError> {
        let namespace = object.namespace.as_deref().unwrap_or("_");
        for part in [object.name.as_str(), namespace] {
            if part.is_empty()
                || part.len() > 253
                || part.starts_with('.')
                || part.contains(['/', '\0'])
            {
                return Err(StatusError::Name {
                    object: object.clone(),
                    part: part.to_owned(),
                });
            }
        }
        Ok(root.join(file_path(object, &self.manager)))
    }
}

/// The patch without other controllers' entries or a version precondition.
fn without_foreign(patch: &StatusPatch) -> Cow<'_, StatusPatch> {
    if patch.foreign_entries.is_empty() {
        return Cow::Borrowed(patch);
    }
    Cow::Owned(StatusPatch {
        foreign_entries: Vec::new(),
        resource_version: String::new(),
        ..patch.clone()
    })
}

/// The patch with other controllers' entries prepended to its list.
fn with_foreign(kind: Kind, patch: &StatusPatch) -> Cow<'_, StatusPatch> {
    let list = kind.controller_status_list().unwrap_or("conditions");
    let mut merged = patch.clone();
    let entries = merged.status.entry(list).or_insert_with(|| json!([]));
    if let Some(entries) = entries.as_array_mut() {
        let foreign = std::mem::take(&mut merged.foreign_entries);
        entries.splice(0..0, foreign);
    }
    Cow::Owned(merged)
}

fn list_names(root: &Path, directory: &Path) -> Result<Vec<std::ffi::OsString>, StatusError> {
    let path = root.join(directory);
    let names = |entries: fs::ReadDir| entries.map(|entry| Ok(entry?.file_name())).collect();
    match fs::read_dir(&path).and_then(names) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        result => result.map_err(|source| StatusError::List { path, source }),
    }
}

fn with_object_context(
    object: &ObjectKey,
    result: Result<WriteOutcome, RequestError>,
) -> Result<WriteOutcome, StatusError> {
    result.map_err(|source| StatusError::Request {
        object: object.clone(),
        source,
    })
}

/// Replaces a file atomically: writes a hidden temporary file, then renames it.
fn write_atomically(root: &Path, path: &Path, text: &[u8]) -> io::Result<()> {
    static SERIAL: AtomicU64 = AtomicU64::new(0);
    let directory = path.parent().unwrap_or(Path::new("."));
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let serial = SERIAL.fetch_add(1, Ordering::Relaxed);
    let temporary = directory.join(format!(".{name}.{}.{serial}", std::process::id()));
    // Another writer may remove the directory while it is empty, even while it is being created.
    const MAX_ATTEMPTS: usize = 100;
    let vanished =
        |error: &io::Error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::AlreadyExists);
    let mut attempt = 1;
    loop {
        // The user may be replacing the manifest directory, and `cp -r` would copy into one that exists.
        fs::metadata(root)?;
        match fs::create_dir_all(directory).and_then(|()| fs::write(&temporary, text)) {
            Err(error) if vanished(&error) && attempt < MAX_ATTEMPTS => attempt += 1,
            written => {
                // Do not leave a partial temporary file behind, for example on a full disk.
                let replaced = written.and_then(|()| fs::rename(&temporary, path));
                return replaced.inspect_err(|_| {
                    let _leftover = fs::remove_file(&temporary);
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_server_patch_includes_other_controllers_parents() {
        let own = json!([{"controllerName": "own"}]);
        let mut patch = StatusPatch::default();
        patch.status.insert("parents".to_owned(), own.clone());
        assert_eq!(*with_foreign(Kind::HTTPRoute, &patch), patch);
        patch.foreign_entries = vec![json!({"controllerName": "other"})];
        let merged = with_foreign(Kind::HTTPRoute, &patch);
        let both = json!([{"controllerName": "other"}, {"controllerName": "own"}]);
        assert_eq!(merged.status["parents"], both);
        // Removing this manager's entries keeps those of other controllers.
        patch.status.clear();
        let merged = with_foreign(Kind::HTTPRoute, &patch);
        assert_eq!(
            merged.status["parents"],
            json!([{"controllerName": "other"}])
        );
    }
}
