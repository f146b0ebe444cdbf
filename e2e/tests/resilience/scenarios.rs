// SPDX-License-Identifier: Apache-2.0
//! The scenarios of the resilience suite, shared with the timing benchmark.

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use anyhow::ensure;
use e2e::handle::access_log::Entry;
use e2e::handle::{HANG_TIMEOUT, Lab, LabProcess, SharedLab, eventually};
use e2e::harness::fault_run::{FaultRun, Timings, TrafficSpec};
use e2e::harness::load::{LoadProfile, LoadReport, TrafficKind};
use e2e::topology::Node;
use nix::sys::signal::Signal;

static SHARED: SharedLab = SharedLab::new("resilience", env!("CARGO_BIN_EXE_e2e"));
static TEST_LOCK: Mutex<()> = Mutex::new(());

/// The lab, for one test at a time: a fault on a node affects all its pods.
fn lock_lab() -> (&'static Lab, MutexGuard<'static, ()>) {
    let guard = TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    (SHARED.lab(), guard)
}

/// A Service that selects its pods by the label `app`.
fn service(name: &str, address: &str) -> String {
    format!(
        "apiVersion: v1
kind: Service
metadata: {{name: {name}, namespace: shop}}
spec:
  selector: {{app: {name}}}
  clusterIP: {address}
  clusterIPs: [{address}]
  ports: [{{name: tcp-echo, port: 9000}}]
"
    )
}

/// A pod behind the service `app`. It serves only the protocols in `serves`, or all if that is empty.
fn pod(app: &str, name: &str, node: Node, serves: &str) -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: shop, labels: {{app: {app}}}}}
spec:
  nodeName: {node}
  serviceAccountName: web
  terminationGracePeriodSeconds: 60
  containers:
  - name: app
    image: culvert/app
    args: [{serves}]
    env:
    - {{name: POD_NAME, valueFrom: {{fieldRef: {{fieldPath: metadata.name}}}}}}
    - {{name: DRAIN_SECONDS, value: \"60\"}}
    readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}
    securityContext: {{capabilities: {{drop: [ALL]}}}}
"
    )
}

/// New connections per second.
pub(crate) const CONNECTION_RATE: u32 = 50;

/// Starts a run with only short connections, each with one request and response.
fn start_run(lab: &'static Lab, to: SocketAddr) -> FaultRun<'static> {
    let profile = LoadProfile {
        transfers: 0,
        keepalives: 0,
        connection_rate: CONNECTION_RATE,
        ..LoadProfile::default()
    };
    let spec = TrafficSpec {
        from: "shop/client",
        to: vec![to],
        profile,
    };
    FaultRun::start(lab, &spec).unwrap()
}

/// Ends the run and asserts that no connection failed and at least `at_least` succeeded.
fn assert_no_failures(run: FaultRun<'_>, at_least: usize) -> LoadReport {
    let result = run.finish().unwrap();
    result.check().unwrap();
    let summary = result.traffic;
    let (failed, succeeded) = (
        summary.failed(TrafficKind::NewConnection),
        summary.successes(TrafficKind::NewConnection),
    );
    assert!(
        failed.is_empty(),
        "{} of {succeeded}: {failed:?}",
        failed.len()
    );
    assert!(succeeded >= at_least, "only {succeeded} connections");
    summary
}

fn retries(lab: &Lab, service: &str) -> f64 {
    let service = format!("{service}.shop.svc.cluster.local");
    let labels = [("destination_service", service.as_str())];
    lab.metrics(Node::A)
        .unwrap()
        .sum("culvert_connect_retries_total", &labels)
}

/// Waits until the client's ztunnel has `count` healthy endpoints for the service.
fn wait_for_endpoints(lab: &Lab, service: &str, count: usize) {
    lab.wait_for_config(Node::A, "the endpoints are known", |dump| {
        let services = dump["services"].as_array().into_iter().flatten();
        let found = services
            .filter(|candidate| candidate["name"] == service)
            .find_map(|candidate| {
                let endpoints = candidate["endpoints"].as_object()?.values();
                Some(
                    endpoints
                        .filter(|endpoint| endpoint["status"] == "Healthy")
                        .count(),
                )
            });
        ensure!(found == Some(count), "{found:?} are known");
        Ok(())
    })
    .unwrap();
}

pub(crate) fn refusing_endpoint() {
    let (lab, _lock) = lock_lab();
    let objects = [
        service("half", "10.96.0.50"),
        pod("half", "half-a", Node::A, "http"),
        pod("half", "half-b", Node::B, ""),
        pod("half", "half-c", Node::B, "http"),
    ];
    lab.apply(&objects.join("---\n")).unwrap();
    for name in ["half-a", "half-b", "half-c"] {
        lab.wait_ready(&format!("shop/{name}")).unwrap();
    }
    wait_for_endpoints(lab, "half", 3);
    let run = start_run(lab, "10.96.0.50:9000".parse().unwrap());
    run.load().next_new_connections(150).unwrap();
    assert_no_failures(run, 150);
    assert!(retries(lab, "half") >= 2.0);
    let entry = lab
        .wait_for_access_log(Node::A, "a connection that was retried", |entry| {
            entry.is_final()
                && entry.is("dst.workload", "half-b")
                && entry
                    .number("attempts")
                    .is_some_and(|attempts| attempts > 1)
        })
        .unwrap();
    assert!(entry.error().is_none(), "{entry}");
}

/// Suspends a process (SIGSTOP) until dropped.
struct SuspendedProcess(LabProcess);

impl SuspendedProcess {
    fn new(process: LabProcess) -> Self {
        process.signal(Signal::SIGSTOP).unwrap();
        Self(process)
    }
}

impl Drop for SuspendedProcess {
    fn drop(&mut self) {
        let _gone_anyway = self.0.signal(Signal::SIGCONT);
    }
}

pub(crate) fn hung_proxy() -> Timings {
    let mut timings = Timings::default();
    let (lab, _lock) = lock_lab();
    let before = retries(lab, "web");
    let run = start_run(lab, "10.96.0.10:9000".parse().unwrap());
    run.load().next_new_connections(25).unwrap();
    let suspended = SuspendedProcess::new(lab.process("ztunnel-b").unwrap());
    // At this connection rate this outlasts the first ejection, so the endpoint is probed again.
    run.load().next_new_connections(300).unwrap();
    drop(suspended);
    run.load().next_new_connections(25).unwrap();
    let summary = assert_no_failures(run, 300);
    assert!(retries(lab, "web") > before);
    // Only the connections in flight at the suspension and the half-open probes are delayed.
    timings.record(
        "median",
        summary.latency(TrafficKind::NewConnection).unwrap().median,
    );
    lab.wait_ready("istio-system/ztunnel-b").unwrap();
    timings
}

pub(crate) fn rolling_update() -> Timings {
    let mut timings = Timings::default();
    let (lab, _lock) = lock_lab();
    let name = |number| format!("roll-{number}");
    let node = |number| match number % 2 {
        0 => Node::B,
        _ => Node::A,
    };
    let start = |number| pod("roll", &name(number), node(number), "");
    let ready = |number| lab.wait_ready(&format!("shop/{}", name(number))).unwrap();
    let objects = [service("roll", "10.96.0.51"), start(1), start(2)];
    lab.apply(&objects.join("---\n")).unwrap();
    ready(1);
    ready(2);
    wait_for_endpoints(lab, "roll", 2);
    let (run, started) = (
        start_run(lab, "10.96.0.51:9000".parse().unwrap()),
        Instant::now(),
    );
    // A pod must be serving traffic before it is deleted.
    let wait_for_traffic = |number| {
        let pod = name(number);
        eventually("the pod serves traffic", HANG_TIMEOUT, || {
            let is_for_pod = |entry: &&Entry| entry.is_final() && entry.is("dst.workload", &pod);
            let served = lab.access_log(Node::A)?.iter().filter(is_for_pod).count();
            ensure!(served >= 5, "{pod} served {served} connections");
            Ok(())
        })
        .unwrap();
    };
    // As in a Deployment: the new pod is ready before the old one is deleted.
    for old in 1..=4 {
        lab.apply(&start(old + 2)).unwrap();
        ready(old + 2);
        wait_for_traffic(old);
        lab.delete("pod", &format!("shop/{}", name(old))).unwrap();
    }
    for old in 1..=4 {
        lab.wait_gone(&format!("shop/{}", name(old))).unwrap();
    }
    run.load().next_new_connections(50).unwrap();
    (5..=6).for_each(wait_for_traffic);
    let elapsed = started.elapsed();
    let succeeded = assert_no_failures(run, 50).successes(TrafficKind::NewConnection);
    timings.record(
        "time per connection",
        elapsed / u32::try_from(succeeded).unwrap(),
    );
    for entry in lab.access_log(Node::A).unwrap() {
        if entry.is_final() && (1..=6).any(|number| entry.is("dst.workload", &name(number))) {
            assert!(entry.field("dst.hbone_addr").is_some(), "plain: {entry}");
        }
    }
    wait_for_endpoints(lab, "roll", 2);
    timings
}
