// SPDX-License-Identifier: Apache-2.0
//! Fixture: a node with many idle connections. The tests and the benchmarks share it.

use std::net::TcpStream;

use crate::harness::{FakeAgent, Node, echoes};

pub(crate) struct IdleConnections {
    pub(crate) node: Node,
    /// [`Node::memory`] with only the first connection open.
    #[allow(dead_code, reason = "only the benchmark has bounds on memory")]
    pub(crate) memory_before: u64,
    descriptors_before: u64,
    sockets: Vec<TcpStream>,
    _agent: FakeAgent,
}

impl IdleConnections {
    /// Opens one connection, takes the baseline, and opens `count` more.
    pub(crate) async fn open(count: u64) -> Self {
        ops::serve::raise_descriptor_limit();
        let settings = [
            ("MAX_CONNECTIONS_PER_POD", "4000"),
            ("RUST_LOG", "warn"),
            ("ZTUNNEL_WORKER_THREADS", "2"),
        ];
        let (node, agent) = Node::start_with_settings(&settings).await;
        let open = || {
            let mut socket = node.connect().unwrap();
            echoes(&mut socket, b"x").unwrap();
            socket
        };
        let mut sockets = vec![open()];
        let (memory_before, descriptors_before) = (node.memory(), node.descriptors());
        sockets.extend((0..count).map(|_| open()));
        Self {
            node,
            memory_before,
            descriptors_before,
            sockets,
            _agent: agent,
        }
    }

    /// Closes all but the first connection, and requires the process to release their file descriptors.
    pub(crate) async fn close(&mut self) {
        self.sockets.truncate(1);
        let is_released = |node: &Node| node.descriptors() <= self.descriptors_before + 6;
        self.node
            .eventually(
                "only a few tunnels remain, and no pooled sockets",
                is_released,
            )
            .await;
    }
}
