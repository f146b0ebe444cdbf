// SPDX-License-Identifier: Apache-2.0
//! Hot restart of ztunnel under load: no connection is refused, reset or sent in plaintext. The old process exits
//! once its connections have moved, or after the last one closes if they cannot move.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, Lab, LabProcess, SharedLab, eventually, ztunnels_with};
use e2e::harness::fault_run::{FaultRun, TrafficSpec};
use e2e::harness::load::{
    BackgroundLoad, LoadEventKind, LoadProfile, LoadReport, TrafficKind, now,
};
use e2e::topology::Node;
use e2e::workloads::traffic::Outcome;

static MOVING: SharedLab = SharedLab::with_manifest("handover", env!("CARGO_BIN_EXE_e2e"), || {
    ztunnels_with(&[("HANDOVER_PROBATION", "1s")])
});
static DRAINING: SharedLab = SharedLab::with_manifest("upgrade", env!("CARGO_BIN_EXE_e2e"), || {
    // Together they equal the connect timeout, so that no connection is still being opened at the trim.
    ztunnels_with(&[
        ("HANDOVER_PROBATION", "1s"),
        ("HANDOVER_TRIM_DELAY", "9s"),
        // This lab tests the drain, which otherwise only connections that cannot move go through.
        ("HANDOVER_CONNECTIONS", "false"),
    ])
});
static LONG_PROBATION: SharedLab =
    SharedLab::with_manifest("rollback", env!("CARGO_BIN_EXE_e2e"), || {
        ztunnels_with(&[("HANDOVER_PROBATION", "600s")])
    });

fn load_profile() -> LoadProfile {
    LoadProfile {
        transfers: 3,
        keepalives: 2,
        connection_rate: 40,
        ..LoadProfile::default()
    }
}

fn start_run(lab: &'static Lab) -> FaultRun<'static> {
    let spec = TrafficSpec {
        from: "shop/client",
        to: vec![
            lab.v4("shop/web-b", 9000).unwrap(),
            lab.v4("shop/web-a", 9000).unwrap(),
        ],
        profile: load_profile(),
    };
    FaultRun::start(lab, &spec).unwrap()
}

/// Logged by the new process when it starts serving.
const TAKEOVER_MESSAGE: &str = "took over from the predecessor";
/// Logged by the old process when the probation ends.
const DRAINING_MESSAGE: &str = "handover complete, draining open connections";

/// Upgrades a ztunnel and waits until it logs `message` once more. Returns the old process.
fn upgrade(lab: &Lab, run: &FaultRun<'_>, daemon: &str, message: &str) -> LabProcess {
    let before = run.log(daemon).unwrap().matches(message).count();
    let old = lab.upgrade(daemon, &[]).unwrap();
    eventually(message, HANG_TIMEOUT, || {
        let now = run.log(daemon)?.matches(message).count();
        ensure!(now > before, "{}", run.log(daemon)?);
        Ok(())
    })
    .unwrap();
    old
}

fn wait_for_exit(process: LabProcess) {
    eventually("the old process has ended", HANG_TIMEOUT, || {
        ensure!(
            !process.is_running(),
            "process {} is still running",
            process.pid
        );
        Ok(())
    })
    .unwrap();
}

fn assert_uninterrupted(from: &str, summary: &LoadReport) {
    let failures = summary.failures();
    assert!(failures.is_empty(), "from {from}: {failures:?}");
    assert_eq!(summary.integrity_errors(), Vec::<String>::new());
    let ends = summary.events.iter().filter(|event| {
        event.traffic == TrafficKind::Transfer && matches!(event.kind, LoadEventKind::Ended { .. })
    });
    assert_eq!(
        ends.count(),
        3,
        "from {from}: each transfer was one connection"
    );
    println!(
        "from {from}: {} short connections, {} bytes on transfers, connection latency: {}",
        summary.successes(TrafficKind::NewConnection),
        summary.bytes(),
        summary.latency(TrafficKind::NewConnection).unwrap(),
    );
}

#[test]
fn tunnels_and_inbound_plaintext_move_under_load_and_the_old_processes_exit() {
    let lab = MOVING.lab();
    let web = lab.v4("shop/web-b", 9000).unwrap();
    let plaintext = lab.hold("outside/legacy", web).unwrap();
    let run = start_run(lab);
    // Without the run's marker, which must not appear in plaintext.
    let outside = BackgroundLoad::start(lab, "outside/legacy", &[web], &load_profile(), "outside");
    let outside = outside.unwrap();
    outside.next_new_connections(10).unwrap();
    for (node, daemon) in [(Node::B, "ztunnel-b"), (Node::A, "ztunnel-a")].repeat(2) {
        wait_for_exit(upgrade(lab, &run, daemon, DRAINING_MESSAGE));
        let metrics = lab.metrics(node).unwrap();
        let moved = metrics.sum("culvert_handover_connections_moved_total", &[]);
        assert!(
            moved >= f64::from(load_profile().transfers),
            "{daemon}: {moved}"
        );
        run.load().next_new_connections(10).unwrap();
    }
    assert_uninterrupted("outside/legacy", &outside.stop().unwrap());
    let result = run.finish().unwrap();
    result.check().unwrap();
    assert_uninterrupted("shop/client", &result.traffic);

    lab.apply(
        "apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: strict, namespace: shop}
spec: {mtls: {mode: STRICT}}
",
    )
    .unwrap();
    let report = plaintext.wait_closed(HANG_TIMEOUT).unwrap();
    assert_eq!(report.outcome, Outcome::Reset, "{report:?}");
    lab.wait_for_access_log(Node::B, "the close reason", |entry| {
        let error = entry.error().filter(|error| error.contains("policy"));
        error.is_some() && entry.is("src.workload", "legacy")
    })
    .unwrap();
}

#[test]
fn upgrades_under_load_lose_no_connection_or_byte_and_policies_stay_enforced() {
    let lab = DRAINING.lab();
    let vault_connection = lab
        .hold("shop/client", lab.v4("shop/vault", 9000).unwrap())
        .unwrap();
    let run = start_run(lab);
    let reverse_targets = [lab.v4("shop/client", 9000).unwrap()];
    let reverse_load = BackgroundLoad::start(
        lab,
        "shop/web-b",
        &reverse_targets,
        &load_profile(),
        run.marker(),
    )
    .unwrap();
    let mut old = Vec::new();
    let mut second_connection = None;
    for daemon in ["ztunnel-b", "ztunnel-a", "ztunnel-a"] {
        let process = upgrade(lab, &run, daemon, DRAINING_MESSAGE);
        run.load().next_new_connections(40).unwrap();
        assert!(
            process.is_running(),
            "{daemon} must keep draining its connections"
        );
        old.push(process);
        if daemon == "ztunnel-a" && second_connection.is_none() {
            // A connection that the next upgrade leaves draining.
            let target = lab.v4("shop/web-b", 9000).unwrap();
            second_connection = Some(lab.hold("shop/client", target).unwrap());
        }
    }
    // Both old processes report to the current one, although one of them handed over to the other.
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
            "a draining process uses {} KiB",
            process.memory().unwrap() >> 10
        );
    }

    // From here on the first old process keeps only the mesh state that its open connections need.
    run.wait_for_log(
        "ztunnel-b",
        &["dropped the state that only new connections need"],
    )
    .unwrap();
    run.load().next_new_connections(20).unwrap();

    let reverse_summary = reverse_load.stop().unwrap();
    let result = run.finish().unwrap();
    result.check().unwrap();
    assert_uninterrupted("shop/client", &result.traffic);
    assert_uninterrupted("shop/web-b", &reverse_summary);
    // The last connection of node a's second process closes cleanly.
    let report = second_connection.unwrap().close().unwrap();
    assert!(report.is_done() && report.sent > 0, "{report:?}");
    wait_for_exit(old.pop().unwrap());
    assert!(
        old.iter().all(LabProcess::is_running),
        "the vault connection is still open"
    );
    for process in &old {
        println!(
            "after the trim it uses {} KiB",
            process.memory().unwrap() >> 10
        );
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
    let report = vault_connection.wait_closed(HANG_TIMEOUT).unwrap();
    assert_eq!(report.outcome, Outcome::Reset, "{report:?}");
    lab.wait_for_access_log(Node::B, "the close reason", |entry| {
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
fn the_old_process_resumes_when_the_new_one_fails_at_startup_or_later() {
    let lab = LONG_PROBATION.lab();
    let run = start_run(lab);
    let old = lab
        .upgrade("ztunnel-a", &[("KEEPALIVE_TIME", "soon")])
        .unwrap();
    let restored = |lab: &Lab| {
        let current = lab.process("ztunnel-a")?;
        ensure!(current == old, "{current:?} is serving instead of {old:?}");
        Ok(())
    };
    eventually("the old process serves again", HANG_TIMEOUT, || {
        restored(lab)
    })
    .unwrap();
    assert!(lab.log("ztunnel-a").unwrap().contains("KEEPALIVE_TIME"));

    let again = upgrade(lab, &run, "ztunnel-a", TAKEOVER_MESSAGE);
    assert_eq!(again, old);

    eventually("the lab sees the new process", HANG_TIMEOUT, || {
        ensure!(lab.process("ztunnel-a")? != old, "still the old process");
        Ok(())
    })
    .unwrap();
    lab.kill("ztunnel-a").unwrap();
    run.load()
        .wait_for_new_connections(now(), 40, HANG_TIMEOUT)
        .unwrap();
    eventually("the old process serves again", HANG_TIMEOUT, || {
        restored(lab)
    })
    .unwrap();
    let result = run.finish().unwrap();
    result.check().unwrap();
    // Connections of the killed process are lost; those of the old process are not.
    let transfers = result.traffic.failed(TrafficKind::Transfer);
    assert!(transfers.is_empty(), "{transfers:?}");
    let refused = result.traffic.failures().into_iter().filter(|event| {
        matches!(
            event.kind,
            LoadEventKind::Failed {
                outcome: Outcome::Refused,
                ..
            }
        )
    });
    assert_eq!(refused.count(), 0, "no listener was ever closed");
    assert!(lab.process("ztunnel-a").unwrap().is_running());
}
