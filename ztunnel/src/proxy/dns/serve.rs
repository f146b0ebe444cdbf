// SPDX-License-Identifier: Apache-2.0
//! A pod's DNS listeners: UDP and TCP on its loopback, with one task per query and concurrency limits.
//!
//! A drain loses no query. The UDP socket stops receiving new queries, which go to the next process's socket (or are
//! refused by the kernel if there is none). Queries already received are answered, and the socket closes after the last
//! response.

use std::io;
use std::net::{SocketAddr, TcpListener as StdListener, UdpSocket as StdUdpSocket};
use std::sync::Arc;
use std::time::Duration;

use capture::Netns;
use capture::contract::ENTRY_UDP_PORT;
use capture::socket::ListenOptions;
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::{Instrument as _, debug, info_span, warn};

use super::lookup::{QueryFailure, QueryOrigin, addressed_server};
use super::{
    DnsProxy, MAX_CONNECTIONS_PER_POD, MAX_QUERIES_PER_CONNECTION, MAX_QUERIES_PER_POD, entry_udp,
};
use crate::config::{DnsListen, InPodConfig, Ipv6, PortReuse};
use crate::dns::answer::Transport;
use crate::dns::cache::Cache;
use crate::dns::message::{MAX_QUERY_SIZE, QueryError, ZONE_CHECK_LEN, is_for_zone_server};
use crate::dns::upstreams::framed;
use crate::proxy::context::PodContext;
use crate::proxy::outbound;

/// Delay after a receive error, so that a broken socket does not spin.
const RECV_ERROR_DELAY: Duration = Duration::from_millis(100);

/// How often a message that has arrived in part is looked at again.
const PEEK_INTERVAL: Duration = Duration::from_millis(5);

/// DNS sockets that are bound inside a pod but not served yet.
#[derive(Default)]
pub(crate) struct Listeners {
    udp: Vec<StdUdpSocket>,
    tcp: Vec<StdListener>,
    entry_udp: Vec<StdUdpSocket>,
}

/// Binds the pod's listeners. Skips IPv6 if the pod's loopback does not have it.
///
/// # Errors
/// A socket could not be bound.
pub(crate) fn listen(
    netns: &Netns,
    listen: DnsListen,
    inpod: &InPodConfig,
) -> io::Result<Listeners> {
    let reuse_port = inpod.port_reuse == PortReuse::Shared;
    let mut listeners = Listeners::default();
    for address in listen.addresses() {
        if address.is_ipv6() && inpod.ipv6 == Ipv6::Disabled {
            continue;
        }
        let options = ListenOptions {
            mark: Some(inpod.mark),
            reuse_port,
            v6: address.is_ipv6(),
        };
        let udp = capture::socket::udp_at(netns, address, Some(inpod.mark), reuse_port);
        let bound =
            udp.and_then(|udp| Ok((udp, capture::socket::listen_at(netns, address, options)?)));
        match bound {
            Ok((udp, tcp)) => {
                listeners.udp.push(udp);
                listeners.tcp.push(tcp);
            }
            Err(error) if address.is_ipv6() && capture::socket::is_ipv6_unavailable(&error) => {}
            Err(error) => return Err(error),
        }
    }

    for socket in &listeners.udp {
        let address = SocketAddr::new(socket.local_addr()?.ip(), ENTRY_UDP_PORT);
        // An application may have the port. Its DNS is served all the same.
        match capture::socket::udp_at(netns, address, Some(inpod.mark), reuse_port) {
            Ok(socket) => listeners.entry_udp.push(socket),
            Err(error) => warn!(%address, %error, "cannot relay the pod's UDP to ServiceEntries"),
        }
    }
    Ok(listeners)
}

/// How long a retired socket waits for datagrams that the kernel had already accepted.
const DRAIN_RECV_TIMEOUT: Duration = Duration::from_millis(50);

/// The DNS server of one pod.
struct PodDnsServer {
    pod: Arc<PodContext>,
    proxy: Arc<DnsProxy>,
    in_flight: Arc<Semaphore>,
    cache: Mutex<Cache>,
}

/// The per-pod and per-node permits of one in-flight query.
struct QueryPermits {
    _pod: OwnedSemaphorePermit,
    _node: OwnedSemaphorePermit,
}

/// Serves the listeners on the pod's home worker until the pod drains.
pub(crate) fn serve(pod: &Arc<PodContext>, proxy: &Arc<DnsProxy>, listeners: Listeners) {
    let server = Arc::new(PodDnsServer {
        pod: Arc::clone(pod),
        proxy: Arc::clone(proxy),
        in_flight: Arc::new(Semaphore::new(MAX_QUERIES_PER_POD)),
        cache: Mutex::default(),
    });
    let span = || info_span!("dns_proxy", wl = %pod.info);
    for socket in listeners.udp {
        let served = ops::task::supervised("DNS listener", Arc::clone(&server).serve_udp(socket));
        pod.spawn(served.instrument(span()));
    }
    for socket in listeners.entry_udp {
        let served = ops::task::supervised("UDP relay", entry_udp::serve(Arc::clone(pod), socket));
        pod.spawn(served.instrument(span()));
    }
    for listener in listeners.tcp {
        let served = ops::task::supervised("DNS listener", Arc::clone(&server).serve_tcp(listener));
        pod.spawn(served.instrument(span()));
    }
}

impl PodDnsServer {
    fn try_acquire(&self) -> Result<QueryPermits, QueryFailure> {
        let pod = Arc::clone(&self.in_flight).try_acquire_owned();
        let node = Arc::clone(&self.proxy.resolver.in_flight).try_acquire_owned();
        Ok(QueryPermits {
            _pod: pod.map_err(|_| QueryFailure::PodBusy)?,
            _node: node.map_err(|_| QueryFailure::NodeBusy)?,
        })
    }

    async fn respond(&self, origin: QueryOrigin, message: &[u8]) -> Option<Vec<u8>> {
        let (pod, cache) = (&self.pod, &self.cache);
        self.proxy.respond(pod, cache, origin, message).await
    }

    async fn serve_udp(self: Arc<Self>, socket: StdUdpSocket) {
        let usable = UdpSocket::from_std(socket).and_then(|socket| {
            let address = socket.local_addr()?;
            Ok((Arc::new(socket), address))
        });
        let (socket, address) = match usable {
            Ok(usable) => usable,
            Err(error) => return warn!(%error, "the DNS socket can't be used"),
        };
        let drain = self.pod.drain_signal();
        // One byte more than the limit, to detect oversized queries.
        let mut buffer = vec![0; MAX_QUERY_SIZE + 1];
        loop {
            let received = tokio::select! {
                biased;
                () = drain.requested() => break,
                received = socket.recv_from(&mut buffer) => received,
            };
            match received {
                Ok((length, peer)) => {
                    self.handle_datagram(&socket, address, peer, &buffer[..length])
                }
                Err(error) => {
                    debug!(%error, "receiving a DNS query failed");
                    tokio::time::sleep(RECV_ERROR_DELAY).await;
                }
            }
        }
        retire(&socket, address);
        while let Ok(Ok((length, peer))) =
            timeout(DRAIN_RECV_TIMEOUT, socket.recv_from(&mut buffer)).await
        {
            self.handle_datagram(&socket, address, peer, &buffer[..length]);
        }
    }

    fn handle_datagram(
        self: &Arc<Self>,
        socket: &Arc<UdpSocket>,
        listener: SocketAddr,
        peer: SocketAddr,
        message: &[u8],
    ) {
        let origin = QueryOrigin {
            transport: Transport::Udp,
            peer,
            listener,
            original: None,
        };
        let permits = match self.try_acquire() {
            Ok(permits) => permits,
            Err(error) => {
                let response = self.proxy.reject(&self.pod, origin, message, error);
                if let Some(response) = response {
                    // Dropped if the send buffer is full, as UDP allows.
                    let _ = socket.try_send_to(&response, peer);
                }
                return;
            }
        };
        let (server, socket, message) = (Arc::clone(self), Arc::clone(socket), message.to_vec());
        self.pod.spawn(async move {
            let _permits = permits;
            if let Some(response) = server.respond(origin, &message).await
                && let Err(error) = socket.send_to(&response, peer).await
            {
                debug!(%peer, %error, "failed to send a DNS response");
            }
        });
    }

    async fn serve_tcp(self: Arc<Self>, listener: StdListener) {
        let listener = match TcpListener::from_std(listener) {
            Ok(listener) => listener,
            Err(error) => return warn!(%error, "the DNS listener can't be used"),
        };
        let drain = self.pod.drain_signal();
        let connection = |socket, peer| {
            let server = Arc::clone(&self);
            self.pod
                .until_aborted(server.serve_connection(socket, peer))
        };
        let served =
            ops::serve::serve(listener, "dns", MAX_CONNECTIONS_PER_POD, drain, connection).await;
        if let Err(error) = served {
            warn!(%error, "the DNS listener failed");
        }
    }

    async fn serve_connection(self: Arc<Self>, mut socket: TcpStream, peer: SocketAddr) {
        let listener = match socket.local_addr() {
            Ok(listener) => listener,
            Err(error) => return debug!(%peer, %error, "connection ended before it was served"),
        };
        let _ = socket.set_nodelay(true);
        let original = capture::socket::original_dst(&socket).ok();
        let (reader, writer) = socket.split();
        let (responses, queue) = mpsc::channel(MAX_QUERIES_PER_CONNECTION);
        let origin = QueryOrigin {
            transport: Transport::Tcp,
            peer,
            listener,
            original,
        };
        let idle_timeout = self.proxy.settings.tcp_idle_timeout;
        let (zone_server, ()) = tokio::join!(
            Arc::clone(&self).read_queries(reader, origin, responses),
            write_responses(writer, queue, idle_timeout)
        );

        // From here on it is an ordinary connection, with a tunnel if the server is in the mesh.
        if let Some(server) = zone_server {
            let pod = Arc::clone(&self.pod);
            outbound::serve(
                pod,
                self.pod.home,
                outbound::ClientSocket::Captured(socket),
                peer,
                server,
            )
            .await;
        }
    }

    /// Queries are pipelined, and responses may be sent out of order (RFC 7766 §6.2.1.1).
    ///
    /// Leaves an update or a zone transfer unread, and returns the server that it is for.
    async fn read_queries(
        self: Arc<Self>,
        mut reader: ReadHalf<'_>,
        origin: QueryOrigin,
        responses: mpsc::Sender<Vec<u8>>,
    ) -> Option<SocketAddr> {
        let addressed = addressed_server(&self.pod, origin);
        let drain = self.pod.drain_signal();
        let idle_timeout = self.proxy.settings.tcp_idle_timeout;
        let mut in_flight = JoinSet::new();
        let zone_server = loop {
            while in_flight.len() >= MAX_QUERIES_PER_CONNECTION {
                in_flight.join_next().await;
            }
            while in_flight.try_join_next().is_some() {}

            let next = async {
                if addressed.is_some() && is_for_zone_server(&peek_message(&mut reader).await?) {
                    return Ok(None);
                }
                read_message(&mut reader).await.map(Some)
            };
            let message = tokio::select! {
                biased;
                () = drain.requested() => break None,
                () = responses.closed() => break None,
                read = timeout(idle_timeout, next) => match read {
                    Ok(Ok(Some(message))) => message,
                    Ok(Ok(None)) => break addressed,
                    Ok(Err(_)) | Err(_) => break None,
                },
            };

            let error = match self.try_acquire() {
                Ok(permits) if message.len() <= MAX_QUERY_SIZE => {
                    let (server, responses) = (Arc::clone(&self), responses.clone());
                    in_flight.spawn(async move {
                        let _permits = permits;
                        if let Some(response) = server.respond(origin, &message).await {
                            let _closed = responses.send(response).await;
                        }
                    });
                    continue;
                }
                Ok(_) => QueryFailure::Invalid(QueryError::TooLong),
                Err(error) => error,
            };
            let too_long = matches!(error, QueryFailure::Invalid(_));
            let response = self.proxy.reject(&self.pod, origin, &message, error);
            if let Some(response) = response {
                let _closed = responses.send(response).await;
            }
            if too_long {
                break None;
            }
        };
        while in_flight.join_next().await.is_some() {}
        zone_server
    }
}

/// Returns the start of the next message, up to [`ZONE_CHECK_LEN`] bytes, without reading it.
async fn peek_message(reader: &mut ReadHalf<'_>) -> io::Result<Vec<u8>> {
    let mut buffer = [0; 2 + ZONE_CHECK_LEN];
    loop {
        let peeked = reader.peek(&mut buffer).await?;
        let length = usize::from(u16::from_be_bytes([buffer[0], buffer[1]]));
        let end = 2 + length.min(ZONE_CHECK_LEN);
        if peeked >= end {
            return Ok(buffer[2..end].to_vec());
        }

        // The socket stays readable while it has a part of the message, so there is no event to wait for.
        if reader.ready(Interest::READABLE).await?.is_read_closed() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        tokio::time::sleep(PEEK_INTERVAL).await;
    }
}

/// Reads the next message, up to [`MAX_QUERY_SIZE`] + 1 bytes. The rest of an oversized message is not read.
async fn read_message(reader: &mut ReadHalf<'_>) -> io::Result<Vec<u8>> {
    let length = usize::from(reader.read_u16().await?);
    let mut message = vec![0; length.min(MAX_QUERY_SIZE + 1)];
    reader.read_exact(&mut message).await?;
    Ok(message)
}

async fn write_responses(
    mut writer: WriteHalf<'_>,
    mut queue: mpsc::Receiver<Vec<u8>>,
    idle_timeout: Duration,
) {
    while let Some(response) = queue.recv().await {
        let written = timeout(idle_timeout, writer.write_all(&framed(&response))).await;
        if !matches!(written, Ok(Ok(()))) {
            return;
        }
    }
}

/// Removes the socket from its `SO_REUSEPORT` group without closing it: a connected socket only receives from its peer,
/// and this one is connected to itself.
fn retire(socket: &UdpSocket, address: SocketAddr) {
    if let Err(error) = SockRef::from(socket).connect(&address.into()) {
        warn!(%error, "failed to retire the DNS socket; it keeps its port until its last response");
    }
}
