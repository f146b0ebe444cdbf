// SPDX-License-Identifier: Apache-2.0
//! Judges the inbound connections that were open when a pod joined the mesh.
//!
//! They cannot be relayed, so they stay plaintext. The node agent marks their conntrack entries. Each is tracked like other
//! plaintext, and is denied by deleting its entry: its next packet is then captured, and answered with a reset.

use std::collections::HashSet;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use admin_api::ztunnel::UNCAPTURED;
use capture::contract::OLDER_CONNECTION_MARK;
use capture::socket_table;
use futures_util::future::join_all;
use network_policy::Protocol;
use nftables::conntrack::{self, Tuple};
use tokio::sync::watch;
use tracing::warn;

use super::context::PodContext;
use super::passthrough::{Admitted, PlaintextClient};
use crate::failure::Failure;

/// The kernel does not report their end.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The local and the remote address.
type Ends = [SocketAddr; 2];

struct OlderConnection {
    ends: Ends,
    /// Its conntrack entry.
    entry: Vec<u8>,
}

/// Runs until the pod's proxy drains. A successor finds the connections again.
pub(crate) async fn run(pod: Arc<PodContext>) {
    // The control plane announces the pod's tunnel only after the node agent has captured it.
    while becomes(&pod, false).await {
        match in_pod(&pod, find).await {
            Ok(found) => judge_all(&pod, found).await,
            Err(error) => warn!(%error, "cannot list the connections from before the capture"),
        }
        if !becomes(&pod, true).await {
            return;
        }
    }
}

/// Waits until the pod is, or is not, reached in plaintext. False if its proxy drains first.
async fn becomes(pod: &PodContext, is_plaintext: bool) -> bool {
    let drain = pod.drain_signal();
    let mut changes = pod.shared.mesh.authorization_changes();
    tokio::select! {
        biased;
        () = drain.requested() => false,
        changed = async {
            while pod.is_plaintext() != is_plaintext {
                changes.changed().await?;
            }
            Ok::<_, watch::error::RecvError>(())
        } => changed.is_ok(),
    }
}

async fn in_pod<T: Send + 'static>(
    pod: &PodContext,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let netns = pod.netns.clone();
    tokio::task::spawn_blocking(move || netns.enter(work)?).await?
}

fn open_connections() -> io::Result<HashSet<Ends>> {
    Ok(socket_table::tcp_connections()?.into_iter().collect())
}

fn find() -> io::Result<Vec<OlderConnection>> {
    let marked = conntrack::tcp_flows(|flow, entry| {
        let is_older = flow.mark & OLDER_CONNECTION_MARK.mask == OLDER_CONNECTION_MARK.value;
        is_older.then(|| (flow.original, entry.to_vec()))
    })?;
    if marked.is_empty() {
        return Ok(Vec::new());
    }

    let open = open_connections()?;
    let found = marked.into_iter().filter_map(|(original, entry)| {
        // Tracking began in mid-stream, with a packet in either direction.
        let Tuple {
            source,
            destination,
        } = original;
        let mut both = [[source, destination], [destination, source]].into_iter();
        let ends = both.find(|ends| open.contains(ends))?;
        Some(OlderConnection { ends, entry })
    });
    Ok(found.collect())
}

/// Returns when all have ended, or are no longer this proxy's to judge.
async fn judge_all(pod: &PodContext, connections: Vec<OlderConnection>) {
    let open = watch::Sender::new(HashSet::from_iter(connections.iter().map(|it| it.ends)));
    let each = connections.into_iter();
    let judged = join_all(each.map(|connection| judge(pod, connection, open.subscribe())));
    let polled = async {
        loop {
            tokio::select! {
                () = open.closed() => return,
                _ = becomes(pod, true) => return open.send_modify(HashSet::clear),
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
            if let Ok(now) = in_pod(pod, open_connections).await {
                open.send_replace(now);
            }
        }
    };
    tokio::join!(judged, polled);
}

async fn judge(
    pod: &PodContext,
    OlderConnection { ends, entry }: OlderConnection,
    mut open: watch::Receiver<HashSet<Ends>>,
) {
    let [destination, peer] = ends;
    let Ok(workload) = pod.workload() else {
        return;
    };
    let client = PlaintextClient {
        pod,
        worker: pod.home,
        workload: &workload,
        peer,
        destination,
        protocol: Protocol::Tcp,
    };
    if let Some(Admitted {
        record,
        mut tracked,
        detour,
    }) = client.admit(UNCAPTURED).await
    {
        let stop = match detour {
            Some(_) => Some(Failure::PolicyChanged(
                "it is from before the pod joined the mesh, and must pass a waypoint".into(),
            )),
            None => tokio::select! {
                failure = poll_fn(|cx| tracked.poll_stopped(cx)) => Some(failure),
                _ = open.wait_for(|open| !open.contains(&ends)) => None,
            },
        };
        match stop {
            Some(denial @ Failure::PolicyChanged(_)) => record.close(Err(denial)),
            _ => return record.close(Ok(())),
        }
    }

    if let Err(error) = in_pod(pod, || conntrack::delete([entry])).await {
        warn!(%error, src = %peer, dst = %destination, "cannot reset a denied connection from before the capture");
    }
}
