// SPDX-License-Identifier: Apache-2.0
//! Fixture: a lab on small disks, a guard that fills one, and background traffic.

use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::ensure;
use e2e::handle::metrics::Metrics;
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually};
use e2e::harness::fault_run::{FaultReport, FaultRun, TrafficSpec};
use e2e::harness::load::{LoadProfile, now};
use e2e::topology::Node;
use e2e::workloads::traffic::Outcome;

static SHARED: SharedLab = SharedLab::with_small_disks("disk", env!("CARGO_BIN_EXE_e2e"));
static TEST_LOCK: Mutex<()> = Mutex::new(());

pub(crate) fn lock_lab() -> (MutexGuard<'static, ()>, &'static Lab) {
    let guard = TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    (guard, SHARED.lab())
}

/// Keeps a disk full until dropped.
pub(crate) struct FullDisk(PathBuf);

impl FullDisk {
    pub(crate) fn new(disk: &Path) -> Self {
        let size = nix::sys::statvfs::statvfs(disk).unwrap();
        let size = size.blocks() * size.fragment_size();
        // Guards against filling the host's disk.
        assert!(size <= 256 << 20, "{} is not a small disk", disk.display());
        let path = disk.join(".filler");
        let mut file = std::fs::File::create(&path).unwrap();
        let full_disk = Self(path);
        let mut written = 0;
        // Write the last bytes one at a time, so that no space remains.
        for chunk in [vec![0; 64 << 10], vec![0; 512], vec![0; 1]] {
            loop {
                // Guards against filling the host's disk.
                assert!(written < 16 << 20, "{} is not a small disk", disk.display());
                match file.write_all(&chunk) {
                    Ok(()) => written += chunk.len(),
                    Err(error) if error.kind() == ErrorKind::StorageFull => break,
                    Err(error) => panic!("{}: {error}", full_disk.0.display()),
                }
            }
        }
        full_disk
    }
}

impl Drop for FullDisk {
    fn drop(&mut self) {
        // The lab may be gone by then, and its disks with it.
        let _gone_with_its_disk = std::fs::remove_file(&self.0);
    }
}

pub(crate) fn start_run(lab: &'static Lab, profile: LoadProfile) -> FaultRun<'static> {
    let spec = TrafficSpec {
        from: "shop/client",
        to: vec![lab.v4("shop/web-b", 9000).unwrap()],
        profile,
    };
    FaultRun::start(lab, &spec).unwrap()
}

/// Waits until `count` more connections have succeeded.
pub(crate) fn wait_for_connections(run: &FaultRun<'_>, count: usize) {
    run.load()
        .wait_for_new_connections(now(), count, HANG_TIMEOUT)
        .unwrap();
}

/// Ends the run and asserts that no traffic failed.
pub(crate) fn assert_no_failures(run: FaultRun<'_>) -> FaultReport {
    let result = run.finish().unwrap();
    result.check().unwrap();
    let failures = result.traffic.failures();
    assert!(failures.is_empty(), "{failures:?}");
    result
}

pub(crate) fn scrape_metrics(lab: &Lab, from: &str, address: &str) -> anyhow::Result<Metrics> {
    let report = lab.traffic(from, &["get", address, "/metrics"])?;
    ensure!(report.is_done(), "{report:?}");
    Ok(Metrics::parse(&report.response.unwrap_or_default()))
}

/// Manifest of a pod on node b and its service account.
pub(crate) fn pod(name: &str, account: &str) -> String {
    format!(
        "apiVersion: v1
kind: ServiceAccount
metadata: {{name: {account}, namespace: shop}}
---
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: shop, labels: {{app: {name}}}}}
spec:
  nodeName: node-b
  serviceAccountName: {account}
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: culvert/app
    readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}
    securityContext: {{capabilities: {{drop: [ALL]}}}}
"
    )
}

/// Deletes a pod and waits until it is gone, so that its name is free for the next test.
pub(crate) fn delete_pod(lab: &Lab, name: &str) {
    lab.delete("pod", name).unwrap();
    eventually("the pod is gone", HANG_TIMEOUT, || {
        ensure!(lab.pod(name).is_err(), "{name} is still there");
        Ok(())
    })
    .unwrap();
}

/// Waits until the pod `shop/NAME` is reached through a tunnel.
pub(crate) fn wait_for_tunnel(lab: &Lab, name: &str) {
    // Until the client's ztunnel knows the pod, it treats the address as outside the mesh and sends plaintext.
    let description = format!("the client's proxy knows that {name} accepts HBONE");
    eventually(&description, HANG_TIMEOUT, || {
        let dump = lab.traffic("node-a", &["get", "127.0.0.1:15000", "/config_dump"])?;
        let dump: serde_json::Value = serde_json::from_str(&dump.response.unwrap_or_default())?;
        let mut workloads = dump["workloads"].as_array().into_iter().flatten();
        // A captured pod is sent before the kubelet has reported its address.
        let address = lab.v4(&format!("shop/{name}"), 9000)?.ip().to_string();
        let workload = workloads.find(|workload| {
            let mut addresses = workload["workloadIps"].as_array().into_iter().flatten();
            workload["name"] == name && addresses.any(|known| *known == *address)
        });
        ensure!(
            workload.is_some_and(|workload| workload["protocol"] == "HBONE"),
            "{workload:?}"
        );
        Ok(())
    })
    .unwrap();
    let description = format!("{name} is reached through a tunnel");
    eventually(&description, HANG_TIMEOUT, || {
        let echo = lab.v4(&format!("shop/{name}"), 9000)?;
        let report = lab.traffic("shop/client", &["echo", &echo.to_string()])?;
        ensure!(report.outcome == Outcome::Done, "{report:?}");
        lab.access_log(Node::B)?
            .iter()
            .find(|entry| entry.is_final() && entry.is("dst.workload", name))
            .map(drop)
            .ok_or_else(|| anyhow::anyhow!("no entry yet"))
    })
    .unwrap();
}

/// Waits until no partially written file remains.
pub(crate) fn assert_no_partial_files(disk: &Path) {
    eventually("no half-written file is left", HANG_TIMEOUT, || {
        let mut dirs = vec![disk.to_owned()];
        while let Some(dir) = dirs.pop() {
            // A directory may be removed during the walk.
            for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
                let (path, name) = (entry.path(), entry.file_name());
                let name = name.to_string_lossy();
                let is_partial = name.starts_with('.') || name.ends_with(".tmp");
                ensure!(!is_partial, "{} is left", path.display());
                if path.is_dir() {
                    dirs.push(path);
                }
            }
        }
        Ok(())
    })
    .unwrap();
}
