// SPDX-License-Identifier: Apache-2.0
//! `deploy/monitoring` and Istio's dashboards, with a real Prometheus that discovers and scrapes a lab. `.ci/full
//! prometheus` runs this test; `PROMETHEUS` is the binary, and `ISTIO_SRC` a checkout of Istio.

#![expect(clippy::disallowed_methods, reason = "the test's two settings")]

mod fixture;
mod queries;

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};
use serde::Deserialize;

use crate::fixture::{DEPLOY, Fixture};
use crate::queries::Query;

const ISTIO_DASHBOARDS: [&str; 4] = [
    "ztunnel-dashboard.gen.json",
    "istio-mesh-dashboard.gen.json",
    "istio-service-dashboard.json",
    "istio-workload-dashboard.json",
];

/// The values of `$service` and `$workload` that a user could select. A query needs data for one of them.
const SELECTIONS: [(&str, &str); 4] = [
    ("web.shop.svc.cluster.local", "web-a"),
    // ztunnel attributes plaintext to a pod's address to this service.
    ("web-headless.shop.svc.cluster.local", "web-b"),
    ("vault.shop.svc.cluster.local", "client"),
    ("plain.shop.svc.cluster.local", "ingress-istio"),
];

/// All options of the variable `$qrep` (Reporter) in Istio's dashboards.
const REPORTERS: &str = "source|destination";

/// An entry of `not-applicable.yaml`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct NotApplicable {
    reason: String,
    file: String,
    panels: Vec<String>,
    /// Restricts the entry to the panels' queries that contain this text.
    #[serde(default)]
    containing: String,
    /// Whether the queries have data once `waypoint` is an option of `$qrep`.
    #[serde(default)]
    waypoint_has_data: bool,
}

impl NotApplicable {
    fn covers(&self, query: &Query) -> bool {
        query.file == self.file
            && self.panels.contains(&query.title)
            && query.expression.contains(&self.containing)
    }
}

#[test]
fn every_alert_has_a_rule_test() -> Result<()> {
    let tests = include_str!("alerts.test.yaml");
    for Query { title, .. } in queries::of_alerts(&format!("{DEPLOY}/monitoring"), "alerts.yaml")? {
        for expected in ["exp_alerts: []", "exp_alerts: [{"] {
            let case = format!("alertname: {title}, {expected}");
            ensure!(tests.contains(&case), "alerts.test.yaml lacks `{case}`");
        }
    }
    Ok(())
}

/// A single test, because each step depends on the previous one.
#[test]
fn every_query_has_data_and_alerts_fire_on_real_faults() -> Result<()> {
    let istio = std::env::var("ISTIO_SRC").context("set ISTIO_SRC to a checkout of Istio")?;
    let istio = format!("{istio}/manifests/addons/dashboards");
    let monitoring = format!("{DEPLOY}/monitoring");
    let mut queries = queries::of_dashboard(&monitoring, "dashboard.json")?;
    queries.extend(queries::of_alerts(&monitoring, "alerts.yaml")?);
    for file in ISTIO_DASHBOARDS {
        queries.extend(queries::of_dashboard(&istio, file)?);
    }
    let fixture = Fixture::start()?;
    every_component_is_one_target(&fixture)?;
    queries_have_data(&fixture, &queries)?;
    alerts_fire_and_resolve(&fixture)
}

fn every_component_is_one_target(fixture: &Fixture) -> Result<()> {
    // ztunnel counts ended xDS streams from the first one on.
    fixture.lab.kill("istiod-lite")?;
    let roles = "control-plane gateway node-agent node-agent waypoint ztunnel ztunnel";
    let roles: Vec<_> = roles.split(' ').collect();
    eventually("the control plane is scraped", HANG_TIMEOUT, || {
        fixture.expose_control_plane()?;
        ensure!(!fixture.query("pilot_xds == 4")?.is_empty(), "not yet");
        Ok(())
    })?;
    fixture.wait_for("up == 1", "role", &roles)?;
    fixture.wait_for("up", "role", &roles)
}

fn has_data(fixture: &Fixture, query: &Query, reporters: &str) -> Result<bool> {
    let alternatives = SELECTIONS.map(|(service, workload)| {
        let mut variables = vec![
            ("__rate_interval", "1m"),
            ("namespace", "shop"),
            ("qrep", reporters),
            ("service", service),
            ("workload", workload),
        ];
        let all = ["srcns", "srcwl", "dstcluster", "dstns", "dstwl", "dstsvc"];
        variables.extend(all.map(|name| (name, ".*")));
        // The comparison drops NaN, which Grafana shows as a gap.
        format!("({}) > -Inf", query.with(&variables))
    });
    Ok(!fixture.query(&alternatives.join(" or "))?.is_empty())
}

fn queries_have_data(fixture: &Fixture, queries: &[Query]) -> Result<()> {
    let exceptions: Vec<NotApplicable> =
        serde_saphyr::from_str(include_str!("not-applicable.yaml"))?;
    for exception in &exceptions {
        for panel in &exception.panels {
            let mut covered = queries.iter().filter(|query| exception.covers(query));
            let exists = covered.any(|query| query.title == *panel);
            ensure!(exists, "not-applicable.yaml: no query of {panel:?} matches");
        }
    }
    let exception_for = |query| exceptions.iter().find(|entry| entry.covers(query));
    let with_waypoint = format!("{REPORTERS}|waypoint");
    let required = queries.iter().filter_map(|q| match exception_for(q) {
        None => Some((q, REPORTERS)),
        Some(entry) => entry.waypoint_has_data.then_some((q, &*with_waypoint)),
    });
    let mut missing: Vec<_> = required.collect();
    let mut round = 0;
    // Between queries, so that every scrape sees new traffic.
    let mut send_traffic = |index: usize| {
        round += 1;
        match index % 20 {
            0 => fixture.send_traffic(round),
            _ => Ok(()),
        }
    };
    eventually("every query has data", 2 * HANG_TIMEOUT, || {
        for (index, (query, reporters)) in missing.clone().into_iter().enumerate() {
            send_traffic(index)?;
            if has_data(fixture, query, reporters)? {
                missing.retain(|(other, _)| !std::ptr::eq(*other, query));
            }
        }
        let missing: Vec<_> = missing.iter().map(|(query, _)| query.to_string()).collect();
        ensure!(missing.is_empty(), "no data:\n{}", missing.join("\n"));
        Ok(())
    })?;
    let listed = queries.iter().filter_map(|q| Some((q, exception_for(q)?)));
    let listed: Vec<_> = listed.collect();
    for (index, (query, NotApplicable { reason, .. })) in listed.iter().enumerate() {
        send_traffic(index)?;
        ensure!(
            !has_data(fixture, query, REPORTERS)?,
            "{query}\nhas data, but not-applicable.yaml lists it: {reason}"
        );
    }
    let (all, listed) = (queries.len(), listed.len());
    println!("{} queries have data; {listed} do not apply", all - listed);
    Ok(())
}

fn alerts_fire_and_resolve(fixture: &Fixture) -> Result<()> {
    let lab = fixture.lab;
    // The test's own denials may be a spike.
    let faults = r#"ALERTS{alertname!~".*DenialSpike"}"#;
    fixture.wait_for(faults, "alertname", &[])?;
    // Without its ztunnel, a running pod cannot join the mesh.
    lab.keep_down("ztunnel-a")?;
    lab.label("namespace", "outside", &["istio.io/dataplane-mode=ambient"])?;
    lab.keep_down("istiod-lite")?;
    for (alert, label, expected) in [
        ("PodNotCaptured", "node", &["node-a"][..]),
        (
            "ProxyDisconnected",
            "role",
            &["gateway", "waypoint", "ztunnel"],
        ),
        ("ComponentDown", "pod", &["ztunnel-a"]),
    ] {
        // The lab rewrites the stopped control plane's pod, which may remove its target.
        let labels = r#"alertstate="firing", role!="control-plane""#;
        let firing = format!(r#"ALERTS{{alertname="Culvert{alert}", {labels}}}"#);
        fixture.wait_for(&firing, label, expected)?;
        println!("Culvert{alert} fires for {expected:?}");
    }
    lab.allow_start("istiod-lite")?;
    lab.allow_start("ztunnel-a")?;
    fixture.wait_for(faults, "alertname", &[])
}
