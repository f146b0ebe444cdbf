// SPDX-License-Identifier: Apache-2.0
//! A node that loses its power: its pods come back while the agent is still starting, and none of them says a word
//! outside of the mesh.

use std::time::Duration;

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::load::now;
use e2e::topology::Node;
use e2e::trial::{Course, Timings, Trial};

use super::ground::{judge, turn};

/// Speaks from its first moment, and never stops.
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
    let turn = turn();
    let lab = turn.lab;
    // By the service, as the pods come back with other addresses.
    let course = Course {
        from: "shop/client",
        to: vec!["10.96.0.10:9000".parse().unwrap()],
        // The peers of pods that vanish hear nothing; the proxy's own patience is 30 s.
        volume: e2e::load::Volume {
            stall: Duration::from_secs(5),
            ..e2e::load::Volume::default()
        },
    };
    let trial = Trial::begin(lab, &course).unwrap();
    lab.apply(&caller(turn.echo("shop/web-a"), trial.marker()))
        .unwrap();
    // Before it runs for the first time it has no log.
    let log = || lab.log("shop/caller").unwrap_or_default();
    let answers = || log().matches("answered").count();
    eventually("the caller is answered", HANG_TIMEOUT, || {
        ensure!(answers() > 5, "not yet");
        Ok(())
    })
    .unwrap();

    // The agent is the last to come, and everybody else is there before it.
    std::fs::write(lab.state().held_down("istio-system_istio-cni-node-b"), []).unwrap();

    lab.reboot(Node::B).unwrap();
    turn.wait_for_cni_refusal("shop/caller");
    trial.load().next_visits(20).unwrap();
    turn.assert_not_started("shop/caller");
    let before = answers();
    lab.let_start("istio-cni-node-b").unwrap();
    let last = now();
    let back = timings.time("first answer", || {
        eventually("the caller is answered again", HANG_TIMEOUT, || {
            ensure!(answers() > before + 5, "not yet");
            Ok(())
        })
    });
    back.unwrap();

    turn.all_ready();
    trial
        .load()
        .wait_for_visits(last, 20, HANG_TIMEOUT)
        .unwrap();
    trial
        .load()
        .wait_for_connections(last, HANG_TIMEOUT)
        .unwrap();
    let verdict = judge("node rebooted", trial);
    timings.record_recovery(&verdict.traffic, last);
    turn.remove_pod("shop/caller");
    timings
}
