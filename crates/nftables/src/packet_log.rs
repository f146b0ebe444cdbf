// SPDX-License-Identifier: Apache-2.0
//! Receives the headers of the packets that rules log, as defined in linux/netfilter/nfnetlink_log.h. Blocking.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};

use netlink_bindings::utils::push_header;
use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket,
};

use crate::conntrack::attribute;
use crate::ruleset::address;

const NETLINK_HEADER: usize = 16;
/// With `struct nfgenmsg`.
const HEADERS: usize = NETLINK_HEADER + 4;
/// Enough for the longest IPv4 header and two ports.
const COPIED_BYTES: u8 = 64;

pub struct PacketLog(OwnedFd);

#[derive(Debug, PartialEq, Eq)]
pub struct LoggedPacket {
    /// That of the rule.
    pub prefix: String,
    pub source: IpAddr,
    pub destination: IpAddr,
    /// Its number in the IP header.
    pub protocol: u8,
    /// Meaningless for a protocol without ports.
    pub destination_port: u16,
}

impl PacketLog {
    /// Binds a log group, which only one socket can have.
    pub fn open(group: u16) -> io::Result<Self> {
        let log = Self(socket(
            AddressFamily::Netlink,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            SockProtocol::NetlinkNetFilter,
        )?);
        send(log.0.as_raw_fd(), &configuration(group), MsgFlags::empty())?;

        // Rules that are already installed may log packets before the reply.
        let mut reply = [0; 1024];
        while u16::from_ne_bytes([reply[4], reply[5]]) != libc::NLMSG_ERROR as u16 {
            recv(log.0.as_raw_fd(), &mut reply, MsgFlags::MSG_DONTWAIT)?;
        }
        match reply[NETLINK_HEADER..]
            .first_chunk()
            .map(|errno| i32::from_ne_bytes(*errno))
        {
            Some(errno @ ..0) => Err(io::Error::from_raw_os_error(errno.saturating_neg())),
            _ => Ok(log),
        }
    }

    /// Waits for a packet. Those that do not fit into the socket's buffer are lost.
    pub fn receive(&self) -> io::Result<LoggedPacket> {
        let mut message = [0; 1024];
        loop {
            match recv(self.0.as_raw_fd(), &mut message, MsgFlags::empty())
                .map(|length| parse(&message[..length]))
            {
                Ok(Some(packet)) => return Ok(packet),
                Ok(None) | Err(Errno::ENOBUFS | Errno::EINTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
    }
}

fn configuration(group: u16) -> Vec<u8> {
    let mut message = vec![0; HEADERS];
    let kind = (libc::NFNL_SUBSYS_ULOG << 8 | libc::NFULNL_MSG_CONFIG) as u16;
    message[4..6].copy_from_slice(&kind.to_ne_bytes());
    message[6..8].copy_from_slice(&((libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16).to_ne_bytes());
    message[HEADERS - 2..].copy_from_slice(&group.to_be_bytes());

    // With a queue threshold of 1, each message has one packet.
    for (kind, value) in [
        (libc::NFULA_CFG_CMD, &[libc::NFULNL_CFG_CMD_BIND as u8][..]),
        (
            libc::NFULA_CFG_MODE,
            &[0, 0, 0, COPIED_BYTES, libc::NFULNL_COPY_PACKET as u8, 0],
        ),
        (libc::NFULA_CFG_QTHRESH, &1_u32.to_be_bytes()),
    ] {
        push_header(&mut message, kind as u16, value.len() as u16);
        message.extend(value);
    }
    let length = message.len() as u32;
    message[..4].copy_from_slice(&length.to_ne_bytes());
    message
}

pub(crate) fn parse(message: &[u8]) -> Option<LoggedPacket> {
    let attributes = message.get(HEADERS..)?;
    let prefix = attribute(attributes, libc::NFULA_PREFIX as u16)?.strip_suffix(&[0])?;
    let packet = attribute(attributes, libc::NFULA_PAYLOAD as u16)?;
    let (protocol, addresses, transport) = match packet.first()? {
        first if first >> 4 == 4 => (
            packet.get(9)?,
            packet.get(12..20)?,
            usize::from(first & 0xf) * 4,
        ),
        _ => (packet.get(6)?, packet.get(8..40)?, 40),
    };

    let (source, destination) = addresses.split_at(addresses.len() / 2);
    let port = packet.get(transport + 2..).and_then(<[u8]>::first_chunk);
    Some(LoggedPacket {
        prefix: String::from_utf8_lossy(prefix).into_owned(),
        source: address(source)?,
        destination: address(destination)?,
        protocol: *protocol,
        destination_port: port.copied().map_or(0, u16::from_be_bytes),
    })
}
