// SPDX-License-Identifier: Apache-2.0
//! Pod deletion with open connections: peers see them close, the access log records why, and nothing leaks.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use e2e::handle::access_log::Entry;
use e2e::handle::{HANG_TIMEOUT, HeldConnection, Lab, eventually};
use e2e::harness::fault_run::Timings;
use e2e::harness::load::{
    BackgroundLoad, Event, LoadEventKind, LoadProfile, LoadReport, TrafficKind,
};
use e2e::network::sniff::Flow;
use e2e::topology::Node;
use e2e::workloads::traffic::Outcome;

use super::fixture::{BACKGROUND_CONNECTIONS, finish_run, fixture};

const SIDES: [(Node, &str); 2] = [(Node::A, "outbound"), (Node::B, "inbound")];

/// Returns a node's access log entries for the client's closed connections to `to`. Source ports cannot identify them:
/// the redirect rule picks another port on the proxy's side if the original one was used recently.
fn closed_entries(lab: &Lab, node: Node, direction: &str, to: SocketAddr) -> Result<Vec<Entry>> {
    let mut entries = lab.access_log(node)?;
    entries.retain(|entry| {
        entry.is_final()
            && entry.is("direction", direction)
            && entry.is("src.workload", "client")
            && entry.is("dst.workload", "brief")
            && entry.is("dst.hbone_addr", &to.to_string())
    });
    Ok(entries)
}

pub(crate) fn pod_with_connections() -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    let lab = fixture.lab;
    fixture.apply_pod("shop/brief", Node::B);
    lab.wait_ready("shop/brief").unwrap();
    fixture.remove_pod("shop/brief");
    let before = Node::ALL.map(|node| fixture.resource_usage(node).unwrap());
    println!("before: {before:?}");
    let run = fixture.start_run();
    for round in 0..3 {
        fixture.apply_pod("shop/brief", Node::B);
        lab.wait_ready("shop/brief").unwrap();
        // The pod may run before the client's ztunnel has its workload, and would then be treated as outside the mesh.
        fixture.wait_reachable("shop/brief");
        let target = fixture.echo_addr("shop/brief");
        let open = |from: &str, to| {
            eventually("the connection opens", HANG_TIMEOUT, || lab.hold(from, to)).unwrap()
        };
        let incoming: Vec<HeldConnection> = (0..10).map(|_| open("shop/client", target)).collect();
        let outgoing: Vec<HeldConnection> = (0..10)
            .map(|_| open("shop/brief", fixture.echo_addr("shop/web-a")))
            .collect();
        let logged_before = SIDES
            .map(|(node, direction)| closed_entries(lab, node, direction, target).unwrap().len());
        lab.delete("pod", "shop/brief").unwrap();
        let reports = timings.time("peers notified", || {
            incoming
                .into_iter()
                .map(|connection| connection.wait_closed(HANG_TIMEOUT).unwrap())
                .collect::<Vec<_>>()
        });

        for report in &reports {
            assert!(
                matches!(report.outcome, Outcome::Reset | Outcome::Closed),
                "{report:?}"
            );
        }
        for ((node, direction), before) in SIDES.into_iter().zip(logged_before) {
            let description = format!("{node} logs all closed connections of round {round}");
            eventually(&description, HANG_TIMEOUT, || {
                let logged = closed_entries(lab, node, direction, target)?;
                let (latest, logged) = (logged.last().cloned(), logged.len() - before);
                ensure!(logged >= reports.len(), "only {logged} logged: {latest:?}");
                Ok(())
            })
            .unwrap();
        }
        drop(outgoing);
        lab.wait_gone("shop/brief").unwrap();
    }
    let result = finish_run("a pod deleted", run);
    let failures = result.traffic.failures();
    assert!(failures.is_empty(), "{failures:?}");
    for (node, before) in Node::ALL.into_iter().zip(before) {
        fixture.wait_released(node, before, BACKGROUND_CONNECTIONS);
    }
    timings
}

pub(crate) fn pod_with_transfers() -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    let lab = fixture.lab;
    fixture.apply_pod("shop/brief", Node::B);
    lab.wait_ready("shop/brief").unwrap();
    fixture.wait_reachable("shop/brief");
    let profile = LoadProfile {
        transfers: 8,
        rate: 2 << 20,
        keepalives: 0,
        connection_rate: 0,
        ..LoadProfile::default()
    };
    let marker = format!("brief-{:016x}", rand::random::<u64>());
    let captures = Node::ALL.map(|node| lab.start_capture(node, Some(&marker)).unwrap());
    let targets = [fixture.echo_addr("shop/brief")];
    let load = BackgroundLoad::start(lab, "shop/client", &targets, &profile, &marker).unwrap();
    load.wait_for_bytes(8, 100_000).unwrap();
    let before = load.snapshot();
    let ended = |report: &LoadReport| {
        let ends = report.events.iter().filter_map(|event| match &event.kind {
            LoadEventKind::Ended {
                outcome,
                sent,
                received,
                ..
            } => Some((outcome.clone(), *sent, *received)),
            _ => None,
        });
        ends.collect::<Vec<_>>()
    };
    assert_eq!(ended(&before), [], "all transfers are in flight");
    lab.delete("pod", "shop/brief").unwrap();
    let all_ended = |events: &[Event]| {
        let ends = events
            .iter()
            .filter(|event| event.traffic == TrafficKind::Transfer);
        let ends = ends.filter(|event| matches!(event.kind, LoadEventKind::Ended { .. }));
        (ends.count() >= 8).then_some(())
    };
    timings.time("transfers ended", || {
        load.wait(HANG_TIMEOUT, "the end of all transfers", all_ended)
            .unwrap()
    });

    lab.wait_gone("shop/brief").unwrap();
    for (outcome, sent, received) in ended(&load.stop().unwrap()) {
        // A reset from the pod or its ztunnel, or a close by the application. An incomplete transfer must never report
        // success.
        assert!(
            matches!(outcome, Outcome::Reset | Outcome::Closed),
            "{outcome:?}"
        );
        assert!(
            received > 100_000 && received <= sent,
            "{received} of {sent}"
        );
    }
    for capture in captures.map(|capture| capture.finish().unwrap()) {
        let plain: Vec<_> = capture.with_marker().collect();
        assert!(plain.is_empty(), "plaintext: {plain:?}");
        let tunnelled = |flow: &Flow| flow.is_tunnel() && flow.tls_records > 0;
        assert!(capture.flows.iter().any(tunnelled), "{capture:?}");
    }
    timings
}
