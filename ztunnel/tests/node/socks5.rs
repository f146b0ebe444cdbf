// SPDX-License-Identifier: Apache-2.0
//! The SOCKS5 listener: reachable destinations, the client's identity, and reply codes.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};

use capture::Netns;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::harness::{
    APPLICATION_PORT, ATTEMPTS, HANG_TIMEOUT, Node, SERVER_IP, SERVICE_VIP, SHORT_PROBATION,
    SHORT_WORKLOAD_WAIT, UNKNOWN_IP, connect_was_reset, deny_client, echoes,
};

const ENABLE_SOCKS5: (&str, &str) = ("UNSTABLE_ENABLE_SOCKS5", "true");
const SOCKS5_ADDR: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 15080);
const ECHO_HOST: &str = "echo.default.svc.cluster.local";
/// The service's port; see the crate documentation.
const SERVICE_PORT: u16 = 15001;

/// A SOCKS5 client (RFC 1928).
struct SocksClient(TcpStream);

impl SocksClient {
    fn connect(pod: &Netns) -> std::io::Result<Self> {
        let socket = pod.enter(|| TcpStream::connect(SOCKS5_ADDR)).unwrap()?;
        socket.set_read_timeout(Some(HANG_TIMEOUT))?;
        Ok(Self(socket))
    }

    /// Connects and completes the method negotiation.
    fn negotiated(pod: &Netns) -> Self {
        let mut client = Self::connect(pod).unwrap();
        client.send(&[5, 2, 2, 0]);
        assert_eq!(client.recv::<2>(), [5, 0]);
        client
    }

    fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).unwrap();
    }

    fn recv<const N: usize>(&mut self) -> [u8; N] {
        let mut received = [0; N];
        self.0.read_exact(&mut received).unwrap();
        received
    }

    /// Reads a reply, requires an empty bound address, and returns the reply code.
    fn reply(&mut self) -> u8 {
        let [5, code, 0, 1, rest @ ..] = self.recv::<10>() else {
            panic!("no reply");
        };
        assert_eq!(rest, [0; 6]);
        code
    }

    fn connect_to(&mut self, target: &[u8], port: u16) -> u8 {
        self.send(&request(1, target, port));
        self.reply()
    }

    /// Requires a clean EOF with no further data.
    fn assert_eof(mut self) {
        let mut rest = Vec::new();
        self.0.read_to_end(&mut rest).unwrap();
        assert!(rest.is_empty(), "{rest:?}");
    }
}

fn request(command: u8, target: &[u8], port: u16) -> Vec<u8> {
    [&[5, command, 0], target, &port.to_be_bytes()].concat()
}

fn v4(address: Ipv4Addr) -> Vec<u8> {
    [&[1][..], &address.octets()].concat()
}

fn host(name: &str) -> Vec<u8> {
    [&[3, u8::try_from(name.len()).unwrap()], name.as_bytes()].concat()
}

/// Sends a CONNECT on a new connection and returns the reply code.
fn reply_code(node: &Node, target: &[u8], port: u16) -> u8 {
    let mut client = SocksClient::negotiated(&node.client);
    let code = client.connect_to(target, port);
    if code == 0 {
        echoes(&mut client.0, b"over").unwrap();
    } else {
        client.assert_eof();
    }
    code
}

async fn start(settings: &[(&str, &str)]) -> (Node, crate::harness::FakeAgent) {
    Node::start_with_env(vec![], &[settings, &[ENABLE_SOCKS5]].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn services_and_pods_are_reached_by_name_or_address_with_the_pods_identity() {
    let (node, _agent) = start(&[]).await;
    for target in [
        v4(SERVICE_VIP),
        host(ECHO_HOST),
        host("echo"),
        host(&SERVICE_VIP.to_string()),
    ] {
        assert_eq!(reply_code(&node, &target, SERVICE_PORT), 0, "{target:?}");
    }
    assert_eq!(reply_code(&node, &v4(SERVER_IP), APPLICATION_PORT), 0);
    let line = node
        .wait_for_log(&[
            "connection complete",
            "direction=\"outbound\"",
            "src.workload=\"client\"",
            "src.identity=\"spiffe://cluster.local/ns/default/sa/client\"",
            "dst.identity=\"spiffe://cluster.local/ns/default/sa/server\"",
            "dst.service=\"echo.default.svc.cluster.local\"",
            "dst.hbone_addr=10.77.0.2:8080",
            "bytes_sent=4",
        ])
        .await;
    assert!(line.contains("src.addr=10.77.0.1:"), "{line}");
    node.wait_for_log(&[
        "connection complete",
        "direction=\"inbound\"",
        "src.identity=\"spiffe://cluster.local/ns/default/sa/client\"",
    ])
    .await;
    let mtls = [
        "connection_security_policy=\"mutual_tls\"",
        "reporter=\"source\"",
    ];
    node.eventually("all five are counted", |node| {
        node.counter("istio_tcp_connections_closed_total", &mtls) == 5
    })
    .await;
    // An open connection appears in the config dump like any other.
    let mut open = SocksClient::negotiated(&node.client);
    assert_eq!(open.connect_to(&host(ECHO_HOST), SERVICE_PORT), 0);
    echoes(&mut open.0, b"open").unwrap();
    let dump = node.get(15000, "/config_dump");
    assert!(
        dump.contains("\"originalDst\": \"10.99.0.9:15001\""),
        "{dump}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelined_and_fragmented_handshakes_work() {
    let (node, _agent) = start(&[]).await;
    let mut eager = SocksClient::connect(&node.client).unwrap();
    // Greeting, request and the application's own bytes in one segment.
    eager.send(
        &[
            &[5, 1, 0][..],
            &request(1, &host(ECHO_HOST), SERVICE_PORT),
            b"eager",
        ]
        .concat(),
    );
    assert_eq!(eager.recv::<2>(), [5, 0]);
    assert_eq!(eager.reply(), 0);
    assert_eq!(eager.recv::<5>(), *b"eager");
    // A client that half-closes still receives the whole response.
    let mut half = SocksClient::negotiated(&node.client);
    half.send(&[&request(1, &host(ECHO_HOST), SERVICE_PORT)[..], b"half"].concat());
    half.0.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(half.reply(), 0);
    let mut rest = Vec::new();
    half.0.read_to_end(&mut rest).unwrap();
    assert_eq!(rest, b"half");
    let mut slow = SocksClient::connect(&node.client).unwrap();
    for byte in [5, 1, 0] {
        slow.send(&[byte]);
    }
    assert_eq!(slow.recv::<2>(), [5, 0]);
    for byte in request(1, &host(ECHO_HOST), SERVICE_PORT) {
        slow.send(&[byte]);
    }
    assert_eq!(slow.reply(), 0);
    echoes(&mut slow.0, b"slow").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn each_failure_has_its_code_and_its_reason() {
    let (node, _agent) = start(&[]).await;
    let check = async |target: &[u8], port: u16, code: u8, flag: &str, reason: &str| {
        assert_eq!(reply_code(&node, target, port), code, "{reason}");
        node.wait_for_log(&["src.addr=10.77.0.1:", "direction=\"outbound\"", reason])
            .await;
        let flag = format!("response_flags=\"{flag}\"");
        assert!(
            node.counter("istio_tcp_connections_failed_total", &[&flag]) > 0,
            "{flag}"
        );
    };
    // A closed port on the client's own loopback, then an address without a route.
    check(
        &v4(UNKNOWN_IP),
        9,
        5,
        "CONNECT",
        "cannot connect to 10.99.0.8:9",
    )
    .await;
    check(
        &v4(Ipv4Addr::new(192, 0, 2, 1)),
        9,
        3,
        "CONNECT",
        "cannot connect to 192.0.2.1:9",
    )
    .await;
    check(&v4(SERVER_IP), 9, 5, "CONNECT", "with status 503").await;
    check(
        &v4(SERVICE_VIP),
        9,
        4,
        "NO_ROUTE",
        "cannot take the connection",
    )
    .await;
    check(
        &v4(Ipv4Addr::LOCALHOST),
        15080,
        2,
        "NO_ROUTE",
        "destination 127.0.0.1:15080 is this proxy itself",
    )
    .await;
    check(
        &v4(Ipv4Addr::UNSPECIFIED),
        15001,
        2,
        "NO_ROUTE",
        "destination 0.0.0.0:15001 is this proxy itself",
    )
    .await;
    check(
        &host("example.com"),
        80,
        4,
        "DNS",
        "example.com can't be resolved: no upstream server answered",
    )
    .await;
    check(
        &host("a..b"),
        80,
        4,
        "DNS",
        "\\\"a..b\\\" is not a valid host name",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_denied_client_gets_the_not_allowed_reply() {
    let (node, _agent) = Node::start_with_env(vec![deny_client("no")], &[ENABLE_SOCKS5]).await;
    node.wait_for_policy("no").await;
    for _ in 0..ATTEMPTS {
        assert_eq!(reply_code(&node, &v4(SERVER_IP), APPLICATION_PORT), 2);
    }
    node.wait_for_log(&["direction=\"outbound\"", "with status 401"])
        .await;
    node.wait_for_log(&["direction=\"inbound\"", "default/no"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_request_gets_an_error_reply_and_is_logged() {
    let (mut node, _agent) = start(&[]).await;
    let mut reasons = Vec::new();
    let mut check =
        |greeting: &[u8], request: Option<&[u8]>, expected: &[u8], reason: &'static str| {
            let mut client = SocksClient::connect(&node.client).unwrap();
            client.send(greeting);
            if let Some(request) = request {
                assert_eq!(client.recv::<2>(), [5, 0]);
                client.send(request);
            }
            let mut received = Vec::new();
            client.0.read_to_end(&mut received).unwrap();
            assert_eq!(received, expected, "{reason}");
            reasons.push(reason);
        };
    let hello = [5, 1, 0];
    let reply = |code| [5, code, 0, 1, 0, 0, 0, 0, 0, 0];
    let target = v4(SERVICE_VIP);
    check(
        &[4, 1, 0, 80, 10, 0, 0, 1, 0],
        None,
        &[5, 0xff],
        "begins with byte 0x04",
    );
    check(
        b"GET / HTTP/1.1\r\n\r\n",
        None,
        &[5, 0xff],
        "begins with byte 0x47",
    );
    check(
        &[5, 1, 2],
        None,
        &[5, 0xff],
        "methods is \\\"no authentication\\\"",
    );
    check(
        &hello,
        Some(&request(2, &target, 80)),
        &reply(7),
        "command 2 is not supported",
    );
    check(
        &hello,
        Some(&request(3, &target, 80)),
        &reply(7),
        "command 3 is not supported",
    );
    check(
        &hello,
        Some(&request(1, &[9], 80)),
        &reply(8),
        "address type 9 is unknown",
    );
    check(
        &hello,
        Some(&request(1, &[3, 0], 80)),
        &reply(1),
        "host name is empty",
    );
    check(
        &hello,
        Some(&request(1, &[3, 2, 0xff, 0xff], 80)),
        &reply(1),
        "not UTF-8",
    );
    check(
        &hello,
        Some(&request(1, &target, 0)),
        &reply(1),
        "port 0 is not a valid destination",
    );
    let count = reasons.len() as u64;
    for reason in reasons {
        node.wait_for_log(&["connection failed", "SOCKS5: ", reason])
            .await;
    }
    let flag = ["response_flags=\"BAD_REQUEST\"", "reporter=\"source\""];
    assert_eq!(
        node.counter("istio_tcp_connections_failed_total", &flag),
        count
    );
    assert!(
        node.get(15000, "/config_dump")
            .contains("address type 9 is unknown")
    );
    // A client that disconnects mid-request, and one that only probes the port.
    let mut half = SocksClient::connect(&node.client).unwrap();
    half.send(&[5, 9]);
    drop(half);
    node.wait_for_log(&["connection failed", "ended in the middle of its request"])
        .await;
    drop(SocksClient::connect(&node.client).unwrap());
    node.wait_for_log(&["SOCKS5 client closed without sending data"])
        .await;
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..500 {
        let mut client = SocksClient::connect(&node.client).unwrap();
        let mut bytes = [&hello[..], &request(1, &host(ECHO_HOST), SERVICE_PORT)].concat();
        for _ in 0..3 {
            let offset = rng.random_range(0..bytes.len());
            bytes[offset] = rng.random();
        }
        let end = rng.random_range(0..=bytes.len());
        // The proxy may close the connection during the write.
        let _ = client.0.write_all(&bytes[..end]);
    }
    assert_eq!(reply_code(&node, &host(ECHO_HOST), SERVICE_PORT), 0);
    assert!(node.is_running());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pending_handshake_counts_toward_the_connection_limit() {
    let (node, _agent) = start(&[("MAX_CONNECTIONS_PER_POD", "2")]).await;
    let _idle = SocksClient::connect(&node.client).unwrap();
    // Connections are accepted in order, so both count toward the limit once this one has negotiated.
    let _stalled = SocksClient::negotiated(&node.client);
    for _ in 0..ATTEMPTS {
        assert!(connect_was_reset(
            SocksClient::connect(&node.client).map(|client| client.0)
        ));
    }
    node.wait_for_log(&["connection failed", "MAX_CONNECTIONS_PER_POD"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_handshake_times_out_and_frees_its_slot() {
    let settings = [
        ("MAX_CONNECTIONS_PER_POD", "2"),
        ("SOCKS5_HANDSHAKE_TIMEOUT", "200ms"),
    ];
    let (node, _agent) = start(&settings).await;
    let mut idle = SocksClient::connect(&node.client).unwrap();
    let mut stalled = node.while_stopped(|| {
        let mut stalled = SocksClient::connect(&node.client).unwrap();
        // A greeting, and the start of a request.
        stalled.send(&[5, 2, 2, 0, 5, 1]);
        stalled
    });
    assert_eq!(idle.recv::<2>(), [5, 0xff]);
    assert_eq!(stalled.recv::<2>(), [5, 0]);
    assert_eq!(stalled.reply(), 1);
    node.wait_for_log(&[
        "connection failed",
        "the request was not complete within 200ms",
    ])
    .await;
    idle.assert_eof();
    stalled.assert_eof();
    node.eventually("connections are accepted again", |node| {
        let Ok(mut client) = SocksClient::connect(&node.client) else {
            return false;
        };
        client.0.write_all(&[5, 1, 0]).is_ok() && client.0.read_exact(&mut [0; 2]).is_ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_pod_itself_is_served_and_only_under_its_own_identity() {
    let (node, agent) = start(&SHORT_WORKLOAD_WAIT).await;
    // The listener is unreachable from outside the pod.
    let outside = node.server.enter(|| {
        TcpStream::connect_timeout(
            &(IpAddr::from(crate::harness::CLIENT_IP), 15080).into(),
            HANG_TIMEOUT,
        )
    });
    assert_eq!(
        outside.unwrap().unwrap_err().kind(),
        ErrorKind::ConnectionRefused
    );
    // A network namespace that has none of the addresses of the workload that it was added as.
    let wrong_netns = Netns::create().unwrap();
    wrong_netns.loopback_up().unwrap();
    assert_eq!(agent.delete("client").await, "");
    assert_eq!(agent.add("client", &wrong_netns).await, "");
    let mut client = SocksClient::negotiated(&wrong_netns);
    assert_eq!(client.connect_to(&host(ECHO_HOST), SERVICE_PORT), 2);
    client.assert_eof();
    node.wait_for_log(&[
        "connection failed",
        "handed over as pod default/client has none of the addresses",
    ])
    .await;
    // A pod that is unknown to the mesh.
    let unknown = Netns::create().unwrap();
    unknown.loopback_up().unwrap();
    assert_eq!(agent.add("unknown", &unknown).await, "");
    let mut client = SocksClient::negotiated(&unknown);
    assert_eq!(client.connect_to(&v4(SERVER_IP), 80), 1);
    node.wait_for_log(&["connection failed", "workload default/unknown is not known"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hostnames_require_the_dns_proxy() {
    let (node, _agent) = start(&[("ISTIO_META_DNS_CAPTURE", "false")]).await;
    assert_eq!(reply_code(&node, &host(ECHO_HOST), SERVICE_PORT), 4);
    node.wait_for_log(&["connection failed", "DNS is switched off"])
        .await;
    assert_eq!(reply_code(&node, &v4(SERVICE_VIP), SERVICE_PORT), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn socks5_is_disabled_by_default() {
    let (node, _agent) = Node::start(vec![]).await;
    let error = SocksClient::connect(&node.client).map(|_| ()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    let occupant = node
        .client
        .enter(|| std::net::TcpListener::bind(SOCKS5_ADDR));
    assert!(
        occupant.unwrap().is_ok(),
        "the port must be free for the application"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_successor_inherits_the_listener_and_the_predecessor_releases_it() {
    let (mut node, _agent) = start(&[SHORT_PROBATION]).await;
    let mut before = SocksClient::negotiated(&node.client);
    assert_eq!(before.connect_to(&host(ECHO_HOST), SERVICE_PORT), 0);
    let mut successor = node.start_successor("log2", &[ENABLE_SOCKS5]);
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    successor
        .wait_for_log("took over from the predecessor")
        .await;
    assert!(
        successor.log().contains("handed_over=5"),
        "{}",
        successor.log()
    );
    assert_eq!(reply_code(&node, &host(ECHO_HOST), SERVICE_PORT), 0);
    assert!(node.exited().await.success());
    echoes(&mut before.0, b"moved").unwrap();
    drop(before);
    assert_eq!(reply_code(&node, &host(ECHO_HOST), SERVICE_PORT), 0);
    successor.kill();
    let error = SocksClient::connect(&node.client).map(|_| ()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
}

#[tokio::test(flavor = "multi_thread")]
async fn adding_a_pod_fails_if_its_socks5_port_is_in_use() {
    let (_node, agent) = start(&[]).await;
    let taken = Netns::create().unwrap();
    taken.loopback_up().unwrap();
    let _occupant = taken
        .enter(|| std::net::TcpListener::bind(SocketAddr::from(SOCKS5_ADDR)))
        .unwrap()
        .unwrap();
    let error = agent.add("taken", &taken).await;
    assert!(error.contains("cannot listen on port 15080"), "{error}");
}
