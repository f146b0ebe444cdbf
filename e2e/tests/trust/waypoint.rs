// SPDX-License-Identifier: Apache-2.0
//! A waypoint watches the revocation list and the root file, as ztunnel does.

use std::fs;
use std::net::SocketAddr;

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::topology::Node;
use e2e::waypoints::Waypoint;

use crate::ground::turn;
use crate::revocation::list;

const GUARD: Waypoint = Waypoint {
    namespace: "shop",
    name: "guard",
    node: Node::B,
    serves: "service",
    number: 90,
};

const SERVICE: &str = "apiVersion: v1
kind: Service
metadata: {name: guarded, namespace: shop, labels: {istio.io/use-waypoint: guard}}
spec: {selector: {app: web}, clusterIP: 10.96.0.91, ports: [{name: tcp-echo, port: 9000}]}
";

#[test]
fn a_waypoint_ends_and_refuses_a_revoked_client_and_renews_when_the_roots_change() {
    let turn = turn();
    let (lab, pod) = (turn.lab, GUARD.pod());
    let folder = lab.state().node(GUARD.node);
    let replace = |name: &str, text: &str| {
        fs::write(folder.join("guard.new"), text).unwrap();
        fs::rename(folder.join("guard.new"), folder.join(name)).unwrap();
    };
    let roots = fs::read_to_string(lab.state().root_certificates()).unwrap();
    replace("guard-roots.pem", &roots);
    let manifest = GUARD.manifest().replace(
        r#"CA_ROOT_CA, value: "$(LAB_ROOT_CERTIFICATES)"}"#,
        "CA_ROOT_CA, value: $(LAB_NODE_DIR)/guard-roots.pem}
    - {name: CRL_PATH, value: $(LAB_NODE_DIR)/guard-crl.pem}",
    );
    lab.apply(&(manifest + SERVICE)).unwrap();
    lab.wait_ready(&pod).unwrap();
    let client = turn.newcomer("stolen");
    let target = SocketAddr::from(([10, 96, 0, 91], 9000));
    let echo = ["echo", &target.to_string()];
    let works = |pod: &str| {
        eventually("an echo through the waypoint", HANG_TIMEOUT, || {
            let report = lab.traffic(pod, &echo)?;
            ensure!(report.is_done(), "{}", report.outcome);
            Ok(())
        })
        .unwrap();
    };
    works(&client.pod);
    let held = lab.hold(&client.pod, target).unwrap();

    let chain = turn.certificates(Node::A, &client.identity).unwrap();
    replace("guard-crl.pem", &list(&turn, "ca", &chain[0].serial));
    let report = held.ended(HANG_TIMEOUT).unwrap();
    assert!(!report.is_done(), "{report:?}");
    lab.require_denied(&client.pod, &echo).unwrap();
    lab.logged(&pod, &["was revoked by"]).unwrap();
    works("shop/client");

    replace("guard-roots.pem", &roots.repeat(2));
    lab.logged(&pod, &["roots changed"]).unwrap();
    works("shop/client");
}
