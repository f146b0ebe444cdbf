// SPDX-License-Identifier: Apache-2.0
//! The state that the connections of one pod share: its identity, limits, pools, authorization and lifetime.
//!
//! Every socket of a pod is created inside its network namespace. Connections run on the workers until they end, the
//! pod is removed or the process drains.

mod abort;
mod admission;
mod authorization;
mod binding;
mod certificates;
mod connect;
mod local_pods;
mod local_tunnels;
pub(crate) mod socket_pool;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use capture::Netns;
use identity::{CertificateError, CertificateSource, Certificates, WorkloadCertificate};
use mesh::workload::TunnelProtocol;
use mesh::{AccessHistory, PodUid, Workload};
use network_policy::Protocol;
use ops::shutdown::{DrainSignal, Shutdown};
use ops::workers::{WorkerId, Workers};
use parking_lot::Mutex;
use proxy_core::telemetry::WorkloadLabels;
use spiffe::SpiffeId;
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::debug;

use self::abort::UntilAborted;
use self::binding::AddressCache;
use self::certificates::RetryingCertificates;
pub(crate) use self::connect::{CONNECT_TIMEOUT, ConnectTarget, SourceMode};
pub(crate) use self::local_pods::LocalPods;
pub(crate) use self::local_tunnels::LocalTunnels;
use super::connections::{ConnectionTracker, StopReason};
use super::held_syns::HoldState;
use super::judge::InboundAttributes;
use super::throughput_hints::ThroughputHints;
use crate::binding::PodInfo;
use crate::config::{
    Baggage, ConfigWait, DecisionLog, InPodConfig, SameNode, Socks5, TcpConfig, UdpConfig,
};
use crate::dns::Resolver;
use crate::dns::hostnames::HostResolver;
use crate::dns::resolved::ResolvedNames;
use crate::dns::upstreams::SocketContext;
use crate::endpoints::EndpointTracker;
use crate::failure::Failure;
use crate::limits::{PodLimiters, PodLimits};
use crate::mesh_state::MeshState;
use crate::route::on_demand::OnDemand;
use crate::route::{self, ProxyPorts};
use crate::telemetry::{ConnectionLabels, PeerLabels, Recorder, Reporter, Security};

/// How long a removed pod may take to notify its peers. The container runtime waits for this.
const POD_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(250);

/// State shared by the proxies of all pods.
pub(crate) struct SharedState {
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
    /// The pods served by this process, for same-node connections.
    pub local_pods: LocalPods,
    pub local_tunnels: LocalTunnels,
    /// Makes the open connections be re-authorized although no policy has changed.
    pub reauthorize: Notify,
    pub settings: ProxySettings,
}

pub(crate) struct ProxySettings {
    pub network: Arc<str>,
    pub inpod: InPodConfig,
    pub same_node: SameNode,
    pub udp: Option<UdpConfig>,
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
pub(crate) enum StartError {
    #[error("cannot listen on port {port} inside the pod: {error}")]
    Listen { port: u16, error: io::Error },
    #[error("cannot read the addresses of the pod: {0}")]
    Addresses(io::Error),
    #[error("cannot use client source addresses to connect to the pod: {0}")]
    Source(io::Error),
}

/// Whether a pod's network namespace has the rules that redirect its traffic to the proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Capture {
    Redirected,
    /// ztunnel's own pod.
    None,
}

/// What the connection handlers of one pod share.
pub(crate) struct PodContext {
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
    /// Set if the pod has sockets for UDP.
    pub udp: OnceLock<Arc<super::udp::Flows>>,
    /// Whether the node agent asks for its SYNs to be held.
    pub holds_syns: watch::Sender<bool>,
    pub hold_state: Mutex<HoldState>,
    /// Which source address the application sees.
    pub source: SourceMode,
    pools: Box<[OnceLock<hbone::Pool>]>,
    /// The inbound and outbound tunnels of each worker.
    tunnels: Box<[hbone::TunnelRegistry]>,
    /// Throughput history per destination.
    pub hints: ThroughputHints,
    pub names: ResolvedNames,
    /// Recent inbound connections, for policy dry runs.
    recent: Mutex<AccessHistory<InboundAttributes>>,
    /// The worker that runs the listeners.
    pub home: WorkerId,
    drain: Shutdown,
    abort: CancellationToken,
    /// The tasks that a drain waits for.
    pub tasks: TaskTracker,
    /// The pod is leaving the mesh.
    leaving: AtomicBool,
    /// Since when the pod's workload has referenced a missing policy.
    policy_missing_since: Mutex<Option<Instant>>,
}

impl PodContext {
    pub(crate) fn new(
        uid: PodUid,
        info: PodInfo,
        netns: Netns,
        capture: Capture,
        shared: &Arc<SharedState>,
    ) -> Result<Arc<Self>, StartError> {
        let addresses = AddressCache::read(&netns).map_err(StartError::Addresses)?;
        let started = Instant::now();
        let source = match capture {
            Capture::Redirected => SourceMode::detect(&netns, &shared.settings.inpod)?,
            // Only the capture rules route a reply to the client's address back to the proxy.
            Capture::None => SourceMode::Own,
        };
        let workers = shared.workers.count();
        let (drain, _) = ops::shutdown::channel();
        Ok(Arc::new(Self {
            uid,
            info,
            netns,
            addresses,
            started,
            certificates: Arc::new(RetryingCertificates {
                certificates: shared.certificates.clone(),
                started,
                grace: shared.settings.config_wait.new_pod,
            }),
            connections: ConnectionTracker::new(workers),
            limiters: PodLimiters::new(shared.settings.limits),
            udp: OnceLock::new(),
            holds_syns: watch::Sender::new(false),
            hold_state: Mutex::default(),
            source,
            pools: (0..workers).map(|_| OnceLock::new()).collect(),
            tunnels: (0..workers).map(|_| Default::default()).collect(),
            hints: ThroughputHints::default(),
            names: ResolvedNames::default(),
            recent: Mutex::default(),
            home: shared.workers.assign_home(),
            shared: Arc::clone(shared),
            drain,
            abort: CancellationToken::new(),
            tasks: TaskTracker::new(),
            leaving: AtomicBool::new(false),
            policy_missing_since: Mutex::new(None),
        }))
    }

    /// The pod's HBONE connection pool for this worker. Pools are per worker, so that a tunnel stays on one thread.
    pub(crate) fn pool(&self, worker: WorkerId) -> &hbone::Pool {
        self.pools[worker.index()].get_or_init(|| {
            let certificates: Arc<dyn CertificateSource> = Arc::clone(&self.certificates) as _;
            let config = self.shared.settings.hbone.clone();
            hbone::Pool::with_registry(config, certificates, self.tunnels(worker).clone())
        })
    }

    /// A server for the pod's inbound tunnels on this worker.
    pub(crate) fn server(&self, worker: WorkerId) -> hbone::Server {
        let config = self.shared.settings.hbone.clone();
        hbone::Server::with_registry(config, self.tunnels(worker).clone())
    }

    /// The pod's tunnels on this worker that can move to another process.
    pub(crate) fn tunnels(&self, worker: WorkerId) -> &hbone::TunnelRegistry {
        &self.tunnels[worker.index()]
    }

    /// The certificate of an identity that this pod has been verified to have.
    pub(crate) async fn certificate(
        &self,
        identity: &SpiffeId,
    ) -> Result<Arc<WorkloadCertificate>, CertificateError> {
        self.certificates.certificate(identity).await
    }

    /// Like [`Self::certificate`], for a client that fetches the certificate itself.
    pub(crate) fn certificate_source(&self) -> &dyn CertificateSource {
        &*self.certificates
    }

    /// The proxy's ports inside the pod, which are never valid destinations.
    pub(crate) fn proxy_ports(&self) -> ProxyPorts {
        ProxyPorts::new(self.shared.settings.socks5)
    }

    /// Where the pod's DNS queries to upstream servers are sent from.
    pub(crate) fn dns_sockets(&self) -> SocketContext<'_> {
        SocketContext {
            netns: &self.netns,
            mark: Some(self.shared.settings.inpod.mark),
            source: None,
        }
    }

    /// Where a datagram goes: to the outside host behind a ServiceEntry's address, and otherwise to `destination`.
    pub(crate) async fn resolve_udp(
        &self,
        source: &Workload,
        destination: SocketAddr,
    ) -> Result<SocketAddr, Failure> {
        let entry =
            route::udp::external_entry(&self.shared.mesh.read(), source, destination).cloned();
        let Some(entry) = entry else {
            return Ok(destination);
        };

        let resolver = &self.shared.host_resolver;
        let resolving = resolver.resolve(
            self.dns_sockets(),
            source,
            &entry.hostname,
            destination.ip(),
        );
        let ip =
            Box::pin(resolving)
                .await
                .map_err(|reason| route::RouteError::UnresolvedUdpHost {
                    host: entry.hostname.clone(),
                    reason,
                })?;
        Ok(SocketAddr::new(ip, destination.port()))
    }

    pub(crate) fn drain_signal(&self) -> DrainSignal {
        self.drain.subscribe()
    }

    /// Runs a task on the home worker. A drain waits for it; an abort cancels it.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let task = self.until_aborted(work);
        self.shared
            .workers
            .spawn(self.home, self.tasks.track_future(task));
    }

    /// Runs `work` until it completes or the pod's connections are aborted.
    pub(crate) fn until_aborted<F>(&self, work: F) -> UntilAborted<F> {
        UntilAborted::new(self.abort.clone(), work)
    }

    /// Whether the proxy accepts new connections.
    pub(crate) fn is_accepting(&self) -> bool {
        !self.tasks.is_closed()
    }

    /// Waits until the pod's connections are aborted.
    pub(crate) async fn aborted(&self) {
        self.abort.cancelled().await;
    }

    /// Returns a token that a drain waits for.
    pub(crate) fn drain_guard(&self) -> TaskTrackerToken {
        self.tasks.token()
    }

    /// Whether the node agent is removing the pod from the mesh.
    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    /// Returns true if the value changed.
    pub(crate) fn set_leaving(&self, leaving: bool) -> bool {
        self.leaving.swap(leaving, Ordering::Relaxed) != leaving
    }

    /// Whether peers reach the pod without HBONE, according to this node's view of the control plane.
    pub(crate) fn is_plaintext(&self) -> bool {
        self.workload()
            .map_or(true, |workload| workload.protocol != TunnelProtocol::Hbone)
    }

    /// Prefetches the source workload and the pod's services for telemetry labels, without waiting.
    pub(crate) fn prefetch_labels(&self, workload: &Workload, source: IpAddr) {
        if let Some(on_demand) = &self.shared.on_demand {
            let network = &*self.shared.settings.network;
            let required = |store: &mesh::Store| {
                route::required_keys::telemetry(store, workload, source, network)
            };
            on_demand.prefetch(&self.shared.mesh, required);
        }
    }

    /// Logs and counts a connection that failed before its route or peer was known.
    pub(crate) fn record_rejection(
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

    /// Like [`Self::record_rejection`], for a tunnel stream, whose peer is authenticated.
    pub(crate) fn record_stream_rejection(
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

    /// Like [`Self::record_rejection`], for the UDP flow of this datagram.
    pub(crate) fn record_udp_rejection(
        &self,
        reporter: Reporter,
        datagram: capture::udp::Envelope,
        failure: &Failure,
    ) {
        let labels = ConnectionLabels {
            protocol: Protocol::Udp,
            ..self.rejection_labels(reporter, None)
        };
        self.shared.recorder.record_rejection(
            &labels,
            datagram.source,
            datagram.destination,
            failure,
        );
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
                pod: self.info.name.clone().into(),
                standard: WorkloadLabels {
                    namespace: self.info.namespace.clone(),
                    ..WorkloadLabels::default()
                },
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
            protocol: Protocol::Tcp,
            is_detour: false,
            security: authenticated.map_or(Security::Unknown, |(_, security)| security),
        }
    }

    /// Closes everything while the pod's network still exists, so that peers notice: connections are reset with a
    /// reason and tunnels close gracefully. Aborts the rest after [`POD_SHUTDOWN_TIMEOUT`].
    pub(crate) async fn shut_down(&self) {
        self.stop_accepting();
        self.connections.stop_all(StopReason::PodGone);
        self.close_pools();
        let closed = timeout(POD_SHUTDOWN_TIMEOUT, self.tasks.wait()).await;
        if closed.is_err() {
            debug!(pod = %self.info, "aborting connections that did not close in time");
        }
        self.abort_all();
    }

    /// Stops opening tunnels and streams; open ones continue.
    pub(crate) fn close_pools(&self) {
        for pool in self.pools.iter().filter_map(OnceLock::get) {
            pool.close();
        }
    }

    pub(crate) fn stop_accepting(&self) {
        self.drain.start();
        self.tasks.close();
    }

    pub(crate) fn signal_abort(&self) {
        self.connections.stop_all(StopReason::Aborted);
        self.abort.cancel();
    }

    pub(crate) fn abort_all(&self) {
        self.signal_abort();
        for pool in self.pools.iter().filter_map(OnceLock::get) {
            pool.abort();
        }
    }
}

/// Closes with RST, so that the client sees an error and not an empty response.
pub(crate) fn reset(socket: TcpStream) {
    let _ = socket.set_zero_linger();
}
