// SPDX-License-Identifier: Apache-2.0
//! Watches a directory tree with inotify and reports which paths to rescan.
//!
//! A file is reported when it is closed after writing or renamed, a directory when it appears or disappears. Reports
//! are level-triggered: they give a path, not what happened to it. So coalescing events loses nothing, and a kernel
//! queue overflow causes a full rescan.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::ops::Bound;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use inotify::{EventMask, Inotify, WatchDescriptor, WatchMask, Watches};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::VOLUME_DATA;
use crate::overlay::STATUS_DIRECTORY;
use kinds::parse::{self, Format};

/// The paths to rescan, relative to the root.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Changes {
    pub(crate) files: BTreeSet<PathBuf>,
    /// Directories to rescan recursively.
    pub(crate) directories: BTreeSet<PathBuf>,
    /// Files whose permissions may have changed. They are rescanned only if they could not be read before.
    pub(crate) permissions: BTreeSet<PathBuf>,
}

impl Changes {
    pub(crate) fn everything() -> Self {
        Self {
            directories: BTreeSet::from([PathBuf::new()]),
            ..Self::default()
        }
    }

    pub(crate) fn has_manifests(&self) -> bool {
        self.files
            .iter()
            .chain(&self.directories)
            .any(|path| !path.starts_with(STATUS_DIRECTORY))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty() && self.directories.is_empty() && self.permissions.is_empty()
    }
}

/// How a directory entry is treated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryKind {
    /// May hold a manifest or a status.
    File,
    /// May be a directory to descend into.
    Directory,
    Ignored,
}

/// Classifies a directory entry by its path. The caller determines whether it is a directory.
pub(crate) fn classify(path: &Path, is_directory: bool) -> EntryKind {
    let Some(name) = path.file_name().and_then(OsStr::to_str) else {
        return EntryKind::Ignored;
    };
    let hidden = name.starts_with('.') && path != Path::new(STATUS_DIRECTORY);
    match parse::format_by_extension(path) {
        _ if hidden => EntryKind::Ignored,
        _ if is_directory => EntryKind::Directory,
        Some(Format::Json) => EntryKind::File,
        Some(Format::Yaml) if !path.starts_with(STATUS_DIRECTORY) => EntryKind::File,
        _ => EntryKind::Ignored,
    }
}

#[derive(Debug)]
pub(crate) struct DirectoryWatcher {
    inotify: Inotify,
    buffer: Vec<u8>,
    watches: Watches,
    root: PathBuf,
    paths: HashMap<WatchDescriptor, PathBuf>,
    descriptors: BTreeMap<PathBuf, WatchDescriptor>,
}

impl DirectoryWatcher {
    pub(crate) fn new(root: PathBuf) -> io::Result<Self> {
        let inotify = Inotify::init()?;
        Ok(Self {
            watches: inotify.watches(),
            inotify,
            buffer: vec![0; 64 * 1024],
            root,
            paths: HashMap::new(),
            descriptors: BTreeMap::new(),
        })
    }

    /// Watches one directory, not recursively.
    pub(crate) fn watch(&mut self, directory: &Path) -> io::Result<()> {
        let mask = WatchMask::CLOSE_WRITE
            | WatchMask::CREATE
            | WatchMask::MOVED_TO
            | WatchMask::MOVED_FROM
            | WatchMask::DELETE
            | WatchMask::ATTRIB
            | WatchMask::DELETE_SELF
            | WatchMask::MOVE_SELF
            | WatchMask::ONLYDIR;
        let descriptor = self.watches.add(self.root.join(directory), mask)?;
        if let Some(old_path) = self.paths.insert(descriptor.clone(), directory.to_owned()) {
            self.descriptors.remove(&old_path);
        }
        self.descriptors.insert(directory.to_owned(), descriptor);
        Ok(())
    }

    /// Stops watching a directory and its subdirectories.
    pub(crate) fn unwatch(&mut self, directory: &Path) {
        let below: Vec<PathBuf> = self
            .descriptors
            .range::<Path, _>((Bound::Included(directory), Bound::Unbounded))
            .map(|(path, _)| path)
            .take_while(|path| path.starts_with(directory))
            .cloned()
            .collect();
        for path in below {
            if let Some(descriptor) = self.descriptors.remove(&path) {
                self.paths.remove(&descriptor);
                // Fails harmlessly if the watch was already removed together with the directory.
                let _gone = self.watches.remove(descriptor);
            }
        }
    }

    /// Waits for inotify events and adds the affected paths to `changes`.
    pub(crate) fn wait(
        &mut self,
        until: Option<Instant>,
        closed: BorrowedFd<'_>,
        changes: &mut Changes,
    ) -> io::Result<WakeReason> {
        let timeout = until.map_or(PollTimeout::NONE, |until| {
            poll_timeout(until.saturating_duration_since(Instant::now()))
        });
        let mut ready = [
            PollFd::new(self.inotify.as_fd(), PollFlags::POLLIN),
            PollFd::new(closed, PollFlags::POLLIN),
        ];
        match poll(&mut ready, timeout) {
            Err(nix::errno::Errno::EINTR) => return Ok(WakeReason::Events),
            Err(error) => return Err(error.into()),
            Ok(0) => return Ok(WakeReason::Timeout),
            Ok(_) if ready[1].any().unwrap_or(true) => return Ok(WakeReason::Closed),
            Ok(_) => {}
        }
        match self.inotify.read_events(&mut self.buffer) {
            Ok(events) => {
                for event in events {
                    record_event(&self.paths, event, changes, &self.root);
                }
            }
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(error) => return Err(error),
        }
        Ok(WakeReason::Events)
    }
}

/// Sleeps for `time`. Returns false early if the source is dropped.
pub(crate) fn sleep_unless_closed(time: Duration, closed: BorrowedFd<'_>) -> bool {
    let mut ready = [PollFd::new(closed, PollFlags::POLLIN)];
    poll(&mut ready, poll_timeout(time)) == Ok(0)
}

/// Rounds up, so that the time has passed when the poll times out.
fn poll_timeout(time: Duration) -> PollTimeout {
    let milliseconds = time.as_micros().div_ceil(1000);
    u16::try_from(milliseconds).unwrap_or(u16::MAX).into()
}

/// What ended a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WakeReason {
    Events,
    Timeout,
    /// The source was dropped.
    Closed,
}

fn record_event(
    paths: &HashMap<WatchDescriptor, PathBuf>,
    event: inotify::Event<&OsStr>,
    changes: &mut Changes,
    root: &Path,
) {
    if event.mask.contains(EventMask::Q_OVERFLOW) {
        changes.directories.insert(PathBuf::new());
        return;
    }
    // Events of removed watches may still be queued.
    let Some(directory) = paths.get(&event.wd) else {
        return;
    };
    let Some(name) = event.name else {
        // An event for the directory itself. The parent's watch reports it too, so only the root matters here.
        let gone =
            EventMask::DELETE_SELF | EventMask::MOVE_SELF | EventMask::UNMOUNT | EventMask::IGNORED;
        if directory.as_os_str().is_empty() && event.mask.intersects(gone) {
            changes.directories.insert(PathBuf::new());
        }
        return;
    };
    if name == VOLUME_DATA {
        if event
            .mask
            .intersects(EventMask::MOVED_TO | EventMask::CREATE)
        {
            changes.directories.insert(directory.clone());
        }
        return;
    }
    let path = directory.join(name);
    let is_directory = event.mask.contains(EventMask::ISDIR);
    match classify(&path, is_directory) {
        EntryKind::Directory => {
            if !event.mask.contains(EventMask::ATTRIB) {
                changes.directories.insert(path);
            }
        }
        EntryKind::File if event.mask.contains(EventMask::ATTRIB) => {
            changes.permissions.insert(path);
        }
        EntryKind::File => {
            // A new file is read once its writer closes it. Links produce no close event.
            let unfinished = event.mask.contains(EventMask::CREATE) && !is_link(&root.join(&path));
            if !unfinished {
                changes.files.insert(path);
            }
        }
        EntryKind::Ignored => {}
    }
}

/// Whether the path is a symbolic link or a hard link.
fn is_link(path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    std::fs::symlink_metadata(path)
        .is_ok_and(|metadata| metadata.is_symlink() || metadata.nlink() > 1)
}
