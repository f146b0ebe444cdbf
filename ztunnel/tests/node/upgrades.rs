// SPDX-License-Identifier: Apache-2.0
//! Live connections of every kind go through a series of upgrades of both ztunnels, and nothing notices.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use rand::{Rng as _, SeedableRng as _};

use crate::harness::CLOSE_LOG;
use crate::raw_tunnel::RawTunnel;
use crate::two_nodes::{PORT, TwoNodes, UpgradedNode};

const UPGRADES: usize = 10;
const CONNECTIONS: usize = 1000;
/// The streams of each tunnel that is in the middle of a key update.
const RAW_STREAMS: usize = 50;
/// The most that is written or read at once.
const BLOCK: usize = 64 << 10;
/// A prime, so that no buffer size is a multiple of it.
const PERIOD: usize = 1_000_003;

/// Random bytes that repeat after [`PERIOD`].
static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut bytes = vec![0; PERIOD];
    rand::rngs::StdRng::seed_from_u64(1).fill_bytes(&mut bytes);
    bytes.extend_from_within(..BLOCK);
    bytes
});

/// One direction of a connection. Each starts at its own place in [`PATTERN`].
struct Flow {
    id: usize,
    written: usize,
    verified: usize,
}

impl Flow {
    /// The flows from the client and from the server.
    fn pair(connection: usize) -> [Self; 2] {
        [0, 1].map(|side| Self {
            id: 2 * connection + side,
            written: 0,
            verified: 0,
        })
    }

    fn bytes(&self, offset: usize, length: usize) -> &'static [u8] {
        &PATTERN[(self.id * 331 + offset) % PERIOD..][..length]
    }

    fn produce(&mut self, length: usize) -> &'static [u8] {
        self.written += length;
        self.bytes(self.written - length, length)
    }

    fn verify(&mut self, received: &[u8]) {
        let (id, at) = (self.id, self.verified);
        let is_right = received == self.bytes(at, received.len());
        assert!(is_right, "flow {id}: wrong data after {at} bytes");
        self.verified += received.len();
    }

    /// Verifies what was written, up to `limit` bytes.
    fn read(&mut self, mut socket: &TcpStream, limit: usize) {
        let end = self.written.min(self.verified.saturating_add(limit));
        while self.verified < end {
            let mut received = vec![0; BLOCK.min(end - self.verified)];
            let read = socket.read_exact(&mut received);
            read.unwrap_or_else(|error| panic!("flow {}: {error}", self.id));
            self.verify(&received);
        }
    }

    /// Writes until the socket takes no more.
    fn fill(&mut self, socket: &TcpStream) {
        let socket = socket2::SockRef::from(socket);
        loop {
            let bytes = self.bytes(self.written, BLOCK);
            match socket.send_with_flags(bytes, nix::libc::MSG_DONTWAIT) {
                Ok(written) => self.written += written,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) => panic!("flow {}: {error}", self.id),
            }
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Carries nothing from the first upgrade to the last.
    Silent,
    /// Carries a message in each direction after each upgrade.
    Idle,
    /// This side has ended its direction, and the other one sends after each upgrade.
    HalfClosed(usize),
    /// Carries data in both directions during the upgrades.
    Bulk,
    /// Both sides write more than the other reads, so every buffer on the path is full.
    Saturated,
}

impl Kind {
    /// Every tunnel gets a mix.
    fn of(connection: usize) -> Self {
        match connection % 10 {
            0 if connection.is_multiple_of(250) => Self::Saturated,
            0 => Self::Bulk,
            1 => Self::HalfClosed(0),
            2 => Self::HalfClosed(1),
            3..=5 => Self::Silent,
            _ => Self::Idle,
        }
    }
}

/// Side 0 is the client.
struct Connection {
    kind: Kind,
    sockets: [TcpStream; 2],
    /// From each side.
    flows: [Flow; 2],
}

impl Connection {
    fn open(nodes: &TwoNodes, index: usize) -> Self {
        let mut connection = Self {
            kind: Kind::Idle,
            sockets: nodes.connect(),
            flows: Flow::pair(index),
        };
        // Different totals tell the lines of the access log apart.
        connection.write([1 + index, 1]);
        connection.read(usize::MAX);
        connection.kind = Kind::of(index);
        if let Kind::HalfClosed(side) = connection.kind {
            connection.end(side);
        }
        connection
    }

    fn write(&mut self, lengths: [usize; 2]) {
        for side in [0, 1] {
            let (flow, mut socket) = (&mut self.flows[side], &self.sockets[side]);
            match self.kind {
                Kind::HalfClosed(closed) if closed == side => {}
                Kind::Saturated => flow.fill(socket),
                _ => socket.write_all(flow.produce(lengths[side])).unwrap(),
            }
        }
    }

    fn read(&mut self, limit: usize) {
        for side in [0, 1] {
            self.flows[side].read(&self.sockets[1 - side], limit);
        }
    }

    /// Ends the direction from `side`, and requires a FIN at the other side.
    fn end(&self, side: usize) {
        self.sockets[side].shutdown(Shutdown::Write).unwrap();
        assert_eq!((&self.sockets[1 - side]).read(&mut [0]).unwrap(), 0);
    }

    /// Returns the bytes from each side.
    fn finish(mut self) -> [usize; 2] {
        self.write([7, 9]);
        self.read(usize::MAX);
        for side in [0, 1] {
            if self.kind != Kind::HalfClosed(side) {
                self.end(side);
            }
        }
        for socket in &self.sockets {
            assert!(socket.take_error().unwrap().is_none());
        }
        self.flows.map(|flow| flow.verified)
    }
}

/// Connections to the server's ztunnel, in a tunnel whose client requests a key update before each upgrade.
struct KeyUpdates {
    tunnel: RawTunnel,
    /// The bytes of the KeyUpdate that are sent only after the upgrade.
    withheld: usize,
    streams: Vec<(u32, TcpStream, [Flow; 2])>,
}

impl KeyUpdates {
    fn open(nodes: &TwoNodes, first_index: usize, withheld: usize) -> Self {
        let mut tunnel = RawTunnel::connect(&nodes.server.node);
        let streams = (first_index..first_index + RAW_STREAMS)
            .map(|index| (tunnel.open(PORT), nodes.accept(), Flow::pair(index)))
            .collect();
        let mut opened = Self {
            tunnel,
            withheld,
            streams,
        };
        opened.exchange();
        opened
    }

    fn exchange(&mut self) {
        for (stream, socket, [up, down]) in &mut self.streams {
            self.tunnel.send(*stream, up.produce(up.id)).unwrap();
            up.read(socket, usize::MAX);
            socket.write_all(down.produce(100)).unwrap();
            down.verify(&self.tunnel.receive(*stream, 100).unwrap());
        }
    }

    /// Returns the bytes from each side of each stream.
    fn finish(&mut self) -> Vec<[usize; 2]> {
        let streams = self.streams.drain(..).map(|(stream, mut socket, flows)| {
            self.tunnel.end(stream);
            assert_eq!(socket.read(&mut [0]).unwrap(), 0);
            drop(socket);
            assert!(self.tunnel.receive(stream, 1).unwrap().is_empty());
            flows.map(|flow| flow.written)
        });
        streams.collect()
    }
}

/// Runs the bulk connections until `upgrade` is over.
async fn transfer_during(upgrade: impl Future, mut bulk: Vec<Connection>) -> Vec<Connection> {
    let is_over = Arc::new(AtomicBool::new(false));
    let stop = Arc::clone(&is_over);
    let transfers = std::thread::spawn(move || {
        loop {
            let is_last = stop.load(Ordering::Relaxed);
            bulk.iter_mut().for_each(|one| one.write([BLOCK; 2]));
            bulk.iter_mut().for_each(|one| one.read(BLOCK));
            if is_last {
                return bulk;
            }
        }
    });
    upgrade.await;
    is_over.store(true, Ordering::Relaxed);
    transfers.join().unwrap()
}

/// Requires that the node's processes together have logged each connection once, with its `[sent, received]` bytes.
async fn assert_access_log(upgraded: &mut UpgradedNode, mut expected: Vec<[usize; 2]>) {
    let UpgradedNode {
        node, successors, ..
    } = upgraded;
    let last = successors.last_mut().unwrap();
    let is_complete = |_: &_| last.log().matches(CLOSE_LOG).count() >= expected.len();
    node.eventually("the access log", is_complete).await;
    last.terminate();
    assert!(last.exited().await.success());
    let logs = successors.iter().map(|process| process.log());
    let log: String = logs.chain([node.log()]).collect();
    let failure = |line: &&str| line.contains("\taccess\t") && line.contains("error=");
    assert_eq!(log.lines().find(failure), None);
    let lines = log.lines().filter(|line| line.contains("\taccess\t"));
    let totals = lines.map(|line| {
        ["bytes_sent=", "bytes_recv="].map(|field| {
            let rest = line.split_once(field).unwrap_or_else(|| panic!("{line}")).1;
            rest.split(' ').next().unwrap().parse().unwrap()
        })
    });
    let mut logged: Vec<[usize; 2]> = totals.collect();
    logged.sort_unstable();
    expected.sort_unstable();
    assert_eq!(logged, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_live_connections_go_through_ten_upgrades_of_both_ztunnels() {
    let mut nodes = TwoNodes::start().await;
    let (mut bulk, mut others): (Vec<_>, Vec<_>) = (0..CONNECTIONS)
        .map(|index| Connection::open(&nodes, index))
        .partition(|connection| matches!(connection.kind, Kind::Bulk | Kind::Saturated));
    // The first ends within the record. The second is complete, and the client has not read the reply.
    let mut key_updates = [(0, 10), (RAW_STREAMS, 0)]
        .map(|(offset, withheld)| KeyUpdates::open(&nodes, CONNECTIONS + offset, withheld));

    for _ in 0..UPGRADES {
        for raw in &mut key_updates {
            raw.tunnel.request_key_update(raw.withheld);
        }
        let both = async { tokio::join!(nodes.client.upgrade(), nodes.server.upgrade()) };
        bulk = transfer_during(both, bulk).await;
        let inbound = CONNECTIONS + 2 * RAW_STREAMS;
        for (upgraded, count) in [(&nodes.client, CONNECTIONS), (&nodes.server, inbound)] {
            let metrics = upgraded.node.get(15020, "/metrics");
            let moved = format!("culvert_handover_connections_moved_total {count}\n");
            assert!(metrics.contains(&moved), "{metrics}");
        }
        key_updates.iter_mut().for_each(KeyUpdates::exchange);
        let active = || |connection: &&mut Connection| connection.kind != Kind::Silent;
        (others.iter_mut().filter(active())).for_each(|one| one.write([30, 50]));
        (others.iter_mut().filter(active())).for_each(|one| one.read(usize::MAX));
    }

    let raw_totals = key_updates.each_mut().map(KeyUpdates::finish).concat();
    let connections = bulk.into_iter().chain(others);
    let totals: Vec<_> = connections.map(Connection::finish).collect();
    let inbound = totals.iter().chain(&raw_totals);
    let inbound = inbound.map(|&[up, down]| [down, up]).collect();
    assert_access_log(&mut nodes.client, totals).await;
    drop(key_updates);
    assert_access_log(&mut nodes.server, inbound).await;
}
