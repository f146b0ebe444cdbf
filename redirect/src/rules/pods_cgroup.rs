// SPDX-License-Identifier: Apache-2.0
//! Finds the cgroup that holds all pods of the node. It tells a root pod with `hostNetwork` from the kubelet.
//!
//! The agent is a pod itself, so it is an ancestor of the agent's own cgroup. A container sees no ancestor, and since Linux 6.12
//! cannot name one in a rule either, so both happen in the node's cgroup namespace. Blocking.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use nix::sched::{CloneFlags, setns};

/// Where a node mounts cgroup v2: beside cgroup v1, or alone.
const MOUNTS: [&str; 2] = ["sys/fs/cgroup/unified", "sys/fs/cgroup"];

/// The cgroup v2 of all pods.
#[derive(Debug, Clone)]
pub struct PodsCgroup {
    /// The inode number of its directory.
    pub id: u64,
    /// The node's cgroup namespace, if it is not this process's.
    pub namespace: Option<Arc<File>>,
}

impl PodsCgroup {
    /// `None` if this process is in no pod, or the node's first process is in the same.
    ///
    /// # Errors
    /// The node has no cgroup v2, or its `/proc` is not under `host_root`.
    pub(crate) fn find(host_root: &Path) -> io::Result<Option<Self>> {
        let init = host_root.join("proc/1");
        let namespace = File::open(init.join("ns/cgroup"))?;
        let is_own = namespace.metadata()?.ino() == fs::metadata("/proc/self/ns/cgroup")?.ino();
        let namespace = (!is_own).then(|| Arc::new(namespace));

        let read = || -> io::Result<[String; 2]> {
            enter(namespace.as_deref())?;
            Ok([
                fs::read_to_string("/proc/thread-self/cgroup")?,
                fs::read_to_string(init.join("cgroup"))?,
            ])
        };
        let read = std::thread::scope(|scope| scope.spawn(read).join());
        let [own, of_init] = read.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        if !own.contains("kubepods")
            || pods_path(&own).is_some_and(|it| pods_path(&of_init) == Some(it))
        {
            return Ok(None);
        }

        let lacks_v2 = || io::Error::other("the pods are in no cgroup v2");
        let path = pods_path(&own).ok_or_else(lacks_v2)?;
        let directories = MOUNTS
            .iter()
            .map(|mount| init.join("root").join(mount).join(path));
        let id = directories.filter_map(|it| fs::metadata(it).ok()).next();
        Ok(Some(Self {
            id: id.ok_or_else(lacks_v2)?.ino(),
            namespace,
        }))
    }

    /// Lets the calling thread write rules that name this cgroup.
    pub(super) fn enter_namespace(&self) -> io::Result<()> {
        enter(self.namespace.as_deref())
    }
}

fn enter(namespace: Option<&File>) -> io::Result<()> {
    namespace.map_or(Ok(()), |it| Ok(setns(it, CloneFlags::CLONE_NEWCGROUP)?))
}

/// The kubelet's cgroup for all pods, from `/proc/<pid>/cgroup`. The innermost one counts, because a node may run in a pod.
fn pods_path(cgroups: &str) -> Option<&Path> {
    let own = cgroups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    Path::new(own).ancestors().find(|path| {
        let name = path.file_name().and_then(|name| name.to_str());
        name.is_some_and(|name| name == "kubepods" || name.ends_with("kubepods.slice"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_innermost_cgroup_of_all_pods_is_found() {
        for (cgroups, expected) in [
            ("0::/kubepods/burstable/pod1/c0ffee\n", Some("kubepods")),
            (
                "0::/kubepods.slice/kubepods-besteffort.slice/kubepods-besteffort-pod1.slice/cri-c0ffee.scope\n",
                Some("kubepods.slice"),
            ),
            (
                "0::/kubelet.slice/kubelet-kubepods.slice/kubelet-kubepods-pod1.slice/cri-c0ffee.scope\n",
                Some("kubelet.slice/kubelet-kubepods.slice"),
            ),
            (
                "4:memory:/other\n0::/kubepods/pod1/node/kubepods/pod2/c0ffee\n",
                Some("kubepods/pod1/node/kubepods"),
            ),
            ("4:memory:/kubepods/pod1/c0ffee\n0::/\n", None),
            ("0::/system.slice/kubelet.service\n", None),
        ] {
            assert_eq!(pods_path(cgroups), expected.map(Path::new), "{cgroups}");
        }
    }
}
