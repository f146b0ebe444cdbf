// SPDX-License-Identifier: Apache-2.0
//! The lab on small disks, a disk that is full, and traffic meanwhile.

use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, Lab, Shared, eventually};
use e2e::load::{Volume, now};
use e2e::telemetry::Metrics;
use e2e::topology::Node;
use e2e::traffic::Outcome;
use e2e::trial::{Course, Trial, Verdict};

static SHARED: Shared = Shared::on_small_disks("disk", env!("CARGO_BIN_EXE_e2e"));
static TURN: Mutex<()> = Mutex::new(());

pub(crate) fn turn() -> (MutexGuard<'static, ()>, &'static Lab) {
    let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    (turn, SHARED.lab())
}

/// A disk without room, until this is dropped.
pub(crate) struct Filled(PathBuf);

impl Filled {
    pub(crate) fn new(disk: &Path) -> Self {
        let size = nix::sys::statvfs::statvfs(disk).unwrap();
        let size = size.blocks() * size.fragment_size();
        // Or the machine's own would be filled.
        assert!(size <= 256 << 20, "{} is no small disk", disk.display());
        let path = disk.join(".filler");
        let mut file = std::fs::File::create(&path).unwrap();
        let filled = Self(path);
        let mut written = 0;
        // The last bytes one by one, so that nothing more has room.
        for piece in [vec![0; 64 << 10], vec![0; 512], vec![0; 1]] {
            loop {
                // Never the machine's own disk.
                assert!(written < 16 << 20, "{} is no small disk", disk.display());
                match file.write_all(&piece) {
                    Ok(()) => written += piece.len(),
                    Err(error) if error.kind() == ErrorKind::StorageFull => break,
                    Err(error) => panic!("{}: {error}", filled.0.display()),
                }
            }
        }
        filled
    }
}

impl Drop for Filled {
    fn drop(&mut self) {
        // The lab may be gone by then, and its disks with it.
        let _gone_with_its_disk = std::fs::remove_file(&self.0);
    }
}

pub(crate) fn begin(lab: &'static Lab, volume: Volume) -> Trial<'static> {
    let course = Course {
        from: "shop/client",
        to: vec![lab.v4("shop/web-b", 9000).unwrap()],
        volume,
    };
    Trial::begin(lab, &course).unwrap()
}

/// Waits until so many more connections have succeeded.
pub(crate) fn more_visits(trial: &Trial<'_>, count: usize) {
    trial
        .load()
        .wait_for_visits(now(), count, HANG_TIMEOUT)
        .unwrap();
}

/// Nothing of it was felt.
pub(crate) fn unharmed(trial: Trial<'_>) -> Verdict {
    let verdict = trial.end().unwrap();
    verdict.check().unwrap();
    let failures = verdict.traffic.failures();
    assert!(failures.is_empty(), "{failures:?}");
    verdict
}

pub(crate) fn page(lab: &Lab, place: &str, address: &str) -> anyhow::Result<Metrics> {
    let report = lab.traffic(place, &["get", address, "/metrics"])?;
    ensure!(report.is_done(), "{report:?}");
    Ok(Metrics::parse(&report.answer.unwrap_or_default()))
}

/// A pod of node b; its account is made with it.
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

/// Waits until a pod of the namespace is reached by a tunnel.
pub(crate) fn spoken_to_by_tunnel(lab: &Lab, name: &str) {
    // Before that its proxy takes the address for nobody's, and passes plain text on.
    let what = format!("the client's proxy knows that {name} takes tunnels");
    eventually(&what, HANG_TIMEOUT, || {
        let dump = lab.traffic("node-a", &["get", "127.0.0.1:15000", "/config_dump"])?;
        let dump: serde_json::Value = serde_json::from_str(&dump.answer.unwrap_or_default())?;
        let mut workloads = dump["workloads"].as_array().into_iter().flatten();
        let known = workloads.find(|known| known["name"] == name);
        ensure!(
            known.is_some_and(|known| known["protocol"] == "HBONE"),
            "{known:?}"
        );
        Ok(())
    })
    .unwrap();
    let what = format!("{name} is spoken to by tunnel");
    eventually(&what, HANG_TIMEOUT, || {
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

/// No file stays of those that could not be written whole.
pub(crate) fn no_leftovers(disk: &Path) {
    eventually("no half-written file is left", HANG_TIMEOUT, || {
        let mut folders = vec![disk.to_owned()];
        while let Some(folder) = folders.pop() {
            // A folder may go away while it is looked through.
            for entry in std::fs::read_dir(&folder).into_iter().flatten().flatten() {
                let (path, name) = (entry.path(), entry.file_name());
                let name = name.to_string_lossy();
                let half = name.starts_with('.') || name.ends_with(".tmp");
                ensure!(!half, "{} is left", path.display());
                if path.is_dir() {
                    folders.push(path);
                }
            }
        }
        Ok(())
    })
    .unwrap();
}
