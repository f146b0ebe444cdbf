// SPDX-License-Identifier: Apache-2.0
//! Forwards DNS queries to the upstream servers, with failover, over the transport that the client used.
//!
//! Queries are sent from inside the pod. The response is returned unchanged, except for the client's ID. Each attempt
//! has its own socket, source port and ID, and accepts only a matching response from that server (RFC 5452). The server
//! list comes from resolv.conf, which is polled for changes.

use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use capture::Netns;
use parking_lot::{Mutex, RwLock};
use socket2::SockRef;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use super::answer::Transport;
use super::message::{self, Query, Rcode};
use super::resolv_conf::{ResolvConf, ServerOrder};

/// Deadline for all attempts of one query. No client waits longer.
const QUERY_DEADLINE: Duration = Duration::from_secs(10);
/// The C library's default timeout for one server.
const SINGLE_SERVER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an unresponsive server is queried last.
const DEMOTION_PERIOD: Duration = Duration::from_secs(30);
/// How often resolv.conf is checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
const MAX_RESPONSE_SIZE: usize = 65_535;

/// The network namespace and packet mark of upstream sockets.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SocketContext<'a> {
    pub netns: &'a Netns,
    /// Keeps capture rules from sending our own queries back to us.
    pub mark: Option<u32>,
    /// The source address of datagrams. Without it, the kernel chooses.
    pub source: Option<std::net::IpAddr>,
}

impl SocketContext<'_> {
    /// A non-blocking UDP socket that is connected to `peer`.
    pub(crate) fn udp_connect(self, peer: SocketAddr) -> io::Result<std::net::UdpSocket> {
        capture::socket::udp_connect(self.netns, self.source, peer, self.mark)
    }
}

pub(crate) struct Upstreams {
    path: PathBuf,
    conf: RwLock<Arc<ResolvConf>>,
    /// The file's last contents, or the read error. `None` before the first read.
    text: Mutex<Option<Result<String, String>>>,
    rotation: AtomicUsize,
    demoted: Mutex<Option<Demoted>>,
}

/// The first `count` servers of the list did not answer.
#[derive(Debug, Clone, Copy)]
struct Demoted {
    count: usize,
    until: Instant,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum UpstreamError {
    #[error("{0} names no usable upstream server")]
    NoServer(String),
    #[error("no upstream server answered: {}", .0.join("; "))]
    NoResponse(Vec<String>),
}

impl Upstreams {
    pub(crate) fn read(path: PathBuf) -> Arc<Self> {
        let upstreams = Self {
            path,
            conf: RwLock::new(Arc::new(ResolvConf::parse(""))),
            text: Mutex::new(None),
            rotation: AtomicUsize::new(0),
            demoted: Mutex::new(None),
        };
        upstreams.reload();
        Arc::new(upstreams)
    }

    /// Polls the file and reloads it when it changes. Never returns.
    pub(crate) async fn watch(&self) {
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            self.reload();
        }
    }

    fn reload(&self) {
        let text = std::fs::read_to_string(&self.path).map_err(|error| error.to_string());
        let path = self.path.display();
        if self.text.lock().replace(text.clone()).as_ref() == Some(&text) {
            return;
        }
        let conf = match text {
            Ok(text) => ResolvConf::parse(&text),
            Err(error) => {
                warn!(%path, error, "failed to read resolv.conf, keeping the current upstream DNS servers");
                return;
            }
        };
        for reason in &conf.unusable {
            warn!(%path, "{reason}; set RESOLV_CONF to another file if this one is the node's own");
        }
        if conf.servers.is_empty() {
            warn!(%path, "no usable upstream DNS server: only mesh names are answered");
        } else {
            info!(%path, servers = ?conf.servers, "upstream DNS servers");
        }
        *self.conf.write() = Arc::new(conf);
        *self.demoted.lock() = None;
    }

    pub(crate) fn servers(&self) -> Vec<SocketAddr> {
        self.conf.read().servers.clone()
    }

    /// Whether `server` is one of the configured upstreams.
    pub(crate) fn contains(&self, server: SocketAddr) -> bool {
        self.conf.read().servers.contains(&server)
    }

    /// Queries the servers in turn until one responds.
    ///
    /// # Errors
    /// No server is configured, or none responded. The error lists each failure.
    pub(crate) async fn query(
        &self,
        context: SocketContext<'_>,
        query: &Query,
        transport: Transport,
    ) -> Result<Vec<u8>, UpstreamError> {
        // While a machine boots, the file may have got its servers since the last poll.
        if self.conf.read().servers.is_empty() {
            self.reload();
        }

        let conf = Arc::clone(&self.conf.read());
        let count = conf.servers.len();
        if count == 0 {
            return Err(UpstreamError::NoServer(self.path.display().to_string()));
        }
        let deadline = Instant::now() + QUERY_DEADLINE;
        let first = self.first_index(&conf);
        let mut error_response = None;
        let mut failures = Vec::new();
        for _attempt in 0..conf.attempts {
            for position in 0..count {
                let index = (first + position) % count;
                let server = conf.servers[index];
                let limit = conf
                    .timeout
                    .min(deadline.saturating_duration_since(Instant::now()));
                if limit.is_zero() {
                    break;
                }
                match attempt(context, server, query, transport, limit).await {
                    Ok(response) if is_final(&response) || count == 1 => return Ok(response),
                    Ok(response) => _ = error_response.get_or_insert(response),
                    Err(failure) => {
                        failures.push(failure);
                        self.demote(&conf, index);
                    }
                }
            }
            // Every server was queried once. A server that returned an error code would return it again.
            if error_response.is_some() {
                break;
            }
        }
        error_response.ok_or(UpstreamError::NoResponse(failures))
    }

    /// Queries over UDP, and again over TCP if the response is truncated.
    pub(crate) async fn query_untruncated(
        &self,
        context: SocketContext<'_>,
        query: &Query,
    ) -> Result<Vec<u8>, UpstreamError> {
        let response = self.query(context, query, Transport::Udp).await?;
        if message::is_truncated(&response) {
            return self.query(context, query, Transport::Tcp).await;
        }
        Ok(response)
    }

    fn first_index(&self, conf: &ResolvConf) -> usize {
        if conf.order == ServerOrder::Rotating {
            return self.rotation.fetch_add(1, Ordering::Relaxed) % conf.servers.len();
        }
        let demoted = *self.demoted.lock();
        demoted
            .filter(|demoted| Instant::now() < demoted.until)
            .map_or(0, |demoted| demoted.count % conf.servers.len())
    }

    fn demote(&self, conf: &ResolvConf, index: usize) {
        if conf.servers.len() > 1 {
            *self.demoted.lock() = Some(Demoted {
                count: index + 1,
                until: Instant::now() + DEMOTION_PERIOD,
            });
        }
    }
}

/// Queries a server that the pod chose, once. Retries and failover are up to the pod.
///
/// # Errors
/// The server failed or timed out.
pub(crate) async fn query_server(
    context: SocketContext<'_>,
    server: SocketAddr,
    query: &Query,
    transport: Transport,
) -> Result<Vec<u8>, UpstreamError> {
    let result = attempt(context, server, query, transport, SINGLE_SERVER_TIMEOUT).await;
    result.map_err(|failure| UpstreamError::NoResponse(vec![failure]))
}

/// Like [`query_server`], on a connection that the caller opens.
///
/// # Errors
/// The server failed or timed out.
pub(crate) async fn query_over(
    connect: impl Future<Output = io::Result<TcpStream>>,
    server: SocketAddr,
    query: &Query,
) -> Result<Vec<u8>, UpstreamError> {
    let exchange = async { exchange(connect.await?, query, query.id(), query.bytes()).await };
    single_exchange(server, exchange).await
}

/// Sends a datagram to a server unchanged, because it may be signed, and returns the reply unchanged.
///
/// # Errors
/// The server failed or timed out.
pub(crate) async fn relay_datagram(
    context: SocketContext<'_>,
    server: SocketAddr,
    request: &[u8],
) -> Result<Vec<u8>, UpstreamError> {
    let is_reply = |response: &[u8]| message::is_reply_to(request, response);
    single_exchange(server, over_udp(context, server, request, is_reply)).await
}

/// Limits the time of an exchange with one server.
///
/// # Errors
/// The server failed or timed out.
pub(crate) async fn single_exchange(
    server: SocketAddr,
    exchange: impl Future<Output = io::Result<Vec<u8>>>,
) -> Result<Vec<u8>, UpstreamError> {
    let failure = match timeout(SINGLE_SERVER_TIMEOUT, exchange).await {
        Ok(Ok(response)) => return Ok(response),
        Ok(Err(error)) => format!("{server}: {error}"),
        Err(_) => format!("{server}: no response within {SINGLE_SERVER_TIMEOUT:?}"),
    };
    Err(UpstreamError::NoResponse(vec![failure]))
}

/// Whether a response ends the failover. As in the C library's resolver, SERVFAIL, NOTIMP and REFUSED do not.
fn is_final(response: &[u8]) -> bool {
    !matches!(
        message::rcode_of(response),
        Rcode::SERVER_FAILURE | Rcode::NOT_IMPLEMENTED | Rcode::REFUSED
    )
}

/// Sends a query to one server and waits up to `limit`. The error names the server.
async fn attempt(
    context: SocketContext<'_>,
    server: SocketAddr,
    query: &Query,
    transport: Transport,
    limit: Duration,
) -> Result<Vec<u8>, String> {
    let id = rand::random();
    let mut message = query.bytes().to_vec();
    message::set_id(&mut message, id);
    let is_reply = |response: &[u8]| message::is_response_to(query, id, response);
    let result = match transport {
        Transport::Udp => timeout(limit, over_udp(context, server, &message, is_reply)).await,
        Transport::Tcp => timeout(limit, over_tcp(context, server, query, id, &message)).await,
    };
    let result = result.map_err(|_| format!("{server}: no response within {limit:?}"))?;
    let mut response = result.map_err(|error| format!("{server}: {error}"))?;
    message::set_id(&mut response, query.id());
    Ok(response)
}

async fn over_udp(
    context: SocketContext<'_>,
    server: SocketAddr,
    message: &[u8],
    is_reply: impl Fn(&[u8]) -> bool,
) -> io::Result<Vec<u8>> {
    let socket = context.udp_connect(server)?;
    let socket = UdpSocket::from_std(socket)?;
    socket.send(message).await?;
    // An ICMP port unreachable error does not make the socket readable.
    let interest = Interest::READABLE | Interest::ERROR;
    loop {
        let receive = || {
            // Allocated only when there is something to read, since a query mostly waits.
            let mut response = vec![0; MAX_RESPONSE_SIZE];
            let length = (&*SockRef::from(&socket)).read(&mut response)?;
            response.truncate(length);
            Ok(response)
        };
        let mut response = socket.async_io(interest, receive).await?;
        if is_reply(&response) {
            response.shrink_to_fit();
            return Ok(response);
        }
    }
}

async fn over_tcp(
    context: SocketContext<'_>,
    server: SocketAddr,
    query: &Query,
    id: u16,
    message: &[u8],
) -> io::Result<Vec<u8>> {
    let family = capture::socket::domain_of(server.ip());
    let socket = capture::socket::tcp_socket(context.netns, family, context.mark, None)?;
    let stream = TcpSocket::from_std_stream(socket.into())
        .connect(server)
        .await?;
    exchange(stream, query, id, message).await
}

async fn exchange(
    mut stream: TcpStream,
    query: &Query,
    id: u16,
    message: &[u8],
) -> io::Result<Vec<u8>> {
    stream.write_all(&framed(message)).await?;
    let length = stream.read_u16().await?;
    let mut response = vec![0; usize::from(length)];
    stream.read_exact(&mut response).await?;
    if message::is_response_to(query, id, &response) {
        Ok(response)
    } else {
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the response does not match the query",
        ))
    }
}

/// Adds the length prefix for TCP (RFC 1035 §4.2.2).
pub(crate) fn framed(message: &[u8]) -> Vec<u8> {
    let length = u16::try_from(message.len()).expect("broken invariant: messages are bounded");
    [&length.to_be_bytes()[..], message].concat()
}

#[cfg(test)]
mod tests;
