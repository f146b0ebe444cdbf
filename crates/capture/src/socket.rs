// SPDX-License-Identifier: Apache-2.0
//! Sockets inside a pod's network namespace: original destination lookup, listeners for captured traffic, and client
//! sockets that are exempt from capture.
//!
//! Only creating and binding a socket happens inside the namespace; all later operations run in the caller's.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, AsRawFd as _};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, SockAddr, SockRef, Socket, TcpKeepalive, Type};

use crate::contract::{ORIGINAL_SOURCE_MARK, PACKET_MARK};
use crate::netns::Netns;

/// How many connections may wait to be accepted.
const BACKLOG: i32 = 1024;

/// The original destination of a redirected connection (`SO_ORIGINAL_DST`). Without a redirect, it is the local
/// address.
pub fn original_dst(socket: &impl AsFd) -> io::Result<SocketAddr> {
    let socket = SockRef::from(socket);
    let local = canonical(&socket.local_addr()?)?;
    // A dual-stack socket serves both families, and conntrack has a separate option for each.
    let original = match local {
        SocketAddr::V4(_) => socket.original_dst_v4()?,
        SocketAddr::V6(_) => socket.original_dst_v6()?,
    };
    canonical(&original)
}

fn canonical(address: &SockAddr) -> io::Result<SocketAddr> {
    let address = address
        .as_socket()
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "not an IP socket"))?;
    Ok(SocketAddr::new(address.ip().to_canonical(), address.port()))
}

/// Checks that sockets in a namespace can bind non-local addresses (`IP_TRANSPARENT`): needs CAP_NET_ADMIN or
/// CAP_NET_RAW.
///
/// # Errors
/// The kernel's error, if they cannot.
pub fn check_transparent(netns: &Netns) -> io::Result<()> {
    netns.enter(|| tcp(Domain::IPV4)?.set_ip_transparent_v4(true))?
}

/// Options for a listener in a pod.
#[derive(Debug, Clone, Copy)]
pub struct ListenOptions {
    /// The packet mark of every accepted connection.
    pub mark: Option<u32>,
    /// Lets an old and a new process listen on the port at the same time.
    pub reuse_port: bool,
    /// Also listen on IPv6, if the kernel supports it.
    pub v6: bool,
}

/// Listens on all addresses of a pod. The socket is non-blocking.
pub fn listen(netns: &Netns, port: u16, options: ListenOptions) -> io::Result<TcpListener> {
    if options.v6 {
        match listen_at(netns, (Ipv6Addr::UNSPECIFIED, port).into(), options) {
            Err(error) if is_ipv6_unavailable(&error) => {}
            other => return other,
        }
    }
    listen_at(netns, (Ipv4Addr::UNSPECIFIED, port).into(), options)
}

/// Listens on one address inside a namespace; the IPv6 wildcard serves IPv4 as well.
///
/// The listener need not be transparent, since redirected traffic arrives at a pod address, and it must not be. Two
/// connections from one client port to two pod ports look identical here until NAT gives the second another source
/// port. For transparent sockets the kernel keeps its earlier socket lookup (`nf_nat_ipv4_local_in`), so the second
/// connection would never be established.
pub fn listen_at(
    netns: &Netns,
    address: SocketAddr,
    options: ListenOptions,
) -> io::Result<TcpListener> {
    let socket = netns.enter(|| -> io::Result<_> {
        let socket = tcp(domain_of(address.ip()))?;
        if address.is_ipv6() {
            socket.set_only_v6(!address.ip().is_unspecified())?;
        }
        // A restarted process finds its old connections in TIME_WAIT on this port.
        socket.set_reuse_address(true)?;
        if options.reuse_port {
            socket.set_reuse_port(true)?;
        }
        if let Some(mark) = options.mark {
            socket.set_mark(mark)?;
        }
        socket.bind(&address.into())?;
        Ok(socket)
    })??;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Creates a non-blocking client socket inside a namespace. `bind` sets its source address, which may be non-local
/// ([`check_transparent`]); the socket is then marked with [`ORIGINAL_SOURCE_MARK`].
pub fn tcp_socket(
    netns: &Netns,
    family: Domain,
    mark: Option<u32>,
    bind: Option<IpAddr>,
) -> io::Result<Socket> {
    let socket = netns.enter(|| tcp(family))??;
    prepare(&socket, mark, bind)?;
    Ok(socket)
}

/// Creates between one and `count` sockets while entering the namespace only once. Call [`prepare`] on each.
///
/// # Errors
/// Entering the namespace or creating the first socket fails.
pub fn tcp_sockets(
    netns: &Netns,
    family: Domain,
    count: usize,
) -> io::Result<(Socket, Vec<Socket>)> {
    netns.enter(|| {
        let first = tcp(family)?;
        Ok((first, (1..count).map_while(|_| tcp(family).ok()).collect()))
    })?
}

/// Configures a new socket as [`tcp_socket`] does.
///
/// # Errors
/// The kernel's error, typically for a missing capability.
pub fn prepare(socket: &Socket, mark: Option<u32>, bind: Option<IpAddr>) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    if let Some(mark) = mark {
        socket.set_mark(match bind {
            Some(_) => mark | ORIGINAL_SOURCE_MARK.value & !PACKET_MARK.mask,
            None => mark,
        })?;
    }
    if let Some(address) = bind {
        // On Linux the IPv4 option sets a single flag that applies to both families.
        socket.set_ip_transparent_v4(true)?;
        bind_source(socket, address)?;
    }
    Ok(())
}

/// Sets the source address of a TCP socket that has yet to connect.
pub fn bind_source(socket: &Socket, address: IpAddr) -> io::Result<()> {
    // Defers the port choice to connect, so that one source port can be reused for many destinations.
    setsockopt(socket, sockopt::IpBindAddressNoPort, &true)?;
    socket.bind(&SocketAddr::new(address, 0).into())
}

/// TCP tuning for a class of connections; `None` keeps the kernel's default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TcpTuning {
    /// The kernel's name of the congestion control algorithm.
    pub congestion: Option<String>,
    /// In bytes, capped by `net.core.wmem_max`. Disables autotuning.
    pub send_buffer: Option<usize>,
    /// The same, capped by `net.core.rmem_max`.
    pub receive_buffer: Option<usize>,
}

impl TcpTuning {
    /// Applies to a socket before it connects, or to a listener, whose connections inherit it.
    ///
    /// # Errors
    /// The congestion control algorithm is unavailable or not permitted for this process.
    pub fn apply(&self, socket: &impl AsFd) -> io::Result<()> {
        let socket = SockRef::from(socket);
        if let Some(name) = &self.congestion {
            socket.set_tcp_congestion(name.as_bytes())?;
        }
        if let Some(bytes) = self.send_buffer {
            socket.set_send_buffer_size(bytes)?;
        }
        if let Some(bytes) = self.receive_buffer {
            socket.set_recv_buffer_size(bytes)?;
        }
        Ok(())
    }
}

/// A UDP socket on one address inside a namespace, non-blocking.
pub fn udp_at(
    netns: &Netns,
    address: SocketAddr,
    mark: Option<u32>,
    reuse_port: bool,
) -> io::Result<UdpSocket> {
    let socket = netns.enter(|| -> io::Result<_> {
        let socket = udp(address.ip())?;
        if address.is_ipv6() {
            socket.set_only_v6(true)?;
        }
        if reuse_port {
            socket.set_reuse_port(true)?;
        }
        if let Some(mark) = mark {
            socket.set_mark(mark)?;
        }
        socket.bind(&address.into())?;
        Ok(socket)
    })??;
    Ok(socket.into())
}

/// A non-blocking UDP socket inside a namespace, connected to `peer` from an ephemeral port. `source` must be local.
pub fn udp_connect(
    netns: &Netns,
    source: Option<IpAddr>,
    peer: SocketAddr,
    mark: Option<u32>,
) -> io::Result<UdpSocket> {
    let socket = netns.enter(|| udp(peer.ip()))??;
    if let Some(mark) = mark {
        socket.set_mark(mark)?;
    }
    if let Some(address) = source {
        socket.bind(&SocketAddr::new(address, 0).into())?;
    }
    socket.connect(&peer.into())?;
    Ok(socket.into())
}

/// The socket domain for an address.
pub fn domain_of(address: IpAddr) -> Domain {
    match address {
        IpAddr::V4(_) => Domain::IPV4,
        IpAddr::V6(_) => Domain::IPV6,
    }
}

/// Sets `IP_TRANSPARENT` on a listener, so that it accepts the connections of a `tproxy` rule.
pub fn set_transparent(listener: &impl AsFd) -> io::Result<()> {
    SockRef::from(listener).set_ip_transparent_v4(true)
}

/// Clears `IP_TRANSPARENT` on a listener inherited from another process; see [`listen_at`] for the reason.
pub fn clear_transparent(listener: &impl AsFd) -> io::Result<()> {
    SockRef::from(listener).set_ip_transparent_v4(false)
}

/// Socket options that accepted connections inherit from their listener, which saves system calls per connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AcceptOptions {
    pub keepalive: Option<Keepalive>,
    /// See [`set_user_timeout`].
    pub user_timeout: Option<Duration>,
    pub on_close: OnClose,
}

/// What the peer sees when a socket is closed without a prior shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnClose {
    /// FIN: a normal end of stream.
    Fin,
    /// RST, even if the process is killed, so that the peer cannot take truncated data for a complete response.
    Reset,
}

/// Sets the options that a listener's connections inherit. Connections already in the accept queue are unaffected.
///
/// # Errors
/// The kernel's errors. Timer values that it rejects are ignored: default timers are better than no listener.
pub fn set_accept_options(listener: &impl AsFd, options: AcceptOptions) -> io::Result<()> {
    let socket = SockRef::from(listener);
    socket.set_tcp_nodelay(true)?;
    if let Some(keepalive) = options.keepalive {
        let _ = set_keepalive(listener, keepalive);
    }
    if let Some(timeout) = options.user_timeout {
        let _ = set_user_timeout(listener, timeout);
    }
    if options.on_close == OnClose::Reset {
        socket.set_linger(Some(Duration::ZERO))?;
    }
    Ok(())
}

/// Starts a non-blocking connect. A local connection is established when the call returns, so the caller need not wait.
///
/// # Errors
/// Connect errors. The caller applies the timeout.
pub fn start_connecting(socket: &Socket, to: SocketAddr) -> io::Result<ConnectStatus> {
    match socket.connect(&to.into()) {
        Ok(()) => Ok(ConnectStatus::Done),
        Err(error) if error.raw_os_error() == Some(libc::EINPROGRESS) => {
            // Without a peer address the connect is pending or has failed; the first readiness event shows which.
            Ok(match socket.peer_addr() {
                Ok(_) => ConnectStatus::Done,
                Err(_) => ConnectStatus::InProgress,
            })
        }
        Err(error) => Err(error),
    }
}

/// The result of [`start_connecting`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectStatus {
    Done,
    /// Wait until the socket is writable, then check its pending error (`SO_ERROR`).
    InProgress,
}

/// TCP keepalive settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Keepalive {
    pub idle: Duration,
    pub interval: Duration,
    pub probes: u32,
}

/// Notices a vanished peer within a minute. The probes also keep the conntrack entry of a half-closed connection, which
/// expires after 60 s.
impl Default for Keepalive {
    fn default() -> Self {
        Self {
            idle: Duration::from_secs(30),
            interval: Duration::from_secs(5),
            probes: 6,
        }
    }
}

impl Keepalive {
    /// The `TCP_USER_TIMEOUT` that matches the time after which keepalive gives up.
    pub fn user_timeout(&self) -> Duration {
        self.idle + self.interval * self.probes
    }
}

/// Enables TCP keepalive.
pub fn set_keepalive(socket: &impl AsFd, keepalive: Keepalive) -> io::Result<()> {
    SockRef::from(socket).set_tcp_keepalive(
        &TcpKeepalive::new()
            .with_time(keepalive.idle)
            .with_interval(keepalive.interval)
            .with_retries(keepalive.probes),
    )
}

/// Sets `TCP_USER_TIMEOUT`: the connection fails if data stays unacknowledged for this long.
pub fn set_user_timeout(socket: &impl AsFd, timeout: Duration) -> io::Result<()> {
    SockRef::from(socket).set_tcp_user_timeout(Some(timeout))
}

/// Bytes written to a TCP socket that the kernel has not sent yet. A queued FIN counts as one.
#[expect(unsafe_code, reason = "no safe wrapper of this ioctl exists")]
pub fn unsent(socket: &impl AsFd) -> io::Result<usize> {
    // From linux/sockios.h.
    const SIOCOUTQNSD: libc::Ioctl = 0x894b;
    let mut bytes: libc::c_int = 0;
    // SAFETY: SIOCOUTQNSD writes one int to the pointer; the descriptor is open while `socket` is borrowed.
    let result = unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), SIOCOUTQNSD, &raw mut bytes) };
    nix::Error::result(result)?;
    Ok(usize::try_from(bytes).unwrap_or_default())
}

fn tcp(family: Domain) -> io::Result<Socket> {
    let kind = Type::STREAM.nonblocking().cloexec();
    Socket::new(family, kind, Some(Protocol::TCP))
}

fn udp(family: IpAddr) -> io::Result<Socket> {
    let kind = Type::DGRAM.nonblocking().cloexec();
    Socket::new(domain_of(family), kind, Some(Protocol::UDP))
}

/// Whether creating or binding a socket failed because its namespace has no IPv6.
pub fn is_ipv6_unavailable(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EAFNOSUPPORT | libc::EADDRNOTAVAIL)
    )
}
