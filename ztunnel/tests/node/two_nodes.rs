// SPDX-License-Identifier: Apache-2.0
//! Fixture: the client's and the server's pod on two nodes whose ztunnels are upgraded again and again. The tests and
//! the benchmarks share it.

use std::net::{TcpListener, TcpStream};

use crate::endpoints::mesh_config;
use crate::harness::{
    APPLICATION_PORT, FakeAgent, HANG_TIMEOUT, Node, RECEIVED_LOG, SERVER_IP, SHORT_PROBATION,
    Successor,
};

/// The service's target port. The caller gets the sockets that are accepted there.
pub(crate) const PORT: u16 = 8081;

pub(crate) struct TwoNodes {
    pub(crate) client: UpgradedNode,
    pub(crate) server: UpgradedNode,
    listener: TcpListener,
}

/// A node and every ztunnel process that it has had.
pub(crate) struct UpgradedNode {
    pub(crate) node: Node,
    pub(crate) successors: Vec<Successor>,
    agent: FakeAgent,
}

fn with_settings<T>(start: impl FnOnce(&[(&str, &str)]) -> T) -> T {
    let config = mesh_config(&[], "[]").replace(&APPLICATION_PORT.to_string(), &PORT.to_string());
    start(&[
        SHORT_PROBATION,
        ("XDS_ADDRESS", ""),
        ("LOCAL_XDS", &config),
        ("RUST_LOG", "info"),
    ])
}

impl TwoNodes {
    pub(crate) async fn start() -> Self {
        ops::serve::raise_descriptor_limit();
        let [client, server] = with_settings(Node::start_one_per_pod);
        let listener = server.server.enter(|| TcpListener::bind((SERVER_IP, PORT)));
        let listener = listener.unwrap().unwrap();
        // It applies to `accept` and to the accepted sockets.
        (socket2::SockRef::from(&listener).set_read_timeout(Some(HANG_TIMEOUT))).unwrap();
        let (client, server) = tokio::join!(UpgradedNode::new(client), UpgradedNode::new(server));
        Self {
            client,
            server,
            listener,
        }
    }

    /// Opens a connection through both ztunnels. Returns the client's and the server's socket.
    pub(crate) fn connect(&self) -> [TcpStream; 2] {
        [
            configure(self.client.node.connect().unwrap()),
            self.accept(),
        ]
    }

    /// The server's socket of the next connection.
    pub(crate) fn accept(&self) -> TcpStream {
        configure(self.listener.accept().unwrap().0)
    }
}

fn configure(socket: TcpStream) -> TcpStream {
    socket.set_nodelay(true).unwrap();
    socket.set_write_timeout(Some(HANG_TIMEOUT)).unwrap();
    socket
}

impl UpgradedNode {
    async fn new(node: Node) -> Self {
        let agent = node.accept_agent().await;
        node.send_snapshot(&agent).await;
        node.wait_ready().await;
        Self {
            node,
            successors: Vec::new(),
            agent,
        }
    }

    /// Starts a new ztunnel, and waits until it has the connections and the old one has exited.
    pub(crate) async fn upgrade(&mut self) {
        let log = format!("log-{}", self.successors.len());
        let next = with_settings(|settings| self.node.start_successor(&log, settings));
        let agent = self.node.accept_agent().await;
        self.node.send_snapshot(&agent).await;
        next.wait_for_log(RECEIVED_LOG).await;
        let log = next.log();
        assert!(log.contains("left={}"), "some connections stayed:\n{log}");
        let status = match self.successors.last_mut() {
            Some(previous) => previous.exited().await,
            None => self.node.exited().await,
        };
        assert!(status.success(), "{status}");
        self.successors.push(next);
        self.agent = agent;
    }
}
