// SPDX-License-Identifier: Apache-2.0
//! A directory of manifests as an event source. Rescans the paths that inotify reports and feeds the manifest store.
//!
//! Reading and parsing run on a dedicated thread, so a large change does not delay other work. The thread sends one
//! batch at a time: a slow consumer blocks only this thread, and gets the coalesced changes in its next batch.

mod links;
mod manifests;
mod watch;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::io::{self, PipeReader, Read};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use crate::overlay::STATUS_DIRECTORY;
use crate::source::{OpenError, Origin, Source};
use kinds::parse::{MAX_DIRECTORY_DEPTH, MAX_FILE_BYTES};
use kinds::{Batch, Diagnostic, Severity};
use links::{LinkedFiles, RootTarget};
use manifests::{FileContents, ManifestStore, SnapshotStore, ValidFile};
use watch::{Changes, DirectoryWatcher, EntryKind, WakeReason, classify, sleep_unless_closed};

const MAX_STATUS_BYTES: u64 = 1 << 20;

/// Many new files, as at the start, are parsed on up to this many threads, with at least this many files for each.
const MAX_PARSER_THREADS: usize = 4;
const MIN_FILES_PER_THREAD: usize = 64;

/// Changes that are at most this far apart go into one batch.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(5);
/// Upper bound on debouncing.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(50);
/// Git deletes a renamed file first, and writes the new one among all others. So a deletion waits for a pause this long.
const DELETION_DELAY: Duration = Duration::from_millis(250);
/// Upper bound on that wait.
const MAX_DELETION_DELAY: Duration = Duration::from_secs(10);
/// Rescan interval while a path cannot be watched or read.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The link to the current files of a Kubernetes volume. The kubelet swaps it first, and only then adds the links of new keys.
const VOLUME_DATA: &str = "..data";

/// A watched directory. Use it through the [`Source`] that `open` returns.
///
/// - Reads `*.yaml`, `*.yml` and `*.json` (case-insensitive) recursively. Names that begin with a dot are skipped,
///   except `.status`, which holds the files of [`StatusWriter`](crate::StatusWriter)s.
/// - YAML files may hold several documents; lists (`List`, `PodList`) are expanded to their items.
/// - An object that no file defines any more is deleted. If it is defined twice, the definition seen first wins.
/// - An invalid object or file keeps its last valid state, and is listed in each batch's problems until it is fixed.
/// - An invalid security resource with no valid state becomes a placeholder ([`Loss::Spec`](kinds::Loss::Spec)).
/// - If the directory itself disappears, all objects are kept until it is back.
#[derive(Debug)]
pub struct Directory;

impl Directory {
    /// Starts reading and watching `path`. Needs no runtime; the thread exits when the source is dropped.
    pub fn open(path: impl AsRef<Path>) -> Result<Source, OpenError> {
        Self::start(path.as_ref().to_owned(), None)
    }

    /// Like [`Self::open`], but persists the last valid version of each file in `snapshot_dir`, as a fallback for files
    /// that are invalid after a restart. That directory is created, and must hold nothing else.
    pub fn open_persistent(
        path: impl AsRef<Path>,
        snapshot_dir: PathBuf,
    ) -> Result<Source, OpenError> {
        let root = path.as_ref().to_owned();
        Self::start(root.clone(), Some(SnapshotStore::new(snapshot_dir, root)))
    }

    fn start(root: PathBuf, snapshots: Option<SnapshotStore>) -> Result<Source, OpenError> {
        fs::read_dir(&root).map_err(|source| OpenError::Directory {
            path: root.clone(),
            source,
        })?;
        let watch_error = |source| OpenError::Watch {
            path: root.clone(),
            source,
        };
        let (closed, open) = io::pipe().map_err(watch_error)?;
        let scanner =
            DirectoryScanner::new(root.clone(), closed, snapshots).map_err(watch_error)?;
        let (sender, batches) = mpsc::channel(1);
        std::thread::Builder::new()
            .name("cluster-directory".to_owned())
            .spawn(move || scanner.run(&sender))
            .map_err(OpenError::Thread)?;
        Ok(Source {
            peeked: None,
            batches,
            origin: Origin::Directory { _shutdown: open },
        })
    }
}

struct DirectoryScanner {
    root: PathBuf,
    closed: PipeReader,
    watcher: DirectoryWatcher,
    manifests: ManifestStore,
    errors: DirectoryErrors,
    /// Files that exist but could not be read. They are polled, because the cause (out of descriptors or memory, an
    /// unavailable disk or server) can clear without an inotify event.
    unreadable: BTreeSet<PathBuf>,
    links: LinkedFiles,
    /// As of the last scan.
    root_target: RootTarget,
}

/// Directories that currently cannot be read or watched.
#[derive(Default)]
struct DirectoryErrors {
    problems: BTreeMap<PathBuf, Diagnostic>,
    /// Directories that may hold manifests and cannot be listed.
    unlisted: BTreeSet<PathBuf>,
}

impl DirectoryErrors {
    fn record(&mut self, path: &Path, severity: Severity, reason: String) {
        let problem = Diagnostic::new(severity, path, reason);
        self.problems.insert(path.to_owned(), problem);
    }

    fn clear_under(&mut self, directory: &Path) {
        self.problems.retain(|path, _| !path.starts_with(directory));
        self.unlisted.retain(|path| !path.starts_with(directory));
    }

    fn is_root_unlisted(&self) -> bool {
        self.unlisted.contains(Path::new(""))
    }

    /// Whether inotify events alone could miss a change.
    fn needs_polling(&self) -> bool {
        self.problems
            .values()
            .any(|problem| problem.severity == Severity::Error)
    }
}

/// The result of walking a directory tree.
#[derive(Default)]
struct Listing {
    files: BTreeSet<PathBuf>,
    /// Directories that could not be listed.
    failed: BTreeSet<PathBuf>,
}

impl DirectoryScanner {
    fn new(
        root: PathBuf,
        closed: PipeReader,
        snapshots: Option<SnapshotStore>,
    ) -> io::Result<Self> {
        Ok(Self {
            root_target: RootTarget::of(&root),
            watcher: DirectoryWatcher::new(root.clone())?,
            root,
            closed,
            manifests: ManifestStore::new(snapshots),
            errors: DirectoryErrors::default(),
            unreadable: BTreeSet::new(),
            links: LinkedFiles::default(),
        })
    }

    /// Ends when the source is dropped.
    fn run(mut self, batches: &mpsc::Sender<Batch>) -> Option<()> {
        let mut changes = Changes::everything();
        loop {
            self.scan(&changes);
            self.confirm_deletions()?;
            if !self.errors.unlisted.is_empty() {
                self.manifests.mark_unlisted();
            }
            if let Some(batch) = self.manifests.commit() {
                batches.blocking_send(batch).ok()?;
            }

            let poll = self.errors.needs_polling()
                || !self.unreadable.is_empty()
                || !self.links.is_empty()
                || self.root_target.is_linked;
            changes = self.wait_for_changes(poll.then(|| Instant::now() + POLL_INTERVAL))?;
            if changes.is_empty() {
                changes = self.paths_to_retry();
            }
        }
    }

    /// Reads on until the deleted objects are back in other files, or the writer has finished.
    fn confirm_deletions(&mut self) -> Option<()> {
        let mut has_warned = false;
        let mut deadline = Instant::now() + MAX_DELETION_DELAY;
        let mut quiet_at = Instant::now() + DELETION_DELAY;
        while self.manifests.is_losing_configuration() {
            let mut changes = self.wait_for_changes(Some(quiet_at))?;
            if self.errors.is_root_unlisted() || RootTarget::of(&self.root) != self.root_target {
                changes = Changes::everything();
            }
            // Decided before the scan, so that what is written during a long one is still read.
            let now = Instant::now();
            if changes.has_manifests() {
                quiet_at = now + DELETION_DELAY;
            }
            self.scan(&changes);

            // `rm -r` deletes the files before their directory.
            if self.errors.is_root_unlisted() {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(directory = %self.root.display(), "keeping all objects until the directory can be read again");
                }
                deadline = now + MAX_DELETION_DELAY;
                quiet_at = now + DELETION_DELAY;
            } else if now >= quiet_at.min(deadline) {
                break;
            }
        }
        Some(())
    }

    /// Waits for changes and debounces them. They are empty after a timeout. Returns None when the source is dropped.
    fn wait_for_changes(&mut self, mut until: Option<Instant>) -> Option<Changes> {
        let mut changes = Changes::default();
        let mut deadline = None;
        loop {
            match self.watcher.wait(until, self.closed.as_fd(), &mut changes) {
                Ok(WakeReason::Closed) => return None,
                Ok(WakeReason::Events) if changes.is_empty() => {}
                Ok(WakeReason::Events) => {
                    let deadline =
                        *deadline.get_or_insert_with(|| Instant::now() + MAX_BATCH_DELAY);
                    until = Some(deadline.min(Instant::now() + DEBOUNCE_DELAY));
                }
                Ok(WakeReason::Timeout) => return Some(changes),
                Err(error) => {
                    // Not expected to happen; fall back to polling.
                    tracing::error!(directory = %self.root.display(), %error, "failed to watch for changes");
                    return sleep_unless_closed(POLL_INTERVAL, self.closed.as_fd())
                        .then(Changes::everything);
                }
            }
        }
    }

    /// The paths to retry because the last scan could not read them.
    fn paths_to_retry(&self) -> Changes {
        if self.errors.needs_polling() {
            return Changes::everything();
        }
        Changes {
            files: self.unreadable.clone(),
            ..Changes::default()
        }
    }

    /// Rescans the paths that may have changed.
    fn scan(&mut self, changes: &Changes) {
        let root_target = RootTarget::of(&self.root);
        if root_target != self.root_target {
            self.root_target = root_target;
            self.scan_directory(Path::new(""));
        }

        for directory in &changes.directories {
            self.scan_directory(directory);
        }
        for file in &changes.files {
            if !changes.directories.iter().any(|dir| file.starts_with(dir)) {
                self.scan_file(file);
            }
        }
        for file in &changes.permissions {
            if self.manifests.has_problems(file) {
                self.scan_file(file);
            }
        }
        for link in self.links.poll(&self.root) {
            self.scan_file(&link);
        }
        self.manifests
            .set_directory_problems(self.errors.problems.values().cloned().collect());
    }

    /// Rescans a directory recursively and removes the files that no longer exist.
    fn scan_directory(&mut self, directory: &Path) {
        self.errors.clear_under(directory);
        self.watcher.unwatch(directory);
        let mut listing = Listing::default();
        self.walk(directory, &mut listing);
        for known in self.manifests.files_under(directory) {
            // Files in a directory that cannot be listed may still exist.
            if !listing.files.contains(&known)
                && !listing.failed.iter().any(|dir| known.starts_with(dir))
            {
                self.manifests.remove(&known);
                self.links.forget(&known);
            }
        }

        let paths = listing.files.iter().map(PathBuf::as_path);
        let new = Vec::from_iter(
            paths
                .clone()
                .filter(|path| self.manifests.is_new_manifest(path)),
        );
        for path in &new {
            self.links.record(&self.root, path);
        }
        let mut parsed = parse_in_parallel(&self.root, &new);
        // In the listing's order, which decides between two definitions of an object.
        for path in paths {
            match parsed.remove(path) {
                Some(file) => self.manifests.add(path, file),
                None => self.scan_file(path),
            }
        }
    }

    /// Watches each directory before listing it, so that no new file is missed.
    fn walk(&mut self, directory: &Path, listing: &mut Listing) {
        let is_root = directory.as_os_str().is_empty();
        if directory.components().count() > MAX_DIRECTORY_DEPTH {
            let reason = format!("not read: more than {MAX_DIRECTORY_DEPTH} directories deep");
            self.errors.record(directory, Severity::Warning, reason);
            return;
        }
        let watched = self.watcher.watch(directory);
        let listed = fs::read_dir(self.root.join(directory))
            .and_then(|entries| entries.collect::<io::Result<Vec<_>>>());
        match (watched, listed) {
            (_, Err(error)) if is_not_found(&error) && !is_root => {}
            (_, Err(error)) => {
                listing.failed.insert(directory.to_owned());
                if !directory.starts_with(STATUS_DIRECTORY) && !directory.ends_with("lost+found") {
                    self.errors.unlisted.insert(directory.to_owned());
                }
                let reason = format!("reading the directory: {error}");
                self.errors.record(directory, Severity::Error, reason);
            }
            (watched, Ok(entries)) => {
                if let Err(error) = watched {
                    let reason = format!(
                        "failed to watch for changes, polling every second instead: {error}"
                    );
                    self.errors.record(directory, Severity::Error, reason);
                }
                for entry in entries {
                    self.walk_entry(directory, &entry, listing);
                }
            }
        }
    }

    fn walk_entry(&mut self, directory: &Path, entry: &fs::DirEntry, listing: &mut Listing) {
        let path = directory.join(entry.file_name());
        let Ok(kind) = entry.file_type() else { return };
        match classify(&path, kind.is_dir()) {
            EntryKind::Directory => self.walk(&path, listing),
            EntryKind::File => {
                listing.files.insert(path);
            }
            EntryKind::Ignored if entry.file_name() == VOLUME_DATA => {
                let keys = fs::read_dir(entry.path()).into_iter().flatten().flatten();
                let paths = keys.map(|key| directory.join(key.file_name()));
                listing
                    .files
                    .extend(paths.filter(|path| classify(path, false) == EntryKind::File));
            }
            EntryKind::Ignored
                if kind.is_symlink() && classify(&path, true) == EntryKind::Directory =>
            {
                let is_directory_link =
                    fs::metadata(self.root.join(&path)).is_ok_and(|target| target.is_dir());
                if is_directory_link {
                    let reason = "not read: a symbolic link to a directory".to_owned();
                    self.errors.record(&path, Severity::Info, reason);
                }
            }
            EntryKind::Ignored => {}
        }
    }

    fn scan_file(&mut self, path: &Path) {
        self.unreadable.remove(path);
        self.links.record(&self.root, path);

        let file = self.root.join(path);
        let contents = match (read(&file, size_limit(path)), path.file_name()) {
            (Err(error), Some(key)) if is_not_found(&error) => read(
                &file.with_file_name(VOLUME_DATA).join(key),
                size_limit(path),
            ),
            (contents, _) => contents,
        };
        match contents {
            Ok(contents) => self.manifests.read(path, contents),
            Err(error) if is_not_found(&error) && !awaits_target(&file) => {
                self.manifests.remove(path)
            }
            Err(error) => {
                self.unreadable.insert(path.to_owned());
                self.manifests.read(path, Err(error.to_string()));
            }
        }
    }
}

/// Returns the valid files, or none if there are too few. The caller reads the others, and reports their errors.
fn parse_in_parallel<'p>(root: &Path, paths: &[&'p Path]) -> HashMap<&'p Path, ValidFile> {
    let useful_threads = (paths.len() / MIN_FILES_PER_THREAD).min(MAX_PARSER_THREADS);
    if useful_threads < 2 {
        return HashMap::new();
    }
    let threads = std::thread::available_parallelism()
        .map_or(1, usize::from)
        .min(useful_threads);

    let parse = |&path: &&'p Path| {
        let contents = read(&root.join(path), MAX_FILE_BYTES).ok()?;
        Some((path, ValidFile::parse(path, contents)?))
    };
    std::thread::scope(|scope| {
        let running = paths
            .chunks(paths.len().div_ceil(threads))
            .filter_map(|part| {
                let parse_part = || Vec::from_iter(part.iter().filter_map(parse));
                std::thread::Builder::new()
                    .spawn_scoped(scope, parse_part)
                    .ok()
            });
        let running = Vec::from_iter(running).into_iter();
        running
            .flat_map(|thread| thread.join().unwrap_or_default())
            .collect()
    })
}

fn size_limit(path: &Path) -> u64 {
    if path.starts_with(STATUS_DIRECTORY) {
        MAX_STATUS_BYTES
    } else {
        MAX_FILE_BYTES
    }
}

/// Whether a file that is not found is a link whose target may return, as when its volume is mounted. The link of a key that
/// has left a Kubernetes volume is only waiting to be removed.
fn awaits_target(file: &Path) -> bool {
    fs::read_link(file).is_ok_and(|target| {
        !target.starts_with(VOLUME_DATA) || !file.with_file_name(VOLUME_DATA).is_dir()
    })
}

fn is_not_found(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
    )
}

/// Reads a file. The inner error rejects the file itself, so a retry would not help.
fn read(path: &Path, limit: u64) -> io::Result<FileContents> {
    // Check the file type first, because opening a FIFO would block.
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Ok(Err("not a regular file".to_owned()));
    }
    let size = usize::try_from(metadata.len().min(limit)).unwrap_or_default();
    let mut bytes = Vec::with_capacity(size + 1);
    let file = fs::File::open(path)?;
    if file.take(limit + 1).read_to_end(&mut bytes)? as u64 > limit {
        return Ok(Err(format!("larger than {} MiB", limit >> 20)));
    }
    Ok(Ok(bytes))
}

#[cfg(test)]
mod tests;
