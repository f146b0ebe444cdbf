// SPDX-License-Identifier: Apache-2.0
//! Holds the TCP packets that rules queue until a program decides on them, as defined in linux/netfilter/nfnetlink_queue.h.
//!
//! A packet that does not fit into the queue is accepted. Those that are held when the queue is closed are dropped.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::sync::OnceLock;

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, SockFlag, recv, send, setsockopt, sockopt};

use crate::conntrack::attribute;
use crate::headers::{COPIED_BYTES, HEADERS, PacketHeaders, outcome, request};
use crate::model::{Action, Rejection, Rule};
use crate::{NftError, missing_modules};

/// How many packets the kernel holds.
const MAX_PACKETS: u32 = 1024;
/// Room for the messages of that many.
const BUFFER_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum QueueError {
    #[error(transparent)]
    Rules(#[from] NftError),
    #[error("the kernel lacks the module nfnetlink_queue")]
    NoModule,
    #[error("another process has netfilter queue {0}")]
    Busy(u16),
    #[error("netfilter queue: {0}")]
    Io(#[from] io::Error),
}

/// A non-blocking socket.
pub struct PacketQueue {
    socket: OwnedFd,
    number: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PacketId([u8; 4]);

#[derive(Debug)]
pub struct QueuedPacket {
    pub id: PacketId,
    pub source: SocketAddr,
    pub destination: SocketAddr,
    /// The index of the interface on which it arrived. `None` if a local socket sent it.
    pub interface: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The packet goes on to the next base chain.
    Accept,
    Drop,
    /// The packet passes the same base chain again, with this mark.
    Repeat(u32),
}

/// The action that queues a packet on this kernel, if that can also reject one. Blocks on the first call.
pub fn queue_action(number: u16) -> Result<Action, NftError> {
    static MISSING: OnceLock<Vec<&'static str>> = OnceLock::new();
    let missing = MISSING.get_or_init(|| {
        let actions = [
            Action::Queue(0),
            Action::CompatQueue(0),
            Action::Reject(Rejection::TcpReset),
        ];
        missing_modules(&actions.map(|action| Rule::new([], action)))
    });

    let lacks = |module| missing.contains(&module);
    if lacks("nft_reject_inet") {
        Err(NftError::MissingModules(vec!["nft_reject_inet"]))
    } else if !lacks("nft_queue") {
        Ok(Action::Queue(number))
    } else if !lacks("xt_NFQUEUE") {
        Ok(Action::CompatQueue(number))
    } else {
        Err(NftError::MissingModules(vec!["nft_queue"]))
    }
}

impl PacketQueue {
    /// Binds a queue of the calling thread's network namespace, which only one socket can have.
    pub fn open(number: u16) -> Result<Self, QueueError> {
        queue_action(number)?;
        let socket = crate::socket::open(SockFlag::SOCK_NONBLOCK).map_err(io::Error::from)?;
        // Only the initial user namespace may exceed `rmem_max`.
        setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES)
            .or_else(|_| setsockopt(&socket, sockopt::RcvBuf, &BUFFER_BYTES))
            .map_err(io::Error::from)?;
        let queue = Self { socket, number };

        let fail_open = (libc::NFQA_CFG_F_FAIL_OPEN as u32).to_be_bytes();
        queue.send(
            libc::NFQNL_MSG_CONFIG,
            &[
                (
                    libc::NFQA_CFG_CMD,
                    &[libc::NFQNL_CFG_CMD_BIND as u8, 0, 0, 0],
                ),
                (
                    libc::NFQA_CFG_PARAMS,
                    &[0, 0, 0, COPIED_BYTES, libc::NFQNL_COPY_PACKET as u8],
                ),
                (libc::NFQA_CFG_QUEUE_MAXLEN, &MAX_PACKETS.to_be_bytes()),
                (libc::NFQA_CFG_MASK, &fail_open),
                (libc::NFQA_CFG_FLAGS, &fail_open),
            ],
        )?;

        // The kernel has replied by now, and only to a failure. A packet must stay in the socket.
        let mut reply = [0; HEADERS];
        let _empty = recv(queue.socket.as_raw_fd(), &mut reply, MsgFlags::MSG_PEEK);
        match outcome(&reply) {
            None | Some(Ok(())) => Ok(queue),
            Some(Err(error)) => Err(match error.raw_os_error() {
                Some(libc::EINVAL) => QueueError::NoModule,
                Some(libc::EPERM | libc::EBUSY) => QueueError::Busy(number),
                _ => error.into(),
            }),
        }
    }

    /// The next packet, which stays held until [`Self::decide`]. One whose TCP header cannot be read is accepted.
    pub fn receive(&self) -> io::Result<QueuedPacket> {
        let mut buffer = [0; 512];
        loop {
            let message = match recv(self.socket.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Ok(length) => &buffer[..length],
                // The packets that did not fit were accepted.
                Err(Errno::ENOBUFS | Errno::EINTR) => continue,
                Err(errno) => return Err(errno.into()),
            };
            // An error is about a verdict for a packet that the kernel has dropped, as it does when a base chain is deleted.
            let Some(attributes) = message
                .get(HEADERS..)
                .filter(|_| outcome(message).is_none())
            else {
                continue;
            };

            let word = |kind: i32| {
                attribute(attributes, kind as u16)?
                    .first_chunk::<4>()
                    .copied()
            };
            let Some(id) = word(libc::NFQA_PACKET_HDR).map(PacketId) else {
                continue;
            };
            match attribute(attributes, libc::NFQA_PAYLOAD as u16).and_then(PacketHeaders::parse) {
                Some(packet) if i32::from(packet.protocol) == libc::IPPROTO_TCP => {
                    return Ok(QueuedPacket {
                        id,
                        source: packet.source,
                        destination: packet.destination,
                        interface: word(libc::NFQA_IFINDEX_INDEV).map(u32::from_be_bytes),
                    });
                }
                _ => self.decide(id, Verdict::Accept)?,
            }
        }
    }

    pub fn decide(&self, packet: PacketId, verdict: Verdict) -> io::Result<()> {
        let (code, mark) = match verdict {
            Verdict::Accept => (libc::NF_ACCEPT, None),
            Verdict::Drop => (libc::NF_DROP, None),
            Verdict::Repeat(mark) => (libc::NF_REPEAT, Some(mark.to_be_bytes())),
        };
        let header = [code.to_be_bytes(), packet.0];
        let header = (libc::NFQA_VERDICT_HDR, header.as_flattened());
        match &mark {
            Some(mark) => self.send(libc::NFQNL_MSG_VERDICT, &[header, (libc::NFQA_MARK, mark)]),
            None => self.send(libc::NFQNL_MSG_VERDICT, &[header]),
        }
    }

    fn send(&self, kind: i32, attributes: &[(i32, &[u8])]) -> io::Result<()> {
        let message = request(
            libc::NFNL_SUBSYS_QUEUE << 8 | kind,
            0,
            self.number,
            attributes,
        );
        send(self.socket.as_raw_fd(), &message, MsgFlags::empty())?;
        Ok(())
    }
}

impl AsFd for PacketQueue {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
