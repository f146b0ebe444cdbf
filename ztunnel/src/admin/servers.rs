// SPDX-License-Identifier: Apache-2.0
//! The admin (loopback only), metrics and readiness servers.
//!
//! For hot restart, they can inherit the old process's listeners, be paused and resumed, and duplicate their listeners
//! for the next process.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener as StdListener};

use anyhow::Context as _;
use ops::admin::Routes;
use ops::shutdown::{DrainSignal, Shutdown};
use parking_lot::Mutex;
use proxy_core::admin::spawn_server;
use proxy_core::config::AdminPorts;
use tokio::net::TcpListener;

use crate::hot_restart::NamedSockets;

/// The routes of each server.
#[derive(Clone)]
pub(crate) struct AdminRoutes {
    pub debug: Routes,
    pub stats: Routes,
    pub readiness: Routes,
}

/// The bound admin, metrics and readiness listeners.
pub(crate) struct AdminServers {
    servers: Vec<Server>,
    /// Stops the running servers when dropped.
    running: Mutex<Option<Shutdown>>,
}

struct Server {
    name: &'static str,
    listener: StdListener,
    routes: Routes,
}

impl AdminServers {
    /// Uses the inherited listeners, and binds the ports that have none.
    ///
    /// # Errors
    /// A port cannot be bound.
    pub(crate) fn open(
        ports: &AdminPorts,
        all: AdminRoutes,
        mut inherited: NamedSockets,
    ) -> anyhow::Result<Self> {
        let wildcard = |port| {
            [
                SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)),
                (Ipv4Addr::UNSPECIFIED, port).into(),
            ]
        };
        let local = [SocketAddr::from((Ipv4Addr::LOCALHOST, ports.admin))];
        let local6 = [SocketAddr::from((Ipv6Addr::LOCALHOST, ports.admin))];
        let mut servers = Vec::new();
        let mut take = |name: &'static str, candidates: &[SocketAddr], routes: Routes| {
            let listener = match inherited.take(name) {
                Some(socket) => StdListener::from(socket),
                None => StdListener::bind(candidates)
                    .with_context(|| format!("cannot listen on {candidates:?}"))?,
            };
            listener.set_nonblocking(true).context(name)?;
            servers.push(Server {
                name,
                listener,
                routes,
            });
            Ok::<_, anyhow::Error>(())
        };
        take("admin", &local, all.debug.clone())?;
        // Optional: the loopback may have no IPv6.
        let _ = take("admin6", &local6, all.debug);
        take("stats", &wildcard(ports.stats), all.stats)?;
        take("readiness", &wildcard(ports.readiness), all.readiness)?;
        Ok(Self {
            servers,
            running: Mutex::default(),
        })
    }

    /// Starts serving, until [`Self::pause`] or the `end` signal.
    ///
    /// # Errors
    /// The process is out of file descriptors.
    pub(crate) fn serve(&self, end: &DrainSignal) -> io::Result<()> {
        let (shutdown, paused) = ops::shutdown::channel();
        for server in &self.servers {
            let listener = TcpListener::from_std(server.listener.try_clone()?)?;
            let drain = either(&paused, end);
            spawn_server(server.routes.clone(), listener, server.name, drain);
        }
        *self.running.lock() = Some(shutdown);
        Ok(())
    }

    /// Stops accepting. The listeners stay open.
    pub(crate) fn pause(&self) {
        // Dropping the `Shutdown` triggers it.
        drop(self.running.lock().take());
    }

    /// Adds duplicates of all listeners under their names.
    ///
    /// # Errors
    /// The process is out of file descriptors.
    pub(crate) fn duplicate_into(&self, sockets: &mut NamedSockets) -> io::Result<()> {
        let mut servers = self.servers.iter();
        servers.try_for_each(|server| sockets.add(server.name, &server.listener))
    }
}

/// Returns a signal that fires when either of the two does.
fn either(a: &DrainSignal, b: &DrainSignal) -> DrainSignal {
    let (shutdown, drain) = ops::shutdown::channel();
    let (a, b) = (a.clone(), b.clone());
    tokio::spawn(async move {
        tokio::select! {
            () = a.requested() => {}
            () = b.requested() => {}
        }
        shutdown.start();
    });
    drain
}

#[cfg(test)]
mod tests {
    use http::StatusCode;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    async fn get(port: u16) -> io::Result<String> {
        let mut socket = tokio::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
        socket
            .write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            .await?;
        let mut response = String::new();
        socket.read_to_string(&mut response).await?;
        Ok(response)
    }

    #[tokio::test]
    async fn listeners_are_handed_over_and_back_without_being_closed() {
        let ports = AdminPorts {
            admin: 0,
            stats: 0,
            readiness: 0,
        };
        let all = |body: &'static str| {
            let routes = Routes::new().get("/", move |_| ops::admin::text(StatusCode::OK, body));
            AdminRoutes {
                debug: routes.clone(),
                stats: routes.clone(),
                readiness: routes,
            }
        };
        let (_end, drain) = ops::shutdown::channel();
        let first =
            AdminServers::open(&ports, all("first"), NamedSockets::default()).expect("opens");
        let [admin, stats, readiness] = ["admin", "stats", "readiness"].map(|name| {
            let server = first.servers.iter().find(|server| server.name == name);
            let address = server.expect(name).listener.local_addr();
            address.expect("is bound").port()
        });
        first.serve(&drain).expect("serves");
        assert!(get(stats).await.expect("responds").ends_with("first"));

        let mut inherited = NamedSockets::default();
        first.duplicate_into(&mut inherited).expect("duplicates");
        let second = AdminServers::open(&ports, all("second"), inherited).expect("opens");
        first.pause();
        second.serve(&drain).expect("serves");
        for port in [admin, stats, readiness] {
            until_served_by(port, "second").await;
        }
        second.pause();
        first.serve(&drain).expect("serves again");
        until_served_by(admin, "first").await;
    }

    /// A paused server stops asynchronously and may respond until then. Every request must get a response.
    async fn until_served_by(port: u16, name: &str) {
        let poll = async { while !get(port).await.expect("responds").ends_with(name) {} };
        let limit = std::time::Duration::from_secs(60);
        tokio::time::timeout(limit, poll).await.expect(name);
    }
}
