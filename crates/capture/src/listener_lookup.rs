// SPDX-License-Identifier: Apache-2.0
//! Asks the kernel whether an address has a listener, without connecting to it. See sock_diag(7).

use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr};

use socket2::{Socket, Type};

// From linux/sock_diag.h.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_LEN: u32 = 72;

pub struct ListenerLookup(Socket);

impl ListenerLookup {
    /// For the calling thread's network namespace.
    pub fn open() -> io::Result<Self> {
        let (domain, protocol) = (libc::AF_NETLINK.into(), libc::NETLINK_SOCK_DIAG.into());
        Socket::new(domain, Type::RAW.nonblocking(), Some(protocol)).map(Self)
    }

    /// Whether a SYN to `address` that arrives on this interface would find a listener. A kernel without `tcp_diag` finds none.
    pub fn finds(&self, address: SocketAddr, interface: u32) -> io::Result<bool> {
        self.look_up(libc::IPPROTO_TCP, address, interface)
    }

    /// Whether a datagram to `address` would find an unconnected socket. A kernel without `udp_diag` finds none.
    pub fn finds_udp(&self, address: SocketAddr, interface: u32) -> io::Result<bool> {
        self.look_up(libc::IPPROTO_UDP, address, interface)
    }

    fn look_up(&self, protocol: i32, address: SocketAddr, interface: u32) -> io::Result<bool> {
        let mut local = [0; 16];
        let family = match address.ip() {
            IpAddr::V4(ip) => {
                local[..4].copy_from_slice(&ip.octets());
                libc::AF_INET
            }
            IpAddr::V6(ip) => {
                local = ip.octets();
                libc::AF_INET6
            }
        };

        let mut request = REQUEST_LEN.to_ne_bytes().to_vec();
        request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
        request.extend((libc::NLM_F_REQUEST as u16).to_ne_bytes());
        // Sequence number and port id.
        request.extend([0; 8]);
        request.extend([family as u8, protocol as u8, 0, 0]);
        // Any state.
        request.extend([0xff; 4]);
        // The local and the remote port, then the addresses. No connection has a remote end of zeros.
        let mut ports = [address.port().to_be_bytes(), [0; 2]];
        let mut addresses = [local, [0; 16]];
        if protocol == libc::IPPROTO_UDP {
            // `udp_diag` takes the remote end first.
            ports.reverse();
            addresses.reverse();
        }
        request.extend(ports.as_flattened());
        request.extend(addresses.as_flattened());
        request.extend(interface.to_ne_bytes());
        // No cookie.
        request.extend([0xff; 8]);
        self.0.send(&request)?;

        // The kernel has queued its reply by the time `send` returns. Its type tells a socket from an error.
        let mut reply = [0; 6];
        (&self.0).read_exact(&mut reply)?;
        Ok(reply[4..] == SOCK_DIAG_BY_FAMILY.to_ne_bytes())
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;
    use crate::Netns;

    #[test]
    fn a_udp_socket_is_found_only_while_it_is_unconnected() {
        let netns = Netns::create().unwrap();
        netns.loopback_up().unwrap();
        let socket = netns.enter(|| UdpSocket::bind("127.0.0.1:53"));
        let socket = socket.unwrap().unwrap();
        let lookup = netns.enter(ListenerLookup::open).unwrap().unwrap();
        let finds = |address: &str| lookup.finds_udp(address.parse().unwrap(), 1).unwrap();

        assert!(finds("127.0.0.1:53"));
        assert!(!finds("127.0.0.1:54"));
        socket.connect("127.0.0.1:9").unwrap();
        assert!(!finds("127.0.0.1:53"));
    }

    #[test]
    fn a_listener_is_found_only_at_the_addresses_that_it_serves() {
        let netns = Netns::create().unwrap();
        netns.loopback_up().unwrap();
        let bind =
            || ["127.0.0.2:80", "0.0.0.0:81", "[::]:82"].map(|at| TcpListener::bind(at).unwrap());
        let _listeners = netns.enter(bind).unwrap();
        let lookup = netns.enter(ListenerLookup::open).unwrap().unwrap();

        for (address, expected) in [
            ("127.0.0.2:80", true),
            ("127.0.0.1:80", false),
            ("127.0.0.1:81", true),
            ("[::1]:81", false),
            ("127.0.0.1:82", true),
            ("[::1]:82", true),
            ("127.0.0.1:83", false),
        ] {
            assert_eq!(
                lookup.finds(address.parse().unwrap(), 1).unwrap(),
                expected,
                "{address}"
            );
        }
    }
}
