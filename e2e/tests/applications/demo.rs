// SPDX-License-Identifier: Apache-2.0
//! The life cycle of an application in a lab without an API server: its manifests, a waypoint and policies.

use anyhow::{Result, ensure};

use crate::applications::{get_until, lab, pod, pods};

fn manifest(name: &str) -> String {
    format!(
        "{}/tests/applications/demo/{name}.yaml",
        env!("CARGO_MANIFEST_DIR")
    )
}

#[test]
fn the_manifests_apply_twice_deny_pod_addresses_and_can_be_deleted() -> Result<()> {
    let lab = lab();
    let apply = |name: &str| lab.run_ok(&["apply", "-n", "demo", "-f", &manifest(name)]);
    apply("app")?;
    let (frontend, orders) = (pod("demo/frontend-")?, pods("demo/orders-", 2)?);
    let second_output = apply("app")?;
    ensure!(
        second_output
            .lines()
            .all(|line| line.ends_with("unchanged")),
        "{second_output}"
    );

    lab.label("namespace", "demo", &["istio.io/dataplane-mode=ambient"])?;
    for pod in orders.iter().chain([&frontend]) {
        lab.wait_for_mesh_member(pod)?;
    }
    apply("waypoint")?;
    let waypoint = pod("demo/waypoint-")?;
    for pod in &orders {
        get_until(&frontend, &[&lab.v4(pod, 8080)?.to_string()], |_| true)?;
    }

    apply("policy")?;
    for pod in &orders {
        lab.wait_for_policy(pod, "demo/orders-pods")?;
        lab.require_denied(&frontend, &["get", &lab.v4(pod, 8080)?.to_string()])?;
    }

    lab.delete("gateway", "demo/waypoint")?;
    lab.wait_gone(&waypoint)?;
    lab.delete("namespace", "demo")?;
    pods("demo/", 0).map(drop)
}
