// SPDX-License-Identifier: Apache-2.0
//! The scenarios of the resilience suite, shared with the timing benchmark.

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use anyhow::ensure;
use e2e::access_log::Entry;
use e2e::handle::{HANG_TIMEOUT, Lab, Process, Shared, eventually};
use e2e::load::{Line, Tally, Volume};
use e2e::topology::Node;
use e2e::trial::{Course, Timings, Trial};
use nix::sys::signal::Signal;

static SHARED: Shared = Shared::new("resilience", env!("CARGO_BIN_EXE_e2e"));
static TURN: Mutex<()> = Mutex::new(());

/// The lab, for one test at a time: what one does to a node is felt by all pods there.
fn turn() -> (&'static Lab, MutexGuard<'static, ()>) {
    let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    (SHARED.lab(), turn)
}

/// A service of its own pods, to be found by the label `app`.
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

/// A pod behind the service `app`, which serves only what `serves` names, or everything.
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

/// A second.
pub(crate) const VISITS: u32 = 50;

/// New connections all the time, each with one request and its answer, and everybody watching.
fn visits(lab: &'static Lab, to: SocketAddr) -> Trial<'static> {
    let volume = Volume {
        transfers: 0,
        talks: 0,
        visits: VISITS,
        ..Volume::default()
    };
    let course = Course {
        from: "shop/client",
        to: vec![to],
        volume,
    };
    Trial::begin(lab, &course).unwrap()
}

/// Nothing of it was felt, by so many connections at least; tells what they were.
fn none_failed(trial: Trial<'_>, at_least: usize) -> Tally {
    let verdict = trial.end().unwrap();
    verdict.check().unwrap();
    let tally = verdict.traffic;
    let (failed, answered) = (tally.failed(Line::Visit), tally.answered(Line::Visit));
    assert!(
        failed.is_empty(),
        "{} of {answered}: {failed:?}",
        failed.len()
    );
    assert!(answered >= at_least, "only {answered} connections");
    tally
}

fn retries(lab: &Lab, service: &str) -> f64 {
    let service = format!("{service}.shop.svc.cluster.local");
    let labels = [("destination_service", service.as_str())];
    lab.metrics(Node::A)
        .unwrap()
        .sum("culvert_connect_retries_total", &labels)
}

/// Waits until the client's proxy knows so many healthy endpoints of the service.
fn known_endpoints(lab: &Lab, service: &str, count: usize) {
    lab.wait_for_config(Node::A, "the endpoints are known", |dump| {
        let services = dump["services"].as_array().into_iter().flatten();
        let found = services
            .filter(|known| known["name"] == service)
            .find_map(|known| {
                let endpoints = known["endpoints"].as_object()?.values();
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
    let (lab, _turn) = turn();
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
    known_endpoints(lab, "half", 3);
    let trial = visits(lab, "10.96.0.50:9000".parse().unwrap());
    trial.load().next_visits(150).unwrap();
    none_failed(trial, 150);
    assert!(retries(lab, "half") >= 2.0);
    let entry = lab
        .access_entry(Node::A, "a connection that was tried twice", |entry| {
            entry.is_final()
                && entry.is("dst.workload", "half-b")
                && entry
                    .number("attempts")
                    .is_some_and(|attempts| attempts > 1)
        })
        .unwrap();
    assert!(entry.error().is_none(), "{entry}");
}

/// A process that does nothing until this is dropped.
struct Halted(Process);

impl Halted {
    fn new(process: Process) -> Self {
        process.signal(Signal::SIGSTOP).unwrap();
        Self(process)
    }
}

impl Drop for Halted {
    fn drop(&mut self) {
        let _gone_anyway = self.0.signal(Signal::SIGCONT);
    }
}

pub(crate) fn hung_proxy() -> Timings {
    let mut timings = Timings::default();
    let (lab, _turn) = turn();
    let before = retries(lab, "web");
    let trial = visits(lab, "10.96.0.10:9000".parse().unwrap());
    trial.load().next_visits(25).unwrap();
    let halted = Halted::new(lab.process("ztunnel-b").unwrap());
    // At the pace of the visits this outlasts the first ejection, so the endpoint is tried again.
    trial.load().next_visits(300).unwrap();
    drop(halted);
    trial.load().next_visits(25).unwrap();
    let tally = none_failed(trial, 300);
    assert!(retries(lab, "web") > before);
    // Who was on the way when it began waited for a while; nobody after that but the attempts on trial.
    timings.record("median", tally.latency(Line::Visit).unwrap().median);
    lab.wait_ready("istio-system/ztunnel-b").unwrap();
    timings
}

pub(crate) fn rolling_update() -> Timings {
    let mut timings = Timings::default();
    let (lab, _turn) = turn();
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
    known_endpoints(lab, "roll", 2);
    let (trial, begun) = (
        visits(lab, "10.96.0.51:9000".parse().unwrap()),
        Instant::now(),
    );
    // Those that go have something to lose.
    let has_its_share = |number| {
        let pod = name(number);
        eventually("it has its share", HANG_TIMEOUT, || {
            let of_it = |entry: &&Entry| entry.is_final() && entry.is("dst.workload", &pod);
            let served = lab.access_log(Node::A)?.iter().filter(of_it).count();
            ensure!(served >= 5, "{pod} served {served} connections");
            Ok(())
        })
        .unwrap();
    };
    // As a Deployment does it: the next is ready before the last has to go.
    for old in 1..=4 {
        lab.apply(&start(old + 2)).unwrap();
        ready(old + 2);
        has_its_share(old);
        lab.delete("pod", &format!("shop/{}", name(old))).unwrap();
    }
    for old in 1..=4 {
        lab.wait_gone(&format!("shop/{}", name(old))).unwrap();
    }
    trial.load().next_visits(50).unwrap();
    (5..=6).for_each(has_its_share);
    let elapsed = begun.elapsed();
    let answered = none_failed(trial, 50).answered(Line::Visit);
    timings.record("time per visit", elapsed / u32::try_from(answered).unwrap());
    for entry in lab.access_log(Node::A).unwrap() {
        if entry.is_final() && (1..=6).any(|number| entry.is("dst.workload", &name(number))) {
            assert!(entry.field("dst.hbone_addr").is_some(), "plain: {entry}");
        }
    }
    known_endpoints(lab, "roll", 2);
    timings
}
