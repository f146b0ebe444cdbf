// SPDX-License-Identifier: Apache-2.0
//! The messages of a connection transfer. They are the same in every state version.
//!
//! The state of a batch can exceed a packet, so it is passed in a memory file. Keys never are: they are in the commit
//! packet, whose buffers are zeroized.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::FileExt as _;

use bytes::Bytes;
use capture::seqpacket::SeqPacket;
use hbone::TunnelKeys;
use nix::sys::memfd::{MFdFlags, memfd_create};
use prost::{Message, Oneof};
use tokio::time::timeout;
use zeroize::Zeroizing;

use crate::hot_restart::wire::{self, HandoverError, IO_TIMEOUT, malformed};
use crate::proxy::suspended::Batch;

const MAX_PACKET_SIZE: usize = 4096;
/// The kernel passes at most 253 descriptors in one packet.
const DESCRIPTORS_PER_PACKET: usize = 250;
/// Far more than one tunnel has.
const MAX_SOCKETS: usize = 65_536;
const MAX_STATE_SIZE: u64 = 1 << 30;

#[derive(Message)]
#[prost(skip_debug)]
struct Envelope {
    #[prost(oneof = "Kind", tags = "1, 2, 3, 4, 5")]
    kind: Option<Kind>,
}

#[derive(Oneof)]
#[prost(skip_debug)]
pub(super) enum Kind {
    #[prost(message, tag = 1)]
    Begin(Begin),
    /// Answers `Begin` and a complete `Offer`.
    #[prost(message, tag = 2)]
    Reply(Reply),
    #[prost(message, tag = 3)]
    Offer(Offer),
    #[prost(message, tag = 4)]
    Commit(Commit),
    #[prost(message, tag = 5)]
    Finished(Finished),
}

#[derive(Message)]
pub(super) struct Begin {
    #[prost(uint32, tag = 1)]
    pub(super) state_version: u32,
    /// The most file descriptors that the sender will pass.
    #[prost(uint64, tag = 2)]
    pub(super) descriptors: u64,
}

#[derive(Message)]
pub(super) struct Reply {
    /// Absent if the request is accepted.
    #[prost(string, optional, tag = 1)]
    pub(super) refusal: Option<String>,
    /// The next three are set in the reply to `Begin`.
    #[prost(uint32, tag = 2)]
    pub(super) state_version: u32,
    #[prost(bool, tag = 3)]
    pub(super) accepts_tunnels: bool,
    /// The same as `accepts_tunnels`. Only a predecessor of 0.3.0 reads it.
    #[prost(bool, tag = 4)]
    pub(super) accepts_double_hbone: bool,
}

/// The descriptors of an offer's packets are the batch's sockets, and last the file with its state.
#[derive(Message)]
pub(super) struct Offer {
    #[prost(bool, tag = 1)]
    is_last: bool,
}

#[derive(Message)]
#[prost(skip_debug)]
pub(super) struct Commit {
    #[prost(message, optional, tag = 1)]
    pub(super) keys: Option<TunnelKeys>,
}

#[derive(Message)]
pub(super) struct Finished {
    /// The connections that stay in the sender, by reason.
    #[prost(btree_map = "string, uint64", tag = 1)]
    pub(super) left: BTreeMap<String, u64>,
}

/// A message from the sender that starts a step of the receiver.
pub(super) enum Incoming {
    Batch { state: Bytes, sockets: Vec<OwnedFd> },
    Other(Kind),
}

pub(super) struct Channel(pub(super) SeqPacket);

impl Channel {
    pub(super) async fn send(&self, kind: Kind) -> Result<(), HandoverError> {
        wire::send_with(&self.0, &encode(kind), &[]).await
    }

    /// Sends the keys. They stay in `batch`, for the case that this fails.
    pub(super) async fn send_commit(&self, batch: &mut Batch) -> Result<(), HandoverError> {
        let keys = batch.keys.take();
        let envelope = Envelope {
            kind: Some(Kind::Commit(Commit { keys })),
        };
        let bytes = Zeroizing::new(envelope.encode_to_vec());
        if let Some(Kind::Commit(commit)) = envelope.kind {
            batch.keys = commit.keys;
        }
        wire::send_with(&self.0, &bytes, &[]).await
    }

    pub(super) async fn send_offer(&self, batch: &Batch) -> Result<(), HandoverError> {
        let state = write_state(&batch.state.encode_to_vec()).map_err(io_error("writing state"))?;
        let sockets = batch.sockets.iter().map(|socket| socket.as_fd());
        let descriptors: Vec<_> = sockets.chain([state.as_fd()]).collect();
        let mut packets = descriptors.chunks(DESCRIPTORS_PER_PACKET).peekable();
        while let Some(descriptors) = packets.next() {
            let is_last = packets.peek().is_none();
            let bytes = encode(Kind::Offer(Offer { is_last }));
            wire::send_with(&self.0, &bytes, descriptors).await?;
        }
        Ok(())
    }

    pub(super) async fn receive_reply(&self) -> Result<Reply, HandoverError> {
        match timeout(IO_TIMEOUT, self.receive()).await {
            Ok(Ok(Incoming::Other(Kind::Reply(reply)))) => Ok(reply),
            Ok(Ok(_)) => Err(malformed("expected a reply")),
            Ok(Err(error)) => Err(error),
            Err(_) => Err(HandoverError::Timeout),
        }
    }

    /// Receives the next message, without a timeout.
    pub(super) async fn receive(&self) -> Result<Incoming, HandoverError> {
        let mut sockets = Vec::new();
        loop {
            let packet = wire::receive_up_to(&self.0, MAX_PACKET_SIZE).await?;
            sockets.extend(packet.fds);
            // The decoded keys are slices of this buffer.
            let bytes = Bytes::from_owner(Zeroizing::new(packet.bytes));
            match Envelope::decode(bytes).map_err(malformed)?.kind {
                Some(Kind::Offer(_)) if sockets.len() > MAX_SOCKETS => {
                    return Err(malformed("too many sockets"));
                }
                Some(Kind::Offer(Offer { is_last: false })) => {}
                Some(Kind::Offer(Offer { is_last: true })) => {
                    let file = sockets.pop().ok_or_else(|| malformed("no state"))?;
                    let state = read_state(&file.into()).map_err(io_error("reading state"))?;
                    return Ok(Incoming::Batch { state, sockets });
                }
                Some(kind) if sockets.is_empty() => return Ok(Incoming::Other(kind)),
                _ => return Err(malformed("an empty message or unexpected descriptors")),
            }
        }
    }
}

fn encode(kind: Kind) -> Vec<u8> {
    Envelope { kind: Some(kind) }.encode_to_vec()
}

fn write_state(state: &[u8]) -> io::Result<File> {
    let mut file = File::from(memfd_create(c"connections", MFdFlags::MFD_CLOEXEC)?);
    file.write_all(state)?;
    Ok(file)
}

fn read_state(file: &File) -> io::Result<Bytes> {
    let size = file.metadata()?.len();
    if size > MAX_STATE_SIZE {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let mut state = vec![0; size as usize];
    file.read_exact_at(&mut state, 0)?;
    Ok(state.into())
}

fn io_error(operation: &'static str) -> impl Fn(io::Error) -> HandoverError {
    move |cause| HandoverError::Io { operation, cause }
}

#[cfg(test)]
mod format_v2;
#[cfg(test)]
mod format_v3;
