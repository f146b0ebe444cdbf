// SPDX-License-Identifier: Apache-2.0
//! The node agent's records, the status of objects and a proxy's log, each on a disk that is full.

use std::time::{Duration, Instant};

use anyhow::ensure;
use e2e::access_log;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::load::{Line, Volume, What};
use e2e::topology::Node;

use super::ground::{
    Filled, begin, delete_pod, more_visits, no_leftovers, page, pod, spoken_to_by_tunnel, turn,
    unharmed,
};

/// Returns the time from free space until the pod ran.
pub(crate) fn fill_the_agents_disk() -> Duration {
    let (_turn, lab) = turn();
    let trial = begin(lab, Volume::default());
    let disk = lab.state().node(Node::B).join("istio-cni").join("pods");
    let filled = Filled::new(&disk);
    lab.apply(&pod("late", "web")).unwrap();
    let refused = eventually("CNI says why", HANG_TIMEOUT, || {
        let record = lab.pod("shop/late")?;
        ensure!(record.containers.is_empty(), "a container runs");
        let message = record.message.unwrap_or_default();
        ensure!(message.contains("No space left on device"), "{message}");
        Ok(message)
    })
    .unwrap();
    println!("CNI said: {refused}");
    assert!(refused.contains("istio-cni/pods/"), "which file? {refused}");
    let log = trial.log("istio-cni-node-b").unwrap();
    assert!(
        log.lines()
            .any(|line| line.contains("pod refused") && line.contains("No space left on device")),
        "{log}"
    );
    let failures = page(lab, "node-b", "127.0.0.1:15014").unwrap();
    assert!(failures.sum("redirect_failures_total", &[("step", "remember")]) > 0.0);

    let room = Instant::now();
    drop(filled);
    lab.wait_ready("shop/late").unwrap();
    let ran = room.elapsed();
    no_leftovers(&disk);
    unharmed(trial);
    delete_pod(lab, "shop/late");
    ran
}

const POLICY: &str = "apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: full, namespace: shop}
spec:
  selector: {matchLabels: {app: nobody}}
  action: DENY
  rules: [{to: [{operation: {ports: ['1']}}]}]
";

/// Returns the times from free space until the condition was written, and until the pod ran.
pub(crate) fn fill_the_status_disk() -> [Duration; 2] {
    let (_turn, lab) = turn();
    let trial = begin(lab, Volume::default());
    let disk = lab.state().manifests().join(".status");
    let filled = Filled::new(&disk);
    lab.apply(POLICY).unwrap();
    lab.apply(&pod("late", "web")).unwrap();
    let log = || trial.log("istiod-lite").unwrap();
    eventually("it says so", HANG_TIMEOUT, || {
        let log = log();
        let told = log
            .lines()
            .find(|line| line.contains("a condition could not be written"));
        let told = told.unwrap_or_default();
        ensure!(told.contains("No space left on device"), "not yet: {told}");
        ensure!(
            told.contains(".status/AuthorizationPolicy/shop/full"),
            "which file? {told}"
        );
        Ok(())
    })
    .unwrap();
    let metrics = page(lab, "istiod-lite", "127.0.0.1:8080").unwrap();
    assert!(metrics.sum("culvert_status_write_failures_total", &[]) > 0.0);
    more_visits(&trial, 20);

    let room = Instant::now();
    drop(filled);
    eventually("the condition is there", HANG_TIMEOUT, || {
        let path = disk.join("AuthorizationPolicy/shop/full/istiod-lite.json");
        let text = std::fs::read_to_string(&path)?;
        ensure!(text.contains("ZtunnelAccepted"), "{text}");
        Ok(())
    })
    .unwrap();
    let written = room.elapsed();
    lab.wait_ready("shop/late").unwrap();
    let ran = room.elapsed();
    // The control plane and the proxies have heard of it: its status is where they read it.
    spoken_to_by_tunnel(lab, "late");
    no_leftovers(&disk);
    unharmed(trial);
    lab.delete("authorizationpolicy", "shop/full").unwrap();
    delete_pod(lab, "shop/late");
    [written, ran]
}

/// Returns the time from free space until the log went on.
pub(crate) fn fill_the_log_disk() -> Duration {
    let (_turn, lab) = turn();
    let volume = Volume {
        visits: 40,
        ..Volume::default()
    };
    let start = lab.log("ztunnel-b").unwrap().len();
    let trial = begin(lab, volume);
    let failures = || {
        let metrics = lab.metrics(Node::B).unwrap();
        metrics.sum("culvert_log_write_failures_total", &[])
    };
    more_visits(&trial, 20);
    let filled = Filled::new(&lab.state().logs());
    eventually("it is counted", HANG_TIMEOUT, || {
        ensure!(failures() > 0.0, "not yet");
        Ok(())
    })
    .unwrap();
    more_visits(&trial, 160);
    let room = Instant::now();
    drop(filled);
    let told = eventually("it says so", HANG_TIMEOUT, || {
        let log = trial.log("ztunnel-b")?;
        let line = log
            .lines()
            .find(|line| line.contains("the log could not be written"));
        line.map(str::to_owned)
            .ok_or_else(|| anyhow::anyhow!("not yet"))
    })
    .unwrap();
    println!("{told}");
    let resumed = room.elapsed();
    for part in [
        "No space left on device",
        "istio-system_ztunnel-b.log",
        "\"lost_lines\":0",
    ] {
        assert!(told.contains(part), "{part} in {told}");
    }
    more_visits(&trial, 20);
    let traffic = unharmed(trial).traffic;
    let ended = traffic
        .events
        .iter()
        .filter(|event| matches!(event.what, What::Ended { .. }))
        .count();
    // Each connection that was made has its line.
    let made = traffic.answered(Line::Visit) + ended;
    eventually("each connection has its line", HANG_TIMEOUT, || {
        let log = lab.log("ztunnel-b")?;
        let entries = access_log::parse(&log[start..]);
        let lines = entries.iter().filter(|entry| {
            entry.is_final()
                && entry.is("src.workload", "client")
                && entry.is("dst.workload", "web-b")
        });
        let lines = lines.count();
        ensure!(lines >= made, "{lines} lines of {made} connections");
        Ok(())
    })
    .unwrap();
    println!("{made} connections, none without its line");
    resumed
}
