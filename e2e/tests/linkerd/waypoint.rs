// SPDX-License-Identifier: Apache-2.0
//! Sidecars call a service whose route policies a waypoint enforces.

use anyhow::{Result, ensure};
use e2e::handle::waypoints::Waypoint;
use e2e::handle::{HANG_TIMEOUT, Lab, eventually, every_attempt, proxy_of};
use e2e::topology::Node;
use e2e::workloads::traffic::Outcome;

use crate::DataPlane::{Ambient, Sidecar};
use crate::{PORT, Workload, client_manifest, in_lab};

const NAMESPACE: &str = "routed";
const SERVICE: &str = "books.routed.svc.cluster.local:80";
const WAYPOINT: Waypoint = Waypoint {
    namespace: NAMESPACE,
    name: "waypoint",
    node: Node::A,
    waypoint_for: "service",
    vip_suffix: 210,
};

#[test]
fn a_waypoint_applies_route_policies_to_sidecars() -> Result<()> {
    in_lab(call_through_waypoint)
}

fn call_through_waypoint(lab: &Lab) -> Result<()> {
    let clients = ["reader", "editor"].map(|name| client_manifest(NAMESPACE, name, Sidecar));
    lab.apply(&(include_str!("waypoint.yaml").to_owned() + &clients.concat()))?;
    let waypoint = WAYPOINT.deploy(lab)?;
    let reader = Workload::wait(lab, (NAMESPACE, "reader"), 1, Sidecar)?;
    let editor = Workload::wait(lab, (NAMESPACE, "editor"), 1, Sidecar)?;
    let books = Workload::wait(lab, (NAMESPACE, "books"), 1, Ambient)?;

    let expect = |client: &Workload, target: &str, path: &str, status: u16| {
        let report = lab.traffic(&client.pod(), &["get", target, path])?;
        let expected = match status {
            200 => Outcome::Done,
            _ => Outcome::Failed(format!("status {status}")),
        };
        ensure!(
            report.outcome == expected,
            "{} {path}: {report:?}",
            client.name
        );
        Ok(())
    };
    eventually("the editor's route works", HANG_TIMEOUT, || {
        expect(&editor, SERVICE, "/edit", 200)
    })?;
    every_attempt(|| {
        expect(&reader, SERVICE, "/read", 200)?;
        expect(&reader, SERVICE, "/edit", 403)?;
        expect(&editor, SERVICE, "/read", 403)?;
        expect(&editor, SERVICE, "/other", 404)
    })?;
    lab.wait_for_log(&waypoint, &[&reader.spiffe_id(), "/edit", "403"])?;

    // The pod's own address leads around the waypoint.
    let direct = lab.v4(&books.pod(), PORT)?.to_string();
    every_attempt(|| expect(&reader, &direct, "/edit", 502))?;
    let node = books.pods[0].node;
    lab.wait_for_log(
        proxy_of(node),
        &["bypassed the waypoint", &reader.spiffe_id()],
    )?;
    let labels = [
        ("destination_service", "books.routed.svc.cluster.local"),
        ("result", "refused"),
    ];
    let bypasses = lab
        .metrics(node)?
        .sum("culvert_linkerd_waypoint_bypasses_total", &labels);
    ensure!(
        bypasses >= 3.0,
        "{bypasses} calls around the waypoint were counted"
    );
    Ok(())
}
