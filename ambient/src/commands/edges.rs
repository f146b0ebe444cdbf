// SPDX-License-Identifier: Apache-2.0
//! `ambient edges`: who calls whom, with both identities and the transport security.

use super::stat::columns::{self, or_dash};
pub(crate) use super::stat::measure::MeasureArgs as Arguments;
use crate::output::{CommandResult, Format, Output, note, report_errors};
use crate::table;
use crate::traffic::{Edge, Security};

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let measurement = arguments.measure()?;
    let edges = measurement.traffic.edges(&arguments.filter());
    let code = report_errors(&measurement.errors);
    if edges.is_empty() {
        arguments.check_names(&arguments.filter(), None)?;
    }

    let output = arguments.output.output();
    if output != Output::Table {
        let json = measurement.json("edges", edges.iter().map(Edge::json).collect());
        return Ok((output.data(&json), code));
    }
    if edges.is_empty() {
        note("no edges found");
    }
    columns::explain_missing_requests(edges.iter().map(|edge| &edge.stats));
    Ok((render(arguments.output, &edges), code))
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
