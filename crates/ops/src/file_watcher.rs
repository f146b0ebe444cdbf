// SPDX-License-Identifier: Apache-2.0
//! Watches files that are replaced at run time, such as mounted secrets, CRLs and JWKS.
//!
//! Polls their inode, length and timestamps, so there is no inotify watch to lose. Symlinks are followed, so a swapped
//! link is a change. Changes are debounced: a file that is still being written is not reported.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval_at};

/// How often watched files are polled. A change is reported once two consecutive polls agree.
pub const FILE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The metadata that identifies one version of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileState {
    device: u64,
    inode: u64,
    length: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl FileState {
    /// Reads the current metadata of `path`, following symlinks.
    ///
    /// # Errors
    /// Fails if the file does not exist or is not accessible.
    pub fn from_path(path: &Path) -> io::Result<Self> {
        let metadata = std::fs::metadata(path)?;
        Ok(Self {
            device: metadata.dev(),
            inode: metadata.ino(),
            length: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        })
    }
}

/// The version of each watched file; `None` if it is missing.
type Snapshot = Vec<Option<FileState>>;

/// The last reported snapshot, and a different one that awaits confirmation.
#[derive(Debug)]
struct Debouncer {
    reported: Snapshot,
    candidate: Option<Snapshot>,
}

impl Debouncer {
    /// Records a poll result. Returns true if the files have changed and are stable.
    fn observe(&mut self, current: Snapshot) -> bool {
        if current == self.reported {
            self.candidate = None;
            return false;
        }
        if self.candidate.as_ref() != Some(&current) {
            self.candidate = Some(current);
            return false;
        }
        self.candidate = None;
        self.reported = current;
        true
    }
}

/// Watches a group of related files.
#[derive(Debug)]
pub struct FileWatcher {
    paths: Vec<PathBuf>,
    debouncer: Debouncer,
    ticks: tokio::time::Interval,
}

impl FileWatcher {
    /// Starts from the files' current state. Create it before reading them, so that no change in between is missed.
    pub fn new(paths: impl IntoIterator<Item = PathBuf>) -> Self {
        let paths: Vec<_> = paths.into_iter().collect();
        let mut ticks = interval_at(Instant::now() + FILE_POLL_INTERVAL, FILE_POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            debouncer: Debouncer {
                reported: snapshot(&paths),
                candidate: None,
            },
            paths,
            ticks,
        }
    }

    /// Waits for the next poll. Returns true if the files have changed since the last report and are stable. Cancel
    /// safe.
    pub async fn poll_once(&mut self) -> bool {
        self.ticks.tick().await;
        self.debouncer.observe(snapshot(&self.paths))
    }

    /// Waits until the files have changed and are stable. Cancel safe.
    pub async fn changed(&mut self) {
        while !self.poll_once().await {}
    }
}

fn snapshot(paths: &[PathBuf]) -> Snapshot {
    paths
        .iter()
        .map(|path| FileState::from_path(path).ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn state(length: u64) -> Option<FileState> {
        Some(FileState {
            device: 1,
            inode: 1,
            length,
            modified: (0, 0),
            changed: (0, 0),
        })
    }

    #[test]
    fn change_is_reported_once_after_it_is_stable() {
        let mut debouncer = Debouncer {
            reported: vec![state(1), None],
            candidate: None,
        };
        let mut check = |current: [Option<FileState>; 2], expected: bool| {
            assert_eq!(debouncer.observe(current.to_vec()), expected, "{current:?}");
        };
        check([state(1), None], false);
        check([state(2), None], false);
        // Still being written.
        check([state(3), None], false);
        check([state(3), None], true);
        check([state(3), None], false);
        check([state(3), state(4)], false);
        // Reverted before the change was confirmed.
        check([state(3), None], false);
        check([None, None], false);
        check([None, None], true);
    }

    #[tokio::test(start_paused = true)]
    async fn symlink_swap_creation_and_deletion_are_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        for version in ["v1", "v2"] {
            fs::create_dir(path(version)).unwrap();
            fs::write(path(version).join("file"), version).unwrap();
        }
        symlink("v1", path("data")).unwrap();
        let mut watcher = FileWatcher::new([path("data").join("file"), path("other")]);
        assert!(!watcher.poll_once().await && !watcher.poll_once().await);
        symlink("v2", path("new")).unwrap();
        fs::rename(path("new"), path("data")).unwrap();
        watcher.changed().await;
        fs::write(path("other"), "x").unwrap();
        watcher.changed().await;
        fs::remove_file(path("other")).unwrap();
        let start = Instant::now();
        watcher.changed().await;
        assert_eq!(start.elapsed(), FILE_POLL_INTERVAL * 2);
    }
}
