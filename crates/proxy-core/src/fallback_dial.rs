// SPDX-License-Identifier: Apache-2.0
//! Connects to the first address of a host that responds (RFC 8305, section 5).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hbone::{BoxFuture, Dial};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// How long an attempt runs alone before the next one starts.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
const MAX_ATTEMPTS: usize = 8;

/// Dials the requested address, and then the host's others.
pub struct FallbackDial<'a> {
    pub dial: &'a dyn Dial,
    pub addresses: Vec<IpAddr>,
}

impl Dial for FallbackDial<'_> {
    fn dial(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<TcpStream>> {
        let others = self.addresses.iter().filter(|ip| **ip != to.ip());
        let addresses = std::iter::once(to).chain(others.map(|ip| SocketAddr::new(*ip, to.port())));
        let attempts = Vec::from_iter(addresses.take(MAX_ATTEMPTS).map(|to| self.dial.dial(to)));

        Box::pin(async move {
            let mut waiting = attempts.into_iter();
            let mut running = JoinSet::new();
            let mut last_error = io::ErrorKind::NotConnected.into();
            loop {
                if let Some(attempt) = waiting.next() {
                    running.spawn(attempt);
                }
                tokio::select! {
                    ended = running.join_next() => match ended {
                        Some(Ok(Ok(socket))) => return Ok(socket),
                        Some(Ok(Err(error))) => last_error = error,
                        Some(Err(error)) => last_error = io::Error::other(error),
                        None => return Err(last_error),
                    },
                    () = tokio::time::sleep(ATTEMPT_DELAY), if waiting.len() > 0 => {}
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    const SILENT: [u8; 4] = [127, 0, 0, 3];

    /// No packet reaches [`SILENT`].
    struct Network;

    impl Dial for Network {
        fn dial(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<TcpStream>> {
            if to.ip() == IpAddr::from(SILENT) {
                return Box::pin(std::future::pending());
            }
            Box::pin(TcpStream::connect(to))
        }
    }

    #[tokio::test]
    async fn a_silent_or_refusing_address_is_skipped() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let live = server.local_addr().unwrap();
        let dial = FallbackDial {
            dial: &Network,
            addresses: vec![SILENT.into(), [127, 0, 0, 2].into(), live.ip()],
        };

        let socket = dial.dial((SILENT, live.port()).into()).await.unwrap();

        assert_eq!(socket.peer_addr().unwrap(), live);
    }
}
