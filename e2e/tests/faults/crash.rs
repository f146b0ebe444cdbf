// SPDX-License-Identifier: Apache-2.0
//! Daemon crashes (SIGKILL). Killing the control plane breaks no traffic, killing the node agent only blocks new pods,
//! and killing a ztunnel breaks only its own connections.

use std::time::Duration;

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::harness::fault_run::Timings;
use e2e::harness::load::{TrafficKind, now};
use e2e::topology::Node;
use e2e::workloads::traffic::Outcome;

use super::fixture::{finish_run, fixture};

pub(crate) fn control_plane_killed() -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    let lab = fixture.lab;
    let run = fixture.start_run();
    lab.keep_down("istiod-lite").unwrap();
    fixture.apply_pod("shop/late", Node::B);
    lab.wait_ready("shop/late").unwrap();
    // The pod runs and is captured, but no ztunnel has its workload yet, so it can neither connect nor be reached.
    let web = fixture.echo_addr("shop/web-a").to_string();
    let denied = lab
        .require_denied("shop/late", &["echo", &web])
        .unwrap()
        .remove(0);
    let entry = lab
        .wait_for_access_log(Node::B, "the new pod's denied connection", |entry| {
            entry.source() == denied.local
        })
        .unwrap();
    let error = entry.error().unwrap_or_default();
    assert!(error.contains("not known to the mesh"), "{entry}");
    run.load().next_new_connections(20).unwrap();

    lab.allow_start("istiod-lite").unwrap();
    timings.time("first connection", || {
        eventually("the new pod connects", HANG_TIMEOUT, || {
            let report = lab.traffic("shop/late", &["echo", &web])?;
            ensure!(report.is_done(), "{report:?}");
            Ok(())
        })
        .unwrap();
    });
    let result = finish_run("control plane killed", run);
    let failures = result.traffic.failures();
    assert!(failures.is_empty(), "{failures:?}");
    fixture.remove_pod("shop/late");
    timings
}

pub(crate) fn proxy_killed() -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    for victim in ["ztunnel-b", "ztunnel-a"] {
        let run = fixture.start_run();
        let fault_at = now();
        fixture.lab.kill(victim).unwrap();
        let killed_at = now();
        run.load()
            .wait_for_new_connections(killed_at, 20, HANG_TIMEOUT)
            .unwrap();
        run.load()
            .wait_for_connections(killed_at, HANG_TIMEOUT)
            .unwrap();
        let result = finish_run(&format!("{victim} killed"), run);
        for failure in result.traffic.failed(TrafficKind::Transfer) {
            println!("  {failure:?}");
        }
        assert!(
            !result.traffic.failed(TrafficKind::KeepAlive).is_empty(),
            "the kill broke no connection"
        );
        timings.record_recovery(&result.traffic, fault_at);
        fixture.wait_all_ready();
    }
    timings
}

pub(crate) fn agent_killed() -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    let lab = fixture.lab;
    let run = fixture.start_run();
    lab.keep_down("istio-cni-node-b").unwrap();
    fixture.apply_pod("shop/late", Node::B);
    fixture.wait_for_cni_rejection("shop/late");
    run.load().next_new_connections(20).unwrap();
    fixture.assert_not_started("shop/late");

    lab.allow_start("istio-cni-node-b").unwrap();
    timings.time("pod start", || lab.wait_ready("shop/late").unwrap());
    let report = eventually("the new pod connects", HANG_TIMEOUT, || {
        let report = lab.traffic(
            "shop/late",
            &["echo", &fixture.echo_addr("shop/web-a").to_string()],
        )?;
        ensure!(report.outcome == Outcome::Done, "{report:?}");
        Ok(report)
    })
    .unwrap();
    assert_eq!(report.received, 1024);
    let result = finish_run("agent killed", run);
    let failures = result.traffic.failures();
    assert!(failures.is_empty(), "{failures:?}");
    fixture.remove_pod("shop/late");
    timings
}

/// The daemons that node B's pods depend on.
const NODE_B_DAEMONS: [&str; 2] = ["istio-cni-node-b", "ztunnel-b"];

pub(crate) fn restart_in_any_order() -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    let lab = fixture.lab;
    for order in [
        ["istio-cni-node-b", "ztunnel-b", "istiod-lite"],
        ["ztunnel-b", "istiod-lite", "istio-cni-node-b"],
        ["istiod-lite", "ztunnel-b", "istio-cni-node-b"],
    ] {
        let run = fixture.start_run();
        for daemon in order {
            lab.keep_down(daemon).unwrap();
        }
        for daemon in order {
            // Do not wait for readiness, so that the startups overlap.
            lab.allow_start(daemon).unwrap();
            eventually(&format!("{daemon} has a process"), HANG_TIMEOUT, || {
                lab.process(daemon)
            })
            .unwrap();
        }
        let restarted_at = now();
        run.load()
            .wait_for_new_connections(restarted_at, 20, HANG_TIMEOUT)
            .unwrap_or_else(|error| panic!("{order:?}: {error:#}"));
        run.load()
            .wait_for_connections(restarted_at, HANG_TIMEOUT)
            .unwrap_or_else(|error| panic!("{order:?}: {error:#}"));
        let result = finish_run(&order.join(", "), run);
        timings.record_recovery(&result.traffic, restarted_at);
        fixture.wait_all_ready();
    }
    timings
}

pub(crate) fn killed_while_starting() -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    let lab = fixture.lab;
    let run = fixture.start_run();
    // Kill each daemon at a different rate, to cover many interleavings of their startups.
    for round in 0..12_u64 {
        for (index, daemon) in NODE_B_DAEMONS
            .into_iter()
            .chain(["istiod-lite"])
            .enumerate()
        {
            let index = index as u64;
            // The daemon may not have been restarted yet.
            if round % (index + 1) == 0
                && let Ok(process) = lab.process(daemon)
            {
                let _already_exited = process.signal(nix::sys::signal::Signal::SIGKILL);
            }
        }
        run.load()
            .run_for(Duration::from_millis(150 + 137 * (round % 5)));
    }
    let restarted_at = now();
    run.load()
        .wait_for_new_connections(restarted_at, 20, HANG_TIMEOUT)
        .unwrap();
    fixture.wait_all_ready();
    run.load()
        .wait_for_connections(now(), HANG_TIMEOUT)
        .unwrap();
    let result = finish_run("killed repeatedly", run);
    timings.record_recovery(&result.traffic, restarted_at);
    timings
}
