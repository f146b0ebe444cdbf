// SPDX-License-Identifier: Apache-2.0
//! A waypoint watches the revocation list and the root file, as ztunnel does.

use std::fs;
use std::net::SocketAddr;

use anyhow::ensure;
use e2e::handle::waypoints::Waypoint;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::topology::Node;

use crate::trust::fixture::lock_lab;
use crate::trust::revocation::make_crl;

const WAYPOINT: Waypoint = Waypoint {
    namespace: "shop",
    name: "guard",
    node: Node::B,
    waypoint_for: "service",
    vip_suffix: 90,
};

const SERVICE: &str = "apiVersion: v1
kind: Service
metadata: {name: guarded, namespace: shop, labels: {istio.io/use-waypoint: guard}}
spec: {selector: {app: web}, clusterIP: 10.96.0.91, ports: [{name: tcp-echo, port: 9000}]}
";

#[test]
fn a_waypoint_disconnects_and_denies_a_revoked_client_and_renews_when_the_roots_change() {
    let fixture = lock_lab();
    let (lab, pod) = (fixture.lab, WAYPOINT.pod());
    let dir = lab.state().node(WAYPOINT.node);
    let replace = |name: &str, text: &str| {
        fs::write(dir.join("guard.new"), text).unwrap();
        fs::rename(dir.join("guard.new"), dir.join(name)).unwrap();
    };
    let roots = fs::read_to_string(lab.state().root_certificates()).unwrap();
    replace("guard-roots.pem", &roots);
    let manifest = WAYPOINT.manifest().replace(
        r#"CA_ROOT_CA, value: "$(LAB_ROOT_CERTIFICATES)"}"#,
        "CA_ROOT_CA, value: $(LAB_NODE_DIR)/guard-roots.pem}
    - {name: CRL_PATH, value: $(LAB_NODE_DIR)/guard-crl.pem}",
    );
    lab.apply(&(manifest + SERVICE)).unwrap();
    lab.wait_ready(&pod).unwrap();
    let client = fixture.new_client("stolen");
    let target = SocketAddr::from(([10, 96, 0, 91], 9000));
    let echo = ["echo", &target.to_string()];
    let wait_for_echo = |pod: &str| {
        eventually("an echo through the waypoint", HANG_TIMEOUT, || {
            let report = lab.traffic(pod, &echo)?;
            ensure!(report.is_done(), "{}", report.outcome);
            Ok(())
        })
        .unwrap();
    };
    wait_for_echo(&client.pod);
    let connection = lab.hold(&client.pod, target).unwrap();

    let chain = fixture.certificates(Node::A, &client.identity).unwrap();
    replace("guard-crl.pem", &make_crl(&fixture, "ca", &chain[0].serial));
    let report = connection.wait_closed(HANG_TIMEOUT).unwrap();
    assert!(!report.is_done(), "{report:?}");
    lab.require_denied(&client.pod, &echo).unwrap();
    lab.wait_for_log(&pod, &["was revoked by"]).unwrap();
    wait_for_echo("shop/client");

    replace("guard-roots.pem", &roots.repeat(2));
    lab.wait_for_log(&pod, &["roots changed"]).unwrap();
    wait_for_echo("shop/client");
}
