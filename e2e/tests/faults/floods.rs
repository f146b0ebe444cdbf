// SPDX-License-Identifier: Apache-2.0
//! HTTP/2 frame floods from an authenticated peer. ztunnel closes the tunnel with a reason if a flood violates the
//! protocol or a limit, and tolerates frames that are merely useless. Other clients are unaffected.

use e2e::harness::fault_run::Timings;
use e2e::harness::load::now;
use e2e::topology::Node;
use e2e::workloads::hostile::forge::{Forger, Validity};
use e2e::workloads::hostile::frame_flood::FrameFloodReport;

use super::fixture::{
    BACKGROUND_CONNECTIONS, BUSY, BackgroundPeer, finish_run, fixture, record_p99, wait_for_count,
};

const CLIENT: &str = "spiffe://cluster.local/ns/shop/sa/client";

/// Floods that close the tunnel, because their frames need a reply or cleanup, or are malformed: kind, extra arguments,
/// and a part of the logged reason.
const TERMINATED: [(&str, &[&str], &str); 6] = [
    ("settings", &[], "PING and SETTINGS"),
    ("ping", &[], "PING and SETTINGS"),
    // A peer that never reads the replies must not block ztunnel.
    ("ping", &["--deaf"], ""),
    ("reset", &[], "refused or reset streams"),
    ("continuation", &[], "field"),
    ("push-promise", &[], "PUSH_PROMISE"),
];
/// Floods that are cheap to process. They may continue, but must not affect other clients.
const TOLERATED: [&str; 5] = [
    "empty-data",
    "priority",
    "window-update",
    "unknown",
    "zero-window",
];

/// `visits` new connections are made before the floods, and as many again during the tolerated ones.
pub(crate) fn frame_floods(visits: usize) -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    let before = fixture.resource_usage(Node::B).unwrap();
    let memory = || fixture.lab.process("ztunnel-b").unwrap().memory().unwrap();
    let memory_before = memory();
    let run = fixture.start_run_with(BUSY);
    let mut phases = vec![("quiet", now())];
    run.load().next_new_connections(visits).unwrap();
    let forger = Forger::with_mesh_ca_key(fixture.lab.state()).unwrap();
    let certificate = forger.certificate(&[CLIENT], Validity::Now).unwrap();
    let file = fixture.write_credentials(&certificate);
    let target = fixture.hbone_addr("shop/web-b");
    let authority = fixture.echo_addr("shop/web-b").to_string();
    let arguments = |kind: &'static str| {
        let file = file.to_str().unwrap().to_owned();
        [
            "flood",
            &target,
            "--kind",
            kind,
            "--authority",
            &authority,
            "--credentials",
            &file,
        ]
        .map(str::to_owned)
    };
    let failures = || {
        let metrics = fixture.lab.metrics(Node::B).unwrap();
        let flag = [("response_flags", "H2_HANDSHAKE_FAILURE")];
        metrics.sum("istio_tcp_connections_failed_total", &flag)
    };
    for (kind, extra, reason) in TERMINATED {
        let counted = failures();
        phases.push((kind, now()));
        let arguments = arguments(kind);
        let mut arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        // Only the reset flood may run until its time limit, see below.
        arguments.extend(["--seconds", if kind == "reset" { "20" } else { "120" }]);
        arguments.extend(extra);
        let report: FrameFloodReport = fixture.run_hostile(Node::A, None, &arguments);
        println!("{kind} {extra:?}: {report:?}");
        if kind == "reset" && report.ended_after.is_none() {
            // On a slow machine the rate stays below the flood limit, and the streams are rejected individually
            // (REFUSED_STREAM).
            assert_eq!(report.received.reset, Some(7), "{report:?}");
            continue;
        }
        let after = report.ended_after;
        timings.record(
            "flood ended",
            after.unwrap_or_else(|| panic!("{kind} was not terminated")),
        );
        // A peer that reads gets a GOAWAY with an error code.
        if extra.is_empty() {
            let (code, _) = report.received.goaway.expect("no GOAWAY");
            assert_ne!(code, 0, "{kind}");
        }
        let entry = fixture
            .lab
            .wait_for_access_log(Node::B, kind, |entry| {
                entry.error().is_some_and(|error| {
                    error.contains("broke the protocol") && error.contains(reason)
                })
            })
            .unwrap();
        println!("  {entry}");
        wait_for_count(kind, counted + 1.0, failures);
    }
    phases.push(("tolerated", now()));
    let mut floods: Vec<(&str, BackgroundPeer<FrameFloodReport>)> = TOLERATED
        .into_iter()
        .map(|kind| {
            let arguments = arguments(kind);
            let mut arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
            arguments.push("--until-input-ends");
            (kind, BackgroundPeer::start(&fixture, Node::A, &arguments))
        })
        .collect();
    for (kind, flood) in &mut floods {
        assert_eq!(flood.next_line(), "flooding", "{kind}");
    }
    run.load().next_new_connections(visits).unwrap();
    for (kind, flood) in floods {
        let report = flood.stop();
        println!("{kind}: {report:?}");
        assert!(report.sent > 10_000, "{kind}: {report:?}");
    }
    let end = now();
    timings.time("released", || {
        fixture.wait_released(Node::B, before, BACKGROUND_CONNECTIONS)
    });
    let result = finish_run("floods", run);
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
