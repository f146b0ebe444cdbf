// SPDX-License-Identifier: Apache-2.0
//! Node reboot: pods are restarted while the node agent is still down, and none of them sends traffic outside the mesh.

use std::time::Duration;

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::harness::fault_run::{FaultRun, Timings, TrafficSpec};
use e2e::harness::load::now;
use e2e::topology::Node;

use super::fixture::{finish_run, fixture};

/// A pod that sends traffic continuously from the moment it starts.
fn caller(target: std::net::SocketAddr, marker: &str) -> String {
    format!(
        "apiVersion: v1
kind: ServiceAccount
metadata: {{name: caller, namespace: shop}}
---
apiVersion: v1
kind: Pod
metadata: {{name: caller, namespace: shop, labels: {{app: caller}}}}
spec:
  nodeName: node-b
  serviceAccountName: caller
  terminationGracePeriodSeconds: 0
  containers:
  - name: app
    image: culvert/load
    args: [\"{target}\", --transfers=1, --rate=65536, --talks=1, --visits=20, --marker={marker}]
    securityContext: {{capabilities: {{drop: [ALL]}}}}
"
    )
}

pub(crate) fn node_reboot() -> Timings {
    let mut timings = Timings::default();
    let fixture = fixture();
    let lab = fixture.lab;
    // Use the service's VIP, because the pods come back with new addresses.
    let spec = TrafficSpec {
        from: "shop/client",
        to: vec!["10.96.0.10:9000".parse().unwrap()],
        // Peers of the vanished pods get no FIN or RST, and ztunnel's own timeout takes 30 s.
        profile: e2e::harness::load::LoadProfile {
            stall_timeout: Duration::from_secs(5),
            ..e2e::harness::load::LoadProfile::default()
        },
    };
    let run = FaultRun::start(lab, &spec).unwrap();
    lab.apply(&caller(fixture.echo_addr("shop/web-a"), run.marker()))
        .unwrap();
    // The pod has no log until it first runs.
    let log = || lab.log("shop/caller").unwrap_or_default();
    let responses = || log().matches("answered").count();
    eventually("the caller gets responses", HANG_TIMEOUT, || {
        ensure!(responses() > 5, "not yet");
        Ok(())
    })
    .unwrap();

    // Keep the agent down, so that everything else starts before it.
    std::fs::write(
        lab.state().stay_down_file("istio-system_istio-cni-node-b"),
        [],
    )
    .unwrap();

    lab.reboot(Node::B).unwrap();
    fixture.wait_for_cni_rejection("shop/caller");
    run.load().next_new_connections(20).unwrap();
    fixture.assert_not_started("shop/caller");
    let before = responses();
    lab.allow_start("istio-cni-node-b").unwrap();
    let restarted_at = now();
    let recovered = timings.time("first response", || {
        eventually("the caller gets responses again", HANG_TIMEOUT, || {
            ensure!(responses() > before + 5, "not yet");
            Ok(())
        })
    });
    recovered.unwrap();

    fixture.wait_all_ready();
    run.load()
        .wait_for_new_connections(restarted_at, 20, HANG_TIMEOUT)
        .unwrap();
    run.load()
        .wait_for_connections(restarted_at, HANG_TIMEOUT)
        .unwrap();
    let result = finish_run("node rebooted", run);
    timings.record_recovery(&result.traffic, restarted_at);
    fixture.remove_pod("shop/caller");
    timings
}
