// SPDX-License-Identifier: Apache-2.0
//! The per-pod proxy: its listeners and the state that its connections share.
//!
//! Every socket of a pod is created inside its network namespace. Connections run on the workers until they end, the
//! pod is removed or the process drains.

mod abort;
mod admission;
mod authorization;
mod binding;
mod certificates;
mod connect;
mod listener;
mod local_pods;
mod local_tunnels;
mod proxies;
pub mod socket_pool;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use capture::Netns;
use futures_util::FutureExt as _;
use futures_util::future::Either;
use hbone::BoxFuture;
use identity::{CertificateError, CertificateSource, Certificates, WorkloadCertificate};
use mesh::workload::TunnelProtocol;
use mesh::{AccessHistory, Workload};
use ops::serve::TcpAcceptor;
use ops::shutdown::{DrainSignal, Shutdown};
use parking_lot::Mutex;
use spiffe::SpiffeId;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::{Instrument as _, debug, info_span, warn};

use self::abort::UntilAborted;
use self::admission::SocketPermits;
use self::binding::AddressCache;
use self::certificates::RetryingCertificates;
pub use self::connect::{CONNECT_TIMEOUT, ConnectTarget, SourceMode};
use self::listener::ListenerKind;
pub use self::local_pods::LocalPods;
pub use self::local_tunnels::LocalTunnels;
pub use self::proxies::{PodState, Proxies, ReleaseStatus};
use crate::config::{Baggage, ConfigWait, DecisionLog, InPodConfig, SameNode, Socks5, TcpConfig};
use crate::connections::{ConnectionTracker, InboundAttributes, StopReason};
use crate::dns::{self, Resolver};
use crate::endpoints::EndpointTracker;
use crate::failure::Failure;
use crate::handover::NamedSockets;
use crate::hostnames::HostResolver;
use crate::limits::{PodLimiters, PodLimits};
use crate::mesh_state::MeshState;
use crate::on_demand::OnDemand;
use crate::pods::{Pod, PodInfo, PodUid};
use crate::record::{ConnectionLabels, PeerLabels, Recorder, Reporter, Security};
use crate::relay::original_destination;
use crate::route::{self, ProxyPorts};
use crate::throughput_hints::ThroughputHints;
use crate::{inbound, outbound, passthrough, socks5};
use ops::workers::{Throughput, WorkerId, WorkerSlot, Workers};

/// How long a removed pod may take to notify its peers. The container runtime waits for this.
const POD_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(250);

/// State shared by the proxies of all pods.
pub struct SharedState {
    pub mesh: Arc<MeshState>,
    pub certificates: Certificates,
    pub recorder: Arc<Recorder>,
    pub endpoints: Arc<EndpointTracker>,
    pub workers: Workers,
    /// `None` if the DNS proxy is disabled.
    pub resolver: Option<Arc<Resolver>>,
    pub host_resolver: HostResolver,
    /// `None` if this node subscribes to the whole mesh.
    pub on_demand: Option<OnDemand>,
    /// Off while another process accepts on the same listeners (hot restart).
    pub accept_switch: AcceptSwitch,
    /// The pods served by this process, for same-node connections.
    pub local_pods: LocalPods,
    pub local_tunnels: LocalTunnels,
    pub settings: ProxySettings,
}

/// Pauses and resumes accepting. Listeners stay open, and connections wait in their backlog.
pub struct AcceptSwitch(watch::Sender<bool>);

impl Default for AcceptSwitch {
    fn default() -> Self {
        Self(watch::Sender::new(true))
    }
}

impl AcceptSwitch {
    pub fn set_accepting(&self, accepting: bool) {
        self.0.send_replace(accepting);
    }
}

pub struct ProxySettings {
    pub network: Arc<str>,
    pub inpod: InPodConfig,
    pub same_node: SameNode,
    pub socks5: Socks5,
    pub socks5_handshake_timeout: Duration,
    pub tcp: TcpConfig,
    pub hbone: hbone::Config,
    pub baggage: Baggage,
    pub decisions: DecisionLog,
    pub config_wait: ConfigWait,
    pub limits: PodLimits,
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot listen on port {port} inside the pod: {error}")]
    Listen { port: u16, error: io::Error },
    #[error("cannot read the addresses of the pod: {0}")]
    Addresses(io::Error),
    #[error("cannot use client source addresses to connect to the pod: {0}")]
    Source(io::Error),
}

/// The kind of an accepted connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionKind {
    /// With the original destination.
    Outbound(SocketAddr),
    Hbone,
    /// With the original destination.
    Plaintext(SocketAddr),
    Socks5,
}

impl ConnectionKind {
    fn reporter(self) -> Reporter {
        match self {
            Self::Outbound(_) | Self::Socks5 => Reporter::Source,
            Self::Hbone | Self::Plaintext(_) => Reporter::Destination,
        }
    }
}

/// The proxy of one pod.
pub struct PodProxy {
    pub uid: PodUid,
    pub info: PodInfo,
    pub netns: Netns,
    addresses: AddressCache,
    /// When this proxy started serving the pod.
    started: Instant,
    certificates: Arc<RetryingCertificates>,
    pub shared: Arc<SharedState>,
    pub connections: ConnectionTracker,
    pub limiters: PodLimiters,
    /// Which source address the application sees.
    pub source: SourceMode,
    pools: Box<[OnceLock<hbone::Pool>]>,
    /// Throughput history per destination.
    pub hints: ThroughputHints,
    /// Recent inbound connections, for policy dry runs.
    recent: Mutex<AccessHistory<InboundAttributes>>,
    /// Cleared when the proxy stops accepting.
    listeners: Mutex<Vec<(ListenerKind, Arc<TcpListener>)>>,
    home: WorkerId,
    drain: Shutdown,
    abort: CancellationToken,
    tasks: TaskTracker,
    /// The pod is leaving the mesh.
    leaving: AtomicBool,
    /// Since when the pod's workload has referenced a missing policy.
    policy_missing_since: Mutex<Option<Instant>>,
}

impl PodProxy {
    /// Starts serving a pod, reusing any listeners inherited from the previous process.
    fn start(
        pod: &Pod<Netns>,
        shared: &Arc<SharedState>,
        mut inherited: NamedSockets,
    ) -> Result<Arc<Self>, StartError> {
        let addresses = AddressCache::read(&pod.netns).map_err(StartError::Addresses)?;
        let started = Instant::now();
        let dns = match &shared.resolver {
            Some(resolver) => Some((resolver, listen_for_dns(pod, shared, resolver)?)),
            None => None,
        };
        let home = shared.workers.assign_home();
        let mut listeners = Vec::new();
        let source = SourceMode::detect(&pod.netns, &shared.settings.inpod)?;
        for &kind in ListenerKind::all(shared.settings.socks5) {
            let listener = match inherited.take(kind.name()) {
                Some(socket) => listener::inherit(socket),
                None => kind.listen(&pod.netns, &shared.settings.inpod),
            };
            let listener = listener.and_then(|listener| {
                kind.configure(&listener, &shared.settings.tcp)?;
                let _runtime_guard = shared.workers.enter(home);
                TcpListener::from_std(listener)
            });
            let listener = listener.map_err(|error| StartError::Listen {
                port: kind.port(),
                error,
            })?;
            listeners.push((kind, Arc::new(listener)));
        }
        let workers = shared.workers.count();
        let (drain, _) = ops::shutdown::channel();
        let proxy = Arc::new(Self {
            uid: pod.uid.clone(),
            info: pod.info.clone(),
            netns: pod.netns.clone(),
            addresses,
            started,
            certificates: Arc::new(RetryingCertificates::new(
                shared.certificates.clone(),
                started + shared.settings.config_wait.new_pod,
            )),
            connections: ConnectionTracker::new(workers),
            limiters: PodLimiters::new(shared.settings.limits),
            source,
            pools: (0..workers).map(|_| OnceLock::new()).collect(),
            hints: ThroughputHints::default(),
            recent: Mutex::default(),
            listeners: Mutex::new(listeners.clone()),
            home,
            shared: Arc::clone(shared),
            drain,
            abort: CancellationToken::new(),
            tasks: TaskTracker::new(),
            leaving: AtomicBool::new(false),
            policy_missing_since: Mutex::new(None),
        });
        for (kind, listener) in listeners {
            let accepting = Arc::clone(&proxy).accept(kind, listener);
            let span = info_span!("proxy", wl = %pod.info);
            shared.workers.spawn(
                proxy.home,
                proxy.tasks.track_future(accepting.instrument(span)),
            );
        }
        if let Some((resolver, listeners)) = dns {
            dns::serve(&proxy, resolver, listeners);
        }
        Ok(proxy)
    }

    /// The accept loop. Runs on the home worker until the pod drains, then releases the port.
    async fn accept(self: Arc<Self>, kind: ListenerKind, listener: Arc<TcpListener>) {
        let drain = self.drain.subscribe();
        let mut accept_switch = self.shared.accept_switch.0.subscribe();
        let mut incoming = TcpAcceptor::new(&listener, kind.name());
        loop {
            let accepting = *accept_switch.borrow_and_update();
            let accepted = tokio::select! {
                biased;
                () = drain.requested() => return,
                changed = accept_switch.changed() => match changed {
                    Ok(()) => continue,
                    Err(_) => return,
                },
                accepted = incoming.accept(), if accepting => accepted,
            };
            match accepted {
                Ok((socket, peer)) => self.dispatch(kind, socket, canonical(peer)),
                Err(error) => {
                    warn!(listener = kind.name(), %error, "listener failed");
                    return;
                }
            }
        }
    }

    /// Adds duplicates of the pod's listeners, for another process to accept from.
    fn export_listeners(&self, sockets: &mut NamedSockets) -> io::Result<()> {
        let listeners = self.listeners.lock();
        let mut listeners = listeners.iter();
        listeners.try_for_each(|(kind, listener)| sockets.add(kind.name(), &**listener))
    }

    /// Admits a connection and assigns it to a worker, where it stays until it ends.
    fn dispatch(self: &Arc<Self>, kind: ListenerKind, socket: TcpStream, peer: SocketAddr) {
        let permits = match self.admit(kind, peer) {
            Ok(permits) => permits,
            Err(error) => return self.reject_socket(kind, socket, peer, error),
        };
        let (connection_kind, expected) = match self.classify(kind, &socket) {
            Ok(connection_kind) => connection_kind,
            Err(error) => return debug!(%peer, %error, "connection ended before it was served"),
        };
        let client_worker = (connection_kind == ConnectionKind::Hbone)
            .then(|| self.shared.local_tunnels.take(peer));
        let assignment = match client_worker.flatten() {
            Some(client_worker) => self.shared.workers.assign_apart(self.home, client_worker),
            None => self.shared.workers.assign(self.home, expected),
        };
        let worker = assignment.worker;
        let moved = match worker == self.home {
            true => Ok(socket),
            false => socket.into_std().and_then(|socket| {
                let _runtime_guard = self.shared.workers.enter(worker);
                TcpStream::from_std(socket)
            }),
        };
        let connection = match moved {
            Ok(socket) => Arc::clone(self).serve_connection(
                connection_kind,
                socket,
                peer,
                assignment,
                permits,
            ),
            Err(error) => return debug!(%peer, %error, "failed to move connection to its worker"),
        };
        self.shared
            .workers
            .spawn(worker, self.tasks.track_future(connection));
    }

    /// Determines the kind of an accepted connection and its expected throughput.
    fn classify(
        &self,
        kind: ListenerKind,
        socket: &TcpStream,
    ) -> io::Result<(ConnectionKind, Throughput)> {
        let original = || original_destination(socket).map(canonical);
        Ok(match kind {
            ListenerKind::Outbound => {
                let original = original()?;
                (
                    ConnectionKind::Outbound(original),
                    self.hints.expected(original),
                )
            }
            ListenerKind::Plaintext => {
                let original = original()?;
                (
                    ConnectionKind::Plaintext(original),
                    self.hints.expected(original),
                )
            }
            ListenerKind::Hbone => (ConnectionKind::Hbone, Throughput::High),
            ListenerKind::Socks5 => (ConnectionKind::Socks5, Throughput::Low),
        })
    }

    // Not an async function: its future would store the arguments in addition to the state built from them.
    fn serve_connection(
        self: Arc<Self>,
        kind: ConnectionKind,
        socket: TcpStream,
        peer: SocketAddr,
        assignment: WorkerSlot,
        permits: SocketPermits,
    ) -> impl Future<Output = ()> + Send {
        let SocketPermits {
            _connection,
            half_open,
        } = permits;
        let socket_guard = self.shared.recorder.track_socket(kind.reporter());
        let worker = assignment.worker;
        let pod = Arc::clone(&self);
        let served = match kind {
            ConnectionKind::Outbound(to) => {
                Either::Left(outbound::serve(pod, worker, socket, peer, to))
            }
            ConnectionKind::Plaintext(to) => {
                Either::Right(self.boxed(passthrough::serve(pod, worker, socket, peer, to)))
            }
            ConnectionKind::Hbone => {
                Either::Right(self.boxed(inbound::serve(pod, worker, socket, peer, half_open)))
            }
            ConnectionKind::Socks5 => {
                Either::Right(self.boxed(socks5::serve(pod, worker, socket, peer)))
            }
        };
        served.map(move |()| drop((socket_guard, _connection, assignment)))
    }

    /// Boxes the future of a rare or large connection kind, which would otherwise enlarge the futures of all kinds.
    fn boxed(&self, future: impl Future<Output = ()> + Send + 'static) -> BoxFuture<'static, ()> {
        Box::pin(self.until_aborted(future))
    }

    /// The pod's HBONE connection pool for this worker. Pools are per worker, so that a tunnel stays on one thread.
    pub fn pool(&self, worker: WorkerId) -> &hbone::Pool {
        self.pools[worker.index()].get_or_init(|| {
            let certificates: Arc<dyn CertificateSource> = Arc::clone(&self.certificates) as _;
            hbone::Pool::new(self.shared.settings.hbone.clone(), certificates)
        })
    }

    /// The certificate of an identity that this pod has been verified to have.
    pub async fn certificate(
        &self,
        identity: &SpiffeId,
    ) -> Result<Arc<WorkloadCertificate>, CertificateError> {
        self.certificates.certificate(identity).await
    }

    /// The proxy's ports inside the pod, which are never valid destinations.
    pub fn proxy_ports(&self) -> ProxyPorts {
        ProxyPorts::new(self.shared.settings.socks5)
    }

    pub fn drain_signal(&self) -> DrainSignal {
        self.drain.subscribe()
    }

    /// Runs a task on the home worker. A drain waits for it; an abort cancels it.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let task = self.until_aborted(work);
        self.shared
            .workers
            .spawn(self.home, self.tasks.track_future(task));
    }

    /// Runs `work` until it completes or the pod's connections are aborted.
    pub fn until_aborted<F>(&self, work: F) -> UntilAborted<F> {
        UntilAborted::new(self.abort.clone(), work)
    }

    /// Whether the proxy accepts new connections.
    pub fn is_accepting(&self) -> bool {
        !self.tasks.is_closed()
    }

    /// Waits until the pod's connections are aborted.
    pub async fn aborted(&self) {
        self.abort.cancelled().await;
    }

    /// Returns a token that a drain waits for.
    pub fn drain_guard(&self) -> TaskTrackerToken {
        self.tasks.token()
    }

    /// Whether the node agent is removing the pod from the mesh.
    fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    /// Returns true if the value changed.
    fn set_leaving(&self, leaving: bool) -> bool {
        self.leaving.swap(leaving, Ordering::Relaxed) != leaving
    }

    /// Whether peers reach the pod without HBONE, according to this node's view of the control plane.
    fn is_plaintext(&self) -> bool {
        self.workload()
            .map_or(true, |workload| workload.protocol != TunnelProtocol::Hbone)
    }

    /// Prefetches the source workload and the pod's services for telemetry labels, without waiting.
    pub fn prefetch_labels(&self, workload: &Workload, source: IpAddr) {
        if let Some(on_demand) = &self.shared.on_demand {
            let network = &*self.shared.settings.network;
            let required = |store: &mesh::Store| {
                route::required_keys::telemetry(store, workload, source, network)
            };
            on_demand.prefetch(&self.shared.mesh, required);
        }
    }

    /// Logs and counts a connection that failed before its route or peer was known.
    pub fn record_rejection(
        &self,
        reporter: Reporter,
        src: SocketAddr,
        dst: SocketAddr,
        failure: &Failure,
    ) {
        let labels = self.rejection_labels(reporter, None);
        let recorder = &self.shared.recorder;
        recorder.record_rejection(&labels, src, dst, failure);
    }

    /// Like [`Self::record_rejection`], but only counts: the log message is throttled.
    pub fn count_rejection(&self, reporter: Reporter, failure: &Failure) {
        let labels = self.rejection_labels(reporter, None);
        self.shared.recorder.count_rejection(&labels, failure);
    }

    /// Like [`Self::record_rejection`], for a tunnel stream, whose peer is authenticated.
    pub fn record_stream_rejection(
        &self,
        identity: &SpiffeId,
        src: SocketAddr,
        dst: SocketAddr,
        failure: &Failure,
    ) {
        let authenticated = Some((identity, Security::MutualTls));
        let labels = self.rejection_labels(Reporter::Destination, authenticated);
        let recorder = &self.shared.recorder;
        recorder.record_rejection(&labels, src, dst, failure);
    }

    /// Labels for a rejection: this pod on its side, and only the authenticated identity, if any, on the other.
    fn rejection_labels(
        &self,
        reporter: Reporter,
        authenticated: Option<(&SpiffeId, Security)>,
    ) -> ConnectionLabels {
        let local = self
            .workload()
            .map(|workload| PeerLabels::from_workload(&workload))
            .unwrap_or_else(|_| PeerLabels {
                pod: self.info.name.clone(),
                namespace: self.info.namespace.clone(),
                ..PeerLabels::default()
            });
        let (source, destination) = match reporter {
            Reporter::Source => (local, PeerLabels::default()),
            Reporter::Destination => {
                let identity = authenticated.map(|(identity, _)| identity.clone());
                (PeerLabels::default().with_principal(identity), local)
            }
        };
        ConnectionLabels {
            reporter,
            source,
            destination,
            service: None,
            security: authenticated.map_or(Security::Unknown, |(_, security)| security),
        }
    }

    /// Closes everything while the pod's network still exists, so that peers notice: connections are reset with a
    /// reason and tunnels close gracefully. Aborts the rest after [`POD_SHUTDOWN_TIMEOUT`].
    pub async fn shut_down(&self) {
        self.stop_accepting();
        self.connections.stop_all(StopReason::PodGone);
        self.close_pools();
        if timeout(POD_SHUTDOWN_TIMEOUT, self.tasks.wait())
            .await
            .is_err()
        {
            debug!(pod = %self.info, "aborting connections that did not close in time");
        }
        self.abort_all();
    }

    /// Stops opening tunnels and streams; open ones continue.
    fn close_pools(&self) {
        for pool in self.pools.iter().filter_map(OnceLock::get) {
            pool.close();
        }
    }

    fn stop_accepting(&self) {
        self.drain.start();
        self.listeners.lock().clear();
        self.tasks.close();
    }

    fn signal_abort(&self) {
        self.connections.stop_all(StopReason::Aborted);
        self.abort.cancel();
    }

    fn abort_all(&self) {
        self.signal_abort();
        for pool in self.pools.iter().filter_map(OnceLock::get) {
            pool.abort();
        }
    }
}

fn listen_for_dns(
    pod: &Pod<Netns>,
    shared: &SharedState,
    resolver: &Resolver,
) -> Result<dns::Listeners, StartError> {
    let listen = resolver.listen_address();
    dns::listen(&pod.netns, listen, &shared.settings.inpod).map_err(|error| StartError::Listen {
        port: listen.port(),
        error,
    })
}

/// Closes with RST, so that the client sees an error and not an empty response.
pub fn reset(socket: TcpStream) {
    let _ = socket.set_zero_linger();
}

pub fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
