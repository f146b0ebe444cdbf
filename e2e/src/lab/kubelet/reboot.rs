// SPDX-License-Identifier: Apache-2.0
//! Simulates a power cycle of a node.
//!
//! ```text
//!  request ─► all of the node's processes are killed, without CNI DEL or status updates
//!          ─► volatile state is lost: sandboxes, the run directories of the node agent and ztunnel
//!          ─► the same pods, daemons included, restart all at once
//! ```
//! The node's network namespace stays, because the lab's links are attached to it.

use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use super::{KubeletState, Worker};
use crate::lab::progress;
use crate::topology::{Node, PodName};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Polls for reboot requests until the lab stops.
pub(super) async fn poll_requests(shared: Rc<KubeletState>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        for node in shared.runtimes.keys().copied() {
            let request = shared.state.reboot_request(node);
            if request.exists() {
                reboot(&shared, node).await;
                if let Err(error) = std::fs::remove_file(&request) {
                    progress(format!("{}: {error}", request.display()));
                }
            }
        }
    }
}

async fn reboot(shared: &Rc<KubeletState>, node: Node) {
    let workers: HashMap<PodName, Worker> = shared
        .workers
        .borrow_mut()
        .extract_if(|_, worker| worker.node == node)
        .collect();
    let pods = workers
        .iter()
        .map(|(name, worker)| (name.clone(), worker.pod.clone()));
    let pods = pods.collect();
    shared.rebooting.borrow_mut().insert(node, pods);
    for worker in workers.values() {
        worker.stop.cancel();
    }
    for worker in workers.into_values() {
        let _joined = worker.task.await;
    }
    if let Err(error) = shared.runtimes[&node].clear_run_dir() {
        progress(format!("{node}: {error:#}"));
    }
    let pods = shared.rebooting.borrow_mut().remove(&node);
    for (name, pod) in pods.unwrap_or_default() {
        shared.spawn_worker(name, pod, node);
    }
    progress(format!("{node} has rebooted"));
}
