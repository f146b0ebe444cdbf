// SPDX-License-Identifier: Apache-2.0
//! Checkpoints of the pods' sandboxes, kept on disk so that the agent recovers its pods after a restart.
//!
//! One file per pod, `pods/<uid>.json` in the run directory, replaced atomically by a rename.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use capture::NetnsId;
use serde::{Deserialize, Serialize};

/// A pod's network namespace, as reported by the container runtime.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Sandbox {
    pub uid: String,
    pub namespace: String,
    pub name: String,
    pub container_id: Option<String>,
    pub netns: PathBuf,
    pub dev: u64,
    pub ino: u64,
    pub ips: Vec<IpAddr>,
    /// Whether the namespace may contain our rules.
    #[serde(default)]
    pub captured: bool,
}

impl Sandbox {
    pub(crate) fn netns_id(&self) -> NetnsId {
        NetnsId {
            dev: self.dev,
            ino: self.ino,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckpointError {
    #[error("{path}: {cause}")]
    Io { path: PathBuf, cause: io::Error },
    #[error("pod UID {0:?} is not a valid file name")]
    InvalidUid(String),
}

#[derive(Debug)]
pub(crate) struct CheckpointStore {
    dir: PathBuf,
}

impl CheckpointStore {
    pub(crate) fn open(run_dir: &Path) -> Result<Self, CheckpointError> {
        let dir = run_dir.join("pods");
        fs::create_dir_all(&dir).map_err(|cause| CheckpointError::Io {
            path: dir.clone(),
            cause,
        })?;
        Ok(Self { dir })
    }

    /// Returns all checkpoints, and an error for each unreadable one. A corrupt file affects only its own pod.
    pub(crate) fn load(
        &self,
    ) -> Result<(BTreeMap<String, Sandbox>, Vec<CheckpointError>), CheckpointError> {
        let (mut sandboxes, mut errors) = (BTreeMap::new(), Vec::new());
        let io_error = |path: PathBuf| move |cause| CheckpointError::Io { path, cause };
        for entry in fs::read_dir(&self.dir).map_err(io_error(self.dir.clone()))? {
            let path = entry.map_err(io_error(self.dir.clone()))?.path();
            if path.extension().is_none_or(|extension| extension != "json") {
                // Left by an interrupted write.
                _ = fs::remove_file(&path);
                continue;
            }
            match read(&path) {
                Ok(sandbox) => {
                    sandboxes.insert(sandbox.uid.clone(), sandbox);
                }
                Err(error) => errors.push(error),
            }
        }
        Ok((sandboxes, errors))
    }

    pub(crate) fn save(&self, sandbox: &Sandbox) -> Result<(), CheckpointError> {
        let path = self.path_of(&sandbox.uid)?;
        let temp = path.with_extension("tmp");
        let text =
            serde_json::to_vec_pretty(sandbox).expect("broken invariant: a sandbox is valid JSON");
        let written = fs::File::create(&temp).and_then(|mut file| {
            file.write_all(&text)?;
            file.sync_all()
        });
        written
            .and_then(|()| fs::rename(&temp, &path))
            .inspect_err(|_| {
                // Do not waste space on a full disk.
                let _leftover = fs::remove_file(&temp);
            })
            .map_err(|cause| CheckpointError::Io { path, cause })
    }

    pub(crate) fn remove(&self, uid: &str) -> Result<(), CheckpointError> {
        let path = self.path_of(uid)?;
        match fs::remove_file(&path) {
            Err(cause) if cause.kind() != io::ErrorKind::NotFound => {
                Err(CheckpointError::Io { path, cause })
            }
            _ => Ok(()),
        }
    }

    /// Deletes the checkpoint directory and its contents.
    pub(crate) fn remove_all(self) -> Result<(), CheckpointError> {
        let path = self.dir;
        fs::remove_dir_all(&path).map_err(|cause| CheckpointError::Io { path, cause })
    }

    fn path_of(&self, uid: &str) -> Result<PathBuf, CheckpointError> {
        let safe = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if uid.is_empty() || uid.len() > 200 || uid.starts_with('.') || !uid.chars().all(safe) {
            return Err(CheckpointError::InvalidUid(uid.to_owned()));
        }
        Ok(self.dir.join(format!("{uid}.json")))
    }
}

fn read(path: &Path) -> Result<Sandbox, CheckpointError> {
    let io_error = |cause| CheckpointError::Io {
        path: path.to_owned(),
        cause,
    };
    let text = fs::read(path).map_err(io_error)?;
    serde_json::from_slice(&text).map_err(|cause| io_error(cause.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sandbox(uid: &str) -> Sandbox {
        Sandbox {
            uid: uid.into(),
            namespace: "shop".into(),
            name: "web".into(),
            container_id: None,
            netns: "/run/netns/web".into(),
            dev: 4,
            ino: 4026532000,
            ips: vec!["10.77.0.2".parse().unwrap()],
            captured: true,
        }
    }

    #[test]
    fn checkpoints_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let store = CheckpointStore::open(dir.path()).unwrap();
        store.save(&sandbox("a")).unwrap();
        store.save(&sandbox("b")).unwrap();
        store.remove("b").unwrap();
        store.remove("b").unwrap();
        let (loaded, errors) = CheckpointStore::open(dir.path()).unwrap().load().unwrap();
        assert_eq!(loaded, [("a".to_owned(), sandbox("a"))].into());
        assert!(errors.is_empty());
    }

    #[test]
    fn corrupt_file_affects_only_one_pod() {
        let dir = tempfile::tempdir().unwrap();
        let store = CheckpointStore::open(dir.path()).unwrap();
        store.save(&sandbox("a")).unwrap();
        fs::write(dir.path().join("pods/b.json"), "{").unwrap();
        fs::write(dir.path().join("pods/c.tmp"), "{").unwrap();
        let (loaded, errors) = store.load().unwrap();
        assert_eq!(loaded.len(), 1);
        assert_eq!(errors.len(), 1);
        assert!(errors[0].to_string().contains("b.json"), "{}", errors[0]);
        assert!(!dir.path().join("pods/c.tmp").exists());
    }

    #[test]
    fn uid_cannot_escape_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let store = CheckpointStore::open(dir.path()).unwrap();
        for uid in ["", "../x", "a/b", ".hidden"] {
            assert!(store.save(&sandbox(uid)).is_err(), "{uid:?}");
        }
    }
}
