// SPDX-License-Identifier: Apache-2.0
//! TCP semantics through the mesh: every byte arrives in order, and each direction closes independently.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

use std::net::SocketAddr;

use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually};
use e2e::host::environment::Environment;
use e2e::topology::Node;
use e2e::workloads::traffic::{Outcome, Report};

static SHARED: SharedLab = SharedLab::new("traffic", env!("CARGO_BIN_EXE_e2e"));

fn lab() -> &'static Lab {
    SHARED.lab()
}

fn traffic_ok(from: &str, arguments: &[&str]) -> Report {
    let report = lab().traffic(from, arguments).unwrap();
    assert_eq!(
        report.outcome,
        Outcome::Done,
        "{from}: {arguments:?}: {report:?}"
    );
    report
}

fn echo(from: &str, target: SocketAddr, bytes: u64) -> Report {
    let report = traffic_ok(
        from,
        &["echo", &target.to_string(), "--bytes", &bytes.to_string()],
    );
    assert_eq!((report.sent, report.received), (bytes, bytes));
    report
}

fn web_b(port: u16) -> SocketAddr {
    lab().v4("shop/web-b", port).unwrap()
}

/// The same suites run on both HBONE engines; this checks that the configured one is in use.
#[test]
fn the_proxies_run_the_configured_engine() {
    let environment = Environment::from_process();
    for node in ["node-a", "node-b"] {
        let dump = traffic_ok(node, &["get", "127.0.0.1:15000", "/config_dump"]);
        let dump: serde_json::Value = serde_json::from_str(&dump.response.unwrap()).unwrap();
        let engine = dump["config"]["hboneEngine"].as_str();
        assert_eq!(engine, Some(environment.hbone_engine()), "{node}");
    }
}

#[test]
fn pod_reaches_pod_on_the_other_node_and_both_proxies_log_both_ends() {
    let report = echo("shop/client", web_b(9000), 1 << 20);
    let source = report.local.unwrap();
    let outbound = lab()
        .wait_for_access_log(Node::A, "the outbound connection", |entry| {
            entry.is_final() && entry.source() == Some(source)
        })
        .unwrap();
    assert!(outbound.is("direction", "outbound"), "{outbound}");
    assert!(
        outbound.is("src.identity", "spiffe://cluster.local/ns/shop/sa/client"),
        "{outbound}"
    );
    assert!(
        outbound.is("dst.identity", "spiffe://cluster.local/ns/shop/sa/web"),
        "{outbound}"
    );
    assert_eq!(outbound.number("bytes_sent"), Some(1 << 20), "{outbound}");
    assert_eq!(outbound.number("bytes_recv"), Some(1 << 20), "{outbound}");
    let inbound = lab()
        .wait_for_access_log(Node::B, "the inbound connection", |entry| {
            entry.is_final()
                && entry.is_inbound()
                && entry.is("src.workload", "client")
                && entry.number("bytes_recv") == Some(1 << 20)
        })
        .unwrap();
    assert!(
        inbound.is("src.identity", "spiffe://cluster.local/ns/shop/sa/client"),
        "{inbound}"
    );
    assert!(
        inbound.is("dst.identity", "spiffe://cluster.local/ns/shop/sa/web"),
        "{inbound}"
    );
}

/// The suites find a connection in the access log by its source address.
#[test]
fn the_clients_of_a_lab_take_their_source_ports_from_its_counter() {
    let reports = [9000, 9000, 7777].map(|port| {
        let target = web_b(port).to_string();
        lab().traffic("shop/client", &["echo", &target]).unwrap()
    });
    let ports = reports
        .each_ref()
        .map(|report| report.local.unwrap().port());
    assert!(
        ports.is_sorted_by(|a, b| a < b) && ports.iter().all(|port| port % 2 == 0),
        "{ports:?}"
    );
    for report in reports {
        let is_match = |entry: &e2e::handle::access_log::Entry| {
            entry.source() == report.local && !entry.is_inbound()
        };
        let entry = lab()
            .wait_for_access_log(Node::A, "the connection", is_match)
            .unwrap();
        assert!(
            entry.is("dst.hbone_addr", &report.target.unwrap().to_string()),
            "{entry}"
        );
    }
}

#[test]
fn pod_reaches_pod_on_the_same_node() {
    echo(
        "shop/client",
        lab().v4("shop/web-a", 9000).unwrap(),
        1 << 20,
    );
}

#[test]
fn pods_reach_each_other_from_both_nodes() {
    echo(
        "shop/web-b",
        lab().v4("shop/client", 9000).unwrap(),
        100_000,
    );
}

#[test]
fn the_application_sees_the_client_pods_ip() {
    let report = traffic_ok("shop/client", &["get", &web_b(8080).to_string()]);
    let client = lab().pod("shop/client").unwrap().addresses.unwrap();
    let body = report.response.unwrap();
    assert!(
        body.contains(&format!("\"client\":\"{}:", client.v4)),
        "{body}"
    );
}

#[test]
fn a_service_is_balanced_over_its_endpoints_on_both_nodes() {
    let mut pods = std::collections::BTreeSet::new();
    for _request in 0..40 {
        let body = traffic_ok("shop/client", &["get", "10.96.0.10:80"])
            .response
            .unwrap();
        let body: serde_json::Value = serde_json::from_str(&body).unwrap();
        pods.insert(body["pod"].as_str().unwrap().to_owned());
        if pods.len() == 2 {
            return;
        }
    }
    panic!("only {pods:?} responded");
}

#[test]
fn a_service_is_reached_over_ipv6() {
    echo("shop/client", "[fd96::10]:9000".parse().unwrap(), 100_000);
}

#[test]
fn pods_reach_each_other_over_ipv6() {
    echo(
        "shop/client",
        lab().v6("shop/web-b", 9000).unwrap(),
        100_000,
    );
    echo(
        "shop/client",
        lab().v6("shop/web-a", 9000).unwrap(),
        100_000,
    );
}

#[test]
fn every_endpoint_of_a_headless_service_is_reached_by_its_own_address() {
    for pod in ["web-a", "web-b"] {
        let target = lab().v4(&format!("shop/{pod}"), 9001).unwrap();
        let greeting = traffic_ok("shop/client", &["greet", &target.to_string()])
            .response
            .unwrap();
        assert_eq!(greeting, format!("welcome to {pod}"));
    }
}

#[test]
fn a_pod_outside_reaches_pods_of_the_mesh_on_both_nodes() {
    echo("outside/legacy", web_b(9000), 1 << 20);
    echo(
        "outside/legacy",
        lab().v4("shop/web-a", 9000).unwrap(),
        1 << 20,
    );
    echo(
        "outside/legacy",
        lab().v6("shop/web-b", 9000).unwrap(),
        10_000,
    );
}

#[test]
fn pods_of_the_mesh_reach_a_pod_outside_from_both_nodes() {
    let legacy = lab().v4("outside/legacy", 9000).unwrap();
    echo("shop/client", legacy, 1 << 20);
    echo("shop/web-b", legacy, 1 << 20);
    echo(
        "shop/web-b",
        lab().v6("outside/legacy", 9000).unwrap(),
        10_000,
    );
}

#[test]
fn a_pod_reaches_itself_by_its_own_address() {
    echo(
        "shop/client",
        lab().v4("shop/client", 9000).unwrap(),
        10_000,
    );
}

#[test]
fn server_first_protocols_work() {
    for target in [
        web_b(9001),
        lab().v4("shop/web-a", 9001).unwrap(),
        "10.96.0.10:9001".parse().unwrap(),
    ] {
        traffic_ok("shop/client", &["greet", &target.to_string()]);
    }
    traffic_ok("outside/legacy", &["greet", &web_b(9001).to_string()]);
}

#[test]
fn the_client_still_receives_after_its_half_close() {
    let target = web_b(9002).to_string();
    for from in ["shop/client", "outside/legacy"] {
        traffic_ok(
            from,
            &["finish-after-sending", &target, "--bytes", "3000000"],
        );
        traffic_ok(from, &["finish-after-sending", &target, "--bytes", "0"]);
    }
}

#[test]
fn the_server_still_receives_after_its_half_close() {
    let (target, receipts) = (web_b(9003).to_string(), web_b(8080).to_string());
    for from in ["shop/client", "outside/legacy"] {
        traffic_ok(
            from,
            &[
                "finish-after-server",
                &target,
                "--receipts",
                &receipts,
                "--bytes",
                "3000000",
            ],
        );
    }
}

#[test]
fn a_gibibyte_arrives_both_ways_unchanged() {
    echo("shop/client", web_b(9000), 1 << 30);
}

#[test]
fn two_thousand_connections_are_open_at_once() {
    let report = traffic_ok(
        "shop/client",
        &[
            "parallel",
            &web_b(9000).to_string(),
            "--connections",
            "2000",
        ],
    );
    assert_eq!(report.connections, 2000);
}

#[test]
fn a_million_writes_of_one_byte_arrive() {
    let report = traffic_ok(
        "shop/client",
        &["drip", &web_b(9000).to_string(), "--writes", "1000000"],
    );
    assert_eq!((report.sent, report.received), (1_000_000, 1_000_000));
}

#[test]
fn connecting_to_a_closed_port_fails() {
    for from in ["shop/client", "outside/legacy"] {
        let target = web_b(7777).to_string();
        let report = lab().traffic(from, &["echo", &target]).unwrap();
        assert!(
            matches!(
                report.outcome,
                Outcome::Refused | Outcome::Reset | Outcome::Closed
            ),
            "{from}: {report:?}"
        );
    }
}

#[test]
fn both_proxies_count_the_bytes() {
    let labels = |reporter| {
        [
            ("reporter", reporter),
            ("source_workload", "stranger"),
            (
                "destination_principal",
                "spiffe://cluster.local/ns/shop/sa/web",
            ),
            ("connection_security_policy", "mutual_tls"),
        ]
    };
    let count = |node, reporter, name: &str| {
        lab().metrics(node).unwrap().sum(name, &labels(reporter)) as u64
    };
    let sides = [(Node::A, "source"), (Node::B, "destination")];
    let before =
        sides.map(|(node, reporter)| count(node, reporter, "istio_tcp_received_bytes_total"));
    echo("shop/stranger", web_b(9000), 123_456);
    for ((node, reporter), before) in sides.into_iter().zip(before) {
        eventually("the bytes are counted", HANG_TIMEOUT, || {
            let counted = count(node, reporter, "istio_tcp_received_bytes_total") - before;
            anyhow::ensure!(counted == 123_456, "{reporter} counted {counted}");
            Ok(())
        })
        .unwrap();
    }
}
