// SPDX-License-Identifier: Apache-2.0
//! The same TCP scenarios on each path, without the mesh and with it.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use e2e::topology::external;

use super::differences::{Observations, unexpected};
use super::fixture::{Host, Mode, SERVICE_PORTS, lab};
use super::script::End::{Client, Server};
use super::script::Step::{
    self, CloseUnread, Idle, Send, SendAndClose, SendAndReset, SendToClosed, SendUrgent, Shutdown,
};
use super::script::{self, Connection};

const PATHS: [&str; 7] = [
    "same-node",
    "cross-node",
    "ipv6",
    "service",
    "waypoint",
    "into-mesh",
    "out-of-mesh",
];

const WRITTEN: [(&str, &[Step]); 12] = [
    (
        "client-first",
        &[
            Send(Client, 100),
            Send(Server, 100),
            SendAndClose(Client, 0),
        ],
    ),
    (
        "server-first",
        &[
            Send(Server, 100),
            Send(Client, 100),
            SendAndClose(Server, 0),
        ],
    ),
    ("empty", &[SendAndClose(Client, 0)]),
    ("server-closes-at-once", &[SendAndClose(Server, 0)]),
    ("upload-and-close", &[SendAndClose(Client, 3_000_000)]),
    ("download-and-close", &[SendAndClose(Server, 3_000_000)]),
    (
        "client-half-closes",
        &[
            Send(Client, 100),
            Shutdown(Client),
            SendAndClose(Server, 100_000),
        ],
    ),
    (
        "server-half-closes",
        &[Shutdown(Server), SendAndClose(Client, 100_000)],
    ),
    (
        "data-then-reset",
        &[Send(Client, 1), SendAndReset(Server, 500)],
    ),
    ("close-with-unread-data", &[CloseUnread(Client)]),
    (
        "write-after-close",
        &[SendAndClose(Server, 10), SendToClosed(Client)],
    ),
    ("urgent-data", &[Send(Client, 1), SendUrgent(Client)]),
];

/// The two ends of a path.
struct Route {
    client: Host,
    server: Host,
    /// What the client dials.
    address: SocketAddr,
    server_ip: IpAddr,
}

impl Route {
    /// Each route of a test has its own port, from `first_port` on, because they all run at once.
    fn new(mode: Mode, path: &str, first_port: u16) -> Self {
        let port = first_port + PATHS.iter().position(|other| *other == path).unwrap() as u16;
        let client = if path == "into-mesh" {
            Mode::Plain
        } else {
            mode
        }
        .pod("client");
        let server = match path {
            "same-node" => mode.pod("near"),
            "out-of-mesh" => "external".to_owned(),
            _ => mode.pod("far"),
        };
        let server_ip = match path {
            "out-of-mesh" => external().v4.into(),
            "ipv6" => lab().v6(&server, port).unwrap().ip(),
            _ => lab().v4(&server, port).unwrap().ip(),
        };
        let address = match path {
            "service" => (mode.direct(), port),
            "waypoint" => (mode.routed(), port),
            "out-of-mesh" => (server_ip, port + 100 * mode as u16),
            _ => (server_ip, port),
        };
        Self {
            client: Host::of(lab(), &client),
            server: Host::of(lab(), &server),
            address: address.into(),
            server_ip,
        }
    }

    /// The client's and the server's socket.
    fn open(&self) -> (TcpStream, TcpStream) {
        let listener = self.server.listen(self.address.port());
        let client = self.client.connect(self.address).unwrap();
        (client, listener.accept().unwrap().0)
    }

    fn run(&self, steps: &[Step]) -> String {
        let (client, server) = self.open();
        Connection::new(client, server).run(steps)
    }

    fn addresses(&self) -> Observations {
        let (client, server) = self.open();
        let (own, seen) = (client.local_addr().unwrap(), server.peer_addr().unwrap());
        let local = server.local_addr().unwrap();
        let facts = [
            ("peer-address", client.peer_addr().unwrap() == self.address),
            ("source-address", seen.ip().to_canonical() == own.ip()),
            ("source-port", seen.port() == own.port()),
            (
                "local-address",
                local.ip().to_canonical() == self.server_ip && local.port() == self.address.port(),
            ),
        ];
        facts
            .map(|(name, is_kept)| (name.to_owned(), format!("is kept: {is_kept}")))
            .into()
    }
}

/// Observes every path in every mode at once, and fails on an unexpected difference.
fn compare(first_port: u16, observe: impl Fn(&Route) -> Observations + Sync) {
    assert!(SERVICE_PORTS.contains(&(first_port + PATHS.len() as u16)));
    let problems = std::thread::scope(|scope| {
        let observe = &observe;
        let start = |path| {
            Mode::ALL.map(|mode| scope.spawn(move || observe(&Route::new(mode, path, first_port))))
        };
        let mut problems = Vec::new();
        for (path, threads) in PATHS.into_iter().zip(PATHS.map(start)) {
            let [plain, meshed, held] = threads.map(|thread| thread.join().unwrap());
            // A step that hangs in every mode would be no difference.
            assert!(
                !format!("{plain:?}").contains("WouldBlock"),
                "{path}: {plain:#?}"
            );
            problems.extend(unexpected(path, Mode::Meshed, &plain, &meshed));
            problems.extend(unexpected(path, Mode::Held, &plain, &held));
        }
        problems
    });
    assert!(problems.is_empty(), "{}", problems.join("\n\n"));
}

fn random_scripts(route: &Route, seeds: std::ops::Range<u64>) -> Observations {
    seeds
        .map(|seed| (format!("seed {seed}"), route.run(&script::random(seed))))
        .collect()
}

#[test]
fn both_applications_observe_the_same_as_without_the_mesh() {
    compare(7000, |route| {
        let mut seen = route.addresses();
        seen.extend(WRITTEN.map(|(name, steps)| (name.to_owned(), route.run(steps))));
        seen.extend(random_scripts(route, 0..12));

        // Last, because a proxy may still be connecting when `connect()` has returned.
        seen.insert(
            "closed-port".to_owned(),
            format!("{:?}", route.client.try_connect(route.address)),
        );
        seen
    });
}

#[test]
#[ignore = "takes minutes"]
fn many_random_scripts_have_the_same_results() {
    compare(7010, |route| {
        // A proxy may see the reset before it has noticed that it is connected.
        let early_reset = |round| {
            let steps = [SendAndReset(Server, 100)];
            (format!("early reset {round}"), route.run(&steps))
        };
        let mut seen = random_scripts(route, 1000..1300);
        seen.extend((0..50).map(early_reset));
        seen
    });
}

#[test]
#[ignore = "takes minutes"]
fn a_half_closed_connection_outlasts_its_conntrack_timeout() {
    // Linux forgets such a connection after 60 s or 120 s, depending on whether its FIN was acknowledged.
    let idle = Idle(Duration::from_secs(130));

    // As kube-proxy does, or the node would forget a Service's connection also without the mesh.
    let timeout = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait";
    let node = Host::of(lab(), "node-a").0;
    node.enter(|| std::fs::write(timeout, "3600"))
        .unwrap()
        .unwrap();

    std::thread::scope(|scope| {
        for (first_port, asking, answering) in [(7020, Client, Server), (7030, Server, Client)] {
            let steps = [
                Send(asking, 10),
                Shutdown(asking),
                idle,
                SendAndClose(answering, 10),
            ];
            scope.spawn(move || {
                compare(first_port, |route| {
                    [("late-response".to_owned(), route.run(&steps))].into()
                })
            });
        }
    });
}
