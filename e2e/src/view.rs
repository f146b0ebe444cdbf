// SPDX-License-Identifier: Apache-2.0
//! What a process sees inside a container: host name, environment, working directory and mounts.
//!
//! There are no images, so the root directory is assembled from the host's. Each entry of `/` is bound read-only into a
//! folder of the container's own. A directory that has to hold a new mount point is assembled entry by entry in the same
//! way, so no mount point is ever created on the host. `/tmp` always is, which makes it writable.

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
pub struct View {
    pub hostname: String,
    pub environment: BTreeMap<String, String>,
    pub directory: Option<PathBuf>,
    /// The folder that becomes `/`. Without mounts it is unused, and the process sees the lab's own files.
    pub root: PathBuf,
    pub mounts: Vec<Mount>,
}

/// A file or directory of the lab at a path of the container.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Mount {
    pub source: PathBuf,
    pub target: PathBuf,
    pub read_only: bool,
}

impl View {
    /// Where the view of a container is stored. No volume's name starts with a dot.
    pub fn file(state: &StateDir, node: Node, pod: &PodName, container: &str) -> PathBuf {
        let volumes = state.node(node).join("volumes").join(pod.slug());
        volumes.join(format!(".{container}.json"))
    }

    /// The stored view of the named container, or of the pod's first.
    pub fn find(state: &StateDir, pod: &PodRecord, container: Option<&str>) -> Option<PathBuf> {
        let first = pod.containers.first().map(|first| first.name.as_str());
        Some(Self::file(state, pod.node, &pod.pod, container.or(first)?))
            .filter(|file| file.exists())
    }

    /// Takes the calling process, which must have a single thread, into the view. The caller sets the environment.
    pub fn enter(&self) -> Result<()> {
        unshare(CloneFlags::CLONE_NEWUTS).context("cannot make a UTS namespace")?;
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
        unshare(CloneFlags::CLONE_NEWNS).context("cannot make a mount namespace")?;
        change(Path::new("/"), MsFlags::MS_REC | MsFlags::MS_PRIVATE)?;
        std::fs::create_dir_all(&self.root)?;
        let root = self.root.canonicalize()?;
        bind(&root, &root)?;
        // The root lies below one of the host's directories, and must not be copied with it.
        change(&root, MsFlags::MS_UNBINDABLE)?;

        let mut mounts = Vec::new();
        for mount in &self.mounts {
            mounts.push((resolve(&mount.target)?, mount));
        }
        mounts.sort_by(|a, b| a.0.cmp(&b.0));
        let directory = self.directory.as_deref().map(resolve).transpose()?;
        let mut own: Vec<PathBuf> = mounts.iter().map(|(target, _)| target.clone()).collect();
        own.extend(directory.clone().filter(|directory| !directory.exists()));
        assemble(Path::new("/"), &root, &own)?;
        protect_host(&root)?;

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

/// The absolute path with the host's symbolic links followed as far as it exists: `/var/run/x` is `/run/x`.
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

/// Binds the entries of the host's `directory` below `root`, except the paths in `own`.
fn assemble(directory: &Path, root: &Path, own: &[PathBuf]) -> Result<()> {
    std::fs::create_dir_all(below(root, directory))?;
    // A directory that this user cannot list is empty in the container.
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let (path, Ok(kind)) = (entry.path(), entry.file_type()) else {
            continue;
        };
        if own.contains(&path) {
            continue;
        }
        // Assembling /dev would break /dev/ptmx, so a mount point that exists there is used as it is.
        let holds = |own: &PathBuf| own.starts_with(&path) && !(is_kernels(&path) && own.exists());
        if kind.is_dir() && (path == Path::new("/tmp") || own.iter().any(holds)) {
            assemble(&path, root, own)?;
            continue;
        }
        let target = below(root, &path);
        let made = match std::fs::read_link(&path) {
            Ok(link) => allow_existing(std::os::unix::fs::symlink(link, target)),
            Err(_) => attach(&path, &target),
        };
        // An entry may vanish meanwhile, or be closed to this user.
        if path.exists() {
            made?;
        }
    }
    Ok(())
}

/// Whether the path belongs to a file system of the kernel's that programs have to write to.
fn is_kernels(path: &Path) -> bool {
    path.starts_with("/dev") || path.starts_with("/proc")
}

/// Makes all that was bound from the host read-only, and the kernel's settings.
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
        if point == root || is_kernels(&Path::new("/").join(inside)) {
            continue;
        }
        let made = make_read_only(&point);
        // A mount that is covered, gone or out of this user's reach cannot be written to either.
        let errno = made.as_ref().err().and_then(|error| error.downcast_ref());
        if !matches!(errno, Some(Errno::ENOENT | Errno::EACCES | Errno::EINVAL)) {
            made?;
        }
    }
    Ok(())
}

/// Creates the mount point and binds `source` to it.
fn attach(source: &Path, target: &Path) -> Result<()> {
    if source.is_dir() {
        std::fs::create_dir_all(target)?;
    } else if !target.exists() {
        std::fs::create_dir_all(target.parent().context("a mount point has a directory")?)?;
        allow_existing(File::create_new(target).map(drop))?;
    }
    bind(source, target)
}

fn allow_existing(made: std::io::Result<()>) -> Result<()> {
    match made {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error.into()),
        _ => Ok(()),
    }
}

fn bind(source: &Path, target: &Path) -> Result<()> {
    let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
    mount(Some(source), target, None::<&str>, flags, None::<&str>)
        .with_context(|| format!("cannot bind {}", source.display()))
}

fn change(point: &Path, flags: MsFlags) -> Result<()> {
    mount(None::<&str>, point, None::<&str>, flags, None::<&str>)
        .with_context(|| format!("cannot change the mount at {}", point.display()))
}

fn make_read_only(point: &Path) -> Result<()> {
    // In a user namespace the kernel refuses a remount that drops one of these.
    let locked = [
        (FsFlags::ST_NOSUID, MsFlags::MS_NOSUID),
        (FsFlags::ST_NODEV, MsFlags::MS_NODEV),
        (FsFlags::ST_NOEXEC, MsFlags::MS_NOEXEC),
    ];
    let present = statvfs(point)?.flags();
    let kept = locked
        .into_iter()
        .filter(|(flag, _)| present.contains(*flag));
    let remount = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
    change(point, kept.fold(remount, |flags, (_, flag)| flags | flag))
}
