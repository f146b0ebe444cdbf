// SPDX-License-Identifier: Apache-2.0
//! Full disks under the node agent's pod state, the status files and a ztunnel's log.

use std::time::{Duration, Instant};

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, access_log, eventually};
use e2e::harness::load::{LoadEventKind, LoadProfile, TrafficKind};
use e2e::topology::Node;

use super::fixture::{
    FullDisk, assert_no_failures, assert_no_partial_files, delete_pod, lock_lab, pod,
    scrape_metrics, start_run, wait_for_connections, wait_for_tunnel,
};

/// Returns the time from free space until the pod ran.
pub(crate) fn fill_agent_disk() -> Duration {
    let (_lock, lab) = lock_lab();
    let run = start_run(lab, LoadProfile::default());
    let disk = lab.state().node(Node::B).join("istio-cni").join("pods");
    let full_disk = FullDisk::new(&disk);
    lab.apply(&pod("late", "web")).unwrap();
    let cni_error = eventually("CNI reports the error", HANG_TIMEOUT, || {
        let record = lab.pod("shop/late")?;
        ensure!(record.containers.is_empty(), "a container runs");
        let message = record.message.unwrap_or_default();
        ensure!(message.contains("No space left on device"), "{message}");
        Ok(message)
    })
    .unwrap();
    println!("CNI error: {cni_error}");
    assert!(
        cni_error.contains("istio-cni/pods/"),
        "the error does not name the file: {cni_error}"
    );
    run.wait_for_log(
        "istio-cni-node-b",
        &["pod refused", "No space left on device"],
    )
    .unwrap();
    let metrics = scrape_metrics(lab, "node-b", "127.0.0.1:15014").unwrap();
    assert!(metrics.sum("redirect_failures_total", &[("step", "remember")]) > 0.0);

    let freed_at = Instant::now();
    drop(full_disk);
    lab.wait_ready("shop/late").unwrap();
    let pod_started = freed_at.elapsed();
    assert_no_partial_files(&disk);
    assert_no_failures(run);
    delete_pod(lab, "shop/late");
    pod_started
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
pub(crate) fn fill_status_disk() -> [Duration; 2] {
    let (_lock, lab) = lock_lab();
    let run = start_run(lab, LoadProfile::default());
    let disk = lab.state().manifests().join(".status");
    let full_disk = FullDisk::new(&disk);
    lab.apply(POLICY).unwrap();
    lab.apply(&pod("late", "web")).unwrap();
    let log = || run.log("istiod-lite").unwrap();
    eventually("the write error is logged", HANG_TIMEOUT, || {
        let log = log();
        let error_line = log
            .lines()
            .find(|line| line.contains("failed to write status"));
        let error_line = error_line.unwrap_or_default();
        ensure!(
            error_line.contains("No space left on device"),
            "not yet: {error_line}"
        );
        ensure!(
            error_line.contains(".status/AuthorizationPolicy/shop/full"),
            "the error does not name the file: {error_line}"
        );
        Ok(())
    })
    .unwrap();
    let metrics = scrape_metrics(lab, "istiod-lite", "127.0.0.1:8080").unwrap();
    assert!(metrics.sum("culvert_status_write_failures_total", &[]) > 0.0);
    wait_for_connections(&run, 20);

    let freed_at = Instant::now();
    drop(full_disk);
    eventually("the condition is written", HANG_TIMEOUT, || {
        let path = disk.join("AuthorizationPolicy/shop/full/istiod-lite.json");
        let text = std::fs::read_to_string(&path)?;
        ensure!(text.contains("ZtunnelAccepted"), "{text}");
        Ok(())
    })
    .unwrap();
    let written = freed_at.elapsed();
    lab.wait_ready("shop/late").unwrap();
    let pod_started = freed_at.elapsed();
    // The control plane reads the pod's status from this disk, so a tunnel proves that the status was written.
    wait_for_tunnel(lab, "late");
    assert_no_partial_files(&disk);
    assert_no_failures(run);
    lab.delete("authorizationpolicy", "shop/full").unwrap();
    delete_pod(lab, "shop/late");
    [written, pod_started]
}

/// Returns the time from free space until logging resumed.
pub(crate) fn fill_log_disk() -> Duration {
    let (_lock, lab) = lock_lab();
    let profile = LoadProfile {
        connection_rate: 40,
        ..LoadProfile::default()
    };
    let start = lab.log("ztunnel-b").unwrap().len();
    let run = start_run(lab, profile);
    let failures = || {
        let metrics = lab.metrics(Node::B).unwrap();
        metrics.sum("culvert_log_write_failures_total", &[])
    };
    wait_for_connections(&run, 20);
    let full_disk = FullDisk::new(&lab.state().logs());
    eventually("the write failure is counted", HANG_TIMEOUT, || {
        ensure!(failures() > 0.0, "not yet");
        Ok(())
    })
    .unwrap();
    wait_for_connections(&run, 160);
    let freed_at = Instant::now();
    drop(full_disk);
    let error_line = eventually("the write error is logged", HANG_TIMEOUT, || {
        let log = run.log("ztunnel-b")?;
        let line = log
            .lines()
            .find(|line| line.contains("the log could not be written"));
        line.map(str::to_owned)
            .ok_or_else(|| anyhow::anyhow!("not yet"))
    })
    .unwrap();
    println!("{error_line}");
    let resumed = freed_at.elapsed();
    for part in [
        "No space left on device",
        "istio-system_ztunnel-b.log",
        "\"lost_lines\":0",
    ] {
        assert!(error_line.contains(part), "{part} in {error_line}");
    }
    wait_for_connections(&run, 20);
    let traffic = assert_no_failures(run).traffic;
    let ended = traffic
        .events
        .iter()
        .filter(|event| matches!(event.kind, LoadEventKind::Ended { .. }))
        .count();
    // Every connection must have an access log entry.
    let connections = traffic.successes(TrafficKind::NewConnection) + ended;
    eventually("each connection is logged", HANG_TIMEOUT, || {
        let log = lab.log("ztunnel-b")?;
        let entries = access_log::parse(&log[start..]);
        let lines = entries.iter().filter(|entry| {
            entry.is_final()
                && entry.is("src.workload", "client")
                && entry.is("dst.workload", "web-b")
        });
        let lines = lines.count();
        ensure!(
            lines >= connections,
            "{lines} entries for {connections} connections"
        );
        Ok(())
    })
    .unwrap();
    println!("{connections} connections, all logged");
    resumed
}
