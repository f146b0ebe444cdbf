// SPDX-License-Identifier: Apache-2.0
//! The open streams: who is connected, what was accepted and rejected, and how many each pod has.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::SystemTime,
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{
    node::Node,
    rejections::Rejections,
    session::{Session, TypeReport},
};
use crate::{authenticate::Caller, serving::Peer};

/// Streams that the tokens of one pod may have open. A proxy needs one.
pub const MAX_STREAMS_PER_POD: usize = 128;

/// All open streams.
#[derive(Debug, Default)]
pub struct Connections {
    open: Mutex<BTreeMap<u64, Report>>,
    last_id: AtomicU64,
    /// Open streams by the uid of the caller's pod.
    per_pod: Mutex<HashMap<String, usize>>,
    /// By stream.
    rejections: Mutex<BTreeMap<u64, Rejections>>,
    rejections_changed: Notify,
}

/// One of a pod's streams; dropping it frees the slot.
#[derive(Debug)]
pub struct Slot {
    all: Arc<Connections>,
    pod: String,
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut per_pod = self.all.per_pod.lock();
        match per_pod.get_mut(&self.pod) {
            Some(open @ 2..) => *open -= 1,
            _ => drop(per_pod.remove(&self.pod)),
        }
    }
}

/// One stream, as the debug page shows it.
#[derive(Debug, Clone, serde::Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The client's node id.
    pub node: String,
    /// Its Kubernetes node.
    pub node_name: Option<String>,
    /// Its address.
    pub peer: Option<String>,
    /// Seconds since the epoch.
    pub opened: u64,
    /// What was sent and accepted, by type.
    pub types: BTreeMap<&'static str, TypeReport>,
    /// The types of responses that it has not answered yet.
    pub unanswered: Vec<&'static str>,
}

/// An open stream; dropping it closes the entry.
#[derive(Debug)]
pub struct Connection {
    all: Arc<Connections>,
    id: u64,
    node: String,
}

impl Connections {
    /// Takes a slot for a stream, unless the caller's pod is at [`MAX_STREAMS_PER_POD`].
    pub fn reserve(self: &Arc<Self>, caller: &Caller) -> Option<Slot> {
        let mut per_pod = self.per_pod.lock();
        let open = per_pod.entry(caller.pod.uid.clone()).or_default();
        (*open < MAX_STREAMS_PER_POD).then(|| {
            *open += 1;
            Slot {
                all: Arc::clone(self),
                pod: caller.pod.uid.clone(),
            }
        })
    }

    /// Waits until the rejections of any stream change, and returns those of all streams.
    pub async fn changed_rejections(&self) -> Rejections {
        self.rejections_changed.notified().await;
        self.rejections
            .lock()
            .values()
            .flat_map(Rejections::clone)
            .collect()
    }

    /// Enters a stream.
    pub fn open(self: &Arc<Self>, node: &Node, peer: Option<Peer>) -> Connection {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let report = Report {
            node: node.id.clone(),
            node_name: node.node_name.clone(),
            peer: peer.map(|peer| peer.0.to_string()),
            opened: since_epoch.map(|since| since.as_secs()).unwrap_or_default(),
            types: BTreeMap::new(),
            unanswered: Vec::new(),
        };
        self.open.lock().insert(id, report);
        metrics::gauge!("pilot_xds").increment(1.0);
        Connection {
            all: Arc::clone(self),
            id,
            node: node.id.clone(),
        }
    }

    /// All streams, by id.
    pub fn reports(&self) -> BTreeMap<u64, Report> {
        self.open.lock().clone()
    }
}

impl Connection {
    /// Counts the streams of this process.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The client's node id.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// Replaces the resources that this stream rejects.
    pub fn set_rejections(&self, now: &Rejections) {
        let mut all = self.all.rejections.lock();
        let before = if now.is_empty() {
            all.remove(&self.id)
        } else {
            all.insert(self.id, now.clone())
        };
        if before.unwrap_or_default() != *now {
            self.all.rejections_changed.notify_one();
        }
    }

    /// Notes what the session has come to.
    pub fn update(&self, session: &Session) {
        if let Some(report) = self.all.open.lock().get_mut(&self.id) {
            report.types = session.report();
            report.unanswered = session.unanswered();
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.all.open.lock().remove(&self.id);
        self.set_rejections(&Rejections::new());
        metrics::gauge!("pilot_xds").decrement(1.0);
    }
}
