// SPDX-License-Identifier: Apache-2.0
//! What the kernel knows about the path of a TCP connection (`TCP_INFO`).

use std::io;
use std::os::fd::{AsFd, AsRawFd as _};
use std::time::Duration;

use nix::libc;

/// The length of `struct tcp_info` in Linux 5.4, in words. The C libraries declare only its first fields.
const WORDS: usize = 58;

// The positions of fields, in words. From linux/tcp.h.
const SND_MSS: usize = 4;
const RTT: usize = 17;
const SND_CWND: usize = 20;
const TOTAL_RETRANS: usize = 25;
const MIN_RTT: usize = 37;
const DSACK_DUPS: usize = 54;
const RCV_OOOPACK: usize = 56;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TcpInfo {
    /// The smoothed round-trip time, which includes the queues on the path.
    pub rtt: Duration,
    /// The shortest round trip that was seen recently.
    pub min_rtt: Duration,
    /// The congestion window, in bytes.
    pub window: u64,
    /// Segments that had to be sent again, and that arrived after a gap. It wraps around.
    pub losses: u32,
}

impl TcpInfo {
    /// # Errors
    /// It is not a TCP socket.
    #[expect(unsafe_code, reason = "no library wraps this socket option")]
    pub fn of(socket: &impl AsFd) -> io::Result<Self> {
        let mut words = [0_u32; WORDS];
        let mut length = size_of_val(&words) as libc::socklen_t;
        // SAFETY: the kernel writes at most `length` bytes to `words`; the descriptor is open while `socket` is borrowed.
        let result = unsafe {
            libc::getsockopt(
                socket.as_fd().as_raw_fd(),
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                words.as_mut_ptr().cast(),
                &raw mut length,
            )
        };
        nix::Error::result(result)?;

        // The peer reports each segment that it got twice, and that was therefore not lost.
        let lost = words[TOTAL_RETRANS].saturating_sub(words[DSACK_DUPS]);
        Ok(Self {
            rtt: Duration::from_micros(words[RTT].into()),
            min_rtt: Duration::from_micros(words[MIN_RTT].into()),
            window: u64::from(words[SND_CWND]) * u64::from(words[SND_MSS]),
            losses: lost.wrapping_add(words[RCV_OOOPACK]),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::net::UnixStream;

    use socket2::SockRef;

    use super::*;

    #[test]
    fn a_new_connection_has_the_initial_window_and_no_losses() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();

        let info = TcpInfo::of(&socket).unwrap();

        let segment = u64::from(SockRef::from(&socket).tcp_mss().unwrap());
        assert_eq!((info.window, info.losses), (10 * segment, 0));
        assert!(!info.rtt.is_zero());
        assert_eq!(
            info.min_rtt, info.rtt,
            "there is only the sample of the handshake"
        );
        assert!(TcpInfo::of(&UnixStream::pair().unwrap().0).is_err());
    }
}
