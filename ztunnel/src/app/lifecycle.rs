// SPDX-License-Identifier: Apache-2.0
//! The hot restart lifecycle: takes over from the old process, serves, hands over to a new process, and drains
//! the connections that did not move.
//!
//! It also starts and stops the admin servers at the right moments. The protocol between the processes is in
//! [`crate::hot_restart`].

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use capture::seqpacket::SeqPacket;
use capture::{Netns, NetnsId};
use futures_util::FutureExt as _;
use identity::Certificates;
use mesh::PodUid;
use ops::health::{Readiness, ReadyHandle};
use ops::shutdown::{DrainSignal, Shutdown};
use parking_lot::Mutex;
use proto::handover::Hello;
use proxy_core::config::AdminPorts;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::admin::servers::{AdminRoutes, AdminServers};
use crate::config::{Config, HandoverConfig, OpenConnections};
use crate::hot_restart::transfer::{self, DrainReason, TransferLimits};
use crate::hot_restart::{
    DrainReport, HandoverError, HandoverServer, HandoverSource, NamedSockets, Predecessor,
    Predecessors, Successor, hello, report_drain,
};
use crate::mesh_state::MeshState;
use crate::pods::Proxies;

/// The socket name under which channels to earlier, still draining processes are passed on.
const PREDECESSOR_CHANNEL: &str = "predecessor";
/// The part of the readiness that is pending until a successor in another pod has served for the ready delay.
const PROBATION_PART: &str = "probation";
/// How often readiness is polled before the takeover.
const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a replaced process waits for the commit of a batch that it has accepted.
const LAST_BATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// The components that the old process drains and trims after a hot restart.
pub(crate) struct DrainState {
    pub mesh: Arc<MeshState>,
    pub certificates: Certificates,
    pub proxies: Arc<Proxies>,
}

/// The admin servers. `None` while a predecessor has the same ports, and after this process was replaced. Holding a
/// clone keeps them running until the end of a drain.
pub(crate) type SharedAdminServers = Arc<Mutex<Option<AdminServers>>>;

pub(crate) struct HotRestart {
    config: HandoverConfig,
    hello: Hello,
    predecessor: Option<Arc<Predecessor>>,
    /// Set if the predecessor runs in another pod, which a rollout deletes as soon as this process is ready.
    ///
    /// The DaemonSet's `minReadySeconds` cannot keep that pod. Its controller has one timer for all pods, and does not
    /// set it again for a surge pod. So a rollout stalls if another pod became ready just before, or a node's clock is ahead.
    probation_passed: Option<ReadyHandle>,
    predecessors: Arc<Predecessors>,
    ports: AdminPorts,
    routes: AdminRoutes,
    admin_servers: SharedAdminServers,
    end: DrainSignal,
    has_successor: watch::Sender<bool>,
    replaced: Shutdown,
    engine: hbone::Engine,
    /// How long a terminating process may take in all.
    drain_deadline: Duration,
}

/// The task that receives the predecessor's connections. Dropping this stops it after its current batch.
struct Receiving {
    task: JoinHandle<()>,
    stop: Shutdown,
}

impl HotRestart {
    /// Connects to the predecessor, if any, and starts the admin servers unless the predecessor has their ports.
    ///
    /// # Errors
    /// A port cannot be bound.
    pub(crate) async fn start(
        config: &Config,
        routes: AdminRoutes,
        predecessors: Arc<Predecessors>,
        readiness: &Readiness,
        end: &DrainSignal,
    ) -> anyhow::Result<Self> {
        let hello = hello().context("cannot open ztunnel's network namespace")?;
        let own_netns = Netns::current()?.id();
        let predecessor = match &config.handover.socket {
            Some(socket) => match Predecessor::connect(socket, hello.clone()).await {
                Ok(found) => found,
                Err(error) => {
                    warn!(%error, socket = %socket.display(), "handover from the predecessor failed");
                    None
                }
            },
            None => None,
        };
        let probation_passed = predecessor
            .as_ref()
            .filter(|predecessor| !predecessor.is_in(own_netns))
            .map(|_| readiness.register(PROBATION_PART));
        let (replaced, _) = ops::shutdown::channel();
        let hot_restart = Self {
            config: config.handover.clone(),
            hello,
            predecessor: predecessor.map(Arc::new),
            probation_passed,
            predecessors,
            ports: config.ports,
            routes,
            admin_servers: SharedAdminServers::default(),
            end: end.clone(),
            has_successor: watch::Sender::new(false),
            replaced,
            engine: config.hbone.engine,
            drain_deadline: config.drain_deadline,
        };
        let previous = hot_restart.predecessor.as_ref();
        if !previous.is_some_and(|predecessor| predecessor.is_in(own_netns)) {
            hot_restart.start_admin_servers(NamedSockets::default())?;
        }
        Ok(hot_restart)
    }

    pub(crate) fn predecessor(&self) -> Option<Arc<Predecessor>> {
        self.predecessor.clone()
    }

    pub(crate) fn admin_servers(&self) -> SharedAdminServers {
        Arc::clone(&self.admin_servers)
    }

    /// Whether another process is taking over from this one, or has done so.
    pub(crate) fn has_successor(&self) -> watch::Receiver<bool> {
        self.has_successor.subscribe()
    }

    /// Fires when a successor has replaced this process.
    pub(crate) fn replaced(&self) -> DrainSignal {
        self.replaced.subscribe()
    }

    /// Takes over once this process can serve, waits to be replaced, moves the open connections and drains the rest.
    /// Once the process is `terminating`, returns as soon as no more connections can move.
    ///
    /// # Errors
    /// The predecessor did not stop accepting, so two processes would serve.
    pub(crate) async fn run(
        self,
        readiness: &Readiness,
        state: DrainState,
        terminating: &DrainSignal,
    ) -> anyhow::Result<()> {
        let mut receiving = None;
        if let Some(predecessor) = &self.predecessor {
            let taking_over = async {
                while !matches!(readiness.pending()[..], [] | [PROBATION_PART]) {
                    sleep(READINESS_POLL_INTERVAL).await;
                }
                self.take_over(predecessor, &state.proxies).await
            };
            tokio::select! {
                biased;
                () = terminating.requested() => {
                    predecessor.release();
                    return Ok(());
                }
                result = taking_over => receiving = result?,
            }
        }
        let source = HandoverState {
            certificates: state.certificates.clone(),
            proxies: Arc::clone(&state.proxies),
            predecessors: Arc::clone(&self.predecessors),
            admin_servers: Arc::clone(&self.admin_servers),
            end: self.end.clone(),
            connections: self.config.connections,
            transfer_channel: Mutex::default(),
        };
        let successor = match self.bind_handover_server() {
            Some(server) => {
                server
                    .until_replaced(&source, &self.has_successor, terminating)
                    .await
            }
            None => terminating.requested().map(|()| None).await,
        };
        let Some(successor) = successor else {
            // In a rollback, no process would accept while this one drains.
            if let Some(predecessor) = &self.predecessor {
                predecessor.release();
            }
            return Ok(());
        };
        // From here on, the admin ports belong to the successor.
        drop(self.admin_servers.lock().take());
        info!(successor = successor.pid, limit = ?self.config.deadline, "handover complete, draining open connections");
        self.replaced.start();
        let leaving = async {
            if let Some(receiving) = receiving {
                self.finish_receiving(receiving, terminating).await;
            }
            if let Some(channel) = source.transfer_channel.into_inner() {
                let limits = TransferLimits {
                    settle: self.config.settle_timeout,
                    termination: self.drain_deadline / 2,
                };
                transfer::send_connections(channel, &*state.proxies, terminating, limits).await;
            }
            tokio::select! {
                () = self.drain(&state) => {}
                () = terminating.requested() => {}
            }
        };
        self.report_until(&successor, &state.proxies, leaving).await;
        Ok(())
    }

    /// Waits for the connections of the predecessor, so that they move on together with this process's own.
    async fn finish_receiving(&self, mut receiving: Receiving, terminating: &DrainSignal) {
        let termination_limit = |()| sleep(self.drain_deadline / 4);
        tokio::select! {
            _ = &mut receiving.task => return,
            () = sleep(self.config.settle_timeout) => {}
            () = terminating.requested().then(termination_limit) => {}
        }
        receiving.stop.start();
        let _ = timeout(LAST_BATCH_TIMEOUT, receiving.task).await;
    }

    async fn take_over(
        &self,
        predecessor: &Predecessor,
        proxies: &Arc<Proxies>,
    ) -> anyhow::Result<Option<Receiving>> {
        let pid = predecessor.pid();
        let mut sockets = match predecessor.admin_sockets().await {
            Ok(sockets) => sockets,
            Err(error) => {
                warn!(pid, %error, "failed to get the admin sockets from the predecessor");
                NamedSockets::default()
            }
        };
        let transfer_channel = sockets.take(transfer::CHANNEL);
        let mut channels = Vec::new();
        while let Some(channel) = sockets.take(PREDECESSOR_CHANNEL) {
            channels.push(channel);
        }
        match predecessor.take_over().await {
            Ok(()) => info!(pid, "took over from the predecessor"),
            // It has exited meanwhile, so there is nothing to take over.
            Err(HandoverError::Closed) => {
                warn!(pid, "the predecessor exited before the takeover");
            }
            Err(error) => {
                return Err(error).context(format!("process {pid} did not confirm the takeover"));
            }
        }
        proxies.set_taken_over();
        if let Some(passed) = self.probation_passed.clone() {
            let delay = self.config.ready_delay;
            ops::task::spawn("probation", async move {
                sleep(delay).await;
                passed.ready();
            });
        }
        if self.admin_servers.lock().is_none() {
            self.start_admin_servers(sockets)?;
        }
        let receiving = transfer_channel.and_then(|channel| self.start_receiving(channel, proxies));
        // A predecessor that moves connections reports what is left of them itself.
        let drains_all = receiving.is_none();
        self.watch_predecessor(predecessor.channel(), move |report| {
            if drains_all {
                DrainReason::Unsupported.count(report.connections);
            }
        });
        for channel in channels {
            match SeqPacket::from_received(channel) {
                Ok(channel) => self.watch_predecessor(Arc::new(channel), |_| {}),
                Err(error) => warn!(%error, "failed to use the channel to an earlier process"),
            }
        }
        Ok(receiving)
    }

    fn start_receiving(&self, channel: OwnedFd, proxies: &Arc<Proxies>) -> Option<Receiving> {
        if self.config.connections == OpenConnections::Drain {
            return None;
        }
        let channel = SeqPacket::from_received(channel)
            .inspect_err(|error| warn!(%error, "failed to use the channel for connections"))
            .ok()?;
        let (stop, stopped) = ops::shutdown::channel();
        let pods = Arc::clone(proxies) as _;
        let receiving = transfer::receive_connections(channel, pods, self.engine, stopped);
        let task = tokio::spawn(receiving);
        Some(Receiving { task, stop })
    }

    /// Tracks a predecessor's drain reports until it exits or this process is replaced.
    fn watch_predecessor(
        &self,
        channel: Arc<SeqPacket>,
        on_first: impl Fn(&DrainReport) + Send + 'static,
    ) {
        let (predecessors, replaced) = (Arc::clone(&self.predecessors), self.replaced());
        ops::task::spawn("predecessor reports", async move {
            tokio::select! {
                () = predecessors.watch(channel, on_first) => {}
                () = replaced.requested() => {}
            }
        });
    }

    fn start_admin_servers(&self, inherited: NamedSockets) -> anyhow::Result<()> {
        let admin_servers = AdminServers::open(&self.ports, self.routes.clone(), inherited)?;
        admin_servers.serve(&self.end).context("admin servers")?;
        *self.admin_servers.lock() = Some(admin_servers);
        Ok(())
    }

    /// Binds the handover socket. `None` if hot restart is disabled or the bind fails.
    fn bind_handover_server(&self) -> Option<HandoverServer> {
        let socket = self.config.socket.as_ref()?;
        match HandoverServer::bind(socket, self.hello.clone(), self.config.probation) {
            Ok(server) => Some(server),
            Err(error) => {
                warn!(%error, socket = %socket.display(), "failed to bind the handover socket; hot restart is unavailable");
                None
            }
        }
    }

    /// Sends drain reports to the successor while `work` runs.
    async fn report_until(
        &self,
        successor: &Successor,
        proxies: &Proxies,
        work: impl Future<Output = ()>,
    ) {
        let (limit, build) = (self.config.deadline, &self.hello.build);
        tokio::select! {
            biased;
            () = report_drain(successor, limit, build, || proxies.active_pods()) => {}
            () = work => {}
        }
    }

    async fn drain(&self, state: &DrainState) {
        let trimming = async {
            // After this delay, no connection is still being established.
            sleep(self.config.trim_delay).await;
            state.trim();
            info!("dropped the state that only new connections need");
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = state.proxies.drain(self.config.deadline) => {}
            () = trimming => {}
        }
    }
}

impl DrainState {
    /// Drops the state that only new connections need. Keeps what authorizes open ones: their workloads and all
    /// policies.
    fn trim(&self) {
        let active = self.proxies.active_pods();
        self.mesh.reduce_to(|workload| {
            active.iter().any(|(pod, _)| {
                *pod.name == *workload.name && *pod.namespace == *workload.namespace
            })
        });
        for status in self.certificates.states() {
            self.certificates.evict(&status.identity);
        }
        self.proxies.close_pools();
    }
}

/// The state that is handed over to a successor.
struct HandoverState {
    certificates: Certificates,
    proxies: Arc<Proxies>,
    predecessors: Arc<Predecessors>,
    admin_servers: SharedAdminServers,
    end: DrainSignal,
    connections: OpenConnections,
    /// This process's end of the channel for connections that the latest successor was given.
    transfer_channel: Mutex<Option<SeqPacket>>,
}

impl HandoverSource for HandoverState {
    fn listeners(&self, uid: &PodUid, netns: NetnsId) -> io::Result<NamedSockets> {
        self.proxies.listeners(uid, netns)
    }

    fn admin_listeners(&self) -> io::Result<NamedSockets> {
        let mut sockets = NamedSockets::default();
        if let Some(admin_servers) = &*self.admin_servers.lock() {
            admin_servers.duplicate_into(&mut sockets)?;
        }
        self.predecessors
            .duplicate_into(PREDECESSOR_CHANNEL, &mut sockets)?;
        if self.connections == OpenConnections::Move {
            let (ours, theirs) = SeqPacket::pair()?;
            sockets.add(transfer::CHANNEL, &theirs)?;
            *self.transfer_channel.lock() = Some(ours);
        }
        Ok(sockets)
    }

    fn certified(&self) -> Vec<spiffe::SpiffeId> {
        let identities = self
            .certificates
            .states()
            .into_iter()
            .map(|status| status.identity);
        identities
            .filter(|identity| self.certificates.cached(identity).is_some())
            .collect()
    }

    fn pause_pods(&self) {
        self.proxies.set_accepting(false);
    }

    fn pause_admin(&self) {
        if let Some(admin_servers) = &*self.admin_servers.lock() {
            admin_servers.pause();
        }
        // New connections go to the successor, so the readers must reconnect to see them.
        self.proxies.close_taps();
    }

    fn resume(&self) {
        self.proxies.set_accepting(true);
        if let Some(admin_servers) = &*self.admin_servers.lock()
            && let Err(error) = admin_servers.serve(&self.end)
        {
            warn!(%error, "failed to resume the admin servers");
        }
    }
}
