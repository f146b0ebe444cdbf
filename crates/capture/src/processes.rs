// SPDX-License-Identifier: Apache-2.0
//! Finds the processes of a node's pods in `/proc`.
//!
//! A process is matched to a pod by its cgroup, which the kubelet names after the pod's UID and which the process cannot leave.

use std::io;
use std::path::Path;

/// A process of a pod.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PodProcess {
    pub pid: i32,
    pub pod_uid: String,
    /// The content of `/proc/<pid>/cgroup`, which tells the pod's containers apart.
    pub cgroup: String,
}

impl PodProcess {
    /// `None` if the process has exited, or belongs to no pod.
    pub fn read(proc: &Path, pid: i32) -> Option<Self> {
        let cgroup = std::fs::read_to_string(proc.join(format!("{pid}/cgroup"))).ok()?;
        Some(Self {
            pid,
            pod_uid: pod_uid(&cgroup)?,
            cgroup,
        })
    }
}

/// The processes of all pods.
///
/// # Errors
/// The list of processes cannot be read.
pub fn of_pods(proc: &Path) -> io::Result<impl Iterator<Item = PodProcess>> {
    let entries = std::fs::read_dir(proc)?.flatten();
    Ok(entries
        .filter_map(|entry| PodProcess::read(proc, entry.file_name().to_str()?.parse().ok()?)))
}

/// The UID of the pod that a process belongs to, from `/proc/<pid>/cgroup`: lines of `id:controllers:path`.
///
/// The kubelet creates `…/pod<uid>/…` or, with systemd, `…/…-pod<uid with underscores>.slice/…`. The outermost match
/// counts, because a container may create cgroups below its own. Returns `None` if hierarchies name different pods.
fn pod_uid(cgroup: &str) -> Option<String> {
    let mut uids = cgroup.lines().filter_map(|line| {
        let path = line.splitn(3, ':').nth(2)?;
        path.split('/').find_map(uid_of_segment)
    });
    let first = uids.next()?;
    uids.all(|uid| uid == first).then_some(first)
}

fn uid_of_segment(segment: &str) -> Option<String> {
    let uid = match segment.strip_suffix(".slice") {
        Some(slice) => slice.split_once("-pod")?.1.replace('_', "-"),
        None => segment.strip_prefix("pod")?.to_owned(),
    };
    (!uid.is_empty()).then_some(uid)
}

#[cfg(test)]
mod tests {
    use super::*;

    const UID: &str = "11111111-2222-3333-4444-555555555555";

    #[test]
    fn pod_uid_is_parsed_from_cgroups_of_every_runtime() {
        for cgroup in [
            "0::/kubepods/burstable/pod11111111-2222-3333-4444-555555555555/c0ffee\n",
            "0::/kubepods/pod11111111-2222-3333-4444-555555555555\n",
            "0::/kubepods.slice/kubepods-besteffort.slice/kubepods-besteffort-pod11111111_2222_3333_4444_555555555555.slice/cri-containerd-c0ffee.scope\n",
            "0::/kubelet.slice/kubelet-kubepods.slice/kubelet-kubepods-pod11111111_2222_3333_4444_555555555555.slice/crio-c0ffee.scope/container\n",
            // Seen from another pod's cgroup namespace.
            "0::/../../pod11111111-2222-3333-4444-555555555555/c0ffee\n",
            "0::/../kubepods-pod11111111_2222_3333_4444_555555555555.slice/cri-containerd-c0ffee.scope\n",
            // cgroup v1, with one line per controller.
            "12:memory:/kubepods/besteffort/pod11111111-2222-3333-4444-555555555555/c0ffee\n1:name=systemd:/kubepods/besteffort/pod11111111-2222-3333-4444-555555555555/c0ffee\n0::/\n",
        ] {
            assert_eq!(pod_uid(cgroup).as_deref(), Some(UID), "{cgroup}");
        }
    }

    #[test]
    fn non_pod_cgroups_have_no_uid() {
        for cgroup in [
            "",
            "0::/\n",
            "0::/system.slice/containerd.service\n",
            "0::/user.slice/user-0.slice\n",
            "0::/kubepods/burstable/pod/c0ffee\n",
            "nonsense\n:\n::\n",
        ] {
            assert_eq!(pod_uid(cgroup), None, "{cgroup}");
        }
    }

    #[test]
    fn container_cannot_impersonate_another_pod() {
        let nested = format!("0::/kubepods/pod{UID}/c0ffee/podother\n");
        assert_eq!(pod_uid(&nested).as_deref(), Some(UID));
        let conflicting = format!("1:cpu:/kubepods/podother\n0::/kubepods/pod{UID}\n");
        assert_eq!(pod_uid(&conflicting), None);
    }
}
