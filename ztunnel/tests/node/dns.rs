// SPDX-License-Identifier: Apache-2.0
//! The DNS proxy: mesh names are answered locally; other queries are forwarded upstream and their responses returned
//! unchanged.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicU16, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use capture::Netns;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, TYPE};

use crate::harness::{
    FakeAgent, HANG_TIMEOUT, LONG_DNS_TIMEOUT, Node, SERVER_IP, SERVICE_VIP, SHORT_WORKLOAD_WAIT,
};

const DNS_PORT: u16 = 15053;
const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const ECHO_HOST: &str = "echo.default.svc.cluster.local";

/// A fake upstream DNS server whose responses no library would produce. Names containing `slow` wait for
/// [`Self::release`].
struct FakeUpstream {
    queries: Arc<AtomicU32>,
    released: Arc<OnceLock<()>>,
}

impl FakeUpstream {
    fn start(netns: &Netns) -> Self {
        let queries = Arc::new(AtomicU32::new(0));
        let address = SocketAddr::from((SERVER_IP, 53));
        let udp = netns.enter(|| UdpSocket::bind(address)).unwrap().unwrap();
        let tcp = netns.enter(|| TcpListener::bind(address)).unwrap().unwrap();
        let count = Arc::clone(&queries);
        let released = Arc::new(OnceLock::new());
        let (udp_released, tcp_released) = (Arc::clone(&released), Arc::clone(&released));
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok((length, client)) = udp.recv_from(&mut buffer) {
                count.fetch_add(1, Ordering::Relaxed);
                let (query, udp) = (buffer[..length].to_vec(), udp.try_clone().unwrap());
                let released = Arc::clone(&udp_released);
                std::thread::spawn(move || {
                    hold_if_slow(&query, &released);
                    if let Some(response) = respond(&query) {
                        udp.send_to(&response, client).unwrap();
                    }
                });
            }
        });
        std::thread::spawn(move || {
            for socket in tcp.incoming() {
                let mut socket = socket.unwrap();
                let released = Arc::clone(&tcp_released);
                std::thread::spawn(move || {
                    let query = read_framed(&mut socket).unwrap();
                    hold_if_slow(&query, &released);
                    let mut response = respond(&query).unwrap();
                    response.extend(vec![b'+'; 20_000]);
                    write_framed(&mut socket, &response);
                });
            }
        });
        Self { queries, released }
    }

    fn release(&self) {
        self.released.set(()).unwrap();
    }

    fn queries(&self) -> u32 {
        self.queries.load(Ordering::Relaxed)
    }
}

fn hold_if_slow(query: &[u8], released: &OnceLock<()>) {
    if query.windows(4).any(|found| found == b"slow") {
        released.wait();
    }
}

fn respond(query: &[u8]) -> Option<Vec<u8>> {
    let contains = |marker: &[u8]| query.windows(marker.len()).any(|found| found == marker);
    if contains(b"silence") {
        return None;
    }
    let mut response = query.to_vec();
    if contains(b"holds") {
        response[2..8].copy_from_slice(&[0x81, 0x80, 0, 1, 0, 1]);
        // A pointer to the question's name, type A, class IN, TTL 120 s.
        response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 120, 0, 4, 192, 0, 2, 7]);
        return Some(response);
    }
    for (marker, rcode) in [(b"servfail", 2), (b"nxdomain", 3)] {
        if contains(marker) {
            response[2..4].copy_from_slice(&[0x81, 0x80 | rcode]);
            return Some(response);
        }
    }
    // Meaningless flags and RCODE, and trailing bytes that are not a record.
    response[2] |= 0x80;
    response[3] = 0x5b;
    response.extend([0xde, 0xad, 0xbe, 0xef]);
    Some(response)
}

fn build_query(name: &str, record_type: u16) -> Vec<u8> {
    static NEXT_ID: AtomicU16 = AtomicU16::new(1);
    let mut packet = Packet::new_query(NEXT_ID.fetch_add(1, Ordering::Relaxed));
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    packet.questions.push(Question::new(
        Name::new_unchecked(name),
        QTYPE::TYPE(TYPE::A),
        QCLASS::CLASS(CLASS::IN),
        false,
    ));
    let mut message = packet.build_bytes_vec().unwrap();
    let offset = message.len() - 4;
    message[offset..offset + 2].copy_from_slice(&record_type.to_be_bytes());
    message
}

/// Appends an EDNS OPT record to a query.
fn with_edns(mut message: Vec<u8>) -> Vec<u8> {
    message[11] = 1;
    message.extend([0, 0, 41, 0x04, 0xd0, 0, 0, 0, 0, 0, 0]);
    message
}

fn read_framed(socket: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let mut length = [0; 2];
    socket.read_exact(&mut length)?;
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    socket.read_exact(&mut message)?;
    Ok(message)
}

fn write_framed(socket: &mut TcpStream, message: &[u8]) {
    let length = u16::try_from(message.len()).unwrap().to_be_bytes();
    socket.write_all(&[&length[..], message].concat()).unwrap();
}

fn udp_in(pod: &Netns, to: IpAddr) -> UdpSocket {
    let any: IpAddr = match to {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = pod.enter(|| UdpSocket::bind((any, 0))).unwrap().unwrap();
    socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
    socket.connect((to, DNS_PORT)).unwrap();
    socket
}

fn tcp_in(pod: &Netns) -> TcpStream {
    let connect = || TcpStream::connect((LOOPBACK, DNS_PORT));
    let socket = pod.enter(connect).unwrap().unwrap();
    socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
    socket
}

fn receive(socket: &UdpSocket) -> std::io::Result<Vec<u8>> {
    let mut buffer = [0; 4096];
    let length = socket.recv(&mut buffer)?;
    Ok(buffer[..length].to_vec())
}

/// One attempt of a polling loop. A datagram is lost if it reaches a socket that is about to close, so the wait is short.
fn probe(pod: &Netns, message: &[u8]) -> std::io::Result<Vec<u8>> {
    let socket = udp_in(pod, LOOPBACK);
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    socket.send(message)?;
    receive(&socket)
}

fn over_udp(pod: &Netns, to: IpAddr, message: &[u8]) -> Vec<u8> {
    let socket = udp_in(pod, to);
    socket.send(message).unwrap();
    receive(&socket).unwrap()
}

fn over_tcp(pod: &Netns, message: &[u8]) -> Vec<u8> {
    let mut socket = tcp_in(pod);
    write_framed(&mut socket, message);
    read_framed(&mut socket).unwrap()
}

fn addresses(message: &[u8]) -> Vec<String> {
    let packet = Packet::parse(message).unwrap();
    assert_eq!(packet.rcode(), RCODE::NoError);
    let answers = packet.answers.iter();
    answers
        .map(|record| match &record.rdata {
            RData::A(a) => Ipv4Addr::from_bits(a.address).to_string(),
            RData::CNAME(name) => format!("→ {}", **name),
            other => panic!("{other:?}"),
        })
        .collect()
}

fn rcode_of(message: &[u8]) -> u8 {
    message[3] & 0x0f
}

/// The text of the Extended DNS Error (RFC 8914) in a response.
fn extended_error(message: &[u8]) -> String {
    let packet = Packet::parse(message).unwrap();
    let option = &packet.opt().unwrap().opt_codes[0];
    assert_eq!(option.code, 15);
    String::from_utf8(option.data[2..].to_vec()).unwrap()
}

const DEBUG_LOG: (&str, &str) = ("RUST_LOG", "info,ztunnel=debug,dns=debug");

/// Starts a node with the longest upstream DNS timeout.
async fn start(settings: &[(&str, &str)]) -> (Node, FakeAgent) {
    Node::start_with_settings(&[&[LONG_DNS_TIMEOUT], settings].concat()).await
}

/// Sends `count` queries for `name`, each from a socket of its own, and waits until all are forwarded.
async fn forward_queries(
    node: &Node,
    upstream: &FakeUpstream,
    name: &str,
    count: u32,
) -> Vec<UdpSocket> {
    let mut sockets = Vec::new();
    for sent in 1..=count {
        let socket = udp_in(&node.client, LOOPBACK);
        socket.send(&with_edns(build_query(name, 1))).unwrap();
        sockets.push(socket);
        // In batches that fit the receive buffer of a listener.
        if sent % 64 == 0 || sent == count {
            node.eventually("forwarded", |_| upstream.queries() >= sent)
                .await;
        }
    }
    sockets
}

#[tokio::test(flavor = "multi_thread")]
async fn mesh_names_are_answered_over_both_transports_and_ip_families() {
    let (node, _agent) = start(&[DEBUG_LOG]).await;
    let upstream = FakeUpstream::start(&node.server);
    let vip = SERVICE_VIP.to_string();
    let with_alias = [format!("→ {ECHO_HOST}"), vip];
    for name in [ECHO_HOST, "echo", "echo.default", "Echo.Default.svc"] {
        let expected = &with_alias[usize::from(name == ECHO_HOST)..];
        let query = build_query(name, 1);
        let v6 = Ipv6Addr::LOCALHOST.into();
        assert_eq!(
            addresses(&over_udp(&node.client, LOOPBACK, &query)),
            expected
        );
        assert_eq!(addresses(&over_udp(&node.client, v6, &query)), expected);
        assert_eq!(addresses(&over_tcp(&node.client, &query)), expected);
    }
    let searched = build_query("echo.default.default.svc.cluster.local", 1);
    assert_eq!(
        addresses(&over_udp(&node.client, LOOPBACK, &searched)),
        with_alias
    );
    assert_eq!(
        addresses(&over_udp(
            &node.client,
            LOOPBACK,
            &build_query(ECHO_HOST, 28)
        )),
        [""; 0],
        "it has no IPv6 address"
    );
    assert_eq!(upstream.queries(), 0);
    let labels = [
        "request_query_type=\"a\"",
        "request_protocol=\"tcp\"",
        "source_canonical_service=\"client\"",
        "source_canonical_revision=\"unknown\"",
    ];
    assert_eq!(node.counter("istio_dns_requests_total", &labels), 4);
    assert_eq!(node.counter("istio_dns_requests_total", &[]), 14);
    assert_eq!(node.counter("istio_dns_upstream_requests_total", &[]), 0);
    node.wait_for_log(&[
        "lookup",
        "src.workload=\"client\"",
        "query=\"aaaa\"",
        "domain=\"echo.default.svc.cluster.local.\"",
        "result=\"NOERROR\"",
        "endpoints=0",
        "by=\"mesh\"",
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn other_queries_return_the_upstream_response_unchanged() {
    let (node, _agent) = start(&[]).await;
    let upstream = FakeUpstream::start(&node.server);
    // Known and unknown record types, and a TXT query for a mesh name.
    for (name, record_type) in [
        ("example.com", 1),
        ("example.com", 33),
        ("example.com", 65280),
        (ECHO_HOST, 16),
    ] {
        let query = with_edns(build_query(name, record_type));
        let expected = respond(&query).unwrap();
        assert_eq!(over_udp(&node.client, LOOPBACK, &query), expected, "{name}");
        let long = over_tcp(&node.client, &query);
        assert_eq!(long[..expected.len()], expected, "{name}");
        assert_eq!(long.len(), expected.len() + 20_000);
    }
    assert_eq!(upstream.queries(), 4);
    let udp = ["request_protocol=\"udp\""];
    assert_eq!(node.counter("istio_dns_upstream_requests_total", &udp), 4);
    assert_eq!(node.counter("istio_dns_upstream_requests_total", &[]), 8);
    assert_eq!(
        node.counter("istio_dns_upstream_request_duration_seconds_count", &[]),
        8
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_code_of_the_upstream_counts_as_a_failure_and_nxdomain_does_not() {
    let (node, _agent) = start(&[]).await;
    let _upstream = FakeUpstream::start(&node.server);
    for (name, rcode, failures) in [
        ("holds.example", 0, 0),
        ("nxdomain.example", 3, 0),
        ("servfail.example", 2, 1),
        ("other.example", 0x0b, 2),
    ] {
        assert_eq!(
            rcode_of(&over_udp(&node.client, LOOPBACK, &build_query(name, 1))),
            rcode
        );
        assert_eq!(
            node.counter("istio_dns_upstream_failures_total", &[]),
            failures
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_are_cached_per_pod() {
    let (node, _agent) = start(&[DEBUG_LOG]).await;
    let upstream = FakeUpstream::start(&node.server);
    for pod in [&node.client, &node.client, &node.server, &node.client] {
        let query = build_query("holds.example", 1);
        let response = over_udp(pod, LOOPBACK, &query);
        assert_eq!(
            response[..2],
            query[..2],
            "the ID must be that of this query"
        );
        assert_eq!(addresses(&response), ["192.0.2.7"]);
        let seconds = response[response.len() - 7];
        assert!((60..=120).contains(&seconds), "{seconds} s");
    }
    assert_eq!(upstream.queries(), 2, "once by each pod");
    assert_eq!(node.counter("istio_dns_requests_total", &[]), 4);
    assert_eq!(node.counter("istio_dns_upstream_requests_total", &[]), 2);
    node.wait_for_log(&["lookup", "domain=\"holds.example.\"", "by=\"cache\""])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_has_at_most_256_queries_in_flight() {
    let (node, _agent) = start(&[]).await;
    let upstream = FakeUpstream::start(&node.server);
    let waiting = forward_queries(&node, &upstream, "slow.example", 256).await;
    for _ in 0..44 {
        let query = with_edns(build_query("slow.example", 1));
        let response = over_udp(&node.client, LOOPBACK, &query);
        assert_eq!(rcode_of(&response), 2);
        assert!(extended_error(&response).contains("256 queries of this pod"));
    }
    upstream.release();
    for socket in &waiting {
        assert_eq!(rcode_of(&receive(socket).unwrap()), 0x0b);
    }
    assert_eq!(
        node.counter("culvert_dns_refused_total", &["reason=\"pod_busy\""]),
        44
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upstream_timeout_fails_with_a_reason_and_mesh_names_still_resolve() {
    let (node, _agent) = Node::start(vec![]).await;
    let upstream = FakeUpstream::start(&node.server);
    let start = Instant::now();
    for socket in forward_queries(&node, &upstream, "silence.example", 256).await {
        let response = receive(&socket).unwrap();
        assert_eq!(rcode_of(&response), 2);
        assert!(extended_error(&response).contains("10.77.0.2:53: no response within 1s"));
    }
    assert_eq!(
        node.counter("culvert_dns_refused_total", &["reason=\"upstream\""]),
        256
    );
    assert_eq!(node.counter("istio_dns_upstream_failures_total", &[]), 256);
    assert_eq!(
        addresses(&over_udp(
            &node.client,
            LOOPBACK,
            &build_query(ECHO_HOST, 1)
        ))
        .len(),
        1
    );
    let dump = node.get(15000, "/config_dump");
    assert!(
        dump.contains(
            "silence.example. no upstream server answered: 10.77.0.2:53: no response within 1s"
        ),
        "{dump}"
    );
    assert!(dump.contains("\"10.77.0.2:53\""), "{dump}");
    node.wait_for_log(&["DNS query refused"]).await;
    let warnings = node
        .log()
        .lines()
        .filter(|line| line.contains("DNS query refused"))
        .count();
    // The log is limited to 10 a second.
    let seconds = start.elapsed().as_secs() as usize + 2;
    assert!(warnings <= 10 * seconds, "{warnings} in {seconds} s");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_unknown_to_the_mesh_gets_servfail() {
    let (node, agent) = start(&SHORT_WORKLOAD_WAIT).await;
    let unknown_pod = Netns::create().unwrap();
    unknown_pod.loopback_up().unwrap();
    assert_eq!(agent.add("stranger", &unknown_pod).await, "");
    let response = over_udp(
        &unknown_pod,
        LOOPBACK,
        &with_edns(build_query(ECHO_HOST, 1)),
    );
    assert_eq!(rcode_of(&response), 2);
    assert!(extended_error(&response).contains("workload default/stranger is not known"));
    let unknown = ["reason=\"unknown_source\""];
    assert_eq!(node.counter("culvert_dns_refused_total", &unknown), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_messages_do_not_affect_other_queries() {
    let (mut node, _agent) = start(&[]).await;
    let socket = udp_in(&node.client, LOOPBACK);
    let good = build_query(ECHO_HOST, 1);
    // Too short to be answered.
    socket.send(&good[..5]).unwrap();
    socket.send(&[]).unwrap();
    let check = |message: &[u8], expected: u8| {
        socket.send(message).unwrap();
        let response = receive(&socket).unwrap();
        assert_eq!(response[..2], message[..2]);
        assert_eq!(rcode_of(&response), expected, "{message:?}");
        assert!(response.len() <= message.len());
    };
    let changed = |offset: usize, byte: u8| {
        let mut message = good.clone();
        message[offset] = byte;
        message
    };
    check(&good[..20], 1);
    check(&vec![0; 5000], 1);
    check(&changed(2, 0x81), 1);
    check(&changed(2, 0x28), 4);
    check(&changed(5, 9), 1);
    check(&changed(12, 0xff), 1);
    check(&build_query(ECHO_HOST, 252), 4);
    let _upstream = FakeUpstream::start(&node.server);
    let mut rng = StdRng::seed_from_u64(1);
    for sent in 1..=2000 {
        let mut message = good.clone();
        for _ in 0..4 {
            let offset = rng.random_range(0..message.len());
            message[offset] = rng.random();
        }
        socket
            .send(&message[..rng.random_range(0..=message.len())])
            .unwrap();
        // Waits for the proxy to catch up: a full receive buffer would drop what follows.
        if sent % 50 == 0 {
            assert_eq!(addresses(&over_udp(&node.client, LOOPBACK, &good)).len(), 1);
        }
    }
    // A truncated message, a zero length, and an oversized message.
    let mut half = tcp_in(&node.client);
    half.write_all(&[0x10, 0, 1, 2, 3]).unwrap();
    let mut empty = tcp_in(&node.client);
    empty.write_all(&[0, 0]).unwrap();
    let mut long = tcp_in(&node.client);
    write_framed(&mut long, &vec![0; 9000]);
    assert_eq!(rcode_of(&read_framed(&mut long).unwrap()), 1);
    let mut rest = Vec::new();
    let _ended = long.read_to_end(&mut rest);
    assert!(rest.is_empty());
    assert_eq!(addresses(&over_udp(&node.client, LOOPBACK, &good)).len(), 1);
    assert_eq!(addresses(&over_tcp(&node.client, &good)).len(), 1);
    assert!(node.is_running());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_query_does_not_block_others_on_the_same_tcp_connection() {
    let (node, _agent) = start(&[]).await;
    let upstream = FakeUpstream::start(&node.server);
    let mut socket = tcp_in(&node.client);
    let slow = build_query("slow.example", 1);
    write_framed(&mut socket, &slow);
    let quick: Vec<Vec<u8>> = (0..100).map(|_| build_query(ECHO_HOST, 1)).collect();
    for message in &quick {
        write_framed(&mut socket, message);
    }
    let mut ids: Vec<[u8; 2]> = Vec::new();
    for _ in 0..quick.len() {
        let response = read_framed(&mut socket).unwrap();
        ids.push([response[0], response[1]]);
    }
    let mut expected: Vec<[u8; 2]> = quick.iter().map(|query| [query[0], query[1]]).collect();
    expected.sort();
    ids.sort();
    assert_eq!(ids, expected);
    upstream.release();
    assert_eq!(read_framed(&mut socket).unwrap()[..2], slow[..2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_connection_is_closed() {
    let (node, _agent) = start(&[("DNS_TCP_IDLE_TIMEOUT", "300ms")]).await;
    let (mut socket, sent) = node.while_stopped(|| {
        let mut socket = tcp_in(&node.client);
        write_framed(&mut socket, &build_query(ECHO_HOST, 1));
        (socket, Instant::now())
    });
    assert_eq!(addresses(&read_framed(&mut socket).unwrap()).len(), 1);
    assert_eq!(socket.read(&mut [0]).unwrap(), 0);
    assert!(sent.elapsed() >= Duration::from_millis(300));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_frees_the_port_immediately_and_completes_in_flight_queries() {
    let (mut node, _agent) = start(&[]).await;
    let upstream = FakeUpstream::start(&node.server);
    let early = udp_in(&node.client, LOOPBACK);
    early.send(&build_query("slow.example", 1)).unwrap();
    let mut connection = tcp_in(&node.client);
    write_framed(&mut connection, &build_query("slow.example", 1));
    node.eventually("both are forwarded", |node| {
        upstream.queries() == 1 && node.counter("istio_dns_upstream_requests_total", &[]) == 2
    })
    .await;
    node.terminate();
    node.eventually("the port is free", |node| {
        probe(&node.client, &build_query(ECHO_HOST, 1))
            .is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
    })
    .await;
    upstream.release();
    assert_eq!(rcode_of(&receive(&early).unwrap()), 0x0b);
    assert_eq!(rcode_of(&read_framed(&mut connection).unwrap()), 0x0b);
    assert!(node.exited().await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_process_shares_the_port_and_takes_over() {
    let (mut first, _agent) = Node::start(vec![]).await;
    let assert_resolves = |pod: &Netns, times: u32| {
        for _ in 0..times {
            assert_eq!(
                addresses(&over_udp(pod, LOOPBACK, &build_query(ECHO_HOST, 1))).len(),
                1
            );
        }
    };
    let pod = first.client.clone();
    let _second = first.start_overlapping(MESH_CONFIG).await;
    assert_resolves(&pod, 100);
    first.terminate();
    assert_resolves(&pod, 300);
    assert!(first.exited().await.success());
    assert_resolves(&pod, 100);
}

const MESH_CONFIG: &str = r#"
workloads:
- {uid: c, name: client, namespace: default, serviceAccount: client, trustDomain: cluster.local,
   workloadIps: ["10.77.0.1"], protocol: HBONE, node: n1, network: "", services: {}}
policies: []
services:
- {name: echo, namespace: default, hostname: echo.default.svc.cluster.local, vips: ["/10.99.0.9"], ports: {15001: 8080}}
"#;

#[tokio::test(flavor = "multi_thread")]
async fn there_is_no_listener_if_dns_capture_is_disabled() {
    let (node, _agent) = Node::start_with_settings(&[("ISTIO_META_DNS_CAPTURE", "false")]).await;
    let socket = udp_in(&node.client, LOOPBACK);
    socket.send(&build_query(ECHO_HOST, 1)).unwrap();
    let error = receive(&socket).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused);
    let connected = node
        .client
        .enter(|| TcpStream::connect((LOOPBACK, DNS_PORT)))
        .unwrap();
    assert!(connected.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn adding_a_pod_fails_if_its_dns_port_is_in_use() {
    let (node, agent) = Node::start(vec![]).await;
    let taken = Netns::create().unwrap();
    taken.loopback_up().unwrap();
    let occupant = taken
        .enter(|| UdpSocket::bind((LOOPBACK, DNS_PORT)))
        .unwrap()
        .unwrap();
    let error = agent.add("taken", &taken).await;
    assert!(error.contains("cannot listen on port 15053"), "{error}");
    node.wait_for_log(&["failed to start pending pod", "cannot listen on port 15053"])
        .await;
    drop(occupant);
    node.eventually("the proxy has bound the port", |_| {
        probe(&taken, &build_query(ECHO_HOST, 1)[..12]).is_ok()
    })
    .await;
}
