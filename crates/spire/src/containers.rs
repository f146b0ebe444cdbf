// SPDX-License-Identifier: Apache-2.0
//! Chooses the processes that the agent attests: one of each container.

use std::collections::HashSet;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use capture::processes::{self, PodProcess};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::agent::AgentError;

/// All identities share a scan of the node's processes for this long.
const SCAN_TTL: Duration = Duration::from_millis(500);
/// Bounds the concurrent attestations of one identity.
const MAX_CONTAINERS: usize = 16;

pub(crate) struct Containers {
    proc: PathBuf,
    last_scan: Mutex<Scan>,
}

struct Scan {
    expires_at: Instant,
    processes: Vec<PodProcess>,
}

impl Containers {
    pub(crate) fn new(proc: PathBuf) -> Self {
        Self {
            proc,
            last_scan: Mutex::new(Scan {
                expires_at: Instant::now(),
                processes: Vec::new(),
            }),
        }
    }

    /// A process of each container of these pods.
    pub(crate) async fn of_pods(&self, uids: &[String]) -> Result<Vec<PodProcess>, AgentError> {
        let mut scan = self.last_scan.lock().await;
        if scan.expires_at <= Instant::now() {
            scan.processes = self.scan().await.map_err(|error| AgentError::Processes {
                path: self.proc.clone(),
                error,
            })?;
            scan.expires_at = Instant::now() + SCAN_TTL;
        }

        let own = scan
            .processes
            .iter()
            .filter(|process| uids.contains(&process.pod_uid));
        Ok(own.take(MAX_CONTAINERS).cloned().collect())
    }

    async fn scan(&self) -> io::Result<Vec<PodProcess>> {
        let proc = self.proc.clone();
        let scanning = tokio::task::spawn_blocking(move || {
            let mut cgroups = HashSet::new();
            let all = processes::of_pods(&proc)?;
            let found =
                Vec::from_iter(all.filter(|process| cgroups.insert(process.cgroup.clone())));
            // The node agent always runs. Without this check, every pod would seem to be down.
            if found
                .iter()
                .all(|process| process.pid.cast_unsigned() == std::process::id())
            {
                return Err(io::Error::other("it shows no other pod's process"));
            }
            Ok(found)
        });
        scanning.await?
    }

    /// Whether the PID still belongs to the same container.
    pub(crate) fn is_current(&self, process: &PodProcess) -> bool {
        PodProcess::read(&self.proc, process.pid).as_ref() == Some(process)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    fn add(proc: &Path, pid: i32, cgroup: &str) {
        fs::create_dir_all(proc.join(pid.to_string())).unwrap();
        fs::write(proc.join(format!("{pid}/cgroup")), format!("0::/{cgroup}")).unwrap();
    }

    #[tokio::test]
    async fn each_container_of_the_pod_is_attested_once() {
        let proc = tempfile::tempdir().unwrap();
        for (pid, cgroup) in (1..).zip([
            "init.scope",
            "poda/sandbox",
            "poda/app",
            "poda/app",
            "podb/app",
        ]) {
            add(proc.path(), pid, cgroup);
        }

        let found = Containers::new(proc.path().into())
            .of_pods(&["a".into()])
            .await
            .unwrap();
        let mut cgroups = Vec::from_iter(found.into_iter().map(|process| process.cgroup));
        cgroups.sort();
        assert_eq!(cgroups, ["0::/poda/app", "0::/poda/sandbox"]);
    }

    #[tokio::test]
    async fn a_pid_that_another_pod_reuses_is_not_current() {
        let proc = tempfile::tempdir().unwrap();
        add(proc.path(), 7, "poda/app");
        let containers = Containers::new(proc.path().into());
        let found = containers.of_pods(&["a".into()]).await.unwrap();
        assert!(containers.is_current(&found[0]));

        add(proc.path(), 7, "podb/app");
        assert!(!containers.is_current(&found[0]));
    }

    #[tokio::test]
    async fn a_pod_is_without_a_process_only_where_other_pods_are_visible() {
        let proc = tempfile::tempdir().unwrap();
        let scan = async || {
            Containers::new(proc.path().into())
                .of_pods(&["a".into()])
                .await
        };

        add(
            proc.path(),
            std::process::id().cast_signed(),
            "podown/ztunnel",
        );
        assert!(matches!(scan().await, Err(AgentError::Processes { .. })));
        add(proc.path(), i32::MAX, "podb/app");
        assert_eq!(scan().await.unwrap(), []);
    }
}
