// SPDX-License-Identifier: Apache-2.0
//! The TCP data that has yet to leave a network namespace. The CNI plugin waits for it before a pod's network is removed.
//!
//! The kernel's socket table shows most of it. But a socket leaves that table once both directions have ended, however much
//! is still unread. A relay that cannot read such a socket yet therefore holds a [`Marker`].

use std::io;
use std::os::fd::{AsFd, AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use crate::netns::Netns;
use crate::socket_table;

/// From linux/tcp_states.h.
const CLOSE_WAIT: &str = "08";

/// A peer that has not acknowledged this many retransmissions, which take about 3 s, counts as gone.
const MAX_RETRANSMISSIONS: u32 = 4;

/// The start of each marker's name.
const MARKER_PREFIX: &str = "culvert-in-transit-";

/// Shows that a socket has data in transit. It is an abstract Unix socket in that socket's namespace.
#[derive(Debug)]
pub struct Marker {
    _socket: UnixDatagram,
}

impl Marker {
    /// # Errors
    /// The process may not enter the socket's namespace, or is out of file descriptors.
    pub fn new(socket: &impl AsFd) -> io::Result<Self> {
        let inode = nix::sys::stat::fstat(socket)?.st_ino;
        let name = SocketAddr::from_abstract_name(format!("{MARKER_PREFIX}{inode}"))?;
        let _socket = netns_of(socket)?.enter(|| UnixDatagram::bind_addr(&name))??;
        Ok(Self { _socket })
    }
}

#[expect(unsafe_code, reason = "no safe wrapper of this ioctl exists")]
fn netns_of(socket: &impl AsFd) -> io::Result<Netns> {
    // From linux/sockios.h.
    const SIOCGSKNS: libc::Ioctl = 0x894c;
    // SAFETY: SIOCGSKNS takes no argument; the descriptor is open while `socket` is borrowed.
    let fd = nix::Error::result(unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), SIOCGSKNS) })?;
    // SAFETY: the call has returned a new descriptor, which nothing else owns.
    Netns::from_fd(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// The data in transit at one moment. Two samples differ if data has moved between them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sample {
    /// Queued for a live peer, or unread from a peer that has closed.
    pub bytes: u64,
    pub markers: usize,
}

impl Sample {
    /// Reads the calling thread's namespace. The tables are not read atomically, so data that moves meanwhile can be missed.
    pub fn read() -> io::Result<Self> {
        let tcp = socket_table::read("tcp")?;
        let unix = std::fs::read("/proc/thread-self/net/unix")?;
        Ok(Self {
            bytes: tcp.lines().filter_map(bytes_in_transit).sum(),
            markers: String::from_utf8_lossy(&unix)
                .matches(MARKER_PREFIX)
                .count(),
        })
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A line continues with `st tx_queue:rx_queue tr:tm->when retrnsmt`.
fn bytes_in_transit(line: &str) -> Option<u64> {
    let number = |text| u32::from_str_radix(text, 16).ok();
    let mut columns = line.split_whitespace().skip(3);
    let state = columns.next()?;
    let (unacknowledged, unread) = columns.next()?.split_once(':')?;
    let unacknowledged = number(unacknowledged)?;
    let retransmissions = number(columns.nth(1)?)?;

    let mut bytes = 0;
    // A SYN or a FIN counts as one byte.
    if unacknowledged > 1 && retransmissions < MAX_RETRANSMISSIONS {
        bytes += u64::from(unacknowledged);
    }
    if state == CLOSE_WAIT {
        bytes += u64::from(number(unread)?);
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_in_transit_only_to_a_live_peer_or_from_a_closed_one() {
        for (rest, expected) in [
            ("01 00000000:00000000 00:00000000 00000000", 0),
            ("01 00001000:00000000 04:00000014 00000000", 4096),
            ("01 00001000:00000000 01:00000140 00000004", 0),
            ("04 00000001:00000000 01:00000014 00000000", 0),
            ("01 00000000:00001000 00:00000000 00000000", 0),
            ("08 00000000:00000001 00:00000000 00000000", 1),
        ] {
            let line = format!("1: 0100007F:1F90 0100007F:3ACD {rest}");
            assert_eq!(bytes_in_transit(&line), Some(expected), "{rest}");
        }
    }

    #[test]
    fn a_marker_is_seen_in_the_namespace_of_its_socket_until_it_is_dropped() {
        let netns = Netns::create().unwrap();
        let socket = crate::socket::tcp_socket(&netns, socket2::Domain::IPV4, None, None).unwrap();
        let markers = || netns.enter(Sample::read).unwrap().unwrap().markers;

        let marker = Marker::new(&socket).unwrap();
        assert_eq!(markers(), 1);
        drop(marker);
        assert_eq!(markers(), 0);
    }
}
