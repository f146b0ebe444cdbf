// SPDX-License-Identifier: Apache-2.0
//! The steps of `docs/quickstart.md`, with its manifests.

use anyhow::{Result, ensure};
use e2e::handle::every_attempt;
use e2e::workloads::traffic::Outcome;

use crate::{get_until, lab, pod, pods, responses_from, wait_for_proxies};

fn manifest(name: &str) -> String {
    format!("{}/quickstart/{name}.yaml", env!("CARGO_MANIFEST_DIR"))
}

#[test]
fn two_services_run_behind_a_waypoint() -> Result<()> {
    let lab = lab();
    let apply = |name: &str| lab.run_ok(&["apply", "-n", "demo", "-f", &manifest(name)]);
    apply("app")?;
    let (frontend, orders) = (pod("demo/frontend-")?, pods("demo/orders-", 2)?);
    get_until(&frontend, &["orders:80"], |report| {
        responses_from(report, "orders-") == 1
    })?;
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
    lab.label(
        "service",
        "demo/orders",
        &["istio.io/use-waypoint=waypoint"],
    )?;
    let waypoint = pod("demo/waypoint-")?;
    get_until(&frontend, &["orders:80"], |report| {
        report.header("x-route") == Some("orders")
    })?;

    apply("policy")?;
    wait_for_proxies("demo")?;
    for pod in &orders {
        lab.wait_for_policy(pod, "demo/orders-pods")?;
        lab.require_denied(&frontend, &["get", &lab.v4(pod, 8080)?.to_string()])?;
    }
    for (from, path) in [(frontend.as_str(), "/admin"), ("shop/client", "/")] {
        every_attempt(|| {
            let report = lab.traffic(from, &["get", "orders.demo:80", path])?;
            ensure!(
                report.outcome == Outcome::Failed("status 403".into()),
                "{report:?}"
            );
            Ok(())
        })?;
    }
    lab.require_denied("outside/legacy", &["get", "orders.demo:80"])?;
    ensure!(lab.traffic(&frontend, &["get", "orders:80"])?.is_done());

    lab.delete("gateway", "demo/waypoint")?;
    lab.wait_gone(&waypoint)?;
    lab.delete("namespace", "demo")?;
    pods("demo/", 0).map(drop)
}
