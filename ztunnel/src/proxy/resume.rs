// SPDX-License-Identifier: Apache-2.0
//! Resumes a batch of suspended connections: in the new process of a hot restart, or in the old one if the new one did
//! not take them.
//!
//! ```text
//!  BatchState ─► parse ─► is_ready? ─► resume: record, track, re-authorize ─► the relay of the connection's handler
//!                  no effect on the connections │ needs the keys
//! ```

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use hbone::{
    ResumeError, ResumedStream, SocketPair, SuspendedTunnel, TunnelKeys, TunnelState, ValidityState,
};
use identity::PeerRole;
use ops::workers::{Throughput, WorkerId};
use prost::Message as _;
use tokio::net::TcpStream;
use tracing::warn;

use super::connections::{DOUBLE_HBONE, HBONE, SAME_NODE, TCP, TrackedConnection};
use super::context::PodContext;
use super::inbound::connection::AppConnection;
use super::inbound::{self, InboundStream};
use super::outbound::{OpenConnection, SameNodeConnection, Upstream};
use super::passthrough;
use super::suspended::{
    BatchState, ConnectionState, InvalidState, PodId, RelayState, SuspendedConnection,
};
use crate::failure::Failure;
use crate::telemetry::{ConnectionRecord, Reporter};

/// The pods that this process serves.
pub(crate) trait ServedPods: Send + Sync {
    fn all(&self) -> Vec<Arc<PodContext>>;
    fn find(&self, id: &PodId) -> Option<Arc<PodContext>>;
}

/// A validated [`BatchState`].
pub(crate) struct ParsedBatch {
    pub pod: PodId,
    /// See [`BatchState::connections`].
    pub connections: usize,
    worker: u32,
    tunnel: Option<TunnelState>,
    /// One for each relayed stream of the tunnel. `None` if the connection was stopped while it was being suspended.
    streams: Vec<Option<SuspendedConnection>>,
    relays: Vec<ParsedRelay>,
}

struct ParsedRelay {
    connection: SuspendedConnection,
    unsent: [Bytes; 2],
    same_node: Option<ParsedSameNode>,
}

struct ParsedSameNode {
    pod: PodId,
    connection: SuspendedConnection,
    client: ValidityState,
    server: ValidityState,
}

impl ParsedBatch {
    /// Validates the state of a batch that has this number of sockets.
    pub(crate) fn parse(state: BatchState, sockets: usize) -> Result<Self, InvalidState> {
        let (connections, mut streams) = (state.connections(), Vec::new());
        match (&state.tunnel, sockets.checked_sub(2 * state.relays.len())) {
            (None, Some(0)) => {}
            (Some(tunnel), Some(sockets)) => {
                tunnel.check(sockets)?;
                for attachment in tunnel.attachments() {
                    let stream = attachment.map(|bytes| parse_stream(bytes, tunnel));
                    streams.push(stream.transpose()?);
                }
            }
            _ => return Err(InvalidState::Field("socket count")),
        }
        let relays = state.relays.into_iter().map(parse_relay);
        Ok(Self {
            pod: state.pod,
            connections,
            worker: state.worker,
            tunnel: state.tunnel,
            streams,
            relays: relays.collect::<Result<_, _>>()?,
        })
    }

    /// Whether this process serves every pod involved and knows enough to authorize the connections.
    pub(crate) fn is_ready(&self, pod: &PodContext, pods: &dyn ServedPods) -> bool {
        let is_ready = |pod: &PodContext, connection: &SuspendedConnection| {
            let attrs = connection.attrs.as_ref();
            pod.is_accepting()
                && attrs.is_none_or(|attrs| pod.can_reauthorize(attrs))
                && connection
                    .flow
                    .as_ref()
                    .is_none_or(|flow| super::network_policies::can_resume(pod, flow))
        };
        let relays = self.relays.iter().map(|relay| &relay.connection);
        let mut own = self.streams.iter().flatten().chain(relays);
        let mut same_node = (self.relays.iter()).filter_map(|relay| relay.same_node.as_ref());
        pod.is_accepting()
            && own.all(|connection| is_ready(pod, connection))
            && same_node
                .all(|to| (pods.find(&to.pod)).is_some_and(|pod| is_ready(&pod, &to.connection)))
    }

    /// Starts the connections on a worker. One that cannot be started is reset and logged.
    pub(crate) fn resume(
        self,
        pod: &Arc<PodContext>,
        pods: &dyn ServedPods,
        keys: Option<TunnelKeys>,
        mut sockets: Vec<OwnedFd>,
    ) {
        let workers = &pod.shared.workers;
        let index = (pod.home.index() + self.worker as usize) % workers.count();
        let worker = workers.all().nth(index).unwrap_or(pod.home);
        let relay_sockets = sockets.split_off(sockets.len() - 2 * self.relays.len());
        if let Some(state) = self.tunnel {
            let tunnel = SuspendedTunnel {
                state,
                keys: keys.unwrap_or_default(),
                sockets,
            };
            let target = Target { pod, worker };
            match tunnel.state.is_client() {
                true => target.resume_outbound_tunnel(tunnel, self.streams),
                false => target.resume_inbound_tunnel(tunnel, self.streams),
            }
        }
        let _runtime_guard = workers.enter(worker);
        let mut sockets =
            (relay_sockets.into_iter()).map(|socket| TcpStream::from_std(socket.into()));
        for relay in self.relays {
            if let (Some(near), Some(far)) = (sockets.next(), sockets.next()) {
                let sockets = near.and_then(|near| Ok([near, far?]));
                Target { pod, worker }.resume_relay(relay, sockets, pods);
            }
        }
    }
}

fn parse_stream(bytes: &Bytes, tunnel: &TunnelState) -> Result<SuspendedConnection, InvalidState> {
    let connection = ConnectionState::decode(bytes.clone())?.parse()?;
    // An inbound connection without attributes would escape authorization.
    let is_tunneled = [HBONE, DOUBLE_HBONE].contains(&connection.view.protocol);
    if !is_tunneled || connection.attrs.is_none() != tunnel.is_client() {
        return Err(InvalidState::Field("kind of stream"));
    }
    Ok(connection)
}

fn parse_relay(state: RelayState) -> Result<ParsedRelay, InvalidState> {
    let connection = state.connection.parse()?;
    let same_node = match state.same_node {
        Some(to) => Some(ParsedSameNode {
            pod: to.pod,
            connection: to.connection.parse()?,
            client: to.client,
            server: to.server,
        }),
        None => None,
    };
    let is_valid = match &same_node {
        None => connection.view.protocol == TCP,
        Some(to) => {
            let is_in_order = connection.attrs.is_none() && to.connection.attrs.is_some();
            is_in_order && connection.view.protocol == SAME_NODE
        }
    };
    if !is_valid {
        return Err(InvalidState::Field("kind of relay"));
    }
    Ok(ParsedRelay {
        connection,
        // Copied, because they are slices of one large message.
        unsent: [state.from_near, state.from_far].map(|bytes| Bytes::copy_from_slice(&bytes)),
        same_node,
    })
}

/// Where connections are resumed.
#[derive(Clone, Copy)]
struct Target<'a> {
    pod: &'a Arc<PodContext>,
    worker: WorkerId,
}

impl Target<'_> {
    fn resume_outbound_tunnel(
        self,
        tunnel: SuspendedTunnel,
        connections: Vec<Option<SuspendedConnection>>,
    ) {
        let shared = &self.pod.shared;
        let _runtime_guard = shared.workers.enter(self.worker);
        let pool = self.pod.pool(self.worker);
        let streams = match pool.resume(tunnel, shared.certificates.revocation()) {
            Ok(streams) => streams,
            Err(error) => return self.fail_tunnel(connections, &error),
        };
        for (ResumedStream { stream, socket }, connection) in streams.into_iter().zip(connections) {
            if let Some(connection) = connection {
                self.resume_outbound(connection, socket, Upstream::Tunnel(stream), None);
            }
        }
    }

    fn resume_inbound_tunnel(
        mut self,
        tunnel: SuspendedTunnel,
        connections: Vec<Option<SuspendedConnection>>,
    ) {
        let (pod, workers) = (self.pod, &self.pod.shared.workers);
        let assignment = workers.assign(self.worker, Throughput::High);
        self.worker = assignment.worker;
        let _runtime_guard = workers.enter(self.worker);
        let (streams, serving) = match inbound::resume(pod, self.worker, tunnel) {
            Ok(resumed) => resumed,
            Err(error) => return self.fail_tunnel(connections, &error),
        };
        for (ResumedStream { stream, socket }, connection) in streams.into_iter().zip(connections) {
            if let Some(connection) = connection {
                let inbound = InboundStream {
                    stream,
                    app: self.app_connection(connection, socket),
                    drain_guard: pod.drain_guard(),
                };
                workers.spawn(self.worker, inbound.relay());
            }
        }
        let serving = pod.until_aborted(serving).map(|()| drop(assignment));
        self.spawn_accepted(Reporter::Destination, serving);
    }

    fn fail_tunnel(self, connections: Vec<Option<SuspendedConnection>>, error: &ResumeError) {
        warn!(pod = %self.pod.info, %error, "failed to resume a tunnel, which was closed");
        for connection in connections.into_iter().flatten() {
            self.fail(connection, Failure::Relay(error.to_string()));
        }
    }

    fn resume_relay(
        self,
        relay: ParsedRelay,
        sockets: io::Result<[TcpStream; 2]>,
        pods: &dyn ServedPods,
    ) {
        let (connection, unsent) = (relay.connection, Some(Box::new(relay.unsent)));
        let [near, far] = match sockets {
            Ok(sockets) => sockets,
            Err(error) => {
                if let Some(to) = relay.same_node {
                    self.fail(to.connection, Failure::Relay(error.to_string()));
                }
                return self.fail(connection, Failure::Relay(error.to_string()));
            }
        };
        if let Some(to) = relay.same_node {
            let Some(pod) = pods.find(&to.pod) else {
                self.fail(to.connection, Failure::PodGone);
                return self.fail(connection, Failure::PodGone);
            };
            let revocation = pod.shared.certificates.revocation();
            let worker = self.worker;
            let local = SameNodeConnection {
                app: Target { pod: &pod, worker }.app_connection(to.connection, far),
                validity: [
                    to.client.import(PeerRole::Client, revocation),
                    to.server.import(PeerRole::Server, revocation),
                ],
                _drain_guard: pod.drain_guard(),
                pod,
            };
            let upstream = Upstream::SameNode(Box::new(local));
            return self.resume_outbound(connection, near, upstream, unsent);
        }
        if connection.attrs.is_none() {
            return self.resume_outbound(connection, near, Upstream::Plain(far), unsent);
        }
        let (pod, destination) = (Arc::clone(self.pod), connection.original);
        let assignment = pod.shared.workers.assign(self.worker, Throughput::Low);
        let (record, tracked) = self.open(connection);
        self.spawn_accepted(Reporter::Destination, async move {
            let sockets = SocketPair { near, far, unsent };
            passthrough::relay(&pod, sockets, destination, record, tracked).await;
            drop(assignment);
        });
    }

    fn resume_outbound(
        self,
        mut connection: SuspendedConnection,
        client: TcpStream,
        upstream: Upstream,
        unsent: Option<Box<[Bytes; 2]>>,
    ) {
        let shared = &self.pod.shared;
        let (original, endpoint) = (connection.original, connection.endpoint.take());
        let (record, tracked) = self.open(connection);
        let open = OpenConnection {
            client,
            upstream,
            original,
            record,
            tracked,
            guard: endpoint.map(|endpoint| shared.endpoints.begin(endpoint)),
        };
        let assignment = shared.workers.assign(self.worker, Throughput::Low);
        let relay = open.relay(Arc::clone(self.pod), unsent);
        self.spawn_accepted(Reporter::Source, relay.map(|()| drop(assignment)));
    }

    fn app_connection(
        self,
        connection: SuspendedConnection,
        application: TcpStream,
    ) -> AppConnection {
        let (record, tracked) = self.open(connection);
        AppConnection {
            application,
            record,
            tracked,
            _permit: self.pod.limiters.connections.acquire(),
        }
    }

    /// Continues the record and tracks the connection. If policy denies it, its relay stops before it moves a byte.
    fn open(self, connection: SuspendedConnection) -> (ConnectionRecord, TrackedConnection) {
        let (pod, is_inbound) = (self.pod, connection.attrs.is_some());
        let record = pod.shared.recorder.resume(self.worker, connection.record);
        let tracked = (pod.connections).track(self.worker, connection.attrs, connection.view);
        if is_inbound {
            pod.reauthorize_one(&tracked);
        }
        if let Some(flow) = connection.flow {
            tracked.set_flow(flow);
            pod.shared.reauthorize.notify_one();
        }
        (record, tracked)
    }

    fn fail(self, connection: SuspendedConnection, failure: Failure) {
        let recorder = &self.pod.shared.recorder;
        let record = recorder.resume(self.worker, connection.record);
        record.close(Err(failure));
    }

    /// Runs the task of a socket that a listener accepted, and accounts for it as the listener does.
    fn spawn_accepted(self, reporter: Reporter, task: impl Future<Output = ()> + Send + 'static) {
        let pod = self.pod;
        let socket_guard = pod.shared.recorder.track_socket(reporter);
        let permit = pod.limiters.connections.acquire();
        let task = task.map(move |()| drop((socket_guard, permit)));
        (pod.shared.workers).spawn(self.worker, pod.tasks.track_future(task));
    }
}

/// The entry point for fuzzing: decodes and validates the state of a batch. Returns its number of connections.
pub fn fuzz_batch(bytes: &[u8], sockets: usize) -> Option<usize> {
    let batch = ParsedBatch::parse(BatchState::decode(bytes).ok()?, sockets).ok()?;
    let tunnel_sockets = batch.tunnel.as_ref().map_or(0, TunnelState::socket_count);
    assert_eq!(tunnel_sockets + 2 * batch.relays.len(), sockets);
    Some(batch.connections)
}

#[cfg(test)]
mod format_v2;
#[cfg(test)]
mod format_v3;
#[cfg(test)]
mod format_v4;
