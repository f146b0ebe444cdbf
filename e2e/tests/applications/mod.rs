// SPDX-License-Identifier: Apache-2.0
//! Runs applications written for Kubernetes in the lab without an API server.

mod ambient;
mod bookinfo;
mod containers;
mod demo;
mod workloads;

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually};
use e2e::topology::Node;
use e2e::workloads::traffic::Report;
use serde_json::Value;

static SHARED: SharedLab = SharedLab::new("applications", env!("CARGO_BIN_EXE_e2e"));

fn lab() -> &'static Lab {
    SHARED.lab()
}

/// Waits until exactly `count` pods have a name that starts with `prefix` (`NAMESPACE/NAME`), and all are ready.
fn pods(prefix: &str, count: usize) -> Result<Vec<String>> {
    let description = format!("{count} pods {prefix}*");
    let found = eventually(&description, HANG_TIMEOUT, || {
        let all = lab()
            .state()
            .pods()?
            .into_iter()
            .map(|record| record.pod.to_string());
        let mut found: Vec<String> = all.filter(|name| name.starts_with(prefix)).collect();
        found.sort();
        ensure!(found.len() == count, "found {found:?}");
        Ok(found)
    })?;
    for pod in &found {
        lab().wait_ready(pod)?;
    }
    Ok(found)
}

fn pod(prefix: &str) -> Result<String> {
    pods(prefix, 1)?.pop().context("no pod")
}

/// Repeats `e2e traffic get` until it succeeds with a report that satisfies `predicate`.
fn get_until(
    from: &str,
    arguments: &[&str],
    predicate: impl Fn(&Report) -> bool,
) -> Result<Report> {
    eventually(&format!("{from} gets {arguments:?}"), HANG_TIMEOUT, || {
        let report = lab().traffic(from, &[&["get"], arguments].concat())?;
        ensure!(report.is_done() && predicate(&report), "{report:?}");
        Ok(report)
    })
}

/// Counts the responses in `report` from pods whose name starts with `pod`.
fn responses_from(report: &Report, pod: &str) -> usize {
    let name = pod.rsplit('/').next().unwrap_or(pod);
    let responses = report.response.as_deref().unwrap_or_default();
    responses.matches(&format!(r#""pod":"{name}"#)).count()
}

/// Waits until the namespace's waypoint and both ztunnels have received everything applied so far. A waypoint's config
/// dump has no HTTP policies, so this applies a marker Service after them and waits for that.
fn wait_for_proxies(namespace: &str) -> Result<()> {
    lab().apply(&format!(
        "apiVersion: v1
kind: Service
metadata: {{name: marker, namespace: {namespace}, labels: {{istio.io/use-waypoint: waypoint}}}}
spec: {{ports: [{{name: http, port: 80}}]}}"
    ))?;
    let host = format!("marker.{namespace}.svc");
    let serves_marker = |report: &Report| {
        let dump = serde_json::from_str::<Value>(report.response.as_deref().unwrap_or_default());
        dump.is_ok_and(|dump| dump["served"].to_string().contains(&host))
    };
    let waypoint = pod(&format!("{namespace}/waypoint-"))?;
    get_until(
        &waypoint,
        &["127.0.0.1:15000", "/config_dump"],
        serves_marker,
    )?;
    Node::ALL.into_iter().try_for_each(|node| {
        lab().wait_for_config(node, "the marker", |dump| {
            let mut services = dump["services"].as_array().into_iter().flatten();
            let marker = services
                .find(|service| service["name"] == "marker" && service["namespace"] == namespace);
            ensure!(
                marker.is_some_and(|service| service["waypoint"].is_object()),
                "marker Service: {marker:?}"
            );
            Ok(())
        })
    })
}
