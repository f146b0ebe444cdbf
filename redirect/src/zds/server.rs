// SPDX-License-Identifier: Apache-2.0
//! ZDS server. Sends the desired pods to ztunnel over a Unix socket, and publishes the newest ztunnel's ACKs.
//!
//! One task per connection sends the requests that [`ZdsSession`] picks, one at a time. An ACK has no ID and belongs to
//! the preceding request, so a late or malformed ACK closes the connection rather than risk a mismatch. Several
//! ztunnels may be connected, as during an upgrade.

#[doc(hidden)]
pub mod fuzzing;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use capture::NetnsId;
use capture::seqpacket::{Packet, SeqPacket, SeqPacketListener};
use parking_lot::Mutex;
use prost::Message as _;
use proto::zds::{
    AddWorkload, DelWorkload, Extension, KeepWorkload, ReleaseWorkload, SnapshotSent, WorkloadInfo,
    WorkloadRequest, WorkloadResponse, ZdsHello, workload_request, workload_response,
};
use tokio::sync::watch;
use tracing::{debug, info, warn};

use crate::zds::session::{
    DesiredPods, NextAction, ReleaseMode, ZdsRequest, ZdsSession, ZtunnelRole,
};

/// The maximum message size, in both directions.
const MAX_PACKET: usize = 1024;
const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits accepts to five connections per second.
const ACCEPT_INTERVAL: Duration = Duration::from_millis(200);
const MAX_CONNECTIONS: usize = 16;

/// ztunnel's ACK for each pod, by UID.
pub type PodAcks = BTreeMap<String, PodAck>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodAck {
    /// The network namespace that was sent with the pod.
    pub netns: NetnsId,
    /// Empty on success.
    pub error: String,
    /// The connection on which the ACK arrived.
    pub connection: u64,
    /// The drain report of each connected ztunnel, while the pod is leaving the mesh.
    pub reports: BTreeMap<u64, DrainReport>,
}

/// A ztunnel's progress in draining a pod that leaves the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DrainReport {
    /// The number of open connections.
    pub open: u64,
    /// The control plane has announced that the pod is no longer reached over HBONE.
    pub plaintext: bool,
}

impl PodAck {
    pub fn new(netns: NetnsId, error: String, connection: u64) -> Self {
        Self {
            netns,
            error,
            connection,
            reports: BTreeMap::new(),
        }
    }

    /// Combines the reports of all ztunnels. During an upgrade the older one has connections too.
    pub(crate) fn report(&self) -> Option<DrainReport> {
        let all = self.reports.values().copied();
        all.reduce(|a, b| DrainReport {
            open: a.open + b.open,
            plaintext: a.plaintext && b.plaintext,
        })
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ZdsError {
    #[error("{operation}: {cause}")]
    Io {
        operation: &'static str,
        cause: io::Error,
    },
    #[error("{0}: timed out after 5 s")]
    Timeout(&'static str),
    #[error("ztunnel closed the connection")]
    Closed,
    #[error("ztunnel sent an unsolicited message")]
    Unsolicited,
    #[error("{kind}: {cause}")]
    Malformed { kind: &'static str, cause: String },
    #[error("pod {uid}: its message has {length} bytes, more than {MAX_PACKET}")]
    TooLong { uid: String, length: usize },
}

/// Accepts ztunnel connections, starting once `desired` has a value. A premature snapshot would make a ztunnel drop its
/// pods.
#[derive(Debug)]
pub struct ZdsServer {
    listener: SeqPacketListener,
    shared: SharedState,
}

/// The ztunnels that are connected. One that does not answer is disconnected.
#[derive(Debug, Clone)]
pub(crate) struct Ztunnels(Arc<Mutex<BTreeSet<u64>>>);

impl Ztunnels {
    pub(crate) fn is_connected(&self) -> bool {
        !self.0.lock().is_empty()
    }
}

#[derive(Debug, Clone)]
struct SharedState {
    desired: watch::Receiver<Option<Arc<DesiredPods>>>,
    acks: watch::Sender<PodAcks>,
    connections: Arc<Mutex<BTreeSet<u64>>>,
    newest: watch::Sender<u64>,
}

impl ZdsServer {
    /// Listens at `path`, replacing a stale socket.
    pub fn bind(
        path: impl AsRef<Path>,
        desired: watch::Receiver<Option<Arc<DesiredPods>>>,
    ) -> io::Result<(Self, watch::Receiver<PodAcks>)> {
        let (acks, receiver) = watch::channel(PodAcks::new());
        let shared = SharedState {
            desired,
            acks,
            connections: Arc::default(),
            newest: watch::channel(0).0,
        };
        Ok((
            Self {
                listener: SeqPacketListener::bind(path)?,
                shared,
            },
            receiver,
        ))
    }

    pub(crate) fn ztunnels(&self) -> Ztunnels {
        Ztunnels(Arc::clone(&self.shared.connections))
    }

    pub async fn run(mut self) {
        if self.shared.desired.wait_for(Option::is_some).await.is_err() {
            return;
        }
        let mut tasks = tokio::task::JoinSet::new();
        for id in 1..=u64::MAX {
            let socket = match self.listener.accept().await {
                Ok(socket) => socket,
                Err(error) => {
                    // Most likely out of file descriptors, which is transient.
                    metrics::counter!("culvert_accept_exhausted_total", "listener" => "zds")
                        .increment(1);
                    warn!(%error, "failed to accept a ztunnel connection, retrying");
                    tokio::time::sleep(ACCEPT_INTERVAL).await;
                    continue;
                }
            };
            while tasks.try_join_next().is_some() {}
            if tasks.len() >= MAX_CONNECTIONS {
                warn!(
                    limit = MAX_CONNECTIONS,
                    "ztunnel connection rejected: too many connections"
                );
                continue;
            }
            let shared = self.shared.clone();
            tasks.spawn(async move {
                info!(connection = id, "ztunnel connected");
                let error = serve_connection(&socket, &shared, id).await.err();
                shared.unregister(id);
                match error {
                    None | Some(ZdsError::Closed) => info!(connection = id, "ztunnel disconnected"),
                    Some(error) => {
                        metrics::counter!("redirect_ztunnel_dropped_total").increment(1);
                        warn!(connection = id, %error, "ztunnel connection dropped");
                    }
                }
            });
            tokio::time::sleep(ACCEPT_INTERVAL).await;
        }
    }
}

impl SharedState {
    fn register(&self, id: u64) {
        self.connections.lock().insert(id);
        self.newest.send_replace(id);
    }

    fn unregister(&self, id: u64) {
        let mut connections = self.connections.lock();
        connections.remove(&id);
        self.newest
            .send_replace(connections.last().copied().unwrap_or(0));
        self.acks.send_if_modified(|acks| {
            let removed = acks.values_mut().filter_map(|ack| ack.reports.remove(&id));
            removed.count() > 0
        });
    }

    fn role(&self, id: u64) -> ZtunnelRole {
        if *self.newest.borrow() == id {
            ZtunnelRole::Newest
        } else {
            ZtunnelRole::Older
        }
    }

    fn record_report(&self, uid: &str, id: u64, report: DrainReport) {
        self.acks.send_if_modified(|acks| {
            acks.get_mut(uid)
                .is_some_and(|ack| ack.reports.insert(id, report) != Some(report))
        });
    }

    fn desired(&self) -> Option<Arc<DesiredPods>> {
        self.desired.borrow().clone()
    }
}

/// Serves one connection: reads the hello, then sends requests and waits for each ACK.
async fn serve_connection(
    socket: &SeqPacket,
    shared: &SharedState,
    id: u64,
) -> Result<(), ZdsError> {
    let mut session = ZdsSession::new(receive_hello(socket).await?);
    // Register only after a valid hello, so that a bogus client cannot become the newest ztunnel.
    shared.register(id);
    let mut desired = shared.desired.clone();
    let mut newest = shared.newest.subscribe();
    loop {
        desired.borrow_and_update();
        newest.borrow_and_update();
        let Some(pods) = shared.desired() else {
            return Ok(());
        };
        match session.next_action(&pods, shared.role(id), Instant::now()) {
            NextAction::Send(request) => {
                let ZdsResponse { error, report } = exchange(socket, &request).await?;
                publish_ack(&request, &error, shared, id);
                if let (ZdsRequest::Release { uid }, Some(report)) = (&request, report) {
                    shared.record_report(uid, id, report);
                }
                session.record_ack(&request, &error, Instant::now());
            }
            NextAction::Wait(until) => {
                let retry = async {
                    match until {
                        Some(until) => tokio::time::sleep_until(until.into()).await,
                        None => std::future::pending().await,
                    }
                };
                tokio::select! {
                    changed = desired.changed() => if changed.is_err() { return Ok(()) },
                    _ = newest.changed() => {}
                    () = retry => {}
                    packet = socket.recv(MAX_PACKET) => {
                        let packet = packet.map_err(|cause| ZdsError::Io { operation: "waiting", cause })?;
                        return Err(if packet.is_eof() { ZdsError::Closed } else { ZdsError::Unsolicited });
                    }
                }
            }
        }
    }
}

fn publish_ack(request: &ZdsRequest, error: &str, shared: &SharedState, id: u64) {
    match request {
        ZdsRequest::Add { uid, pod, netns } => {
            let (namespace, name) = (&pod.namespace, &pod.name);
            if error.is_empty() {
                debug!(
                    connection = id,
                    uid, namespace, name, "ztunnel serves the pod"
                );
            } else {
                warn!(
                    connection = id,
                    uid, namespace, name, error, "ztunnel rejected the pod"
                );
            }
            if shared.role(id) == ZtunnelRole::Newest {
                let ack = PodAck::new(netns.id(), error.to_owned(), id);
                shared.acks.send_modify(|acks| {
                    acks.insert(uid.clone(), ack);
                });
            }
        }
        ZdsRequest::Del { uid } => {
            if !error.is_empty() {
                warn!(
                    connection = id,
                    uid, error, "ztunnel could not remove a pod"
                );
            }
            shared
                .acks
                .send_if_modified(|acks| acks.remove(uid).is_some());
        }
        ZdsRequest::Release { uid } => {
            if !error.is_empty() {
                warn!(connection = id, uid, error, "ztunnel failed to drain a pod");
                shared.acks.send_if_modified(|acks| {
                    acks.get_mut(uid)
                        .is_some_and(|ack| ack.reports.remove(&id).is_some())
                });
            }
        }
        ZdsRequest::Keep { .. } | ZdsRequest::SnapshotSent => {
            if !error.is_empty() {
                warn!(
                    connection = id,
                    error, "ztunnel responded to the snapshot with an error"
                );
            }
        }
    }
}

async fn receive_hello(socket: &SeqPacket) -> Result<ReleaseMode, ZdsError> {
    let packet = receive(socket, "hello").await?;
    let hello = ZdsHello::decode(packet.bytes.as_slice()).map_err(|cause| ZdsError::Malformed {
        kind: "hello",
        cause: cause.to_string(),
    })?;
    debug!(version = hello.version, extensions = ?hello.extensions, "received hello from ztunnel");
    Ok(if hello.extensions.contains(&Extension::Release.into()) {
        ReleaseMode::Graceful
    } else {
        ReleaseMode::Immediate
    })
}

/// A decoded ACK.
#[derive(Debug, Default, PartialEq, Eq)]
struct ZdsResponse {
    /// Empty on success.
    error: String,
    report: Option<DrainReport>,
}

/// Sends a request and returns its ACK.
async fn exchange(socket: &SeqPacket, request: &ZdsRequest) -> Result<ZdsResponse, ZdsError> {
    let (payload, netns) = match request {
        ZdsRequest::Add { uid, pod, netns } => {
            let workload_info = WorkloadInfo {
                name: pod.name.clone(),
                namespace: pod.namespace.clone(),
                service_account: pod.service_account.clone(),
            };
            let add = AddWorkload {
                uid: uid.clone(),
                workload_info: Some(workload_info),
                hold_syn: pod.holds_syns,
            };
            (workload_request::Payload::Add(add), Some(netns))
        }
        ZdsRequest::Keep { uid } => (
            workload_request::Payload::Keep(KeepWorkload { uid: uid.clone() }),
            None,
        ),
        ZdsRequest::Del { uid } => (
            workload_request::Payload::Del(DelWorkload { uid: uid.clone() }),
            None,
        ),
        ZdsRequest::Release { uid } => (
            workload_request::Payload::Release(ReleaseWorkload { uid: uid.clone() }),
            None,
        ),
        ZdsRequest::SnapshotSent => (
            workload_request::Payload::SnapshotSent(SnapshotSent {}),
            None,
        ),
    };
    let bytes = WorkloadRequest {
        payload: Some(payload),
    }
    .encode_to_vec();
    if bytes.len() > MAX_PACKET
        && let ZdsRequest::Add { uid, .. }
        | ZdsRequest::Keep { uid }
        | ZdsRequest::Del { uid }
        | ZdsRequest::Release { uid } = request
    {
        // Fail locally without sending, so that one oversized pod does not close the connection.
        let error = ZdsError::TooLong {
            uid: uid.clone(),
            length: bytes.len(),
        };
        return Ok(ZdsResponse {
            error: error.to_string(),
            report: None,
        });
    }
    tokio::time::timeout(
        IO_TIMEOUT,
        socket.send(&bytes, netns.map(|netns| netns.as_fd())),
    )
    .await
    .map_err(|_| ZdsError::Timeout("sending"))?
    .map_err(|cause| ZdsError::Io {
        operation: "sending",
        cause,
    })?;
    let packet = receive(socket, "response").await?;
    parse_response(&packet.bytes)
}

async fn receive(socket: &SeqPacket, kind: &'static str) -> Result<Packet, ZdsError> {
    let packet = tokio::time::timeout(IO_TIMEOUT, socket.recv(MAX_PACKET))
        .await
        .map_err(|_| ZdsError::Timeout(kind))?
        .map_err(|cause| ZdsError::Io {
            operation: kind,
            cause,
        })?;
    if packet.is_eof() {
        return Err(ZdsError::Closed);
    }
    if packet.truncated || !packet.fds.is_empty() {
        return Err(ZdsError::Malformed {
            kind,
            cause: "message is too long or has file descriptors attached".into(),
        });
    }
    Ok(packet)
}

fn parse_response(bytes: &[u8]) -> Result<ZdsResponse, ZdsError> {
    let malformed = |cause: String| ZdsError::Malformed {
        kind: "response",
        cause,
    };
    let response = WorkloadResponse::decode(bytes).map_err(|cause| malformed(cause.to_string()))?;
    match response.payload {
        Some(workload_response::Payload::Ack(ack)) => Ok(ZdsResponse {
            error: ack.error,
            report: ack.release.map(|release| DrainReport {
                open: release.open,
                plaintext: release.plain,
            }),
        }),
        None => Err(malformed("missing ACK payload".into())),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn responses_are_decoded() {
        let error = |bytes: &[u8]| parse_response(bytes).unwrap().error;
        assert_eq!(error(&[0x0a, 0x00]), "");
        assert_eq!(error(b"\x0a\x05\x0a\x03bad"), "bad");
        // Unknown fields from a newer peer are ignored.
        assert_eq!(error(&[0x0a, 0x02, 0x10, 0x07]), "");
        let report = DrainReport {
            open: 2,
            plaintext: true,
        };
        let bytes = [0x0a, 0x07, 0xca, 0x3e, 0x04, 0x08, 0x02, 0x10, 0x01];
        assert_eq!(parse_response(&bytes).unwrap().report, Some(report));
        for bytes in [&b"\x0a\x09\x0a"[..], b"\xff", b"\x12\x00"] {
            assert!(parse_response(bytes).is_err(), "{bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_responses_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            _ = parse_response(&bytes);
        }
    }
}
