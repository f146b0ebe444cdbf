// SPDX-License-Identifier: Apache-2.0
//! The hot restart lifecycle: takes over from the old process, serves, hands over to a new process, and drains.
//!
//! It also starts and stops the admin servers at the right moments. The protocol between the processes is in
//! [`crate::hot_restart`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use capture::seqpacket::SeqPacket;
use capture::{Netns, NetnsId};
use identity::Certificates;
use mesh::PodUid;
use ops::health::Readiness;
use ops::shutdown::{DrainSignal, Shutdown};
use parking_lot::Mutex;
use proto::handover::Hello;
use proxy_core::config::AdminPorts;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::admin::servers::{AdminRoutes, AdminServers};
use crate::config::{Config, HandoverConfig};
use crate::hot_restart::{
    HandoverError, HandoverServer, HandoverSource, NamedSockets, Predecessor, Predecessors,
    Successor, hello, report_drain,
};
use crate::mesh_state::MeshState;
use crate::pods::Proxies;

/// The socket name under which channels to earlier, still draining processes are passed on.
const PREDECESSOR_CHANNEL: &str = "predecessor";
/// How often readiness is polled before the takeover.
const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(20);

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
    predecessors: Arc<Predecessors>,
    ports: AdminPorts,
    routes: AdminRoutes,
    admin_servers: SharedAdminServers,
    end: DrainSignal,
    replaced: Shutdown,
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
        let (replaced, _) = ops::shutdown::channel();
        let hot_restart = Self {
            config: config.handover.clone(),
            hello,
            predecessor: predecessor.map(Arc::new),
            predecessors,
            ports: config.ports,
            routes,
            admin_servers: SharedAdminServers::default(),
            end: end.clone(),
            replaced,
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

    /// Fires when a successor has replaced this process.
    pub(crate) fn replaced(&self) -> DrainSignal {
        self.replaced.subscribe()
    }

    /// Takes over once this process is ready, waits to be replaced, then drains the open connections.
    ///
    /// # Errors
    /// The predecessor did not stop accepting, so two processes would serve.
    pub(crate) async fn run(
        mut self,
        readiness: &Readiness,
        state: DrainState,
    ) -> anyhow::Result<()> {
        if let Some(predecessor) = self.predecessor.take() {
            while readiness.report().is_err() {
                sleep(READINESS_POLL_INTERVAL).await;
            }
            self.take_over(&predecessor).await?;
        }
        let Some(server) = self.bind_handover_server() else {
            return std::future::pending().await;
        };
        let source = HandoverState {
            proxies: Arc::clone(&state.proxies),
            predecessors: Arc::clone(&self.predecessors),
            admin_servers: Arc::clone(&self.admin_servers),
            end: self.end.clone(),
        };
        let successor = server.until_replaced(&source).await;
        // From here on, the admin ports belong to the successor.
        drop(self.admin_servers.lock().take());
        info!(successor = successor.pid, limit = ?self.config.deadline, "handover complete, draining open connections");
        self.replaced.start();
        self.drain(&successor, state).await;
        Ok(())
    }

    async fn take_over(&self, predecessor: &Predecessor) -> anyhow::Result<()> {
        let pid = predecessor.pid();
        let mut sockets = match predecessor.admin_sockets().await {
            Ok(sockets) => sockets,
            Err(error) => {
                warn!(pid, %error, "failed to get the admin sockets from the predecessor");
                NamedSockets::default()
            }
        };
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
        if self.admin_servers.lock().is_none() {
            self.start_admin_servers(sockets)?;
        }
        self.watch_predecessor(predecessor.channel());
        for channel in channels {
            match SeqPacket::from_received(channel) {
                Ok(channel) => self.watch_predecessor(Arc::new(channel)),
                Err(error) => warn!(%error, "failed to use the channel to an earlier process"),
            }
        }
        Ok(())
    }

    /// Tracks a predecessor's drain reports until it exits or this process is replaced.
    fn watch_predecessor(&self, channel: Arc<SeqPacket>) {
        let (predecessors, replaced) = (Arc::clone(&self.predecessors), self.replaced());
        tokio::spawn(async move {
            tokio::select! {
                () = predecessors.watch(channel) => {}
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

    async fn drain(&self, successor: &Successor, state: DrainState) {
        let proxies = Arc::clone(&state.proxies);
        let reporting = report_drain(successor, self.config.deadline, &self.hello.build, || {
            proxies.active_pods()
        });
        let trimming = async {
            // After this delay, no connection is still being established.
            sleep(self.config.trim_delay).await;
            state.trim();
            info!("dropped the state that only new connections need");
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = state.proxies.drain(self.config.deadline) => {}
            () = reporting => {}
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
    proxies: Arc<Proxies>,
    predecessors: Arc<Predecessors>,
    admin_servers: SharedAdminServers,
    end: DrainSignal,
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
        Ok(sockets)
    }

    fn pause(&self) {
        self.proxies.set_accepting(false);
        if let Some(admin_servers) = &*self.admin_servers.lock() {
            admin_servers.pause();
        }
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
