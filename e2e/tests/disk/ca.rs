// SPDX-License-Identifier: Apache-2.0
//! The CA on a full disk: it keeps signing with the certificates it has loaded, rejects truncated files, and leaves
//! existing files intact.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, eventually};
use e2e::harness::ca::Ca;
use e2e::harness::load::LoadProfile;
use serde_json::Value;

use super::fixture::{
    FullDisk, assert_no_failures, assert_no_partial_files, lock_lab, pod, start_run,
    wait_for_tunnel,
};

/// The CA's status from `/debug/ca`.
fn ca_status(lab: &Lab) -> Result<Value> {
    let report = lab.traffic("istiod-lite", &["get", "127.0.0.1:8080", "/debug/ca"])?;
    let body = report.response.unwrap_or_default();
    serde_json::from_str(&body).with_context(|| format!("/debug/ca: {body:?}"))
}

fn wait_for_ca(lab: &Lab, description: &str, predicate: impl Fn(&Value) -> bool) {
    eventually(description, HANG_TIMEOUT, || {
        let report = ca_status(lab)?;
        ensure!(predicate(&report), "{report:#}");
        Ok(())
    })
    .unwrap();
}

/// Starts a pod with a new service account and connects to it, which works only if the CA signs a certificate.
fn assert_ca_signs(lab: &Lab, name: &str) {
    lab.apply(&pod(name, name)).unwrap();
    lab.wait_ready(&format!("shop/{name}")).unwrap();
    wait_for_tunnel(lab, name);
    lab.delete("pod", &format!("shop/{name}")).unwrap();
}

fn file_names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap().flatten();
    entries
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .collect()
}

/// Returns the time from the kill until the CA signed again, and from free space until the roots were published.
pub(crate) fn fill_disk_while_running() -> [Duration; 2] {
    let (_lock, lab) = lock_lab();
    let run = start_run(lab, LoadProfile::default());
    let disk = lab.state().istiod();
    let ca_dir = disk.join("ca");
    let published = lab.state().root_certificates();
    let before = fs::read_to_string(&published).unwrap();
    let own_root = fs::read_to_string(ca_dir.join("root-cert.pem")).unwrap();
    let other_root = Ca::new("another root").unwrap().root;
    let full_disk = FullDisk::new(&disk);
    assert_ca_signs(lab, "first");

    // An operator's file that is truncated before the first certificate.
    let padded = format!(
        "{}{own_root}{other_root}",
        "# roots of the mesh\n".repeat(1000)
    );
    let error = fs::write(ca_dir.join("root-cert.pem"), padded).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    wait_for_ca(lab, "the CA rejects the file and names it", |report| {
        let problem = report["problem"].as_str().unwrap_or_default();
        problem.contains("ca/root-cert.pem") && report["signs"] == true
    });
    println!("{}", ca_status(lab).unwrap()["problem"]);
    assert_ca_signs(lab, "second");
    assert_eq!(fs::read_to_string(&published).unwrap(), before);

    // A complete file fits into the space of the truncated one, but there is no space to publish the roots.
    let both = format!("{own_root}{other_root}");
    fs::write(ca_dir.join("root-cert.pem"), &both).unwrap();
    wait_for_ca(lab, "both roots are active", |report| {
        report["roots"]
            .as_array()
            .is_some_and(|roots| roots.len() == 2)
    });
    let has_write_error = |log: &str| {
        let line = log
            .lines()
            .find(|line| line.contains("the root certificates can't be written"));
        line.is_some_and(|line| {
            line.contains("root-cert.pem") && line.contains("No space left on device")
        })
    };
    eventually("the write error is logged", HANG_TIMEOUT, || {
        ensure!(has_write_error(&run.log("istiod-lite")?), "not yet");
        Ok(())
    })
    .unwrap();
    assert_eq!(fs::read_to_string(&published).unwrap(), before);

    // The CA also restarts on the full disk.
    let killed = Instant::now();
    lab.kill("istiod-lite").unwrap();
    wait_for_ca(lab, "the CA signs again", |report| report["signs"] == true);
    let restarted = killed.elapsed();
    assert_ca_signs(lab, "third");
    assert_eq!(fs::read_to_string(&published).unwrap(), before);

    let freed_at = Instant::now();
    drop(full_disk);
    let wait_for_published = |expected: &str| {
        eventually("the roots are published", HANG_TIMEOUT, || {
            let text = fs::read_to_string(&published)?;
            ensure!(text.contains(expected), "{text}");
            Ok(text)
        })
        .unwrap()
    };
    wait_for_published(other_root.trim());
    let caught_up = freed_at.elapsed();
    assert_no_partial_files(&disk);
    assert!(
        !file_names(&disk).iter().any(|name| name.ends_with(".new")),
        "{:?}",
        file_names(&disk)
    );
    fs::write(ca_dir.join("root-cert.pem"), &own_root).unwrap();
    wait_for_ca(lab, "one root is left", |report| {
        report["roots"]
            .as_array()
            .is_some_and(|roots| roots.len() == 1)
            && report["waits"] == serde_json::json!([])
    });
    eventually("the single root is published", HANG_TIMEOUT, || {
        ensure!(fs::read_to_string(&published)? == before);
        Ok(())
    })
    .unwrap();
    assert_no_failures(run);
    [restarted, caught_up]
}

/// Returns the time from the CA's start with free space until it signed.
pub(crate) fn fill_disk_before_first_start() -> Duration {
    let (_lock, lab) = lock_lab();
    let run = start_run(lab, LoadProfile::default());
    let disk = lab.state().istiod();
    let (ca_dir, backup) = (disk.join("ca"), disk.join("aside"));
    lab.keep_down("istiod-lite").unwrap();
    // The previous process may have logged a full disk too, in an earlier test.
    let log_offset = run.log("istiod-lite").unwrap().len();
    // Simulate the first start.
    fs::rename(&ca_dir, &backup).unwrap();
    let full_disk = FullDisk::new(&disk);
    lab.allow_start("istiod-lite").unwrap();
    let error_line = eventually("the startup error is logged", HANG_TIMEOUT, || {
        let log = run.log("istiod-lite")?;
        let line = log[log_offset..]
            .lines()
            .rev()
            .find(|line| line.contains("No space left on device"));
        line.map(str::to_owned).context("not yet")
    })
    .unwrap();
    println!("{error_line}");
    assert!(
        error_line.contains("/istiod/.ca.") && error_line.contains("-key.pem"),
        "the error does not name the file: {error_line}"
    );
    // The process may already have exited, so this may fail.
    let _may_have_exited = lab.keep_down("istiod-lite");
    eventually("no CA file remains", HANG_TIMEOUT, || {
        let names = file_names(&disk);
        let is_ca_file = |name: &String| name == "ca" || name.starts_with(".ca.");
        ensure!(!names.iter().any(is_ca_file), "{names:?}");
        Ok(())
    })
    .unwrap();
    drop(full_disk);
    fs::rename(&backup, &ca_dir).unwrap();
    let freed_at = Instant::now();
    lab.allow_start("istiod-lite").unwrap();
    wait_for_ca(lab, "the CA signs", |report| report["signs"] == true);
    let started = freed_at.elapsed();
    assert_ca_signs(lab, "fourth");
    assert_no_failures(run);
    started
}
