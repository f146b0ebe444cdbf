// SPDX-License-Identifier: Apache-2.0
//! Packet captures on the node links: traffic between captured pods is never plaintext.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, PoisonError};

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, Lab, STRICT_POLICY, SharedLab, eventually};
use e2e::network::sniff::{Flow, Traffic};
use e2e::topology::Node;

static SHARED: SharedLab = SharedLab::new("capture", env!("CARGO_BIN_EXE_e2e"));

const CAPTURED: [&str; 5] = [
    "shop/client",
    "shop/stranger",
    "shop/web-a",
    "shop/web-b",
    "strict/ledger",
];

fn lab() -> &'static Lab {
    SHARED.lab()
}

fn marker() -> String {
    format!("marker-{:032x}", rand::random::<u128>())
}

/// Captures packets on both nodes while `during` runs. One test at a time: concurrent traffic would fill the buffers.
fn capture_packets(marker: &str, during: impl FnOnce() -> anyhow::Result<()>) -> [Traffic; 2] {
    static TEST_LOCK: Mutex<()> = Mutex::new(());
    let _lock = TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let on_both = || lab().capture_during(Node::B, Some(marker), during);
    let (((), on_b), on_a) = lab()
        .capture_during(Node::A, Some(marker), on_both)
        .unwrap();
    [on_a, on_b]
}

fn addresses(pod: &str) -> [IpAddr; 2] {
    lab().pod(pod).unwrap().addresses.unwrap().both()
}

#[test]
fn captured_pods_never_send_plaintext_to_each_other() {
    let marker = marker();
    let captures = capture_packets(&marker, || {
        for source in CAPTURED {
            for destination in CAPTURED
                .into_iter()
                .filter(|destination| *destination != source)
            {
                for target in [lab().v4(destination, 9000)?, lab().v6(destination, 9000)?] {
                    let report = lab().traffic(
                        source,
                        &[
                            "echo",
                            &target.to_string(),
                            "--bytes",
                            "20000",
                            "--marker",
                            &marker,
                        ],
                    )?;
                    ensure!(
                        report.is_done(),
                        "{source} → {destination}: {}",
                        report.outcome
                    );
                }
            }
            for service in ["10.96.0.10:9000", "[fd96::10]:9000", "10.96.0.30:9000"] {
                let report = lab().traffic(
                    source,
                    &["echo", service, "--bytes", "20000", "--marker", &marker],
                )?;
                ensure!(report.is_done(), "{source} → {service}: {}", report.outcome);
            }
        }
        Ok(())
    });
    let pods: Vec<IpAddr> = CAPTURED.into_iter().flat_map(addresses).collect();
    let between =
        |flow: &&Flow| pods.contains(&flow.source.ip()) && pods.contains(&flow.destination.ip());
    for node_capture in &captures {
        assert_eq!(
            node_capture.with_marker().collect::<Vec<_>>(),
            Vec::<&Flow>::new(),
            "the marker was sent in plaintext"
        );
        let flows: Vec<&Flow> = node_capture
            .flows
            .iter()
            .filter(between)
            .filter(|flow| flow.bytes > 0)
            .collect();
        assert!(!flows.is_empty(), "nothing was captured");
        for flow in flows {
            assert!(flow.is_tunnel(), "not tunneled: {flow:?}");
            assert!(flow.tls, "not TLS: {flow:?}");
        }
    }
}

#[test]
fn the_marker_is_visible_when_one_end_is_outside_the_mesh() {
    // Positive control: shows that the test above would detect plaintext.
    for (source, destination) in [
        ("outside/legacy", "shop/web-b"),
        ("shop/web-b", "outside/legacy"),
    ] {
        let marker = marker();
        let target = lab().v4(destination, 9000).unwrap().to_string();
        let captures = capture_packets(&marker, || {
            let report = lab().traffic(
                source,
                &["echo", &target, "--bytes", "20000", "--marker", &marker],
            )?;
            ensure!(report.is_done(), "{}", report.outcome);
            Ok(())
        });
        for node_capture in &captures {
            assert!(
                node_capture.with_marker().count() >= 2,
                "{source} → {destination}: {node_capture:?}"
            );
        }
    }
}

#[test]
fn bytes_on_the_wire_match_bytes_sent_in_both_directions() {
    // A pair that no other test of this file uses.
    let target = lab().v4("shop/vault", 9000).unwrap().to_string();
    let captures = capture_packets("-", || {
        let report = lab().traffic("shop/client", &["echo", &target, "--bytes", "500000"])?;
        ensure!(report.is_done(), "{}", report.outcome);
        Ok(())
    });
    let (client, server) = (addresses("shop/client")[0], addresses("shop/vault")[0]);
    for node_capture in &captures {
        for direction in [(client, server), (server, client)] {
            let flows = node_capture
                .between(client, server)
                .filter(|flow| (flow.source.ip(), flow.destination.ip()) == direction);
            let bytes: u64 = flows.map(|flow| flow.bytes).sum();
            // TLS adds a few bytes to each record and does not compress.
            assert!(
                (500_000..600_000).contains(&bytes),
                "{direction:?}: {bytes} bytes"
            );
        }
    }
}

#[test]
fn health_checks_reach_a_captured_pod_in_plaintext_from_the_probe_address() {
    let [ledger, _] = addresses("strict/ledger");
    // Queried through the mesh, so that the query itself is not plaintext.
    let target = SocketAddr::new(ledger, 8080).to_string();
    let probes = || -> anyhow::Result<u32> {
        let report = lab().traffic("shop/client", &["get", &target, "/asked/healthz"])?;
        Ok(report.response.unwrap_or_default().parse()?)
    };
    let captures = capture_packets("-", || {
        let before = probes()?;
        eventually("two more health checks", HANG_TIMEOUT, || {
            ensure!(probes()? >= before + 2, "not yet");
            Ok(())
        })
    });
    let checks: Vec<&Flow> = captures[1]
        .flows
        .iter()
        .filter(|flow| flow.destination == (ledger, 8080).into() && flow.bytes > 0)
        .collect();
    assert!(
        !checks.is_empty(),
        "no health check was seen: {:?}",
        captures[1]
    );
    for check in checks {
        assert_eq!(
            check.source.ip(),
            IpAddr::from(capture::contract::PROBE_SOURCE_V4),
            "{check:?}"
        );
        assert!(
            check.first.starts_with("PLAINTEXT \"GET /healthz"),
            "{check:?}"
        );
    }
    // The namespace is STRICT, and the pod is still ready.
    lab()
        .wait_for_policy("strict/ledger", STRICT_POLICY)
        .unwrap();
    lab().wait_ready("strict/ledger").unwrap();
}
