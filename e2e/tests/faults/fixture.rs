// SPDX-License-Identifier: Apache-2.0
//! Test fixture: exclusive access to the shared lab, and the background traffic.

// Explicit paths, because the timing benchmark includes this file with `#[path]`.
#[path = "fixture/hostile.rs"]
mod hostile;
#[path = "fixture/resource_usage.rs"]
mod resource_usage;

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::ensure;
use e2e::handle::access_log::Entry;
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually, ztunnels_with};
use e2e::harness::fault_run::{FaultReport, FaultRun, Timings, TrafficSpec};
use e2e::harness::load::{LoadProfile, TrafficKind};
use e2e::topology::{Node, PodName};

pub(crate) use self::hostile::BackgroundPeer;
pub(crate) use self::resource_usage::wait_for_fds_closed;

static SHARED: SharedLab = SharedLab::with_manifest("faults", env!("CARGO_BIN_EXE_e2e"), || {
    // Short timeouts, because tests wait for connections to fail while the control plane is down.
    ztunnels_with(&[
        ("NEW_POD_WAIT_TIMEOUT", "500ms"),
        ("WORKLOAD_WAIT_TIMEOUT", "500ms"),
    ])
});
static LOCK: Mutex<()> = Mutex::new(());

/// Exclusive access to the lab, with all its daemons running.
pub(crate) struct Fixture {
    pub(crate) lab: &'static Lab,
    _guard: MutexGuard<'static, ()>,
}

/// Locks the lab for the calling test, and restarts any daemon that an earlier test left down.
pub(crate) fn fixture() -> Fixture {
    let guard = LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let lab = SHARED.lab();
    for entry in std::fs::read_dir(lab.state().root().join("down")).unwrap() {
        std::fs::remove_file(entry.unwrap().path()).unwrap();
    }
    let fixture = Fixture { lab, _guard: guard };
    fixture.wait_all_ready();
    fixture
}

impl Fixture {
    /// Waits until all daemons are healthy, and every pod is ready and has its certificate.
    pub(crate) fn wait_all_ready(&self) {
        eventually("everything is ready", HANG_TIMEOUT, || {
            let status = self.lab.run_ok(&["status", "--output", "json"])?;
            let status: e2e::handle::status::LabStatus = serde_json::from_str(&status)?;
            let daemon = status.daemons.iter().find(|daemon| !daemon.healthy);
            ensure!(daemon.is_none(), "{daemon:?}");
            let pod = status.pods.iter().find(|pod| !pod.ready);
            ensure!(pod.is_none(), "{pod:?}");
            Ok(())
        })
        .unwrap();
        self.lab.wait_for_ready_pods().unwrap();
        // Open tunnels hide that a certificate lost in a fault is still being fetched.
        for node in Node::ALL {
            let available = self
                .lab
                .wait_for_config(node, "certificates are available", |dump| {
                    for certificate in dump["certificates"].as_array().into_iter().flatten() {
                        let (identity, state) = (&certificate["identity"], &certificate["state"]);
                        ensure!(state == "Available", "{identity}: {state}");
                    }
                    Ok(())
                });
            available.unwrap();
        }
    }

    pub(crate) fn echo_addr(&self, pod: &str) -> SocketAddr {
        self.lab.v4(pod, 9000).unwrap()
    }

    /// Starts a fault run with the default background traffic, from node A to both nodes.
    pub(crate) fn start_run(&self) -> FaultRun<'static> {
        self.start_run_with(LoadProfile::default())
    }

    pub(crate) fn start_run_with(&self, profile: LoadProfile) -> FaultRun<'static> {
        let spec = TrafficSpec {
            from: "shop/client",
            to: vec![self.echo_addr("shop/web-b"), self.echo_addr("shop/web-a")],
            profile,
        };
        FaultRun::start(self.lab, &spec).unwrap()
    }

    /// Creates a pod that runs the standard test server, with its own service account.
    pub(crate) fn apply_pod(&self, name: &str, node: Node) {
        self.lab.apply(&pod(name, node)).unwrap();
    }

    /// Waits until the client can connect to a pod over HBONE.
    pub(crate) fn wait_reachable(&self, pod: &str) {
        self.lab.wait_for_mesh_member(pod).unwrap();
        let echo = self.echo_addr(pod);
        eventually(&format!("{pod} is reachable"), HANG_TIMEOUT, || {
            let report = self
                .lab
                .traffic("shop/client", &["echo", &echo.to_string()])?;
            ensure!(report.is_done(), "{report:?}");
            let is_match = |entry: &Entry| !entry.is_inbound() && entry.source() == report.local;
            let entry = self
                .lab
                .wait_for_access_log(Node::A, "the connection", is_match)?;
            assert!(
                entry.field("dst.hbone_addr").is_some(),
                "no tunnel: {entry}"
            );
            Ok(())
        })
        .unwrap();
    }

    /// Deletes a pod and waits until it is gone.
    pub(crate) fn remove_pod(&self, name: &str) {
        self.lab.delete("pod", name).unwrap();
        self.lab.wait_gone(name).unwrap();
    }

    /// Waits until the runtime reports that the CNI plugin rejected a pod.
    pub(crate) fn wait_for_cni_rejection(&self, pod: &str) {
        eventually("CNI rejects the pod", HANG_TIMEOUT, || {
            let message = self.lab.pod(pod)?.message.unwrap_or_default();
            ensure!(message.contains("not ready for the mesh"), "{message}");
            Ok(())
        })
        .unwrap();
    }

    /// Asserts that no container of the pod has started.
    pub(crate) fn assert_not_started(&self, pod: &str) {
        let record = self.lab.pod(pod).unwrap();
        assert!(record.containers.is_empty(), "a container runs: {record:?}");
    }
}

fn pod(name: &str, node: Node) -> String {
    let name: PodName = name.parse().unwrap();
    let (namespace, name) = (name.namespace, name.name);
    format!(
        "apiVersion: v1
kind: ServiceAccount
metadata: {{name: {name}, namespace: {namespace}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: {namespace}, labels: {{app: {name}}}}}
spec:
  nodeName: {node}
  serviceAccountName: {name}
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: culvert/app
    readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}
    securityContext: {{capabilities: {{drop: [ALL]}}}}
"
    )
}

/// Finishes a fault run, prints a summary, and checks the invariants that hold under every fault.
pub(crate) fn finish_run(name: &str, run: FaultRun<'_>) -> FaultReport {
    let result = run.finish().unwrap();
    let traffic = &result.traffic;
    println!(
        "{name}: {} bytes echoed, {} new connections, {} requests, {} failures",
        traffic.bytes(),
        traffic.successes(TrafficKind::NewConnection),
        traffic.successes(TrafficKind::KeepAlive),
        traffic.failures().len(),
    );
    for failure in traffic.failures().iter().take(10) {
        println!("  {failure:?}");
    }
    if let Err(error) = result.check() {
        panic!("{name}: {error:#}");
    }
    result
}

/// Upper bound on the concurrent connections of the background traffic, tunnels included.
pub(crate) const BACKGROUND_CONNECTIONS: usize = 40;

/// A higher rate of new connections, so that a few seconds give a meaningful p99.
pub(crate) const BUSY: LoadProfile = LoadProfile {
    connection_rate: 40,
    ..LoadProfile::DEFAULT
};

/// Records the p99 latency of new connections before the fault (the first phase) and during it (all others). Each phase
/// is a name and a start time.
pub(crate) fn record_p99(
    timings: &mut Timings,
    result: &FaultReport,
    phases: &[(&str, u64)],
    end: u64,
) {
    let during = |start, end| {
        result
            .traffic
            .between(start, end)
            .latency(TrafficKind::NewConnection)
    };
    let ends = phases.iter().skip(1).map(|(_, start)| *start).chain([end]);
    for ((name, start), end) in phases.iter().zip(ends) {
        if let Some(latency) = during(*start, end) {
            println!("  {name}: {latency}");
        }
    }
    let p99 = |start, end| during(start, end).expect("no new connection").p99;
    let fault = phases[1].1;
    timings.record("quiet p99", p99(phases[0].1, fault));
    timings.record("p99", p99(fault, end));
}

/// Waits until a counter reaches `least`, and returns its value. A daemon may increment it after it has responded or
/// logged.
pub(crate) fn wait_for_count(name: &str, min: f64, count: impl Fn() -> f64) -> f64 {
    eventually(&format!("{name} is counted"), HANG_TIMEOUT, || {
        let value = count();
        ensure!(value >= min, "{value} of {min}");
        Ok(value)
    })
    .unwrap()
}
