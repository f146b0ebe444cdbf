// SPDX-License-Identifier: Apache-2.0
//! Daemons that are killed at once, and what that costs: the control plane nobody, the agent nobody but new pods, a proxy
//! its own connections.

use std::time::Duration;

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::load::{Line, now};
use e2e::topology::Node;
use e2e::traffic::Outcome;
use e2e::trial::Timings;

use super::ground::{judge, turn};

pub(crate) fn control_plane_killed() -> Timings {
    let mut timings = Timings::default();
    let turn = turn();
    let lab = turn.lab;
    let trial = turn.begin();
    lab.hold_down("istiod-lite").unwrap();
    turn.apply_pod("shop/late", Node::B);
    lab.wait_ready("shop/late").unwrap();
    // It runs, captured; but nobody has heard of it yet, so it neither speaks nor is it spoken to.
    let web = turn.echo("shop/web-a").to_string();
    let out = lab
        .require_denied("shop/late", &["echo", &web])
        .unwrap()
        .remove(0);
    let entry = lab
        .access_entry(Node::B, "why the new pod may not speak", |entry| {
            entry.source() == out.local
        })
        .unwrap();
    let error = entry.error().unwrap_or_default();
    assert!(error.contains("not known to the mesh"), "{entry}");
    trial.load().next_visits(20).unwrap();

    lab.let_start("istiod-lite").unwrap();
    timings.time("first connection", || {
        eventually("the new pod speaks", HANG_TIMEOUT, || {
            let report = lab.traffic("shop/late", &["echo", &web])?;
            ensure!(report.is_done(), "{report:?}");
            Ok(())
        })
        .unwrap();
    });
    let verdict = judge("control plane killed", trial);
    let failures = verdict.traffic.failures();
    assert!(failures.is_empty(), "{failures:?}");
    turn.remove_pod("shop/late");
    timings
}

pub(crate) fn proxy_killed() -> Timings {
    let mut timings = Timings::default();
    let turn = turn();
    for victim in ["ztunnel-b", "ztunnel-a"] {
        let trial = turn.begin();
        let fault = now();
        turn.lab.kill(victim).unwrap();
        let killed = now();
        trial
            .load()
            .wait_for_visits(killed, 20, HANG_TIMEOUT)
            .unwrap();
        trial
            .load()
            .wait_for_connections(killed, HANG_TIMEOUT)
            .unwrap();
        let verdict = judge(&format!("{victim} killed"), trial);
        for failure in verdict.traffic.failed(Line::Transfer) {
            println!("  {failure:?}");
        }
        assert!(
            !verdict.traffic.failed(Line::Talk).is_empty(),
            "the kill was not noticed"
        );
        timings.record_recovery(&verdict.traffic, fault);
        turn.all_ready();
    }
    timings
}

pub(crate) fn agent_killed() -> Timings {
    let mut timings = Timings::default();
    let turn = turn();
    let lab = turn.lab;
    let trial = turn.begin();
    lab.hold_down("istio-cni-node-b").unwrap();
    turn.apply_pod("shop/late", Node::B);
    turn.wait_for_cni_refusal("shop/late");
    trial.load().next_visits(20).unwrap();
    turn.assert_not_started("shop/late");

    lab.let_start("istio-cni-node-b").unwrap();
    timings.time("pod start", || lab.wait_ready("shop/late").unwrap());
    let report = eventually("the new pod speaks", HANG_TIMEOUT, || {
        let report = lab.traffic("shop/late", &["echo", &turn.echo("shop/web-a").to_string()])?;
        ensure!(report.outcome == Outcome::Done, "{report:?}");
        Ok(report)
    })
    .unwrap();
    assert_eq!(report.received, 1024);
    let verdict = judge("agent killed", trial);
    let failures = verdict.traffic.failures();
    assert!(failures.is_empty(), "{failures:?}");
    turn.remove_pod("shop/late");
    timings
}

/// All that node b's pods depend on.
const NODE_B: [&str; 2] = ["istio-cni-node-b", "ztunnel-b"];

pub(crate) fn restart_in_any_order() -> Timings {
    let mut timings = Timings::default();
    let turn = turn();
    let lab = turn.lab;
    for order in [
        ["istio-cni-node-b", "ztunnel-b", "istiod-lite"],
        ["ztunnel-b", "istiod-lite", "istio-cni-node-b"],
        ["istiod-lite", "ztunnel-b", "istio-cni-node-b"],
    ] {
        let trial = turn.begin();
        for daemon in order {
            lab.hold_down(daemon).unwrap();
        }
        for daemon in order {
            // The next one starts while this one still does.
            lab.let_start(daemon).unwrap();
            eventually(&format!("{daemon} has a process"), HANG_TIMEOUT, || {
                lab.process(daemon)
            })
            .unwrap();
        }
        let last = now();
        trial
            .load()
            .wait_for_visits(last, 20, HANG_TIMEOUT)
            .unwrap_or_else(|error| panic!("{order:?}: {error:#}"));
        trial
            .load()
            .wait_for_connections(last, HANG_TIMEOUT)
            .unwrap_or_else(|error| panic!("{order:?}: {error:#}"));
        let verdict = judge(&order.join(", "), trial);
        timings.record_recovery(&verdict.traffic, last);
        turn.all_ready();
    }
    timings
}

pub(crate) fn killed_while_starting() -> Timings {
    let mut timings = Timings::default();
    let turn = turn();
    let lab = turn.lab;
    let trial = turn.begin();
    // Not all at the same pace, so that each meets the others at many moments of their start.
    for round in 0..12_u64 {
        for (index, daemon) in NODE_B.into_iter().chain(["istiod-lite"]).enumerate() {
            let index = index as u64;
            // It may be between two lives.
            if round % (index + 1) == 0
                && let Ok(process) = lab.process(daemon)
            {
                let _just_ended = process.signal(nix::sys::signal::Signal::SIGKILL);
            }
        }
        trial
            .load()
            .go_on(Duration::from_millis(150 + 137 * (round % 5)));
    }
    let last = now();
    trial
        .load()
        .wait_for_visits(last, 20, HANG_TIMEOUT)
        .unwrap();
    turn.all_ready();
    trial
        .load()
        .wait_for_connections(now(), HANG_TIMEOUT)
        .unwrap();
    let verdict = judge("killed again and again", trial);
    timings.record_recovery(&verdict.traffic, last);
    timings
}
