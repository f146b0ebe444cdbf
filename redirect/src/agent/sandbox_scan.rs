// SPDX-License-Identifier: Apache-2.0
//! Scans the node's processes for the network namespaces of pods without a known sandbox: pods that started before the
//! plugin was installed, or all pods if the run directory was lost.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use tracing::{debug, info, warn};

use super::{Agent, blocking, host_path};
use crate::agent::checkpoint::Sandbox;
use crate::agent::processes;
use crate::agent::processes::NetnsCandidate;
use crate::agent::state::Pod;

/// Delay before scanning again for a pod that was not found.
const RESCAN_INTERVAL: Duration = Duration::from_secs(5);

/// The last scan, kept only if some pods were not found.
#[derive(Debug)]
pub(super) struct SandboxScan {
    missed: BTreeSet<String>,
    at: Instant,
}

impl Agent {
    /// Scans for mesh pods without a known sandbox: immediately for new pods, otherwise every [`RESCAN_INTERVAL`].
    pub(super) async fn scan_for_sandboxes(&mut self) {
        let pods: Vec<Pod> = self.parts.state.pods_without_sandbox().cloned().collect();
        if pods.is_empty() {
            self.last_scan = None;
            return;
        }
        let should_scan = self.last_scan.as_ref().is_none_or(|last| {
            last.at.elapsed() >= RESCAN_INTERVAL
                || pods.iter().any(|pod| !last.missed.contains(&pod.uid))
        });
        if !should_scan {
            return;
        }
        let proc = host_path(&self.parts.host_root, "/proc".as_ref());
        let uids: BTreeSet<String> = pods.iter().flat_map(Pod::uids).map(str::to_owned).collect();
        let mut found = match blocking(move || processes::find_pod_netns(&proc, &uids)).await {
            Ok(found) => found,
            Err(error) => {
                warn!(%error, "failed to list the node's processes");
                BTreeMap::new()
            }
        };
        let mut missed = BTreeSet::new();
        for pod in pods {
            let candidates = pod.uids().find_map(|uid| found.remove(uid));
            if !self.adopt_sandbox(&pod, candidates.unwrap_or_default()) {
                missed.insert(pod.uid);
            }
        }
        let at = Instant::now();
        self.last_scan = (!missed.is_empty()).then_some(SandboxScan { missed, at });
    }

    pub(super) fn next_scan_at(&self) -> Option<Instant> {
        self.last_scan
            .as_ref()
            .map(|last| last.at + RESCAN_INTERVAL)
    }

    /// Registers the first candidate namespace that passes verification as the pod's sandbox.
    fn adopt_sandbox(&mut self, pod: &Pod, candidates: Vec<NetnsCandidate>) -> bool {
        let Pod {
            uid,
            namespace,
            name,
            ..
        } = pod;
        for NetnsCandidate { netns, path, .. } in candidates {
            let path = match path.strip_prefix(&self.parts.host_root) {
                Ok(inner) => Path::new("/").join(inner),
                Err(_) => path,
            };
            if let Err(reason) = self.verify_netns(uid, &netns, &path, &pod.ips) {
                warn!(
                    namespace,
                    name, uid, reason, "candidate network namespace rejected"
                );
                continue;
            }
            let sandbox = Sandbox {
                uid: uid.clone(),
                namespace: namespace.clone(),
                name: name.clone(),
                container_id: None,
                netns: path,
                dev: netns.id().dev,
                ino: netns.id().ino,
                ips: pod.ips.clone(),
                // An annotated pod may still have rules from a previous agent.
                captured: pod.redirection.is_some(),
            };
            if let Err(error) = self.parts.checkpoints.save(&sandbox) {
                warn!(namespace, name, uid, %error, "failed to write pod checkpoint");
            }
            info!(namespace, name, uid, netns = %sandbox.netns.display(), "sandbox of the pod found");
            metrics::counter!("redirect_sandboxes_found_total").increment(1);
            self.netns.insert(uid.clone(), netns);
            self.parts.state.sandbox_found(sandbox);
            return true;
        }
        debug!(
            namespace,
            name, uid, "no valid network namespace found among the pod's processes"
        );
        false
    }
}
