// SPDX-License-Identifier: Apache-2.0
//! A cgroup for each pod, named as the kubelet names it, so that the node agent can map a process to its pod.
//!
//! ```text
//!  <cgroup file system>/culvert-<number>/kubepods/pod<uid>/c0ffee     every process of the pod
//! ```
//! The cgroups set no limits. If the user cannot create cgroups, as in most user namespaces, the lab runs without them.
//! A node agent that has lost its persisted state then finds no pods.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::lab::progress;

/// A placeholder container ID. Istio's node agent finds a process only below the cgroup of its pod.
const CONTAINER_ID: &str = "c0ffee";

/// The cgroups of one lab, removed on drop.
#[derive(Debug)]
pub struct Cgroups {
    /// `None` if cgroups cannot be created.
    root: Option<PathBuf>,
}

impl Cgroups {
    /// Creates the lab's root cgroup, if possible.
    pub fn create() -> Self {
        match Self::try_create() {
            Ok(root) => Self { root: Some(root) },
            Err(error) => {
                progress(format!("pods have no cgroups: {error:#}"));
                Self { root: None }
            }
        }
    }

    /// Whether the current user can create cgroups for pods.
    pub fn are_available() -> bool {
        Self::create().root.is_some()
    }

    fn try_create() -> Result<PathBuf> {
        let mounts =
            std::fs::read_to_string("/proc/self/mountinfo").context("/proc/self/mountinfo")?;
        let mount = cgroup2_mount(&mounts).context("no file system of type cgroup2 is mounted")?;
        let root = mount.join(format!("culvert-{:08x}", rand::random::<u32>()));
        let root = root.join("kubepods");
        std::fs::create_dir_all(&root)
            .with_context(|| format!("cannot create {}", root.display()))?;
        Ok(root)
    }

    /// The cgroup of a pod, created if missing.
    pub(crate) fn for_pod(&self, uid: &str) -> Option<PathBuf> {
        let path = self.root.as_ref()?.join(format!("pod{uid}/{CONTAINER_ID}"));
        match std::fs::create_dir_all(&path) {
            Ok(()) => Some(path),
            Err(error) => {
                progress(format!("{}: {error}", path.display()));
                None
            }
        }
    }

    /// Removes the cgroup of a pod whose processes have exited.
    pub fn remove(&self, uid: &str) {
        if let Some(root) = &self.root {
            // This fails while a process is still exiting; `drop` retries it.
            remove_pod(&root.join(format!("pod{uid}")));
        }
    }
}

impl Drop for Cgroups {
    fn drop(&mut self) {
        let Some(root) = &self.root else { return };
        for entry in std::fs::read_dir(root).into_iter().flatten().flatten() {
            remove_pod(&entry.path());
        }
        let _best_effort = std::fs::remove_dir(root);
        if let Some(lab) = root.parent() {
            let _best_effort = std::fs::remove_dir(lab);
        }
    }
}

fn remove_pod(cgroup: &Path) {
    let _best_effort = std::fs::remove_dir(cgroup.join(CONTAINER_ID));
    let _best_effort = std::fs::remove_dir(cgroup);
}

/// Finds the cgroup v2 mount point in `/proc/self/mountinfo`.
fn cgroup2_mount(mounts: &str) -> Option<PathBuf> {
    mounts.lines().find_map(|line| {
        let (mount, file_system) = line.split_once(" - ")?;
        let is_unified = file_system.split_whitespace().next() == Some("cgroup2");
        let mount_point = mount.split_whitespace().nth(4)?;
        is_unified.then(|| mount_point.into())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_cgroup2_mount_point() {
        let mounts = "24 30 0:22 / /proc rw,nosuid - proc proc rw\n\
            35 25 0:30 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n\
            36 25 0:31 / /sys/fs/cgroup/unified rw,nosuid shared:9 - cgroup2 cgroup2 rw,nsdelegate\n";
        assert_eq!(cgroup2_mount(mounts), Some("/sys/fs/cgroup/unified".into()));
        assert_eq!(
            cgroup2_mount("24 30 0:22 / /proc rw - proc proc rw\n"),
            None
        );
    }
}
