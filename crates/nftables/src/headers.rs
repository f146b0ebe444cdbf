// SPDX-License-Identifier: Apache-2.0
//! What netfilter's packet log and packet queue share: the framing of their messages, and the start of the packet in them.

use std::net::SocketAddr;

use netlink_bindings::utils::push_header;

use crate::ruleset::address;

pub(crate) const NETLINK_HEADER: usize = 16;
/// With `struct nfgenmsg`.
pub(crate) const HEADERS: usize = NETLINK_HEADER + 4;
/// Enough for the longest IPv4 header and two ports.
pub(crate) const COPIED_BYTES: u8 = 64;

/// The addresses of a packet. The ports are meaningless for a protocol without any.
pub(crate) struct PacketHeaders {
    /// Its number in the IP header.
    pub protocol: u8,
    pub source: SocketAddr,
    pub destination: SocketAddr,
}

impl PacketHeaders {
    pub(crate) fn parse(packet: &[u8]) -> Option<Self> {
        let (protocol, addresses, transport) = match packet.first()? {
            first if first >> 4 == 4 => (
                packet.get(9)?,
                packet.get(12..20)?,
                usize::from(first & 0xf) * 4,
            ),
            _ => (packet.get(6)?, packet.get(8..40)?, 40),
        };

        let (source, destination) = addresses.split_at(addresses.len() / 2);
        let port = |offset| {
            let bytes = packet
                .get(transport + offset..)
                .and_then(<[u8]>::first_chunk);
            bytes.copied().map_or(0, u16::from_be_bytes)
        };
        Some(Self {
            protocol: *protocol,
            source: SocketAddr::new(address(source)?, port(0)),
            destination: SocketAddr::new(address(destination)?, port(2)),
        })
    }
}

/// A request to a log group or a queue. `kind` has the subsystem in its high byte.
pub(crate) fn request(kind: i32, flags: i32, number: u16, attributes: &[(i32, &[u8])]) -> Vec<u8> {
    let mut message = vec![0; HEADERS];
    message[4..6].copy_from_slice(&(kind as u16).to_ne_bytes());
    message[6..8].copy_from_slice(&((libc::NLM_F_REQUEST | flags) as u16).to_ne_bytes());
    message[HEADERS - 2..].copy_from_slice(&number.to_be_bytes());

    for (kind, value) in attributes {
        push_header(&mut message, *kind as u16, value.len() as u16);
        message.extend(*value);
    }
    let length = message.len() as u32;
    message[..4].copy_from_slice(&length.to_ne_bytes());
    message
}

/// The result in a message, unless it is a packet.
pub(crate) fn outcome(message: &[u8]) -> Option<std::io::Result<()>> {
    if message.get(4..6)? != (libc::NLMSG_ERROR as u16).to_ne_bytes() {
        return None;
    }
    Some(
        match i32::from_ne_bytes(*message.get(NETLINK_HEADER..)?.first_chunk()?) {
            errno @ ..0 => Err(std::io::Error::from_raw_os_error(errno.saturating_neg())),
            _ => Ok(()),
        },
    )
}
