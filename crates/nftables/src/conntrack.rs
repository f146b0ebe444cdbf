// SPDX-License-Identifier: Apache-2.0
//! Requests to connection tracking, as defined in linux/netfilter/nfnetlink_conntrack.h.

use std::io;
use std::net::SocketAddr;

use netlink_bindings::traits::{NetlinkRequest, Protocol};
use netlink_bindings::utils::chop_header;
use netlink_socket2::{NetlinkSocket, ReplyError};

use crate::ruleset::address;

/// The size of `struct nfgenmsg`.
const HEADER: usize = 4;

#[derive(Debug, Clone, Copy)]
pub enum Operation {
    Create,
    Update,
    Dump,
    /// Without a tuple, it would flush the table.
    Delete,
}

pub struct Request {
    pub operation: Operation,
    pub payload: Vec<u8>,
}

impl Request {
    /// Sends a request that has no reply.
    pub fn send(&self, socket: &mut NetlinkSocket) -> io::Result<()> {
        let mut reply = socket.request(self).map_err(ReplyError::from)?;
        Ok(reply.recv_ack()?)
    }
}

impl NetlinkRequest for Request {
    type ReplyType<'buf> = &'buf [u8];

    fn protocol(&self) -> Protocol {
        let message = match self.operation {
            Operation::Create | Operation::Update => 0,
            Operation::Dump => 1,
            Operation::Delete => 2,
        };
        Protocol::Raw {
            protonum: libc::NETLINK_NETFILTER as u16,
            request_type: (libc::NFNL_SUBSYS_CTNETLINK as u16) << 8 | message,
        }
    }

    fn flags(&self) -> u16 {
        match self.operation {
            Operation::Create => (libc::NLM_F_CREATE | libc::NLM_F_EXCL) as u16,
            Operation::Dump => libc::NLM_F_DUMP as u16,
            Operation::Update | Operation::Delete => 0,
        }
    }

    fn payload(&self) -> &[u8] {
        &self.payload
    }

    fn decode_reply(reply: &[u8]) -> &[u8] {
        reply
    }
}

/// The addresses of one direction of a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tuple {
    pub source: SocketAddr,
    pub destination: SocketAddr,
}

impl Tuple {
    #[must_use]
    pub fn reversed(self) -> Self {
        Self {
            source: self.destination,
            destination: self.source,
        }
    }
}

/// A tracked connection or flow. Under NAT, one direction is not the reverse of the other.
#[derive(Debug, Clone, Copy)]
pub struct TrackedFlow {
    pub original: Tuple,
    pub reply: Tuple,
    pub mark: u32,
}

/// The tracked UDP flows that `select` maps to a value. It also gets each entry's bytes.
pub fn udp_flows<T>(select: impl Fn(TrackedFlow, &[u8]) -> Option<T>) -> io::Result<Vec<T>> {
    flows(libc::IPPROTO_UDP, select)
}

/// The same for TCP connections.
pub fn tcp_flows<T>(select: impl Fn(TrackedFlow, &[u8]) -> Option<T>) -> io::Result<Vec<T>> {
    flows(libc::IPPROTO_TCP, select)
}

fn flows<T>(protocol: i32, select: impl Fn(TrackedFlow, &[u8]) -> Option<T>) -> io::Result<Vec<T>> {
    const TUPLE_ORIG: u16 = 1;
    const TUPLE_REPLY: u16 = 2;
    const MARK: u16 = 8;

    let mut socket = NetlinkSocket::new();
    let dump = Request {
        operation: Operation::Dump,
        payload: vec![0; HEADER],
    };
    let mut replies = socket.request(&dump)?;
    let mut selected = Vec::new();
    while let Some(entry) = replies.recv() {
        let entry = entry?;
        if let Some(original) = tuple(entry, protocol, TUPLE_ORIG)
            && let Some(reply) = tuple(entry, protocol, TUPLE_REPLY)
        {
            let mark = attribute(&entry[HEADER..], MARK)
                .and_then(|bytes| bytes.try_into().ok())
                .map_or(0, u32::from_be_bytes);
            selected.extend(select(
                TrackedFlow {
                    original,
                    reply,
                    mark,
                },
                entry,
            ));
        }
    }
    Ok(selected)
}

/// Deletes the UDP flows to the selected original destinations, so that their next packets pass the NAT rules again.
pub fn delete_udp_flows(is_selected: impl Fn(SocketAddr) -> bool) -> io::Result<()> {
    delete_flows(libc::IPPROTO_UDP, |flow| {
        is_selected(flow.original.destination)
    })
}

/// Deletes the selected TCP connections, so that the rules take their next packets for new connections.
pub fn delete_tcp_flows(is_selected: impl Fn(TrackedFlow) -> bool) -> io::Result<()> {
    delete_flows(libc::IPPROTO_TCP, is_selected)
}

fn delete_flows(protocol: i32, is_selected: impl Fn(TrackedFlow) -> bool) -> io::Result<()> {
    let entries = flows(protocol, |flow, entry| {
        is_selected(flow).then(|| entry.to_vec())
    })?;
    delete(entries)
}

/// Deletes these entries of a dump, unless they are gone.
pub fn delete(entries: impl IntoIterator<Item = Vec<u8>>) -> io::Result<()> {
    let mut socket = NetlinkSocket::new();
    for payload in entries {
        let request = Request {
            operation: Operation::Delete,
            payload,
        };
        match request.send(&mut socket) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

fn tuple(entry: &[u8], protocol: i32, direction: u16) -> Option<Tuple> {
    const TUPLE_IP: u16 = 1;
    const TUPLE_PROTO: u16 = 2;
    const IP_V4_SRC: u16 = 1;
    const IP_V4_DST: u16 = 2;
    const IP_V6_SRC: u16 = 3;
    const IP_V6_DST: u16 = 4;
    const PROTO_NUM: u16 = 1;
    const PROTO_SRC_PORT: u16 = 2;
    const PROTO_DST_PORT: u16 = 3;

    let tuple = attribute(entry.get(HEADER..)?, direction)?;
    let addresses = attribute(tuple, TUPLE_IP)?;
    let transport = attribute(tuple, TUPLE_PROTO)?;
    if attribute(transport, PROTO_NUM)? != [protocol as u8] {
        return None;
    }

    let end = |v4, v6, port| {
        let ip = address(attribute(addresses, v4).or_else(|| attribute(addresses, v6))?)?;
        let port = u16::from_be_bytes(attribute(transport, port)?.try_into().ok()?);
        Some(SocketAddr::new(ip, port))
    };
    Some(Tuple {
        source: end(IP_V4_SRC, IP_V6_SRC, PROTO_SRC_PORT)?,
        destination: end(IP_V4_DST, IP_V6_DST, PROTO_DST_PORT)?,
    })
}

pub(crate) fn attribute(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    let mut position = 0;
    std::iter::from_fn(|| chop_header(attributes, &mut position))
        .find_map(|(header, value)| (header.r#type == kind).then_some(value))
}
