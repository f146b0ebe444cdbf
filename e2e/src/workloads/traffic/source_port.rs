// SPDX-License-Identifier: Apache-2.0
//! Source ports for the traffic clients, so that a source address identifies a connection in an access log.
//!
//! The kernel reuses a port for another destination. The redirect rule sends both connections to one listener, so it
//! then rewrites the second one's port to a random one, and ztunnel logs a port that the client does not know. The
//! clients of a lab therefore take their ports in sequence from a counter that they share.

use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::LazyLock;

use parking_lot::Mutex;
use tokio::net::{TcpSocket, TcpStream};

use crate::host::environment::Environment;

/// Above every port that a pod of the lab listens on.
const FIRST_PORT: u16 = 20_000;
/// The number of even ports from [`FIRST_PORT`], and of odd ones.
const PORT_COUNT: u64 = (u16::MAX - FIRST_PORT) as u64 / 2 + 1;
/// How many ports to try before leaving the choice to the kernel.
const BIND_ATTEMPTS: usize = 256;

/// The ports that one process binds.
enum Ports {
    /// Even ports, numbered by the length of a file that every client appends to.
    Shared(File),
    /// For a container's own process, which has no counter: one odd port, from the process ID.
    Single(Option<u16>),
}

impl Ports {
    fn new(counter: Option<&Path>) -> Self {
        let open = |path| File::options().append(true).create(true).open(path).ok();
        match counter.and_then(open) {
            Some(file) => Self::Shared(file),
            None => Self::Single(Some(even_port(std::process::id().into()) + 1)),
        }
    }
}

impl Iterator for Ports {
    type Item = u16;

    fn next(&mut self) -> Option<u16> {
        match self {
            // An append is atomic, and leaves the offset behind the byte that it wrote.
            Self::Shared(file) => {
                file.write_all(b".").ok()?;
                file.stream_position().ok().map(even_port)
            }
            Self::Single(port) => port.take(),
        }
    }
}

fn even_port(number: u64) -> u16 {
    FIRST_PORT + 2 * (number % PORT_COUNT) as u16
}

/// A socket for a connection to `target`, bound to the next free port.
pub(super) fn socket(target: SocketAddr) -> io::Result<TcpSocket> {
    static PORTS: LazyLock<Mutex<Ports>> = LazyLock::new(|| {
        Mutex::new(Ports::new(
            Environment::from_process().port_counter().as_deref(),
        ))
    });
    let (socket, any) = match target {
        SocketAddr::V4(_) => (TcpSocket::new_v4()?, Ipv4Addr::UNSPECIFIED.into()),
        SocketAddr::V6(_) => (TcpSocket::new_v6()?, Ipv6Addr::UNSPECIFIED.into()),
    };
    // Loopback connections are not captured, and polling the admin ports would use up the sequence.
    if !target.ip().is_loopback() {
        for port in PORTS.lock().by_ref().take(BIND_ATTEMPTS) {
            if socket.bind(SocketAddr::new(any, port)).is_ok() {
                break;
            }
        }
    }
    Ok(socket)
}

/// Connects from the next free port.
pub(super) async fn connect(target: SocketAddr) -> io::Result<TcpStream> {
    socket(target)?.connect(target).await
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn concurrent_clients_get_every_even_port_once() {
        let dir = tempfile::tempdir().unwrap();
        let counter = dir.path().join("counter");
        let take = || -> Vec<u16> {
            Ports::new(Some(&counter))
                .take(PORT_COUNT as usize / 4)
                .collect()
        };
        let ports: BTreeSet<u16> = std::thread::scope(|scope| {
            let clients = [(); 4].map(|()| scope.spawn(take));
            clients
                .into_iter()
                .flat_map(|client| client.join().unwrap())
                .collect()
        });
        assert!(ports.into_iter().eq((FIRST_PORT..=u16::MAX).step_by(2)));
    }

    #[test]
    fn a_client_without_the_counter_gets_one_odd_port() {
        let ports: Vec<u16> = Ports::new(None).collect();
        assert!(matches!(ports[..], [port] if port % 2 == 1), "{ports:?}");
    }
}
