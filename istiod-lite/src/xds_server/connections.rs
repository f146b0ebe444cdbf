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
    unserved::Unserved,
};
use crate::{authenticate::Caller, catalogue::ResourceType, serving::Peer};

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
    /// Clients that requested a type that is not served.
    pub unserved: Unserved,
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
    /// The namespace of its token.
    pub namespace: String,
    /// What it says of itself.
    #[serde(skip)]
    pub client: Arc<Node>,
    #[serde(skip)]
    role: Role,
}

/// What a client's service account makes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It is one of the trusted node accounts.
    NodeProxy,
    /// Any other.
    Other,
}

/// An open stream; dropping it closes the entry.
#[derive(Debug)]
pub struct Connection {
    all: Arc<Connections>,
    id: u64,
    node: String,
}

impl Connections {
    /// Takes a slot for a stream, unless its owner is at [`MAX_STREAMS_PER_POD`]. The owner is the UID of the caller's
    /// pod, or its namespace if the token need not name a pod.
    pub fn reserve(self: &Arc<Self>, owner: &str) -> Option<Slot> {
        let mut per_pod = self.per_pod.lock();
        let open = per_pod.entry(owner.to_owned()).or_default();
        (*open < MAX_STREAMS_PER_POD).then(|| {
            *open += 1;
            Slot {
                all: Arc::clone(self),
                pod: owner.to_owned(),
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
    pub fn open(
        self: &Arc<Self>,
        node: &Node,
        caller: &Caller,
        role: Role,
        peer: Option<Peer>,
    ) -> Connection {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let report = Report {
            node: node.id.clone(),
            node_name: node.node_name.clone(),
            peer: peer.map(|peer| peer.0.to_string()),
            opened: since_epoch.map(|since| since.as_secs()).unwrap_or_default(),
            types: BTreeMap::new(),
            unanswered: Vec::new(),
            namespace: caller.namespace.clone(),
            client: Arc::new(node.clone()),
            role,
        };
        self.open.lock().insert(id, report);
        metrics::gauge!("pilot_xds").increment(1.0);
        Connection {
            all: Arc::clone(self),
            id,
            node: node.id.clone(),
        }
    }

    /// Whether a node's ztunnel is connected that is not Culvert's. The first release sends no version, but like all later
    /// ones subscribes to connection logs before it accepts a response.
    pub fn has_istio_ztunnel(&self) -> bool {
        self.open.lock().values().any(|stream| {
            let of = |of: ResourceType| stream.types.get(of.label());
            stream.role == Role::NodeProxy
                && stream.client.culvert_version.is_none()
                && of(ResourceType::Authorization).is_some_and(|report| report.acked_generation > 0)
                && of(ResourceType::ConnectionLogs)
                    .is_some_and(|report| report.subscribed.is_empty())
        })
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
