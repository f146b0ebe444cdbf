// SPDX-License-Identifier: Apache-2.0
//! Receives the headers of the packets that rules log, as defined in linux/netfilter/nfnetlink_log.h. Blocking.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, SockFlag, recv, send};

use crate::conntrack::attribute;
use crate::headers::{COPIED_BYTES, HEADERS, PacketHeaders, outcome, request};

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
        let log = Self(crate::socket::open(SockFlag::empty())?);
        send(log.0.as_raw_fd(), &configuration(group), MsgFlags::empty())?;

        // Rules that are already installed may log packets before the reply.
        let mut reply = [0; 1024];
        loop {
            recv(log.0.as_raw_fd(), &mut reply, MsgFlags::MSG_DONTWAIT)?;
            if let Some(outcome) = outcome(&reply) {
                return outcome.map(|()| log);
            }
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
    // With a queue threshold of 1, each message has one packet.
    let attributes = [
        (libc::NFULA_CFG_CMD, &[libc::NFULNL_CFG_CMD_BIND as u8][..]),
        (
            libc::NFULA_CFG_MODE,
            &[0, 0, 0, COPIED_BYTES, libc::NFULNL_COPY_PACKET as u8, 0],
        ),
        (libc::NFULA_CFG_QTHRESH, &1_u32.to_be_bytes()),
    ];
    let kind = libc::NFNL_SUBSYS_ULOG << 8 | libc::NFULNL_MSG_CONFIG;
    request(kind, libc::NLM_F_ACK, group, &attributes)
}

pub(crate) fn parse(message: &[u8]) -> Option<LoggedPacket> {
    let attributes = message.get(HEADERS..)?;
    let prefix = attribute(attributes, libc::NFULA_PREFIX as u16)?.strip_suffix(&[0])?;
    let packet = PacketHeaders::parse(attribute(attributes, libc::NFULA_PAYLOAD as u16)?)?;
    Some(LoggedPacket {
        prefix: String::from_utf8_lossy(prefix).into_owned(),
        source: packet.source.ip(),
        destination: packet.destination.ip(),
        protocol: packet.protocol,
        destination_port: packet.destination.port(),
    })
}
