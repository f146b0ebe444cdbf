// SPDX-License-Identifier: Apache-2.0
//! The registry of open xDS streams: their clients, their ACK and NACK state, and the per-pod stream limit.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use admin_api::istiod::Stream;
use ca::authenticate::Caller;
use model::output::xds::Rejections;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::missing_keys::MissingKeyStates;
use super::node::NodeMetadata;
use super::outdated_jwks::OutdatedJwks;
use super::plugin_states::PluginStates;
use super::session::Session;
use super::unserved::UnservedClients;
use crate::serving::PeerAddr;

/// Streams that the tokens of one pod may have open. A proxy needs one.
pub const MAX_STREAMS_PER_POD: usize = 128;

/// All open streams.
#[derive(Debug, Default)]
pub struct Connections {
    open: Mutex<BTreeMap<u64, StreamReport>>,
    last_id: AtomicU64,
    /// Open streams by the uid of the caller's pod.
    per_pod: Mutex<HashMap<String, usize>>,
    /// By stream.
    rejections: Mutex<BTreeMap<u64, Rejections>>,
    rejections_changed: Notify,
    /// Clients that exceeded a limit, or requested a type that is not served.
    pub unserved: UnservedClients,
    /// What the proxies report about their plugins.
    pub(crate) plugins: PluginStates,
    pub(crate) missing_keys: MissingKeyStates,
    pub(crate) outdated_jwks: Arc<OutdatedJwks>,
}

/// One of a pod's streams; dropping it frees the slot.
#[derive(Debug)]
pub struct StreamSlot {
    connections: Arc<Connections>,
    pod: String,
}

impl Drop for StreamSlot {
    fn drop(&mut self) {
        let mut per_pod = self.connections.per_pod.lock();
        match per_pod.get_mut(&self.pod) {
            Some(open @ 2..) => *open -= 1,
            _ => drop(per_pod.remove(&self.pod)),
        }
    }
}

/// One stream and its client.
#[derive(Debug, Clone, serde::Serialize)]
#[serde(transparent)]
pub struct StreamReport {
    /// What the debug page shows.
    pub state: Stream,
    /// Its self-reported node metadata.
    #[serde(skip)]
    pub client: Arc<NodeMetadata>,
    #[serde(skip)]
    role: ClientRole,
}

/// A client's role, derived from its service account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientRole {
    /// It is one of the trusted node accounts.
    NodeProxy,
    /// Any other.
    Other,
}

/// An open stream. Dropping it removes the stream from the registry.
#[derive(Debug)]
pub struct Connection {
    connections: Arc<Connections>,
    id: u64,
    node: String,
}

impl Connections {
    /// Takes a slot for a stream, unless its owner is at [`MAX_STREAMS_PER_POD`]. The owner is the UID of the caller's
    /// pod, or its namespace if the token need not name a pod.
    pub fn reserve(self: &Arc<Self>, owner: &str) -> Option<StreamSlot> {
        let mut per_pod = self.per_pod.lock();
        let open = per_pod.entry(owner.to_owned()).or_default();
        (*open < MAX_STREAMS_PER_POD).then(|| {
            *open += 1;
            StreamSlot {
                connections: Arc::clone(self),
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

    /// Registers a stream.
    pub fn open(
        self: &Arc<Self>,
        node: &NodeMetadata,
        caller: &Caller,
        role: ClientRole,
        peer: Option<PeerAddr>,
    ) -> Connection {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let state = Stream {
            node: node.id.clone(),
            node_name: node.node_name.clone(),
            peer: peer.map(|peer| peer.0.to_string()),
            opened: since_epoch.map(|since| since.as_secs()).unwrap_or_default(),
            types: BTreeMap::new(),
            in_flight: Vec::new(),
            namespace: caller.namespace.clone(),
            client_bytes: 0,
        };
        let report = StreamReport {
            state,
            client: Arc::new(node.clone()),
            role,
        };
        self.open.lock().insert(id, report);
        metrics::gauge!("pilot_xds").increment(1.0);
        Connection {
            connections: Arc::clone(self),
            id,
            node: node.id.clone(),
        }
    }

    /// Whether a node's ztunnel is connected that is not Culvert's.
    pub fn has_istio_ztunnel(&self) -> bool {
        self.open.lock().values().any(|stream| {
            stream.role == ClientRole::NodeProxy && stream.client.culvert_version.is_none()
        })
    }

    /// All streams, by id.
    pub fn reports(&self) -> BTreeMap<u64, StreamReport> {
        self.open.lock().clone()
    }
}

impl Connection {
    /// The stream's sequence number in this process.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The client's node id.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// Replaces the resources that this stream rejects.
    pub fn set_rejections(&self, rejections: &Rejections) {
        let mut all = self.connections.rejections.lock();
        let previous = if rejections.is_empty() {
            all.remove(&self.id)
        } else {
            all.insert(self.id, rejections.clone())
        };
        if previous.unwrap_or_default() != *rejections {
            self.connections.rejections_changed.notify_one();
        }
    }

    /// Updates the stream's report from the session.
    pub fn update(&self, session: &Session, client_bytes: usize) {
        if let Some(report) = self.connections.open.lock().get_mut(&self.id) {
            report.state.client_bytes = client_bytes;
            let types = session.report().into_iter();
            report.state.types = types.map(|(kind, state)| (kind.into(), state)).collect();
            report.state.in_flight = session
                .in_flight_types()
                .into_iter()
                .map(Into::into)
                .collect();
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.connections.open.lock().remove(&self.id);
        self.set_rejections(&Rejections::new());
        self.connections.plugins.close(self.id);
        self.connections.missing_keys.close(self.id);
        metrics::gauge!("pilot_xds").decrement(1.0);
    }
}
