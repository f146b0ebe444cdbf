// SPDX-License-Identifier: Apache-2.0
//! `ambient edges`: who calls whom, with both identities and the transport security.

use admin_api::ztunnel::ExternalHost;
use serde_json::json;

use super::stat::columns::{self, or_dash};
pub(crate) use super::stat::measure::MeasureArgs as Arguments;
use crate::client::external_hosts;
use crate::json::extended;
use crate::output::{CommandResult, Format, Output, note, report_errors};
use crate::table;
use crate::traffic::{Edge, Name, Security};

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let measurement = arguments.measure()?;
    let edges = measurement.traffic.edges(&arguments.filter());
    let code = report_errors(&measurement.errors);
    if edges.is_empty() {
        arguments.check_names(&arguments.filter(), None)?;
    }

    let mut hosts = external_hosts::list(&measurement.proxies);
    let filter = arguments.filter();
    hosts.retain(|host| filter.has_external_calls_of(&Name::new(&host.namespace, &host.workload)));

    let output = arguments.output.output();
    if output != Output::Table {
        let json = measurement.json("edges", edges.iter().map(Edge::json).collect());
        let json = extended(json, json!({"externalHosts": hosts}));
        return Ok((output.data(&json), code));
    }
    if edges.is_empty() {
        note("no edges found");
    }
    columns::explain_missing_requests(edges.iter().map(|edge| &edge.stats));
    let mut text = render(arguments.output, &edges);
    if !hosts.is_empty() {
        text = format!("{text}\n{}", render_hosts(&hosts));
    }
    Ok((text, code))
}

/// The counts are totals, and not those of the window.
fn render_hosts(hosts: &[ExternalHost]) -> String {
    let headings = [
        "SRC",
        "SRC_NS",
        "EXTERNAL_HOST",
        "PORT",
        "OPENED",
        "FAILED",
        "DENIED",
        "WOULD_DENY",
    ];
    let cells = |host: &ExternalHost| {
        let mut cells = vec![
            host.workload.clone(),
            host.namespace.clone(),
            host.host.clone(),
            host.port.to_string(),
        ];
        let counts = [host.connections, host.failed, host.denied, host.would_deny];
        cells.extend(counts.iter().map(u64::to_string));
        cells
    };
    table::render(&headings, &Vec::from_iter(hosts.iter().map(cells)))
}

fn render(format: Format, edges: &[Edge]) -> String {
    let mut headings = vec![
        "SRC",
        "DST",
        "SRC_NS",
        "DST_NS",
        "SERVICE",
        "WAYPOINT",
        "CLIENT_ID",
        "SERVER_ID",
        "SECURED",
    ];
    headings.extend(columns::RATES.into_iter().chain(columns::CONNECTIONS));
    if format == Format::Wide {
        headings.extend(columns::LATENCIES.into_iter().chain(columns::WIDE));
    }
    let cells = |edge: &Edge| {
        let ends = [&edge.path.source, &edge.path.destination];
        let mut cells = ends.map(|end| end.workload.name.clone()).to_vec();
        cells.extend(ends.map(|end| end.workload.namespace.clone()));
        cells.push(or_dash(
            edge.path.service.as_ref().map(|service| &service.name),
        ));
        cells.push(or_dash(
            edge.waypoint.as_ref().map(|waypoint| &waypoint.gateway),
        ));
        cells.extend(ends.map(|end| match (end.identity.as_deref(), format) {
            (Some(identity), Format::Table) => short_identity(identity),
            (identity, _) => or_dash(identity),
        }));
        cells.push(or_dash(edge.security().map(|security| match security {
            Security::MutualTls => "mTLS",
            Security::SameNode => "same-node",
            Security::Plaintext => "no",
        })));
        cells.extend(columns::rates(&edge.stats));
        cells.extend(columns::connections(&edge.stats));
        cells.extend(columns::latencies(&edge.stats));
        cells.extend(columns::wide(&edge.stats));
        cells.truncate(headings.len());
        cells
    };
    table::render(&headings, &edges.iter().map(cells).collect::<Vec<_>>())
}

/// NAMESPACE/SERVICE_ACCOUNT for the default trust domain.
fn short_identity(identity: &str) -> String {
    match identity.strip_prefix("spiffe://cluster.local/ns/") {
        Some(rest) => rest.replacen("/sa/", "/", 1),
        None => identity.to_owned(),
    }
}
