// SPDX-License-Identifier: Apache-2.0
//! Symbolic links to manifest files, and to the directory itself. inotify reports no change of their targets, so those are polled.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use super::POLL_INTERVAL;

#[derive(Debug, Default)]
pub(super) struct LinkedFiles {
    targets: BTreeMap<PathBuf, Target>,
    polled_at: Option<Instant>,
}

/// A version is `None` while the target is missing.
#[derive(Debug)]
struct Target {
    read: Option<Version>,
    polled: Option<Version>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Version {
    inode: u64,
    size: u64,
    changed_at: (i64, i64),
}

impl Version {
    fn of(link: &Path) -> Option<Self> {
        let metadata = fs::metadata(link).ok()?;
        Some(Self {
            inode: metadata.ino(),
            size: metadata.size(),
            changed_at: (metadata.ctime(), metadata.ctime_nsec()),
        })
    }
}

impl LinkedFiles {
    pub(super) fn is_empty(&self) -> bool {
        self.targets.is_empty()
    }

    /// Call it for any file, before it is read.
    pub(super) fn record(&mut self, root: &Path, path: &Path) {
        let link = root.join(path);
        if link.is_symlink() {
            let read = Version::of(&link);
            self.targets
                .insert(path.to_owned(), Target { read, polled: read });
        } else {
            self.forget(path);
        }
    }

    pub(super) fn forget(&mut self, path: &Path) {
        self.targets.remove(path);
    }

    /// The links to read again. A target must be the same in two polls, because a half-written file would delete objects.
    pub(super) fn poll(&mut self, root: &Path) -> Vec<PathBuf> {
        if self
            .polled_at
            .is_some_and(|last| last.elapsed() < POLL_INTERVAL)
        {
            return Vec::new();
        }
        self.polled_at = Some(Instant::now());

        let mut changed = Vec::new();
        for (path, target) in &mut self.targets {
            let link = root.join(path);
            let current = Version::of(&link);
            // A link that is gone has its own event, or its directory is unavailable.
            if current == target.polled && current != target.read && link.is_symlink() {
                changed.push(path.clone());
            }
            target.polled = current;
        }
        changed
    }
}

/// What the directory's path leads to. inotify reports neither a swapped link, nor the removal of a directory that is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RootTarget {
    /// `None` while it is missing.
    inode: Option<u64>,
    pub(super) is_linked: bool,
}

impl RootTarget {
    pub(super) fn of(root: &Path) -> Self {
        Self {
            inode: fs::metadata(root).ok().map(|metadata| metadata.ino()),
            // With a trailing slash, the last link would be followed.
            is_linked: root
                .components()
                .as_path()
                .ancestors()
                .any(Path::is_symlink),
        }
    }
}
