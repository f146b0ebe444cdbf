// SPDX-License-Identifier: Apache-2.0
//! The original destination of a redirected UDP datagram. `SO_ORIGINAL_DST` works for TCP only, so this queries the
//! pod's conntrack table over netlink, which needs `CAP_NET_ADMIN`.

use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use socket2::{Socket, Type};

use crate::netns::Netns;

// From linux/netfilter/nfnetlink_conntrack.h.
const CT_GET: u16 = 0x0101;
const TUPLE_ORIGINAL: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const TUPLE_IP: u16 = 1;
const TUPLE_PROTOCOL: u16 = 2;
const V4_SOURCE: u16 = 1;
const V4_DESTINATION: u16 = 2;
const V6_SOURCE: u16 = 3;
const V6_DESTINATION: u16 = 4;
const PROTOCOL_NUMBER: u16 = 1;
const SOURCE_PORT: u16 = 2;
const DESTINATION_PORT: u16 = 3;

// From linux/netlink.h.
const ERROR: u16 = 2;
const REQUEST: u16 = 1;
const NESTED: u16 = 0x8000;
/// `nlmsghdr` and `nfgenmsg`.
const HEADER_LEN: usize = 20;

/// The original destination of a datagram from `peer` that was redirected to loopback `port`; `None` if it is not
/// tracked.
pub fn original_udp_dst(
    netns: &Netns,
    peer: SocketAddr,
    port: u16,
) -> io::Result<Option<SocketAddr>> {
    let (domain, protocol) = (libc::AF_NETLINK.into(), libc::NETLINK_NETFILTER.into());
    let mut socket =
        netns.enter(|| Socket::new(domain, Type::RAW.nonblocking(), Some(protocol)))??;
    socket.send(&request(peer, port))?;
    // The kernel has queued its reply by the time `send` returns.
    let mut reply = [0; 1024];
    let length = socket.read(&mut reply)?;
    // The type in `nlmsghdr`. An error message has the negated error code right after that header.
    if u16::from_ne_bytes([reply[4], reply[5]]) == ERROR {
        return match -i32::from_ne_bytes([reply[16], reply[17], reply[18], reply[19]]) {
            libc::ENOENT => Ok(None),
            code => Err(io::Error::from_raw_os_error(code)),
        };
    }
    let destination = reply.get(HEADER_LEN..length).and_then(original_destination);
    destination
        .map(Some)
        .ok_or_else(|| io::Error::other("conntrack entry without a destination"))
}

/// Builds a query for the entry whose reply tuple goes from loopback `port` to `peer`.
fn request(peer: SocketAddr, port: u16) -> Vec<u8> {
    let (family, addresses) = match peer.ip().to_canonical() {
        IpAddr::V4(ip) => (
            libc::AF_INET,
            [
                attribute(V4_SOURCE, &Ipv4Addr::LOCALHOST.octets()),
                attribute(V4_DESTINATION, &ip.octets()),
            ],
        ),
        IpAddr::V6(ip) => (
            libc::AF_INET6,
            [
                attribute(V6_SOURCE, &Ipv6Addr::LOCALHOST.octets()),
                attribute(V6_DESTINATION, &ip.octets()),
            ],
        ),
    };
    let ports = [
        attribute(PROTOCOL_NUMBER, &[libc::IPPROTO_UDP as u8]),
        attribute(SOURCE_PORT, &port.to_be_bytes()),
        attribute(DESTINATION_PORT, &peer.port().to_be_bytes()),
    ];
    let tuple = [
        attribute(NESTED | TUPLE_IP, &addresses.concat()),
        attribute(NESTED | TUPLE_PROTOCOL, &ports.concat()),
    ];
    let tuple = attribute(NESTED | TUPLE_REPLY, &tuple.concat());
    let mut message = ((HEADER_LEN + tuple.len()) as u32).to_ne_bytes().to_vec();
    message.extend(CT_GET.to_ne_bytes());
    message.extend(REQUEST.to_ne_bytes());
    // Sequence number and port id.
    message.extend([0; 8]);
    message.extend([family as u8, 0, 0, 0]);
    message.extend(tuple);
    message
}

fn original_destination(entry: &[u8]) -> Option<SocketAddr> {
    let tuple = find(entry, TUPLE_ORIGINAL)?;
    let addresses = find(tuple, TUPLE_IP)?;
    let ip = match find(addresses, V4_DESTINATION) {
        Some(v4) => IpAddr::from(*v4.first_chunk::<4>()?),
        None => IpAddr::from(*find(addresses, V6_DESTINATION)?.first_chunk::<16>()?),
    };
    let port = find(find(tuple, TUPLE_PROTOCOL)?, DESTINATION_PORT)?;
    let port = u16::from_be_bytes(*port.first_chunk()?);
    Some(SocketAddr::new(ip, port))
}

fn attribute(kind: u16, payload: &[u8]) -> Vec<u8> {
    let length = 4 + payload.len() as u16;
    let mut bytes = [&length.to_ne_bytes(), &kind.to_ne_bytes(), payload].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

/// The payload of the first attribute of a kind.
fn find(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let [l0, l1, k0, k1] = *attributes.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([l0, l1]));
        let payload = attributes.get(4..length)?;
        if u16::from_ne_bytes([k0, k1]) & !NESTED == kind {
            return Some(payload);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}
