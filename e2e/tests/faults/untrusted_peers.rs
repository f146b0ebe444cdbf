// SPDX-License-Identifier: Apache-2.0
//! Untrusted peers and invalid requests at a pod's inbound ports: each is rejected at once, logged with a reason and
//! counted. A connection flood does not lock out other clients.

use std::time::Duration;

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::harness::fault_run::Timings;
use e2e::harness::load::now;
use e2e::topology::Node;
use e2e::workloads::hostile::connection_flood::ConnectionFloodReport;
use e2e::workloads::hostile::forge::{Forger, Validity};
use e2e::workloads::hostile::handshake::HandshakeReport;
use e2e::workloads::hostile::http2::ReceivedFrames;
use e2e::workloads::hostile::misrouted::MisroutedReport;

use super::fixture::{
    BACKGROUND_CONNECTIONS, BUSY, BackgroundPeer, Fixture, finish_run, fixture, record_p99,
    wait_for_count,
};

/// An identity that the mesh trusts and allows.
const CLIENT: &str = "spiffe://cluster.local/ns/shop/sa/client";

/// A peer whose TLS handshake must fail.
struct UntrustedPeer<'a> {
    name: &'a str,
    credentials: Option<String>,
    extra: &'a [&'a str],
    /// The counter's `reason` label.
    label: &'a str,
    /// A part of the error in the access log.
    text: &'a str,
    /// A part of the error that the peer sees.
    peer_error: &'a str,
}

fn rejected_handshakes(fixture: &Fixture, label: &str) -> f64 {
    let metrics = fixture.lab.metrics(Node::B).unwrap();
    metrics.sum("culvert_handshakes_refused_total", &[("reason", label)])
}

pub(crate) fn bad_handshakes() -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    let run = fixture.start_run();
    let forger = Forger::with_mesh_ca_key(fixture.lab.state()).unwrap();
    let signed = |names: &[&str], validity| Some(forger.certificate(names, validity).unwrap());
    let lookalike = Forger::with_lookalike_ca().unwrap();
    let peers = [
        UntrustedPeer {
            name: "no certificate",
            credentials: None,
            extra: &[],
            label: "no_certificate",
            text: "sent no certificates",
            peer_error: "CertificateRequired",
        },
        UntrustedPeer {
            name: "CA that only looks like the mesh's",
            credentials: Some(lookalike.certificate(&[CLIENT], Validity::Now).unwrap()),
            extra: &[],
            label: "unknown_issuer",
            text: "UnknownIssuer",
            peer_error: "UnknownCA",
        },
        UntrustedPeer {
            name: "another trust domain",
            credentials: signed(&["spiffe://elsewhere/ns/shop/sa/client"], Validity::Now),
            extra: &[],
            label: "trust_domain",
            text: "of another trust domain",
            peer_error: "alert",
        },
        UntrustedPeer {
            name: "two SPIFFE IDs",
            credentials: signed(
                &[CLIENT, "spiffe://cluster.local/ns/shop/sa/web"],
                Validity::Now,
            ),
            extra: &[],
            label: "no_identity",
            text: "exactly one SPIFFE id",
            peer_error: "alert",
        },
        UntrustedPeer {
            name: "expired certificate",
            credentials: signed(&[CLIENT], Validity::Expired),
            extra: &[],
            label: "expired",
            text: "expired",
            peer_error: "CertificateExpired",
        },
        UntrustedPeer {
            name: "certificate not valid yet",
            credentials: signed(&[CLIENT], Validity::NotYetValid),
            extra: &[],
            label: "not_valid_yet",
            text: "not valid yet",
            peer_error: "alert",
        },
        UntrustedPeer {
            name: "TLS 1.2",
            credentials: signed(&[CLIENT], Validity::Now),
            extra: &["--tls", "1.2"],
            label: "incompatible",
            text: "incompatible",
            peer_error: "ProtocolVersion",
        },
        UntrustedPeer {
            name: "wrong ALPN protocol",
            credentials: signed(&[CLIENT], Validity::Now),
            extra: &["--protocol", "http/1.1"],
            label: "protocol",
            text: "protocol",
            peer_error: "NoApplicationProtocol",
        },
    ];
    let target = fixture.hbone_addr("shop/web-b");
    for (index, peer) in peers.iter().enumerate() {
        // The log is rate-limited to five failures per second, including those of earlier tests.
        if index % 4 == 0 {
            std::thread::park_timeout(Duration::from_millis(1100));
        }
        let UntrustedPeer {
            name,
            credentials,
            extra,
            label,
            text,
            peer_error,
        } = peer;
        let before = rejected_handshakes(&fixture, label);
        let report: HandshakeReport = fixture.run_hostile(
            Node::A,
            credentials.as_deref(),
            &[&["shake", &target], *extra].concat(),
        );
        println!("{name}: {report:?}");
        assert!(!report.admitted, "{name}");
        let peer_saw = report.error.unwrap_or_default();
        assert!(
            peer_saw.contains(peer_error),
            "{name}: the peer saw: {peer_saw}"
        );
        timings.record("rejection", report.took);
        let entry = fixture
            .lab
            .wait_for_access_log(Node::B, name, |entry| {
                entry.error().is_some_and(|error| error.contains(text))
                    && entry.is_inbound()
                    && entry.is("dst.addr", &target)
            })
            .unwrap();
        println!("  {entry}");
        let counted =
            wait_for_count(name, before + 1.0, || rejected_handshakes(&fixture, label)) - before;
        assert_eq!(counted, 1.0, "{name} as {label}");
        fixture.wait_for_failure(Node::B, text);
    }
    // Control case: the same identity with a valid certificate and default settings is accepted.
    let valid = signed(&[CLIENT], Validity::Now);
    let report: HandshakeReport =
        fixture.run_hostile(Node::A, valid.as_deref(), &["shake", &target]);
    assert!(report.admitted, "{report:?}");
    let result = finish_run("untrusted peers", run);
    assert!(result.traffic.failures().is_empty());
    timings
}

pub(crate) fn bad_requests() {
    let fixture = fixture();
    let run = fixture.start_run();
    let forger = Forger::with_mesh_ca_key(fixture.lab.state()).unwrap();
    let certificate = forger.certificate(&[CLIENT], Validity::Now).unwrap();
    let target = fixture.hbone_addr("shop/web-b");
    let own_addr = fixture.echo_addr("shop/web-b").to_string();
    let other_addr = fixture.echo_addr("shop/vault").to_string();
    let failed = |flag: &str| {
        let metrics = fixture.lab.metrics(Node::B).unwrap();
        metrics.sum(
            "istio_tcp_connections_failed_total",
            &[("response_flags", flag)],
        )
    };
    // Request arguments, the expected response, the counter's `response_flags` label, and a part of the logged reason.
    type ResponseCheck = fn(&ReceivedFrames) -> bool;
    let cases: [(&[&str], ResponseCheck, &str, &str); 6] = [
        (
            &["--authority", &other_addr],
            |frames| frames.status.is_some_and(|status| status >= 400),
            "BAD_REQUEST",
            &other_addr,
        ),
        (
            &["--authority", &own_addr, "--method", "GET"],
            |frames| frames.status.is_some_and(|status| status >= 400),
            "BAD_REQUEST",
            "malformed request",
        ),
        (
            &["--authority", "no.such.host.example:9000"],
            |frames| frames.status.is_some_and(|status| status >= 400),
            "BAD_REQUEST",
            "no.such.host.example",
        ),
        (
            &["--authority", "127.0.0.1:15000"],
            |frames| frames.status.is_some_and(|status| status >= 400),
            "BAD_REQUEST",
            "127.0.0.1:15000",
        ),
        (
            &["--authority", &own_addr, "--padding", "200"],
            |frames| frames.status.is_none_or(|status| status >= 400),
            "H2_HANDSHAKE_FAILURE",
            "broke the protocol",
        ),
        (
            &[
                "--authority",
                &own_addr,
                "--instead",
                "GET / HTTP/1.1\r\n\r\n",
            ],
            |frames| frames.status.is_none() && (frames.closed || frames.goaway.is_some()),
            "H2_HANDSHAKE_FAILURE",
            "broke the protocol",
        ),
    ];
    for (arguments, is_expected, flag, text) in cases {
        let before = failed(flag);
        let frames: ReceivedFrames = fixture.run_hostile(
            Node::A,
            Some(&certificate),
            &[&["ask", &target], arguments].concat(),
        );
        println!("{arguments:?}: {frames:?}");
        assert!(is_expected(&frames), "{arguments:?}: {frames:?}");
        wait_for_count(flag, before + 1.0, || failed(flag));
        fixture.wait_for_failure(Node::B, text);
    }
    let result = finish_run("invalid requests", run);
    assert!(result.traffic.failures().is_empty());
}

pub(crate) fn misrouted_plaintext() {
    let fixture = fixture();
    let run = fixture.start_run();
    let pod = fixture.echo_addr("shop/web-b").ip().to_string();
    let rejected = || {
        let metrics = fixture.lab.metrics(Node::B).unwrap();
        metrics.sum("istio_tcp_connections_failed_total", &[])
    };
    // An unassigned address, and that of another pod that would respond.
    for to in [
        "10.99.9.9:9000".to_owned(),
        fixture.echo_addr("shop/web-a").to_string(),
    ] {
        let before = rejected();
        let report: MisroutedReport =
            fixture.run_hostile(Node::B, None, &["stray", "--pod", &pod, "--to", &to]);
        println!("{to}: {report:?}");
        assert_eq!(report.received, 0, "{to}: {report:?}");
        assert!(report.error.is_some(), "{to} was not closed: {report:?}");
        let entry = fixture
            .lab
            .wait_for_access_log(Node::B, "the rejected connection", |entry| {
                entry.is_inbound() && entry.is("dst.addr", &to) && entry.error().is_some()
            })
            .unwrap();
        println!("  {entry}");
        wait_for_count(&to, before + 1.0, rejected);
        fixture.wait_for_failure(Node::B, &to);
    }
    let result = finish_run("misrouted plaintext", run);
    assert!(result.traffic.failures().is_empty());
}

/// Exceeds the limit on pending handshakes per pod.
const FLOOD_CONNECTIONS: u32 = 1500;

/// `visits` new connections are made before the flood.
pub(crate) fn handshake_flood(visits: usize) -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    let before = fixture.resource_usage(Node::B).unwrap();
    let memory = || fixture.lab.process("ztunnel-b").unwrap().memory().unwrap();
    let memory_before = memory();
    let run = fixture.start_run_with(BUSY);
    let quiet = now();
    run.load().next_new_connections(visits).unwrap();
    let phases = [("quiet", quiet), ("floods", now())];
    let target = fixture.hbone_addr("shop/web-b");
    let start_flood = |target: &str, count: u32, extra: &[&str]| {
        let count = count.to_string();
        let arguments = [&["crowd", target, "--count", &count], extra].concat();
        BackgroundPeer::<ConnectionFloodReport>::start(&fixture, Node::A, &arguments)
    };
    let rejected = |reason: &str| {
        let metrics = fixture.lab.metrics(Node::B).unwrap();
        metrics.sum("culvert_connections_refused_total", &[("reason", reason)])
    };
    let (timeouts, garbage) = (
        rejected_handshakes(&fixture, "timeout"),
        rejected_handshakes(&fixture, "not_tls"),
    );
    let silent = start_flood(&target, FLOOD_CONNECTIONS, &["--again"]);
    let ledger = fixture.hbone_addr("strict/ledger");
    let dribbling = start_flood(&ledger, 50, &["--manner", "dribbling"]);
    let non_tls = start_flood(
        &fixture.hbone_addr("shop/vault"),
        200,
        &["--manner", "garbage"],
    );
    eventually("the handshake limit is reached", HANG_TIMEOUT, || {
        ensure!(rejected("half_open_tunnels") > 0.0, "no eviction yet");
        Ok(())
    })
    .unwrap();
    // A legitimate client from another source IP still completes its handshakes.
    let forger = Forger::with_mesh_ca_key(fixture.lab.state()).unwrap();
    let certificate = forger.certificate(&[CLIENT], Validity::Now).unwrap();
    for _ in 0..10 {
        let report: HandshakeReport =
            fixture.run_hostile(Node::B, Some(&certificate), &["shake", &target]);
        assert!(report.admitted, "{report:?}");
    }
    fixture
        .lab
        .wait_for_access_log(Node::B, "an eviction", |entry| {
            entry
                .error()
                .is_some_and(|error| error.contains("MAX_HALF_OPEN_TUNNELS_PER_POD"))
        })
        .unwrap();
    eventually("slow and non-TLS clients are closed", HANG_TIMEOUT, || {
        let timed_out = rejected_handshakes(&fixture, "timeout") - timeouts;
        ensure!(timed_out >= 50.0, "{timed_out} timed out");
        let garbage = rejected_handshakes(&fixture, "not_tls") - garbage;
        ensure!(garbage == 200.0, "{garbage} non-TLS clients were rejected");
        Ok(())
    })
    .unwrap();
    run.load().next_new_connections(1).unwrap();
    let end = now();
    let count_in_log = |text: &str| run.log("ztunnel-b").unwrap().matches(text).count();
    let logged = count_in_log("MAX_HALF_OPEN_TUNNELS_PER_POD");
    let total = rejected("half_open_tunnels");
    println!("{logged} of {total} were logged individually");
    assert!((logged as f64) < total, "one line for each of {total}");
    for (name, flood) in [
        ("silent", silent),
        ("dribbling", dribbling),
        ("garbage", non_tls),
    ] {
        let report = flood.stop();
        println!("{name}: {report:?}");
        assert_eq!(report.refused, 0, "{name}: {report:?}");
        assert!(report.closed_by_server > 0, "{name}: {report:?}");
        timings.record("idle connection lifetime", report.longest);
    }
    timings.time("released", || {
        fixture.wait_released(Node::B, before, BACKGROUND_CONNECTIONS)
    });
    let result = finish_run("connection flood", run);
    assert!(
        result.traffic.failures().is_empty(),
        "{:?}",
        result.traffic.failures()
    );
    record_p99(&mut timings, &result, &phases, end);
    let grown = memory().saturating_sub(memory_before);
    println!("  memory grown by {} KiB", grown >> 10);
    assert!(grown < 64 << 20, "{grown} bytes more than before");
    timings
}
