// SPDX-License-Identifier: Apache-2.0
//! Tests against mock DNS servers on loopback.

use std::sync::atomic::AtomicU32;

use tokio::net::TcpListener;

use super::super::message::RecordType;
use super::*;

/// Half of [`QUERY_DEADLINE`], which leaves time for a second server. Tests move the clock past it.
const SERVER_TIMEOUT: Duration = Duration::from_secs(5);

/// How a mock server handles a query.
#[derive(Clone)]
enum Behavior {
    /// Responds with this rcode, and these bytes after the header and question.
    Respond(u8, Vec<u8>),
    Ignore,
    /// Responds with a wrong ID, then with a wrong question, then correctly.
    MismatchFirst,
}

struct MockServer {
    address: SocketAddr,
    queries: Arc<AtomicU32>,
}

impl MockServer {
    fn queries(&self) -> u32 {
        self.queries.load(Ordering::Relaxed)
    }
}

async fn server(behavior: Behavior) -> MockServer {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    let queries = Arc::new(AtomicU32::new(0));
    let count = Arc::clone(&queries);
    tokio::spawn(async move {
        let mut buffer = vec![0; 4096];
        loop {
            let (length, client) = socket.recv_from(&mut buffer).await.unwrap();
            count.fetch_add(1, Ordering::Relaxed);
            for response in responses(&behavior, &buffer[..length]) {
                socket.send_to(&response, client).await.unwrap();
            }
        }
    });
    MockServer { address, queries }
}

fn responses(behavior: &Behavior, query: &[u8]) -> Vec<Vec<u8>> {
    let response = |rcode: u8, tail: &[u8]| {
        let mut response = query.to_vec();
        response[2] |= 0x80;
        response[3] |= rcode;
        response.extend(tail);
        response
    };
    match behavior {
        Behavior::Respond(rcode, tail) => vec![response(*rcode, tail)],
        Behavior::Ignore => Vec::new(),
        Behavior::MismatchFirst => {
            let mut other_id = response(0, b"wrong");
            other_id[0] ^= 1;
            let mut other_name = response(0, b"wrong");
            other_name[13] ^= 1;
            vec![other_id, other_name, response(0, b"right")]
        }
    }
}

fn upstreams(servers: &[SocketAddr], attempts: u32) -> Upstreams {
    let conf = ResolvConf {
        timeout: SERVER_TIMEOUT,
        attempts,
        servers: servers.to_vec(),
        ..ResolvConf::parse("")
    };
    Upstreams {
        path: "/x/resolv.conf".into(),
        conf: RwLock::new(Arc::new(conf)),
        text: Mutex::new(None),
        rotation: AtomicUsize::new(0),
        demoted: Mutex::new(None),
    }
}

fn query() -> Query {
    Query::for_host("api.example.com", RecordType(33)).unwrap()
}

async fn forward(upstreams: &Upstreams, transport: Transport) -> Result<Vec<u8>, UpstreamError> {
    let netns = Netns::current().expect("needs root");
    let context = SocketContext {
        source: None,
        netns: &netns,
        mark: None,
    };
    upstreams.query(context, &query(), transport).await
}

/// Like [`ask`] over UDP, but advances the clock past the timeout once `silent` has received the query.
async fn forward_past_timeout(
    silent: &MockServer,
    upstreams: &Upstreams,
) -> Result<Vec<u8>, UpstreamError> {
    let time_out = async {
        while silent.queries() == 0 {
            tokio::task::yield_now().await;
        }
        tokio::time::pause();
        tokio::time::advance(SERVER_TIMEOUT).await;
        tokio::time::resume();
        std::future::pending().await
    };
    tokio::select! {
        response = forward(upstreams, Transport::Udp) => response,
        never = time_out => never,
    }
}

/// The bytes after the question of a response.
fn tail(response: Vec<u8>) -> Vec<u8> {
    response[query().bytes().len()..].to_vec()
}

/// An address without a listener, for which the kernel returns port unreachable. The port is below the ephemeral range,
/// so no other test can get it.
fn closed_port(port: u8) -> SocketAddr {
    ([127, 0, 0, 1], u16::from(port)).into()
}

#[tokio::test]
async fn a_response_is_unchanged_except_for_its_id() {
    let odd: Vec<u8> = (0..=255).collect();
    let server = server(Behavior::Respond(3, odd.clone())).await;
    let response = forward(&upstreams(&[server.address], 1), Transport::Udp)
        .await
        .unwrap();
    let mut expected = responses(&Behavior::Respond(3, odd), query().bytes()).remove(0);
    message::set_id(&mut expected, query().id());
    assert_eq!(response, expected);
}

#[tokio::test]
async fn mismatched_responses_are_ignored() {
    let server = server(Behavior::MismatchFirst).await;
    let response = forward(&upstreams(&[server.address], 1), Transport::Udp).await;
    assert_eq!(tail(response.unwrap()), b"right");
}

#[tokio::test]
async fn an_unresponsive_server_is_demoted_after_one_timeout() {
    let silent = server(Behavior::Ignore).await;
    let healthy = server(Behavior::Respond(0, b"here".to_vec())).await;
    let upstreams = upstreams(&[silent.address, healthy.address], 2);
    let started = Instant::now();
    assert_eq!(
        tail(forward_past_timeout(&silent, &upstreams).await.unwrap()),
        b"here"
    );
    assert!(started.elapsed() >= SERVER_TIMEOUT);
    assert_eq!(
        tail(forward(&upstreams, Transport::Udp).await.unwrap()),
        b"here"
    );
    assert_eq!((silent.queries(), healthy.queries()), (1, 2));
}

#[tokio::test]
async fn a_closed_port_fails_over_at_once() {
    let healthy = server(Behavior::Respond(0, b"here".to_vec())).await;
    // Waiting for the first two would leave no time for the third.
    let upstreams = upstreams(&[closed_port(1), closed_port(2), healthy.address], 1);
    assert_eq!(
        tail(forward(&upstreams, Transport::Udp).await.unwrap()),
        b"here"
    );
}

#[tokio::test]
async fn an_error_rcode_is_returned_only_if_no_server_does_better() {
    for rcode in [2, 4, 5] {
        let failing = server(Behavior::Respond(rcode, b"no".to_vec())).await;
        let healthy = server(Behavior::Respond(3, b"none".to_vec())).await;
        let both = upstreams(&[failing.address, healthy.address], 2);
        assert_eq!(tail(forward(&both, Transport::Udp).await.unwrap()), b"none");
        let alone = upstreams(&[failing.address], 2);
        assert_eq!(tail(forward(&alone, Transport::Udp).await.unwrap()), b"no");
        let with_silent = upstreams(&[failing.address, closed_port(1)], 2);
        assert_eq!(
            tail(forward(&with_silent, Transport::Udp).await.unwrap()),
            b"no"
        );
        assert_eq!(
            failing.queries(),
            3,
            "a server that returns an error code is not retried"
        );
    }
}

#[tokio::test]
async fn rotate_queries_the_servers_round_robin() {
    let (a, b) = (
        server(Behavior::Respond(0, vec![])).await,
        server(Behavior::Respond(0, vec![])).await,
    );
    let upstreams = upstreams(&[a.address, b.address], 1);
    let rotating = ResolvConf {
        order: ServerOrder::Rotating,
        ..ResolvConf::clone(&upstreams.conf.read())
    };
    *upstreams.conf.write() = Arc::new(rotating);
    for _ in 0..6 {
        forward(&upstreams, Transport::Udp).await.unwrap();
    }
    assert_eq!((a.queries(), b.queries()), (3, 3));
}

#[tokio::test]
async fn the_error_lists_each_server_and_its_failure() {
    let silent = server(Behavior::Ignore).await;
    let closed = closed_port(1);
    let error = forward_past_timeout(&silent, &upstreams(&[silent.address, closed], 1))
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains(&format!("{}: no response within 5s", silent.address)),
        "{error}"
    );
    assert!(
        error.contains(&format!("{closed}: Connection refused")),
        "{error}"
    );
    let error = forward(&upstreams(&[], 1), Transport::Udp)
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "/x/resolv.conf names no usable upstream server"
    );
}

#[tokio::test]
async fn a_query_that_came_over_tcp_is_forwarded_over_tcp() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let big = vec![7; 60_000];
    let response_tail = big.clone();
    tokio::spawn(async move {
        // The first connection ends early, the second answers something else, the third is right.
        drop(listener.accept().await.unwrap());
        for tail in [None, Some(response_tail)] {
            let (mut socket, _) = listener.accept().await.unwrap();
            let length = socket.read_u16().await.unwrap();
            let mut query = vec![0; length.into()];
            socket.read_exact(&mut query).await.unwrap();
            let mut response = responses(
                &Behavior::Respond(0, tail.clone().unwrap_or_default()),
                &query,
            );
            if tail.is_none() {
                response[0][13] ^= 1;
            }
            socket.write_all(&framed(&response[0])).await.unwrap();
        }
    });
    let response = forward(&upstreams(&[address], 3), Transport::Tcp)
        .await
        .unwrap();
    assert_eq!(tail(response), big);
}

#[tokio::test]
async fn resolv_conf_is_reloaded_when_it_changes() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("resolv.conf");
    std::fs::write(&path, "nameserver 10.0.0.1\n").unwrap();
    let upstreams = Upstreams::read(path.clone());
    let servers = || {
        upstreams
            .servers()
            .iter()
            .map(SocketAddr::to_string)
            .collect::<Vec<_>>()
    };
    assert_eq!(servers(), ["10.0.0.1:53"]);
    std::fs::write(&path, "nameserver 10.0.0.2\nnameserver 127.0.0.53\n").unwrap();
    upstreams.reload();
    assert_eq!(servers(), ["10.0.0.2:53"]);
    // If the file is briefly missing, the previous servers are kept.
    std::fs::remove_file(&path).unwrap();
    upstreams.reload();
    assert_eq!(servers(), ["10.0.0.2:53"]);
    std::fs::write(&path, "").unwrap();
    upstreams.reload();
    assert_eq!(servers(), [""; 0]);
}
