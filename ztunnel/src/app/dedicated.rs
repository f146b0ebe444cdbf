// SPDX-License-Identifier: Apache-2.0
//! Dedicated mode: serves one workload in ztunnel's own network namespace, without a node agent.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;

use anyhow::Context as _;
use capture::Netns;
use identity::{BoxFuture, Certificates, ControlPlane, IstioCa, TcpConnector};
use ops::health::ReadyHandle;
use ops::task;
use proto::machine::Registration;
use socket2::Domain;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tracing::warn;

use crate::binding::PodInfo;
use crate::config::DedicatedConfig;
use crate::config::TunnelPorts;
use crate::dns::hostnames::HostResolver;
use crate::dns::upstreams::SocketContext;
use crate::hot_restart::NamedSockets;
use crate::machine::{self, Health, capture_check, probe, service_manager};
use crate::mesh_state::MeshState;
use crate::pods::{Pod, Proxies};

/// How often readiness is updated.
const READINESS_INTERVAL: std::time::Duration = std::time::Duration::from_millis(250);

const NOT_READY: &str = "ztunnel is not ready";

pub(super) struct Dedicated {
    config: DedicatedConfig,
    connector: Arc<MarkedConnector>,
    health: watch::Sender<Health>,
}

impl Dedicated {
    pub(super) fn new(
        config: DedicatedConfig,
        netns: Netns,
        mark: u32,
        hosts: HostResolver,
    ) -> Self {
        let connector = Arc::new(MarkedConnector { netns, mark, hosts });
        let probe = config
            .reporting
            .as_ref()
            .and_then(|reporting| reporting.probe.as_ref());
        let health = watch::Sender::new(Health {
            proxy: Some(NOT_READY),
            capture: None,
            application: probe.map(|_| "the readiness probe has not passed yet".to_owned()),
        });
        Self {
            config,
            connector,
            health,
        }
    }

    pub(super) fn start_capture_check(&self, ready: ReadyHandle) {
        task::spawn(
            "capture check",
            capture_check::run(ready, self.health.clone()),
        );
    }

    pub(super) fn notify_service_manager(&self) {
        if let Some(socket) = self.config.notify_socket.clone() {
            let started = service_manager::notify_started(socket, self.health.subscribe());
            task::spawn("service manager", started);
        }
    }

    /// Starts the probe and the reports, if the machine has either.
    pub(super) fn start_reporting(&self, plane: &ControlPlane) {
        let Some(reporting) = self.config.reporting.clone() else {
            return;
        };
        let address = reporting.address;
        if let Some(probe) = reporting.probe {
            task::spawn(
                "readiness probe",
                probe::run(probe, address, self.health.clone()),
            );
        }
        let registration = reporting.group.map(|group| Registration {
            group,
            address: address.to_string(),
        });
        task::spawn(
            "machine reports",
            machine::report(plane.clone(), registration, self.health.subscribe()),
        );
    }

    /// Exempts the connections from capture, and authenticates them with the stored certificate.
    pub(super) fn control_plane(&self, plane: ControlPlane) -> ControlPlane {
        let plane = plane.with_connector(Arc::clone(&self.connector) as _);
        match self.config.credentials.clone() {
            Some(directory) => plane.with_client_certificate(directory),
            None => plane,
        }
    }

    pub(super) fn ca_client(&self, plane: ControlPlane) -> IstioCa {
        IstioCa::for_own_identity(self.control_plane(plane)).with_output(self.config.output.clone())
    }

    /// Starts the workload's proxy, and keeps its certificate current even while no connection needs it: it is the only
    /// credential once the token has expired. Returns only if the proxy cannot start.
    pub(super) async fn serve(
        &self,
        proxies: &Proxies,
        mesh: &MeshState,
        certificates: &Certificates,
        ready: ReadyHandle,
    ) -> anyhow::Result<std::convert::Infallible> {
        let info = PodInfo {
            name: self.config.name.as_str().into(),
            namespace: self.config.namespace.as_str().into(),
            service_account: self.config.service_account.as_str().into(),
        };
        let pod = Pod {
            uid: info.to_string().as_str().into(),
            info,
            netns: self.connector.netns.clone(),
            holds_syns: false,
        };
        proxies
            .start(&pod, NamedSockets::default())
            .with_context(|| format!("cannot serve {}", pod.info))?;
        let mut changes = mesh.authorization_changes();
        let mut reported = None;
        loop {
            let workload = proxies
                .workload(&pod.uid)
                .context("the proxy has stopped")?;
            let identity = workload.as_ref().ok().map(|workload| &workload.identity);
            identity.inspect(|identity| certificates.prefetch((*identity).clone()));
            let certificate = identity.and_then(|identity| certificates.cached(identity));
            match certificate {
                Some(_) => ready.ready(),
                None => ready.not_ready(),
            }
            let proxy = certificate.is_none().then_some(NOT_READY);
            self.health
                .send_if_modified(|health| std::mem::replace(&mut health.proxy, proxy) != proxy);

            let error = workload.err();
            if let Some(error) = error.as_ref().filter(|_| error != reported) {
                warn!(%error, "connections are rejected until a WorkloadEntry matches this machine");
            }
            reported = error;
            // Neither the interface addresses nor the certificate have a change notification.
            let _ = tokio::time::timeout(READINESS_INTERVAL, changes.changed()).await;
        }
    }
}

/// While this socket exists, `redirect machine apply` knows ztunnel's setting, and so whether it may open port 15008.
pub(super) fn announce_tunnel_ports(ports: &TunnelPorts) -> Option<UnixDatagram> {
    let name = match ports {
        TunnelPorts::All => return None,
        TunnelPorts::Auto => capture::contract::TUNNEL_PORTS_AUTO_SOCKET,
        TunnelPorts::Only(_) => capture::contract::TUNNEL_PORTS_SOCKET,
    };
    let address = std::os::unix::net::SocketAddr::from_abstract_name(name);
    let socket = address.and_then(|address| UnixDatagram::bind_addr(&address));
    socket
        .inspect_err(|error| warn!(%error, "cannot announce TUNNEL_PORTS"))
        .ok()
}

/// Connects, and resolves names, with the packet mark that the capture rules exempt. The system's resolver would be
/// redirected to the DNS proxy, which needs the control plane first.
struct MarkedConnector {
    netns: Netns,
    mark: u32,
    hosts: HostResolver,
}

impl TcpConnector for MarkedConnector {
    fn connect<'a>(&'a self, host: &'a str, port: u16) -> BoxFuture<'a, io::Result<TcpStream>> {
        Box::pin(async move {
            let (netns, mark) = (&self.netns, Some(self.mark));
            let ip = match host.parse::<IpAddr>() {
                Ok(ip) => ip,
                Err(_) => {
                    let resolved = self
                        .hosts
                        .resolve_own(
                            SocketContext {
                                netns,
                                mark,
                                source: None,
                            },
                            host,
                        )
                        .await;
                    resolved.map_err(|error| io::Error::other(format!("{host}: {error}")))?
                }
            };
            let address = SocketAddr::new(ip, port);
            let socket =
                capture::socket::tcp_socket(netns, Domain::for_address(address), mark, None)?;
            TcpSocket::from_std_stream(socket.into())
                .connect(address)
                .await
        })
    }
}
