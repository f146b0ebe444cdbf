// SPDX-License-Identifier: Apache-2.0
//! Unix `SOCK_SEQPACKET` sockets: ordered messages with file descriptor passing.
//!
//! The input comes from another process, so every receive is bounded, every descriptor is owned before anything else
//! can fail, and truncation is reported.

use std::fs::Permissions;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, Backlog, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockType,
    UnixAddr, accept4, bind, connect, getsockopt, listen, recvmsg, sendmsg, socket, socketpair,
    sockopt,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::readiness::register;

/// The kernel's limit of descriptors per packet (SCM_MAX_FD). A buffer of this size is never truncated; truncation
/// would leak descriptors.
const MAX_FDS: usize = 253;

const BACKLOG: i32 = 16;

/// One packet. No bytes and no descriptors means that the peer closed the connection.
#[derive(Debug)]
pub struct Packet {
    pub bytes: Vec<u8>,
    pub fds: Vec<OwnedFd>,
    /// The packet did not fit the buffer, and the rest is lost.
    pub truncated: bool,
}

impl Packet {
    /// Whether the peer closed the connection. (An empty packet without descriptors looks the same.)
    pub fn is_eof(&self) -> bool {
        self.bytes.is_empty() && self.fds.is_empty() && !self.truncated
    }
}

/// One end of a connection.
#[derive(Debug)]
pub struct SeqPacket {
    fd: AsyncFd<OwnedFd>,
}

impl SeqPacket {
    /// Connects to a listener's path. Never blocks: fails with `WouldBlock` if the listener's backlog is full.
    pub fn connect(path: impl AsRef<Path>) -> io::Result<Self> {
        let fd = new_socket()?;
        connect(fd.as_raw_fd(), &UnixAddr::new(path.as_ref())?)?;
        Self::from_fd(fd)
    }

    /// Two connected ends, for tests and child processes.
    pub fn pair() -> io::Result<(Self, Self)> {
        let (a, b) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, flags())?;
        Ok((Self::from_fd(a)?, Self::from_fd(b)?))
    }

    fn from_fd(fd: OwnedFd) -> io::Result<Self> {
        Ok(Self { fd: register(fd)? })
    }

    /// Sends one packet, with a descriptor if given; waits while the peer's buffer is full.
    pub async fn send(&self, bytes: &[u8], fd: Option<BorrowedFd<'_>>) -> io::Result<()> {
        self.send_with(bytes, fd.as_slice()).await
    }

    /// Sends one packet with any number of descriptors, up to the kernel's limit of 253.
    pub async fn send_with(&self, bytes: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        let raw: Vec<RawFd> = fds.iter().map(AsRawFd::as_raw_fd).collect();
        let parts = [IoSlice::new(bytes)];
        let send = |socket: &OwnedFd| {
            let rights = [ControlMessage::ScmRights(&raw)];
            let control = if raw.is_empty() { &[][..] } else { &rights[..] };
            let flags = MsgFlags::MSG_NOSIGNAL;
            sendmsg::<()>(socket.as_raw_fd(), &parts, control, flags, None).map_err(io::Error::from)
        };
        let sent = self.fd.async_io(Interest::WRITABLE, send).await?;
        if sent != bytes.len() {
            return Err(io::Error::new(
                io::ErrorKind::WriteZero,
                format!("packet truncated to {sent} of {} bytes", bytes.len()),
            ));
        }
        Ok(())
    }

    /// The peer's UID at the time it connected (`SO_PEERCRED`).
    pub fn peer_uid(&self) -> io::Result<u32> {
        Ok(getsockopt(self, sockopt::PeerCredentials)?.uid())
    }

    /// Wraps a socket received from another process.
    pub fn from_received(fd: OwnedFd) -> io::Result<Self> {
        if getsockopt(&fd, sockopt::SockType)? != SockType::SeqPacket {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "not a SOCK_SEQPACKET socket",
            ));
        }
        Self::from_fd(fd)
    }

    /// Receives one packet of at most `max` bytes; a longer one is truncated and flagged.
    pub async fn recv(&self, max: usize) -> io::Result<Packet> {
        self.fd
            .async_io(Interest::READABLE, |socket| receive(socket.as_fd(), max))
            .await
    }
}

impl AsFd for SeqPacket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.get_ref().as_fd()
    }
}

/// Listens at a path, and removes the socket file on drop.
#[derive(Debug)]
pub struct SeqPacketListener {
    fd: AsyncFd<OwnedFd>,
    path: PathBuf,
    /// Device and inode of our socket file.
    file: (u64, u64),
}

impl SeqPacketListener {
    /// Listens at `path`, replacing a socket that an earlier process left there.
    pub fn bind(path: impl AsRef<Path>) -> io::Result<Self> {
        let path = path.as_ref();
        match std::fs::symlink_metadata(path) {
            Ok(metadata) if metadata.file_type().is_socket() => std::fs::remove_file(path)?,
            Ok(_) => {
                let message = format!("{}: exists and is not a socket", path.display());
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, message));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        let fd = new_socket()?;
        bind(fd.as_raw_fd(), &UnixAddr::new(path)?)?;
        listen(&fd, Backlog::new(BACKLOG)?)?;
        let file = std::fs::symlink_metadata(path)?;
        Ok(Self {
            fd: register(fd)?,
            path: path.to_owned(),
            file: (file.dev(), file.ino()),
        })
    }

    /// Like [`Self::bind`], with mode 0600. Another user may connect before the mode is set, so also check
    /// [`SeqPacket::peer_uid`].
    pub fn bind_private(path: impl AsRef<Path>) -> io::Result<Self> {
        let listener = Self::bind(path)?;
        std::fs::set_permissions(&listener.path, Permissions::from_mode(0o600))?;
        Ok(listener)
    }

    pub async fn accept(&self) -> io::Result<SeqPacket> {
        let accept = |fd: &OwnedFd| Ok(accept4(fd, flags())?);
        SeqPacket::from_fd(self.fd.async_io(Interest::READABLE, accept).await?)
    }
}

impl Drop for SeqPacketListener {
    fn drop(&mut self) {
        // A newer process may have put its own socket there already.
        let metadata = std::fs::symlink_metadata(&self.path);
        if metadata.is_ok_and(|metadata| (metadata.dev(), metadata.ino()) == self.file) {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

fn receive(socket: BorrowedFd<'_>, max: usize) -> io::Result<Packet> {
    let mut bytes = vec![0; max];
    let mut control = nix::cmsg_space!([RawFd; MAX_FDS]);
    let mut fds = Vec::new();
    let (length, truncated) = {
        let mut parts = [IoSliceMut::new(&mut bytes)];
        let message = recvmsg::<()>(
            socket.as_raw_fd(),
            &mut parts,
            Some(&mut control),
            MsgFlags::MSG_CMSG_CLOEXEC,
        )?;
        let truncated = message
            .flags
            .intersects(MsgFlags::MSG_TRUNC | MsgFlags::MSG_CTRUNC);
        match message.cmsgs() {
            Ok(messages) => {
                for message in messages {
                    if let ControlMessageOwned::ScmRights(received) = message {
                        fds.extend(received.into_iter().map(take_ownership));
                    }
                }
            }
            // The buffer fits every packet, so this process has reached its descriptor limit. nix does not parse
            // truncated control data: if the packet had several descriptors, those that did fit stay open.
            Err(Errno::ENOBUFS) => {}
            Err(error) => return Err(error.into()),
        }
        (message.bytes, truncated)
    };
    bytes.truncate(length);
    Ok(Packet {
        bytes,
        fds,
        truncated,
    })
}

#[expect(
    unsafe_code,
    reason = "the kernel hands out new descriptors as integers"
)]
fn take_ownership(fd: RawFd) -> OwnedFd {
    // SAFETY: the caller passes, exactly once, a descriptor that the kernel has just created for this process in
    // recvmsg, and that has no other owner.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

fn new_socket() -> io::Result<OwnedFd> {
    socket(AddressFamily::Unix, SockType::SeqPacket, flags(), None).map_err(io::Error::from)
}

fn flags() -> SockFlag {
    SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK
}
