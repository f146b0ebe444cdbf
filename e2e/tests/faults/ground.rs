// SPDX-License-Identifier: Apache-2.0
//! What the tests stand on: the lab, whose turn it is, and the usual traffic.

// With paths, as the timing benchmark includes this file by its path.
#[path = "ground/holding.rs"]
mod holding;
#[path = "ground/hostile.rs"]
mod hostile;

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::ensure;
use e2e::access_log::Entry;
use e2e::handle::{HANG_TIMEOUT, Lab, Shared, eventually, ztunnels_with};
use e2e::load::{Line, Volume};
use e2e::topology::{Node, PodName};
use e2e::trial::{Course, Timings, Trial, Verdict};

pub(crate) use self::holding::until_let_go;
pub(crate) use self::hostile::Background;

static SHARED: Shared = Shared::changed("faults", env!("CARGO_BIN_EXE_e2e"), || {
    // Tests wait until connections give up on a control plane that is gone.
    ztunnels_with(&[
        ("NEW_POD_WAIT_TIMEOUT", "500ms"),
        ("WORKLOAD_WAIT_TIMEOUT", "500ms"),
    ])
});
static TURN: Mutex<()> = Mutex::new(());

/// The lab, for one test at a time, all its daemons running.
pub(crate) struct Turn {
    pub(crate) lab: &'static Lab,
    _turn: MutexGuard<'static, ()>,
}

/// Waits for the turn of the calling test. What an earlier one left broken is made whole first.
pub(crate) fn turn() -> Turn {
    let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let lab = SHARED.lab();
    for entry in std::fs::read_dir(lab.state().root().join("down")).unwrap() {
        std::fs::remove_file(entry.unwrap().path()).unwrap();
    }
    let turn = Turn { lab, _turn: turn };
    turn.all_ready();
    turn
}

impl Turn {
    /// Waits until the control plane answers, every pod is ready and has its certificate.
    pub(crate) fn all_ready(&self) {
        eventually("everything is ready", HANG_TIMEOUT, || {
            let status = self.lab.must(&["status", "--output", "json"])?;
            let status: e2e::status::Status = serde_json::from_str(&status)?;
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

    pub(crate) fn echo(&self, pod: &str) -> SocketAddr {
        self.lab.v4(pod, 9000).unwrap()
    }

    /// The usual traffic, from node a to both nodes.
    pub(crate) fn begin(&self) -> Trial<'static> {
        self.begin_with(Volume::default())
    }

    pub(crate) fn begin_with(&self, volume: Volume) -> Trial<'static> {
        let course = Course {
            from: "shop/client",
            to: vec![self.echo("shop/web-b"), self.echo("shop/web-a")],
            volume,
        };
        Trial::begin(self.lab, &course).unwrap()
    }

    /// A pod of its own account, which serves like all others.
    pub(crate) fn apply_pod(&self, name: &str, node: Node) {
        self.lab.apply(&pod(name, node)).unwrap();
    }

    /// Waits until the client's connections to a pod go through the mesh, and work.
    pub(crate) fn spoken_to(&self, pod: &str) {
        self.lab.wait_for_mesh_member(pod).unwrap();
        let echo = self.echo(pod);
        eventually(&format!("{pod} is spoken to"), HANG_TIMEOUT, || {
            let report = self
                .lab
                .traffic("shop/client", &["echo", &echo.to_string()])?;
            ensure!(report.is_done(), "{report:?}");
            let of_it = |entry: &Entry| !entry.is_inbound() && entry.source() == report.local;
            let entry = self.lab.access_entry(Node::A, "the connection", of_it)?;
            assert!(
                entry.field("dst.hbone_addr").is_some(),
                "no tunnel: {entry}"
            );
            Ok(())
        })
        .unwrap();
    }

    /// Removes a pod and waits until nothing is left of it.
    pub(crate) fn remove_pod(&self, name: &str) {
        self.lab.delete("pod", name).unwrap();
        self.lab.wait_gone(name).unwrap();
    }

    /// Waits until the runtime reports that CNI has refused a pod.
    pub(crate) fn wait_for_cni_refusal(&self, pod: &str) {
        eventually("CNI refuses", HANG_TIMEOUT, || {
            let message = self.lab.pod(pod)?.message.unwrap_or_default();
            ensure!(message.contains("not ready for the mesh"), "{message}");
            Ok(())
        })
        .unwrap();
    }

    /// No container of the pod has been started.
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

/// Ends a trial, wants what no fault may cost, and prints what it was.
pub(crate) fn judge(name: &str, trial: Trial<'_>) -> Verdict {
    let verdict = trial.end().unwrap();
    let traffic = &verdict.traffic;
    println!(
        "{name}: {} bytes echoed, {} visits, {} answers, {} failures",
        traffic.bytes(),
        traffic.answered(Line::Visit),
        traffic.answered(Line::Talk),
        traffic.failures().len(),
    );
    for failure in traffic.failures().iter().take(10) {
        println!("  {failure:?}");
    }
    if let Err(error) = verdict.check() {
        panic!("{name}: {error:#}");
    }
    verdict
}

/// Connections that the usual traffic has open at a time, its tunnels included, at most.
pub(crate) const TRAFFIC: usize = 40;

/// More new connections than usual, so that the slowest of a few seconds says something.
pub(crate) const BUSY: Volume = Volume {
    visits: 40,
    ..Volume::USUAL
};

/// Records the p99 of new connections before a fault, which is the first of the phases, and during the others. `phases`
/// are named by when they began.
pub(crate) fn record_p99(
    timings: &mut Timings,
    verdict: &Verdict,
    phases: &[(&str, u64)],
    end: u64,
) {
    let during = |begun, end| verdict.traffic.between(begun, end).latency(Line::Visit);
    let ends = phases.iter().skip(1).map(|(_, begun)| *begun).chain([end]);
    for ((name, begun), end) in phases.iter().zip(ends) {
        if let Some(visits) = during(*begun, end) {
            println!("  {name}: {visits}");
        }
    }
    let p99 = |begun, end| during(begun, end).expect("no new connection").p99;
    let fault = phases[1].1;
    timings.record("quiet p99", p99(phases[0].1, fault));
    timings.record("p99", p99(fault, end));
}

/// Waits until a counter has reached `least`, and returns it: a daemon may count after it has answered or logged.
pub(crate) fn wait_for_count(what: &str, least: f64, count: impl Fn() -> f64) -> f64 {
    eventually(&format!("{what} is counted"), HANG_TIMEOUT, || {
        let now = count();
        ensure!(now >= least, "{now} of {least}");
        Ok(now)
    })
    .unwrap()
}
