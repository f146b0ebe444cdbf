// SPDX-License-Identifier: Apache-2.0
//! Outgoing TCP connections of a pod's proxy. Every socket is created inside the pod's network namespace.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use capture::Netns;
use capture::socket::ConnectStatus;
use ops::workers::WorkerId;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{PodContext, StartError, socket_pool};
use crate::config::{InPodConfig, OriginalSource, TcpConfig};
use crate::failure::Failure;

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connect to the application from the client's address may take before another source port is tried.
/// Doubles on each retry.
const PORT_RETRY_TIMEOUT: Duration = Duration::from_millis(250);

/// Which source address the application sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SourceMode {
    Clients,
    /// The pod's own address.
    Own,
}

impl SourceMode {
    /// Determines the mode from the settings and the namespace's capabilities.
    ///
    /// # Errors
    /// Original source addresses are required but cannot be used.
    pub(super) fn detect(netns: &Netns, inpod: &InPodConfig) -> Result<Self, StartError> {
        if inpod.original_source == OriginalSource::Never {
            return Ok(Self::Own);
        }
        match capture::socket::check_transparent(netns) {
            Ok(()) => Ok(Self::Clients),
            Err(error) if inpod.original_source == OriginalSource::Required => {
                Err(StartError::Source(error))
            }
            Err(_) => Ok(Self::Own),
        }
    }
}

/// The kind of peer that a pod's proxy connects to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectTarget {
    /// The pod itself, from the client's address `source` if set.
    Application { source: Option<IpAddr> },
    /// The server of a tunnel that this worker drives.
    Tunnel(WorkerId),
    /// A plaintext server, from the address `source` of the pod.
    Bound { source: IpAddr },
    /// Any other peer.
    Other,
}

impl PodContext {
    /// Connects from inside the pod.
    ///
    /// The application is in the same kernel and normally responds at once. If a connect from the client's address
    /// hangs, the application may still have a connection from before capture with the same client port, which the
    /// kernel could not see when it chose ours. So this retries with another port, about as often as the kernel would
    /// retransmit the SYN.
    pub(crate) async fn connect(
        &self,
        to: SocketAddr,
        target: ConnectTarget,
    ) -> io::Result<TcpStream> {
        let mut retry_timeout = PORT_RETRY_TIMEOUT;
        loop {
            let (stream, connecting) = self.start_connecting(to, target)?;
            match (connecting, target) {
                (ConnectStatus::Done, _) => return Ok(stream),
                (ConnectStatus::InProgress, ConnectTarget::Application { source: Some(_) }) => {
                    match timeout(retry_timeout, stream.writable()).await {
                        Ok(writable) => writable?,
                        Err(_) => {
                            retry_timeout *= 2;
                            continue;
                        }
                    }
                }
                (ConnectStatus::InProgress, _) => stream.writable().await?,
            }
            return proxy_core::connecting::result(&stream).map(|()| stream);
        }
    }

    fn start_connecting(
        &self,
        to: SocketAddr,
        target: ConnectTarget,
    ) -> io::Result<(TcpStream, ConnectStatus)> {
        let family = capture::socket::domain_of(to.ip());
        let mark = Some(self.shared.settings.inpod.mark);
        let source = match target {
            ConnectTarget::Application { source } => source,
            ConnectTarget::Tunnel(_) | ConnectTarget::Bound { .. } | ConnectTarget::Other => None,
        };
        let socket = socket_pool::take(&self.netns, family)?;
        capture::socket::prepare(&socket, mark, source)?;
        let tcp = &self.shared.settings.tcp;
        match target {
            ConnectTarget::Application { .. } => tcp.application.apply(&socket)?,
            ConnectTarget::Tunnel(_) => tcp.tunnel.apply(&socket)?,
            ConnectTarget::Bound { source } => capture::socket::bind_source(&socket, source)?,
            ConnectTarget::Other => {}
        }
        // Also towards the application: its replies are routed by a conntrack entry, which only the probes keep.
        set_timeouts(&socket, tcp);
        let begin = || capture::socket::start_connecting(&socket, to);
        let connecting = match target {
            ConnectTarget::Tunnel(worker) if self.is_local_pod(to.ip()) => {
                let begin = || Ok((begin()?, socket.local_addr()?.as_socket()));
                self.shared.local_tunnels.record(worker, begin)?
            }
            _ => begin()?,
        };
        Ok((TcpStream::from_std(socket.into())?, connecting))
    }

    fn is_local_pod(&self, address: IpAddr) -> bool {
        let shared = &self.shared;
        let network = &shared.settings.network;
        let workload = shared.mesh.read().workload_by_ip(network, address).cloned();
        workload.is_some_and(|workload| shared.local_pods.find(&workload, address).is_some())
    }

    /// Like [`Self::connect`], with [`CONNECT_TIMEOUT`].
    pub(crate) async fn connect_with_timeout(
        &self,
        to: SocketAddr,
        target: ConnectTarget,
    ) -> Result<TcpStream, Failure> {
        match timeout(CONNECT_TIMEOUT, self.connect(to, target)).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(error)) => Err(Failure::Connect { to, error }),
            Err(_) => Err(Failure::ConnectTimeout {
                to,
                limit: CONNECT_TIMEOUT,
            }),
        }
    }

    /// Connects to the application, preserving the client's source address if possible.
    pub(crate) async fn connect_to_app(
        &self,
        to: SocketAddr,
        client: IpAddr,
    ) -> Result<TcpStream, Failure> {
        let source = self.original_source(client, to.ip());
        self.connect_with_timeout(to, ConnectTarget::Application { source })
            .await
    }

    fn original_source(&self, source: IpAddr, destination: IpAddr) -> Option<IpAddr> {
        let possible = self.source == SourceMode::Clients
            && source != destination
            && source.is_ipv4() == destination.is_ipv4()
            && !source.is_loopback();
        possible.then_some(source)
    }
}

/// Best effort: a connection without these timeouts is better than none.
fn set_timeouts(socket: &impl std::os::fd::AsFd, tcp: &TcpConfig) {
    if let Some(settings) = tcp.keepalive {
        let _ = capture::socket::set_keepalive(socket, settings);
    }
    if let Some(limit) = tcp.user_timeout {
        let _ = capture::socket::set_user_timeout(socket, limit);
    }
}
