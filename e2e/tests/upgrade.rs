// SPDX-License-Identifier: Apache-2.0
//! ztunnel is upgraded under load: nothing is refused, nothing is reset, nothing is plain, and the old process ends when
//! its last connection has.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, Lab, Process, Shared, eventually, ztunnels_with};
use e2e::load::{Line, Load, Volume, What, now};
use e2e::topology::Node;
use e2e::traffic::Outcome;
use e2e::trial::{Course, Trial};

static SHORT_PROBATION: Shared = Shared::changed("upgrade", env!("CARGO_BIN_EXE_e2e"), || {
    // Together as long as the connect timeout, so that no connection is still being opened at the trim.
    ztunnels_with(&[("HANDOVER_PROBATION", "1s"), ("HANDOVER_TRIM_DELAY", "9s")])
});
static LONG_PROBATION: Shared = Shared::changed("rollback", env!("CARGO_BIN_EXE_e2e"), || {
    ztunnels_with(&[("HANDOVER_PROBATION", "600s")])
});

fn volume() -> Volume {
    Volume {
        transfers: 3,
        talks: 2,
        visits: 40,
        ..Volume::default()
    }
}

fn begin(lab: &'static Lab) -> Trial<'static> {
    let course = Course {
        from: "shop/client",
        to: vec![
            lab.v4("shop/web-b", 9000).unwrap(),
            lab.v4("shop/web-a", 9000).unwrap(),
        ],
        volume: volume(),
    };
    Trial::begin(lab, &course).unwrap()
}

/// What the new process logs when it serves.
const TAKEN_OVER: &str = "this process serves in its place";
/// What the old process logs when the probation is over; then it asks tunnels to move, too.
const RELIEVED: &str = "relieved; what is open is carried to its end";

/// Upgrades a proxy and waits until its log has these words once more; returns the old process.
fn upgrade(lab: &Lab, trial: &Trial<'_>, daemon: &str, words: &str) -> Process {
    let before = trial.log(daemon).unwrap().matches(words).count();
    let old = lab.upgrade(daemon, &[]).unwrap();
    eventually(words, HANG_TIMEOUT, || {
        let now = trial.log(daemon)?.matches(words).count();
        ensure!(now > before, "{}", trial.log(daemon)?);
        Ok(())
    })
    .unwrap();
    old
}

fn wait_for_exit(process: Process) {
    eventually("the old process has ended", HANG_TIMEOUT, || {
        ensure!(!process.is_running(), "process {} still runs", process.pid);
        Ok(())
    })
    .unwrap();
}

#[test]
fn upgrades_under_load_cost_no_connection_and_no_byte_and_policies_go_on_to_hold() {
    let lab = SHORT_PROBATION.lab();
    let held = lab
        .hold("shop/client", lab.v4("shop/vault", 9000).unwrap())
        .unwrap();
    let trial = begin(lab);
    let back = [lab.v4("shop/client", 9000).unwrap()];
    let other_way = Load::start(lab, "shop/web-b", &back, &volume(), trial.marker()).unwrap();
    let mut old = Vec::new();
    let mut second = None;
    for daemon in ["ztunnel-b", "ztunnel-a", "ztunnel-a"] {
        let process = upgrade(lab, &trial, daemon, RELIEVED);
        trial.load().next_visits(40).unwrap();
        assert!(process.is_running(), "{daemon} still carries connections");
        old.push(process);
        if daemon == "ztunnel-a" && second.is_none() {
            // For the next one to carry.
            let target = lab.v4("shop/web-b", 9000).unwrap();
            second = Some(lab.hold("shop/client", target).unwrap());
        }
    }
    // Both processes before the present one report to it, and one of them was relieved by another.
    let predecessors = lab.wait_for_config(Node::A, "two predecessors report", |dump| {
        let reports = dump["predecessors"].as_array().cloned().unwrap_or_default();
        ensure!(reports.len() == 2, "{reports:#?}");
        Ok(reports)
    });
    for predecessor in predecessors.unwrap() {
        assert!(
            predecessor["connections"].as_u64() > Some(0),
            "{predecessor}"
        );
        assert!(
            predecessor["pods"]["shop/client"].as_u64() > Some(0),
            "{predecessor}"
        );
    }
    for process in &old {
        println!(
            "a relieved process holds {} KiB",
            process.memory().unwrap() >> 10
        );
    }

    // From here on the first one keeps no more of the mesh than its open connections need.
    trial
        .logged(
            "ztunnel-b",
            &["dropped the state that only new connections need"],
        )
        .unwrap();
    trial.load().next_visits(20).unwrap();

    let other_way = other_way.stop().unwrap();
    let verdict = trial.end().unwrap();
    verdict.check().unwrap();
    for (from, tally) in [
        ("shop/client", &verdict.traffic),
        ("shop/web-b", &other_way),
    ] {
        let failures = tally.failures();
        assert!(failures.is_empty(), "from {from}: {failures:?}");
        assert_eq!(tally.wrong(), Vec::<String>::new());
        let ends = tally.events.iter().filter(|event| {
            event.line == Line::Transfer && matches!(event.what, What::Ended { .. })
        });
        assert_eq!(
            ends.count(),
            3,
            "from {from}: each transfer was one connection"
        );
        println!(
            "from {from}: {} visits, {} bytes on transfers, visits: {}",
            tally.answered(Line::Visit),
            tally.bytes(),
            tally.latency(Line::Visit).unwrap(),
        );
    }
    // What the second of node a has left ends in order.
    let report = second.unwrap().release().unwrap();
    assert!(report.is_done() && report.sent > 0, "{report:?}");
    wait_for_exit(old.pop().unwrap());
    assert!(old.iter().all(Process::is_running), "the held one is open");
    for process in &old {
        println!("now it holds {} KiB", process.memory().unwrap() >> 10);
    }

    lab.apply(
        "apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: nobody-to-the-vault, namespace: shop}
spec:
  selector: {matchLabels: {app: vault}}
  action: DENY
  rules: [{}]
",
    )
    .unwrap();
    let report = held.ended(HANG_TIMEOUT).unwrap();
    assert_eq!(report.outcome, Outcome::Reset, "{report:?}");
    lab.access_entry(Node::B, "why it ended", |entry| {
        let error = entry.error();
        error.is_some_and(|error| error.contains("nobody-to-the-vault"))
    })
    .unwrap();
    old.into_iter().for_each(wait_for_exit);
    lab.wait_for_policy("shop/vault", "shop/nobody-to-the-vault")
        .unwrap();
    let vault = lab.v4("shop/vault", 9000).unwrap().to_string();
    lab.require_denied("shop/client", &["echo", &vault])
        .unwrap();
}

#[test]
fn a_new_process_that_fails_at_once_or_later_costs_nothing() {
    let lab = LONG_PROBATION.lab();
    let trial = begin(lab);
    let old = lab
        .upgrade("ztunnel-a", &[("KEEPALIVE_TIME", "soon")])
        .unwrap();
    let restored = |lab: &Lab| {
        let present = lab.process("ztunnel-a")?;
        ensure!(present == old, "{present:?} is there instead of {old:?}");
        Ok(())
    };
    eventually("the old one is back", HANG_TIMEOUT, || restored(lab)).unwrap();
    assert!(lab.log("ztunnel-a").unwrap().contains("KEEPALIVE_TIME"));

    let again = upgrade(lab, &trial, "ztunnel-a", TAKEN_OVER);
    assert_eq!(again, old);

    eventually("the new one is known", HANG_TIMEOUT, || {
        ensure!(lab.process("ztunnel-a")? != old, "it is not known yet");
        Ok(())
    })
    .unwrap();
    lab.kill("ztunnel-a").unwrap();
    trial
        .load()
        .wait_for_visits(now(), 40, HANG_TIMEOUT)
        .unwrap();
    eventually("the old one is back", HANG_TIMEOUT, || restored(lab)).unwrap();
    let verdict = trial.end().unwrap();
    verdict.check().unwrap();
    // What the killed process had taken on is lost with it; what the old one carries is not.
    let transfers = verdict.traffic.failed(Line::Transfer);
    assert!(transfers.is_empty(), "{transfers:?}");
    let refused = verdict.traffic.failures().into_iter().filter(|event| {
        matches!(
            event.what,
            What::Refused {
                outcome: Outcome::Refused,
                ..
            }
        )
    });
    assert_eq!(refused.count(), 0, "no listener was ever closed");
    assert!(lab.process("ztunnel-a").unwrap().is_running());
}
