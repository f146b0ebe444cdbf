// SPDX-License-Identifier: Apache-2.0
//! Malformed, oversized and spoofed messages on the APIs between daemons (ZDS, CNI, xDS, CA). Each is rejected with a
//! reason and counted, other clients are unaffected, and nothing leaks.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use capture::seqpacket::{SeqPacket, SeqPacketListener};
use e2e::handle::HANG_TIMEOUT;
use e2e::handle::metrics::Metrics;
use e2e::harness::fault_run::Timings;
use e2e::topology::Node;
use e2e::workloads::hostile::connection_flood::ConnectionFloodReport;
use e2e::workloads::hostile::grpc::GrpcReport;

use super::fixture::{
    BackgroundPeer, Fixture, finish_run, fixture, wait_for_count, wait_for_fds_closed,
};

/// Scrapes a daemon's metrics and sums the matching samples.
fn metric_sum(
    fixture: &Fixture,
    location: &str,
    address: &str,
    name: &str,
    labels: &[(&str, &str)],
) -> f64 {
    let page = fixture.get(location, address, "/metrics").unwrap();
    Metrics::parse(&page).sum(name, labels)
}

fn agent_metric(fixture: &Fixture, name: &str, labels: &[(&str, &str)]) -> f64 {
    metric_sum(fixture, "node-b", "127.0.0.1:15014", name, labels)
}

fn in_runtime<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(work)
}

/// Checks that a new pod starts and is reachable over HBONE.
fn assert_pod_starts(fixture: &Fixture, timings: &mut Timings) {
    fixture.apply_pod("shop/late", Node::B);
    timings.time("pod start", || fixture.lab.wait_ready("shop/late").unwrap());
    fixture.wait_reachable("shop/late");
    fixture.remove_pod("shop/late");
}

pub(crate) fn bad_ztunnels() -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    let run = fixture.start_run();
    let agent = fixture.lab.process("istio-cni-node-b").unwrap();
    let fds_before = agent.open_fds().unwrap();
    let path = fixture.lab.state().node(Node::B).join("ztunnel.sock");
    let before = agent_metric(&fixture, "redirect_ztunnel_dropped_total", &[]);
    in_runtime(async {
        let null = File::open("/dev/null").unwrap();
        // No hello, then hellos that are invalid, too long, carry a descriptor, or are truncated.
        let idle = SeqPacket::connect(&path).unwrap();
        for (bytes, fds) in [
            (vec![0xff; 40], vec![]),
            (vec![0x0a; 5000], vec![]),
            (vec![0x08, 0x01], vec![null.as_fd()]),
            (vec![0x0a, 0x7f, 0x01], vec![]),
        ] {
            let socket = SeqPacket::connect(&path).unwrap();
            socket.send_with(&bytes, &fds).await.unwrap();
            let timeout = HANG_TIMEOUT;
            let packet = tokio::time::timeout(timeout, socket.recv(4096))
                .await
                .unwrap();
            // The agent closes the connection, or resets it if data was unread.
            assert!(
                packet.is_ok_and(|packet| packet.is_eof()),
                "{bytes:?} got a response"
            );
        }
        drop(idle);
        // A valid hello, followed by a malformed response.
        let client = SeqPacket::connect(&path).unwrap();
        client.send(&[0x08, 0x01], None).await.unwrap();
        client.send(&[0xff; 30], None).await.unwrap();
        let dropped =
            async { while client.recv(4096).await.is_ok_and(|packet| !packet.is_eof()) {} };
        tokio::time::timeout(HANG_TIMEOUT, dropped).await.unwrap();
        // The maximum number of connections, all idle, while a pod starts.
        let _idle: Vec<_> = (0..8).map(|_| SeqPacket::connect(&path).unwrap()).collect();
        assert_pod_starts(&fixture, &mut timings);
    });
    for reason in ["hello: ", "response: "] {
        let line = run.wait_for_log("istio-cni-node-b", &["ztunnel connection dropped", reason]);
        println!("{}", line.unwrap());
    }
    wait_for_count("each dropped connection", before + 5.0, || {
        agent_metric(&fixture, "redirect_ztunnel_dropped_total", &[])
    });
    wait_for_fds_closed(&agent, fds_before + 2);
    let result = finish_run("malformed messages from ztunnels", run);
    assert!(result.traffic.failures().is_empty());
    timings
}

/// Sends raw bytes to the plugin socket and returns the whole response.
fn exchange(path: &Path, bytes: &[u8]) -> String {
    let mut socket = UnixStream::connect(path).unwrap();
    socket.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
    // The agent may reject the request before it has read all of it.
    let _rejected_early = socket.write_all(bytes);
    let mut response = Vec::new();
    let mut chunk = [0; 4096];
    loop {
        match socket.read(&mut chunk) {
            Ok(0) => break,
            Ok(count) => response.extend_from_slice(&chunk[..count]),
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => break,
            Err(error) => panic!("no response in time: {error}"),
        }
    }
    String::from_utf8_lossy(&response).into_owned()
}

fn post(path: &str, body: &str) -> Vec<u8> {
    format!(
        "POST {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
    .into_bytes()
}

pub(crate) fn bad_plugins() -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    let run = fixture.start_run();
    let agent = fixture.lab.process("istio-cni-node-b").unwrap();
    let fds_before = agent.open_fds().unwrap();
    let path = fixture
        .lab
        .state()
        .node(Node::B)
        .join("istio-cni/pluginevent.sock");
    let address = fixture.lab.v4("shop/web-b", 0).unwrap().ip();
    let add = |namespace: &str, pod: &str, netns: &str| {
        let body = serde_json::json!({
            "Netns": netns, "PodName": pod, "PodNamespace": namespace,
            "IPs": [{"Address": {"IP": address}}],
        });
        post("/cmdadd", &body.to_string())
    };
    let netns_of = |pod: &str| fixture.lab.pod(pod).unwrap().netns.display().to_string();
    let deep = "[".repeat(60_000);
    let unfinished = b"POST /cmdadd HTTP/1.1\r\nHost: x\r\nContent-Length: 9000\r\n\r\n{".to_vec();
    // Description, request, expected status, and the counter's `reason` label if the request is malformed.
    let cases: [(&str, Vec<u8>, &str, Option<&str>); 11] = [
        ("not HTTP", vec![0xa5; 512], "400", None),
        (
            "truncated request line",
            b"POST /cmdadd HTT".to_vec(),
            "",
            None,
        ),
        ("truncated body", unfinished, "408", Some("timeout")),
        ("invalid JSON", post("/cmdadd", "{"), "400", Some("json")),
        (
            "wrong JSON schema",
            post("/cmddel", "{\"a\": 1}"),
            "400",
            Some("json"),
        ),
        ("deep JSON", post("/cmdadd", &deep), "400", Some("json")),
        (
            "oversized body",
            post("/cmdadd", &"x".repeat(100_000)),
            "500",
            Some("body"),
        ),
        (
            "unknown path",
            post("/no/such/place", "{}"),
            "404",
            Some("path"),
        ),
        (
            "unknown pod",
            add("shop", "nobody", &netns_of("shop/web-b")),
            "500",
            None,
        ),
        (
            "missing netns",
            add("shop", "web-b", "/no/such/netns"),
            "500",
            None,
        ),
        (
            "another pod's netns",
            add("shop", "web-b", &netns_of("shop/vault")),
            "500",
            None,
        ),
    ];
    let rejected = |label: &str| {
        agent_metric(
            &fixture,
            "redirect_plugin_refused_total",
            &[("reason", label)],
        )
    };
    for (case, bytes, status, label) in &cases {
        let before = label.map(rejected);
        let response = exchange(&path, bytes);
        let first = response.lines().next().unwrap_or_default();
        let last = response.lines().last().unwrap_or_default();
        println!("{case}: {first}: {last}");
        assert!(first.contains(status), "{case}: {response}");
        assert!(!first.contains(" 200 "), "{case}: {response}");
        if let (Some(label), Some(before)) = (label, before) {
            let counted = wait_for_count(case, before + 1.0, || rejected(label));
            assert_eq!(counted - before, 1.0, "{case} as {label}");
        }
    }
    // Idle connections do not lock out the plugin.
    let idle: Vec<_> = (0..200)
        .map(|_| UnixStream::connect(&path).unwrap())
        .collect();
    assert_pod_starts(&fixture, &mut timings);
    drop(idle);
    for reason in [
        "reading the body",
        "no route for POST /no/such/place",
        "/no/such/netns",
    ] {
        run.wait_for_log("istio-cni-node-b", &[reason]).unwrap();
    }
    // The spoofed requests did not affect web-b and vault.
    for pod in ["shop/web-b", "shop/vault"] {
        fixture.wait_reachable(pod);
    }
    wait_for_fds_closed(&agent, fds_before + 2);
    let result = finish_run("invalid plugin requests", run);
    assert!(result.traffic.failures().is_empty());
    timings
}

pub(crate) fn bad_agent() -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    let run = fixture.start_run();
    let proxy = fixture.lab.process("ztunnel-b").unwrap();
    let fds_before = proxy.open_fds().unwrap();
    let path: PathBuf = fixture.lab.state().node(Node::B).join("ztunnel.sock");
    let rejected = |label: &str| {
        let metrics = fixture.lab.metrics(Node::B).unwrap();
        metrics.sum("culvert_zds_refused_total", &[("reason", label)])
    };
    let before = ["unreadable", "protocol", "pod"].map(rejected);
    fixture.lab.keep_down("istio-cni-node-b").unwrap();
    in_runtime(async {
        let listener = SeqPacketListener::bind(&path).unwrap();
        let null = File::open("/dev/null").unwrap();
        let other = File::open("/proc/self/exe").unwrap();
        // `add` messages for UID "x", without and with workload info.
        let nameless = [0x0a, 0x03, 0x0a, 0x01, b'x'];
        let named = [
            0x0a, 0x0e, 0x0a, 0x01, b'x', 0x12, 0x09, 0x0a, 0x01, b'p', 0x12, 0x01, b'n', 0x1a,
            0x01, b's',
        ];
        let no_fds: Vec<std::os::fd::BorrowedFd<'_>> = vec![];
        let one_fd = vec![null.as_fd()];
        let two_fds = vec![null.as_fd(), other.as_fd()];
        let timeout = HANG_TIMEOUT;
        for (case, bytes, fds) in [
            ("invalid protobuf", vec![0xff; 40], &no_fds),
            ("oversized message", vec![0x0a; 9000], &no_fds),
            ("two descriptors", named.to_vec(), &two_fds),
            ("a pod without a name", nameless.to_vec(), &one_fd),
            ("a pod without a netns", named.to_vec(), &no_fds),
            ("a descriptor that is not a netns", named.to_vec(), &one_fd),
            ("unknown message type", vec![0xda, 0x3e, 0x00], &no_fds),
        ] {
            let agent = tokio::time::timeout(timeout, listener.accept()).await;
            let agent = agent.expect("ztunnel did not reconnect").unwrap();
            tokio::time::timeout(timeout, agent.recv(64))
                .await
                .unwrap()
                .unwrap();
            agent.send_with(&bytes, fds).await.unwrap();
            let response = tokio::time::timeout(timeout, agent.recv(4096)).await;
            let response = response.expect("ztunnel did not respond").unwrap();
            let text = String::from_utf8_lossy(&response.bytes).into_owned();
            println!("{case}: {}", text.trim());
            assert!(text.len() > 10, "{case} is not rejected with a reason");
        }
    });
    for (label, before) in ["unreadable", "protocol", "pod"].into_iter().zip(before) {
        println!("{label}: {}", rejected(label) - before);
    }
    wait_for_count("unreadable", before[0] + 3.0, || rejected("unreadable"));
    wait_for_count("pod", before[2] + 3.0, || rejected("pod"));
    fixture.lab.allow_start("istio-cni-node-b").unwrap();
    fixture.wait_all_ready();
    assert_pod_starts(&fixture, &mut timings);
    wait_for_fds_closed(&proxy, fds_before + 40);
    let result = finish_run("malformed messages from the agent", run);
    assert!(
        result.traffic.failures().is_empty(),
        "{:?}",
        result.traffic.failures()
    );
    timings
}

pub(crate) fn bad_xds_clients() -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    let run = fixture.start_run();
    let process = fixture.lab.process("istiod-lite").unwrap();
    let (fds_before, memory) = (process.open_fds().unwrap(), process.memory().unwrap());
    let member_args = fixture.member_args(Node::A);
    let call = |method: &str, arguments: &[&str]| -> GrpcReport {
        let mut all = vec!["grpc", "--method", method];
        all.extend(arguments);
        all.extend(member_args.iter().map(String::as_str));
        fixture.run_hostile(Node::A, None, &all)
    };
    let discovery =
        "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources";
    let certificates = "/istio.v1.auth.IstioCertificateService/CreateCertificate";
    let rejected = |label: &str| {
        let labels = [("reason", label)];
        metric_sum(
            &fixture,
            "istiod-lite",
            "127.0.0.1:8080",
            "culvert_xds_refused_total",
            &labels,
        )
    };
    let before = rejected("malformed");
    // Description, method, arguments, accepted gRPC codes, and a part of the status message.
    type Call<'a> = (&'a str, &'a str, &'a [&'a str], &'a [i32], &'a str);
    let cases: [Call<'_>; 5] = [
        (
            "node field of the wrong type",
            discovery,
            &["--bytes", "0801"],
            &[3],
            "can't be read",
        ),
        (
            "truncated message",
            discovery,
            &["--bytes", "0a04", "--times", "1"],
            &[3],
            "can't be read",
        ),
        (
            "five megabytes",
            discovery,
            &["--bytes", "1201", "--times", "2621440"],
            &[3, 8, 11],
            "",
        ),
        (
            "empty request",
            discovery,
            &["--bytes", ""],
            &[3],
            "no node id",
        ),
        (
            "malformed certificate request",
            certificates,
            &["--bytes", "08ff"],
            &[3, 13],
            "",
        ),
    ];
    for (case, method, arguments, codes, text) in cases {
        let report = call(method, arguments);
        println!("{case}: {report:?}");
        let (code, message) = report.status.unwrap_or_else(|| panic!("{case}: no status"));
        assert!(codes.contains(&code), "{case}: {code} {message}");
        assert!(message.contains(text), "{case}: {message}");
        assert_eq!(report.messages, 0, "{case}");
    }
    wait_for_count("malformed", before + 2.0, || rejected("malformed"));
    for text in ["can't be read", "no node id"] {
        let line = run.wait_for_log("istiod-lite", &["discovery stream refused", text]);
        println!("{}", line.unwrap());
    }
    // Clients that send non-TLS data.
    let address = "10.77.0.10:15012";
    let failures = || {
        metric_sum(
            &fixture,
            "istiod-lite",
            "127.0.0.1:8080",
            "culvert_xds_handshake_failures_total",
            &[],
        )
    };
    let failed = failures();
    let arguments = ["crowd", address, "--count", "200", "--manner", "garbage"];
    let garbage = BackgroundPeer::<ConnectionFloodReport>::start(&fixture, Node::A, &arguments);
    wait_for_count("garbage", failed + 200.0, failures);
    // Idle clients that exceed the handshake limit and reconnect when evicted.
    let arguments = ["crowd", address, "--count", "600", "--again"];
    let idle = BackgroundPeer::<ConnectionFloodReport>::start(&fixture, Node::A, &arguments);
    assert_pod_starts(&fixture, &mut timings);
    wait_for_count("each eviction", failed + 544.0, failures);
    let garbage_report = garbage.stop();
    println!("{garbage_report:?}");
    assert_eq!(garbage_report.closed_by_server, 200, "{garbage_report:?}");
    let idle = idle.stop();
    println!("idle: {idle:?}");
    assert!(idle.closed_by_server >= 344, "{idle:?}");
    for text in [
        "evicted: the handshake limit is reached",
        "TLS handshake failed",
    ] {
        run.wait_for_log("istiod-lite", &[text]).unwrap();
    }
    wait_for_fds_closed(&process, fds_before + 4);
    let grown = process.memory().unwrap().saturating_sub(memory);
    println!("memory grown by {} KiB", grown >> 10);
    assert!(grown < 64 << 20, "{grown} bytes more than before");
    let result = finish_run("malformed requests to the control plane", run);
    assert!(result.traffic.failures().is_empty());
    timings
}
