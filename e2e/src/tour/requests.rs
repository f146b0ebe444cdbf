// SPDX-License-Identifier: Apache-2.0
//! The tour's waypoint checks: weighted routing, header match, redirect, mirror, retry, and the metrics of each hop.
//! The tour applies the objects itself and leaves them in the lab for the user to experiment with.

use anyhow::{Context as _, Result, ensure};

use crate::handle::metrics::Metrics;
use crate::handle::waypoints::Waypoint;
use crate::handle::{HANG_TIMEOUT, LabHandle, access_log, eventually};
use crate::topology::Node;
use crate::tour::Check;
use crate::workloads::traffic::{Outcome, Report};

const OBJECTS: &str = include_str!("waypoint.yaml");
const WAYPOINT: Waypoint = Waypoint {
    namespace: "store",
    name: "wp",
    node: Node::A,
    waypoint_for: "service",
    vip_suffix: 40,
};
const SERVICE_ADDRESS: &str = "10.96.0.43:80";
const CLIENT: &str = "shop/client";

const SPLIT_REQUESTS: u32 = 200;
/// With a 10 % weight, 20 of 200 requests are expected; the standard deviation is 4.2.
const EXPECTED_SPLIT: std::ops::RangeInclusive<usize> = 4..=40;

pub(super) fn run(lab: &LabHandle) -> Result<Vec<Check>> {
    lab.apply(OBJECTS)?;
    let waypoint = WAYPOINT.deploy(lab)?;
    for pod in ["store/old", "store/new"] {
        lab.wait_ready(pod)?;
    }
    lab.wait_for_ready_pods()?;
    eventually("the waypoint applies the route", HANG_TIMEOUT, || {
        let report = get(lab, "/", &["--header", "x-version: new"])?;
        ensure!(pods(&report) == ["new"], "{report:?}");
        let report = get(lab, "/", &[])?;
        ensure!(pods(&report) == ["old"], "{report:?}");
        Ok(())
    })?;
    let before = HopCounters::read(lab, &waypoint)?;
    // The metrics check comes last, because it counts the requests of the others.
    Ok(vec![
        Check::new("90 of 100 to one, 10 to the other", split(lab)),
        Check::new("a header decides", header(lab)),
        Check::new("redirect", redirect(lab)),
        Check::new("mirror", mirror(lab)),
        Check::new("retry", retry(lab, &waypoint)),
        Check::new("metrics of each hop", before.check_increase(lab, &waypoint)),
    ])
}

fn get(lab: &LabHandle, path: &str, extra_args: &[&str]) -> Result<Report> {
    let arguments: Vec<&str> = ["get", SERVICE_ADDRESS, path]
        .into_iter()
        .chain(extra_args.iter().copied())
        .collect();
    lab.traffic(CLIENT, &arguments)
}

/// The pods that responded, in order.
fn pods(report: &Report) -> Vec<String> {
    let bodies = report.response.as_deref().unwrap_or_default().lines();
    let bodies = bodies.filter_map(|body| serde_json::from_str::<serde_json::Value>(body).ok());
    let names = bodies.filter_map(|body| Some(body["pod"].as_str()?.to_owned()));
    names.collect()
}

fn split(lab: &LabHandle) -> Result<String> {
    let report = get(lab, "/shared", &["--times", &SPLIT_REQUESTS.to_string()])?;
    let pods = pods(&report);
    let new = pods.iter().filter(|pod| *pod == "new").count();
    let old = pods.iter().filter(|pod| *pod == "old").count();
    ensure!(
        report.is_done() && old + new == SPLIT_REQUESTS as usize,
        "{}: {old} + {new}",
        report.outcome
    );
    ensure!(
        EXPECTED_SPLIT.contains(&new),
        "{old} by store/old, {new} by store/new"
    );
    Ok(format!("{old} by store/old, {new} by store/new"))
}

fn header(lab: &LabHandle) -> Result<String> {
    let report = get(
        lab,
        "/chosen",
        &["--header", "x-version: new", "--times", "10"],
    )?;
    let pods = pods(&report);
    ensure!(
        pods.len() == 10 && pods.iter().all(|pod| pod == "new"),
        "{}: {pods:?}",
        report.outcome
    );
    Ok("x-version: new: 10 of 10 by store/new".into())
}

fn redirect(lab: &LabHandle) -> Result<String> {
    let report = get(lab, "/moved/on", &[])?;
    let location = report.header("location").unwrap_or("none").to_owned();
    let redirected = report.outcome == Outcome::Failed("status 302".into());
    ensure!(
        redirected && location == "http://elsewhere.example/here/on",
        "{}, to {location}",
        report.outcome
    );
    Ok(format!("302 to {location}, by the waypoint itself"))
}

fn mirror(lab: &LabHandle) -> Result<String> {
    let report = get(lab, "/copied", &[])?;
    let responders = pods(&report);
    ensure!(responders == ["old"], "{}: {responders:?}", report.outcome);
    eventually("the mirrored request arrives", HANG_TIMEOUT, || {
        // Queried in plaintext from the pod's own node, so that the query bypasses the waypoint.
        let target = lab.v4("store/new", 8080)?.to_string();
        let response = lab.traffic(Node::B.name(), &["get", &target, "/asked/copied"])?;
        let times = response.response.unwrap_or_default();
        ensure!(times == "1", "store/new received {times} requests");
        Ok(())
    })?;
    Ok("served by store/old, mirrored to store/new".into())
}

fn retry(lab: &LabHandle, waypoint: &str) -> Result<String> {
    let report = get(lab, "/fail/2", &[])?;
    ensure!(report.is_done(), "{}", report.outcome);
    let attempts = eventually("the waypoint logs the request", HANG_TIMEOUT, || {
        let entries = access_log::parse(&lab.log(waypoint)?);
        let found = entries
            .into_iter()
            .rev()
            .find(|entry| entry.is("path", "/fail/2"));
        let entry = found.context("the waypoint's log has no entry for the request")?;
        entry.number("attempts").with_context(|| entry.to_string())
    })?;
    ensure!(attempts == 3, "{attempts} attempts");
    Ok("503, 503, 200 by store/old: one response to the client".into())
}

/// A snapshot of each hop's counters.
struct HopCounters {
    client: f64,
    waypoint: f64,
    endpoint: f64,
}

impl HopCounters {
    fn read(lab: &LabHandle, pod: &str) -> Result<Self> {
        let waypoint = WAYPOINT.identity();
        let report = lab.traffic(pod, &["get", "127.0.0.1:15020", "/metrics"])?;
        let waypoint_metrics = Metrics::parse(
            &report
                .response
                .context("the waypoint returned no metrics")?,
        );
        let client = [
            ("reporter", "source"),
            ("destination_principal", &*waypoint),
        ];
        let endpoint = [
            ("reporter", "destination"),
            ("source_principal", &*waypoint),
        ];
        let opened = "istio_tcp_connections_opened_total";
        Ok(Self {
            client: lab.metrics(Node::A)?.sum(opened, &client),
            waypoint: waypoint_metrics.sum("istio_requests_total", &[("reporter", "waypoint")]),
            endpoint: lab.metrics(Node::B)?.sum(opened, &endpoint),
        })
    }

    /// Checks how much the counters have grown since this snapshot.
    fn check_increase(&self, lab: &LabHandle, pod: &str) -> Result<String> {
        eventually("every hop's metrics are updated", HANG_TIMEOUT, || {
            let now = Self::read(lab, pod)?;
            let client = now.client - self.client;
            let waypoint = now.waypoint - self.waypoint;
            let summary = format!(
                "{client} connections at the client's ztunnel, {waypoint} requests at the waypoint, {} waypoint connections at the endpoints' ztunnel",
                now.endpoint
            );
            // The client opens one connection per request. Mirrors and retries originate at the waypoint.
            let sent = f64::from(SPLIT_REQUESTS) + 13.0;
            ensure!(
                client == sent && waypoint >= sent && now.endpoint >= 2.0,
                "{summary}"
            );
            Ok(summary)
        })
    }
}
