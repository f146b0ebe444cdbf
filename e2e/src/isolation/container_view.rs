// SPDX-License-Identifier: Apache-2.0
//! What a process sees inside a container: host name, environment, working directory and mounts.
//!
//! There are no images, so the root directory is assembled from the host's. Each entry of `/` is bind-mounted read-only
//! into a per-container directory. A directory that needs a new mount point is assembled entry by entry in the same
//! way, so no mount point is ever created on the host. `/tmp` is assembled too, which makes it writable.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::statvfs::{FsFlags, statvfs};
use serde::{Deserialize, Serialize};

use crate::state::{PodRecord, StateDir};
use crate::topology::{Node, PodName};

/// The view of one container. The kubelet stores it, and the container, its probes and `exec` enter it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ContainerView {
    pub hostname: String,
    pub environment: BTreeMap<String, String>,
    pub directory: Option<PathBuf>,
    /// The directory that becomes `/`. Without mounts it is unused, and the process sees the lab's own files.
    pub root: PathBuf,
    pub mounts: Vec<Mount>,
    #[serde(default)]
    pub host_files: HostFiles,
}

/// What a container with mounts may do with the host's files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum HostFiles {
    #[default]
    ReadOnly,
    /// As without mounts. `/tmp` is the host's.
    Writable,
}

/// A file or directory of the lab, mounted at a path in the container.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Mount {
    pub source: PathBuf,
    pub target: PathBuf,
    pub read_only: bool,
}

impl ContainerView {
    /// Where the view of a container is stored. No volume's name starts with a dot.
    pub(crate) fn file(state: &StateDir, node: Node, pod: &PodName, container: &str) -> PathBuf {
        let volumes = state.node(node).join("volumes").join(pod.slug());
        volumes.join(format!(".{container}.json"))
    }

    /// The stored view of the named container, or of the pod's first.
    pub(crate) fn find(
        state: &StateDir,
        pod: &PodRecord,
        container: Option<&str>,
    ) -> Option<PathBuf> {
        let first = pod.containers.first().map(|first| first.name.as_str());
        Some(Self::file(state, pod.node, &pod.pod, container.or(first)?))
            .filter(|file| file.exists())
    }

    /// Moves the calling process, which must be single-threaded, into the view. The caller sets the environment.
    pub(crate) fn enter(&self) -> Result<()> {
        unshare(CloneFlags::CLONE_NEWUTS).context("cannot create a UTS namespace")?;
        nix::unistd::sethostname(&self.hostname).context("cannot set the host name")?;
        let before = std::env::current_dir().unwrap_or_else(|_| "/".into());
        if !self.mounts.is_empty() {
            self.change_root()?;
        }
        match &self.directory {
            Some(directory) => std::env::set_current_dir(directory)
                .with_context(|| format!("workingDir {}", directory.display())),
            None => std::env::set_current_dir(before)
                .or_else(|_| std::env::set_current_dir("/"))
                .context("no working directory"),
        }
    }

    fn change_root(&self) -> Result<()> {
        unshare(CloneFlags::CLONE_NEWNS).context("cannot create a mount namespace")?;
        set_mount_flags(Path::new("/"), MsFlags::MS_REC | MsFlags::MS_PRIVATE)?;
        std::fs::create_dir_all(&self.root)?;
        let root = self.root.canonicalize()?;
        bind(&root, &root)?;
        // The root is below a host directory, and must not be included in that directory's recursive bind mount.
        set_mount_flags(&root, MsFlags::MS_UNBINDABLE)?;

        let mut mounts = Vec::new();
        for mount in &self.mounts {
            mounts.push((resolve(&mount.target)?, mount));
        }
        mounts.sort_by(|a, b| a.0.cmp(&b.0));
        let directory = self.directory.as_deref().map(resolve).transpose()?;
        let mut excluded: Vec<PathBuf> = mounts.iter().map(|(target, _)| target.clone()).collect();
        excluded.extend(directory.clone().filter(|directory| !directory.exists()));
        assemble(Path::new("/"), &root, &excluded, self.host_files)?;
        if self.host_files == HostFiles::ReadOnly {
            protect_host(&root)?;
        }

        for (target, mount) in &mounts {
            attach(&mount.source, &below(&root, target))
                .with_context(|| format!("mountPath {}", mount.target.display()))?;
        }
        // Last, because an inner mount point is created inside the outer volume.
        for (target, _) in mounts.iter().filter(|(_, mount)| mount.read_only) {
            make_read_only(&below(&root, target))?;
        }
        if let Some(directory) = directory {
            std::fs::create_dir_all(below(&root, &directory)).context("workingDir")?;
        }
        nix::unistd::chroot(&root).context("cannot enter the container's root")
    }
}

/// Makes the path absolute and resolves the host's symlinks in the part that exists: `/var/run/x` is `/run/x`.
fn resolve(path: &Path) -> Result<PathBuf> {
    let path = Path::new("/").join(path);
    ensure!(
        !path.components().any(|part| part == Component::ParentDir),
        "{}: a container's path must not contain `..`",
        path.display()
    );
    let existing = path.ancestors().find_map(|ancestor| {
        let rest = path.strip_prefix(ancestor).ok()?;
        Some(ancestor.canonicalize().ok()?.join(rest))
    });
    Ok(existing.unwrap_or(path).components().collect())
}

fn below(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// Bind-mounts the entries of the host's `directory` below `root`, except the paths in `excluded`.
fn assemble(
    directory: &Path,
    root: &Path,
    excluded: &[PathBuf],
    host_files: HostFiles,
) -> Result<()> {
    std::fs::create_dir_all(below(root, directory))?;
    // A directory that this user cannot list is empty in the container.
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let (path, Ok(kind)) = (entry.path(), entry.file_type()) else {
            continue;
        };
        if excluded.contains(&path) {
            continue;
        }
        // Assembling /dev would break /dev/ptmx, so a mount point that exists there is used as it is.
        let contains_target = |target: &PathBuf| {
            target.starts_with(&path) && !(is_kernel_fs(&path) && target.exists())
        };
        let is_own_tmp = host_files == HostFiles::ReadOnly && path == Path::new("/tmp");
        if kind.is_dir() && (is_own_tmp || excluded.iter().any(contains_target)) {
            assemble(&path, root, excluded, host_files)?;
            continue;
        }
        let target = below(root, &path);
        let result = match std::fs::read_link(&path) {
            Ok(link) => allow_existing(std::os::unix::fs::symlink(link, target)),
            Err(_) => attach(&path, &target),
        };
        // An entry may have been removed meanwhile, or be inaccessible to this user.
        if path.exists() {
            result?;
        }
    }
    Ok(())
}

/// Whether the path is in a kernel file system that must stay writable.
fn is_kernel_fs(path: &Path) -> bool {
    path.starts_with("/dev") || path.starts_with("/proc")
}

/// Makes all mounts from the host, and `/proc/sys`, read-only.
fn protect_host(root: &Path) -> Result<()> {
    let settings = root.join("proc/sys");
    bind(&settings, &settings)?;
    make_read_only(&settings)?;
    let table = std::fs::read("/proc/self/mountinfo").context("/proc/self/mountinfo")?;
    for line in String::from_utf8_lossy(&table).lines() {
        let point = line.split(' ').nth(4).unwrap_or_default();
        let point = PathBuf::from(point.replace("\\040", " ").replace("\\134", "\\"));
        let Ok(inside) = point.strip_prefix(root) else {
            continue;
        };
        if point == root || is_kernel_fs(&Path::new("/").join(inside)) {
            continue;
        }
        let result = make_read_only(&point);
        // A mount that is hidden, gone or inaccessible cannot be written to either.
        let errno = result.as_ref().err().and_then(|error| error.downcast_ref());
        if !matches!(errno, Some(Errno::ENOENT | Errno::EACCES | Errno::EINVAL)) {
            result?;
        }
    }
    Ok(())
}

/// Creates the mount point and binds `source` to it.
fn attach(source: &Path, target: &Path) -> Result<()> {
    if source.is_dir() {
        std::fs::create_dir_all(target)?;
    } else if !target.exists() {
        std::fs::create_dir_all(
            target
                .parent()
                .context("the mount point has no parent directory")?,
        )?;
        allow_existing(File::create_new(target).map(drop))?;
    }
    bind(source, target)
}

fn allow_existing(result: std::io::Result<()>) -> Result<()> {
    match result {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error.into()),
        _ => Ok(()),
    }
}

fn bind(source: &Path, target: &Path) -> Result<()> {
    let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
    mount(Some(source), target, None::<&str>, flags, None::<&str>)
        .with_context(|| format!("cannot bind {}", source.display()))
}

fn set_mount_flags(point: &Path, flags: MsFlags) -> Result<()> {
    mount(None::<&str>, point, None::<&str>, flags, None::<&str>)
        .with_context(|| format!("cannot change the mount at {}", point.display()))
}

fn make_read_only(point: &Path) -> Result<()> {
    // In a user namespace the kernel rejects a remount that clears one of these flags.
    let locked = [
        (FsFlags::ST_NOSUID, MsFlags::MS_NOSUID),
        (FsFlags::ST_NODEV, MsFlags::MS_NODEV),
        (FsFlags::ST_NOEXEC, MsFlags::MS_NOEXEC),
    ];
    let current = statvfs(point)?.flags();
    let kept = locked
        .into_iter()
        .filter(|(flag, _)| current.contains(*flag));
    let remount = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
    set_mount_flags(point, kept.fold(remount, |flags, (_, flag)| flags | flag))
}
