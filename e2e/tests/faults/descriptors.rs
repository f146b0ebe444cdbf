// SPDX-License-Identifier: Apache-2.0
//! File descriptor exhaustion: each daemon logs it, keeps its open connections, and recovers once descriptors are
//! available.

use anyhow::ensure;
use e2e::handle::metrics::Metrics;
use e2e::handle::{HANG_TIMEOUT, LabProcess, eventually};
use e2e::harness::fault_run::Timings;
use e2e::harness::load::{Event, TrafficKind, now};
use e2e::topology::Node;
use e2e::workloads::hostile::connection_flood::ConnectionFloodReport;

use super::fixture::{BackgroundPeer, Fixture, finish_run, fixture};

/// Prevents a process from opening file descriptors until dropped.
struct FdExhaustion(LabProcess);

impl FdExhaustion {
    fn new(fixture: &Fixture, daemon: &str) -> Self {
        let process = fixture.lab.process(daemon).unwrap();
        let exhaustion = Self(process);
        let open = u64::try_from(process.open_fds().unwrap()).unwrap();
        // Well below the current count, so that closing a few frees no capacity.
        process.set_fd_limit(Some(open - open / 4)).unwrap();
        exhaustion
    }
}

impl Drop for FdExhaustion {
    fn drop(&mut self) {
        // If the process has exited, its replacement starts with the normal limit.
        let _already_exited = self.0.set_fd_limit(None);
    }
}

pub(crate) fn proxy_out_of_descriptors() -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    for (daemon, node, listener) in [
        ("ztunnel-a", Node::A, "outbound"),
        ("ztunnel-b", Node::B, "inbound"),
    ] {
        let run = fixture.start_run();
        let exhausted = || {
            let metrics = fixture.lab.metrics(node)?;
            anyhow::Ok(metrics.sum("culvert_accept_exhausted_total", &[("listener", listener)]))
        };
        let before = exhausted().unwrap();
        let fault_at = now();
        let exhaustion = FdExhaustion::new(&fixture, daemon);
        // The server side accepts only new tunnels, and the background traffic reuses its pooled ones. So open some
        // connections.
        let target = fixture.hbone_addr("shop/web-b");
        let flood = BackgroundPeer::<ConnectionFloodReport>::start(
            &fixture,
            Node::A,
            &["crowd", &target, "--count", "30"],
        );
        let log = || run.log(daemon).unwrap();
        eventually("the exhaustion is logged", HANG_TIMEOUT, || {
            let log = log();
            ensure!(log.contains("out of resources"), "not yet");
            ensure!(
                log.contains("Too many open files"),
                "the cause is not logged"
            );
            Ok(())
        })
        .unwrap();
        let exhausted_at = now();
        let requests_succeeded = |events: &[Event]| {
            let since = events.iter().filter(|event| event.at > exhausted_at);
            (since
                .filter(|event| event.traffic == TrafficKind::KeepAlive)
                .count()
                >= 40)
                .then_some(())
        };
        run.load()
            .wait(
                HANG_TIMEOUT,
                "open connections still work",
                requests_succeeded,
            )
            .unwrap();
        let restored_at = now();
        drop(exhaustion);
        drop(flood);
        run.load()
            .wait_for_new_connections(restored_at, 20, HANG_TIMEOUT)
            .unwrap();
        run.load()
            .wait_for_connections(restored_at, HANG_TIMEOUT)
            .unwrap();
        eventually("the recovery is logged", HANG_TIMEOUT, || {
            ensure!(log().contains("accepting again"), "not yet");
            Ok(())
        })
        .unwrap();
        assert!(exhausted().unwrap() > before, "{listener} is not counted");
        let result = finish_run(&format!("{daemon} without descriptors"), run);
        // No long-lived connection was broken and reopened.
        for kind in [TrafficKind::Transfer, TrafficKind::KeepAlive] {
            let failed = result.traffic.failed(kind);
            assert!(failed.is_empty(), "{failed:?}");
        }
        println!(
            "  {} new connections failed meanwhile, of {}",
            result
                .traffic
                .between(fault_at, restored_at)
                .failed(TrafficKind::NewConnection)
                .len(),
            result
                .traffic
                .between(fault_at, restored_at)
                .successes(TrafficKind::NewConnection),
        );
        timings.record_recovery(&result.traffic, restored_at);
    }
    timings
}

pub(crate) fn control_plane_out_of_descriptors() -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    let run = fixture.start_run();
    let exhaustion = FdExhaustion::new(&fixture, "istiod-lite");
    let address = "10.77.0.10:15012";
    let flood = BackgroundPeer::<ConnectionFloodReport>::start(
        &fixture,
        Node::A,
        &["crowd", address, "--count", "50"],
    );
    let log = || run.log("istiod-lite").unwrap();
    eventually("the exhaustion is logged", HANG_TIMEOUT, || {
        ensure!(log().contains("out of resources"), "not yet");
        Ok(())
    })
    .unwrap();
    drop(exhaustion);
    let report = flood.stop();
    println!("{report:?}");
    eventually("the recovery is logged", HANG_TIMEOUT, || {
        ensure!(log().contains("accepting again"), "not yet");
        Ok(())
    })
    .unwrap();
    let metrics = fixture
        .get("istiod-lite", "127.0.0.1:8080", "/metrics")
        .unwrap();
    let labels = [("listener", "control plane")];
    assert!(Metrics::parse(&metrics).sum("culvert_accept_exhausted_total", &labels) > 0.0);
    fixture.apply_pod("shop/late", Node::B);
    timings.time("pod start", || fixture.lab.wait_ready("shop/late").unwrap());
    fixture.remove_pod("shop/late");
    let result = finish_run("control plane without descriptors", run);
    assert!(result.traffic.failures().is_empty());
    timings
}

pub(crate) fn agent_out_of_descriptors() -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    let run = fixture.start_run();
    let exhaustion = FdExhaustion::new(&fixture, "istio-cni-node-b");
    fixture.apply_pod("shop/late", Node::B);
    run.wait_for_log("istio-cni-node-b", &["Too many open files"])
        .unwrap();
    run.load().next_new_connections(20).unwrap();
    fixture.assert_not_started("shop/late");
    drop(exhaustion);
    timings.time("pod start", || fixture.lab.wait_ready("shop/late").unwrap());
    fixture.wait_reachable("shop/late");
    fixture.remove_pod("shop/late");
    let result = finish_run("agent without descriptors", run);
    assert!(result.traffic.failures().is_empty());
    timings
}
