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
    Create = 0,
    Dump = 1,
    /// Without a tuple, it would flush the table.
    Delete = 2,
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
        Protocol::Raw {
            protonum: libc::NETLINK_NETFILTER as u16,
            request_type: (libc::NFNL_SUBSYS_CTNETLINK as u16) << 8 | self.operation as u16,
        }
    }

    fn flags(&self) -> u16 {
        match self.operation {
            Operation::Create => (libc::NLM_F_CREATE | libc::NLM_F_EXCL) as u16,
            Operation::Dump => libc::NLM_F_DUMP as u16,
            Operation::Delete => 0,
        }
    }

    fn payload(&self) -> &[u8] {
        &self.payload
    }

    fn decode_reply(reply: &[u8]) -> &[u8] {
        reply
    }
}

/// Deletes the UDP flows to the selected original destinations, so that their next packets pass the NAT rules again.
pub fn delete_udp_flows(is_selected: impl Fn(SocketAddr) -> bool) -> io::Result<()> {
    let mut socket = NetlinkSocket::new();
    let dump = Request {
        operation: Operation::Dump,
        payload: vec![0; HEADER],
    };
    let mut replies = socket.request(&dump)?;
    let mut entries = Vec::new();
    while let Some(entry) = replies.recv() {
        let entry = entry?;
        if udp_destination(entry).is_some_and(&is_selected) {
            entries.push(entry.to_vec());
        }
    }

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

fn udp_destination(entry: &[u8]) -> Option<SocketAddr> {
    const TUPLE_ORIG: u16 = 1;
    const TUPLE_IP: u16 = 1;
    const TUPLE_PROTO: u16 = 2;
    const IP_V4_DST: u16 = 2;
    const IP_V6_DST: u16 = 4;
    const PROTO_NUM: u16 = 1;
    const PROTO_DST_PORT: u16 = 3;

    let tuple = attribute(entry.get(HEADER..)?, TUPLE_ORIG)?;
    let addresses = attribute(tuple, TUPLE_IP)?;
    let transport = attribute(tuple, TUPLE_PROTO)?;
    let ip = address(attribute(addresses, IP_V4_DST).or_else(|| attribute(addresses, IP_V6_DST))?)?;
    let port = u16::from_be_bytes(attribute(transport, PROTO_DST_PORT)?.try_into().ok()?);
    (attribute(transport, PROTO_NUM)? == [libc::IPPROTO_UDP as u8])
        .then_some(SocketAddr::new(ip, port))
}

pub(crate) fn attribute(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    let mut position = 0;
    std::iter::from_fn(|| chop_header(attributes, &mut position))
        .find_map(|(header, value)| (header.r#type == kind).then_some(value))
}
