// SPDX-License-Identifier: Apache-2.0
//! Metrics for service graphs: each reporter reports each edge once, with both ends named. The labels are those that
//! Kiali and Istio's dashboards group by.

use std::collections::BTreeMap;

use anyhow::ensure;
use e2e::handle::metrics::Sample;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::topology::Node;

use crate::waypoint::fixture::{CLIENT_ID, WAYPOINT_ID, lab, traffic_ok, waypoint_metrics};
use crate::waypoint::routes::setup_routes;

/// The labels that identify the ends of an edge.
const EDGE_LABELS: [&str; 16] = [
    "source_workload",
    "source_workload_namespace",
    "source_canonical_service",
    "source_canonical_revision",
    "source_app",
    "source_version",
    "source_cluster",
    "destination_service",
    "destination_service_name",
    "destination_service_namespace",
    "destination_workload",
    "destination_workload_namespace",
    "destination_canonical_service",
    "destination_app",
    "destination_principal",
    "destination_cluster",
];

/// The services that this test's requests reach.
const SERVICES: [&str; 3] = ["front", "old", "new"];

fn label_of<'s>(sample: &'s Sample, label: &str) -> &'s str {
    sample.labels.get(label).map_or("", String::as_str)
}

/// The series of the edges between client, waypoint and services.
fn edges() -> anyhow::Result<Vec<Sample>> {
    let all = [
        lab().metrics(Node::A)?,
        lab().metrics(Node::B)?,
        waypoint_metrics(),
    ];
    let samples = all.iter().flat_map(|metrics| metrics.samples());
    let is_edge = |sample: &&Sample| {
        let is_family = ["istio_requests_total", "istio_tcp_connections_opened_total"]
            .contains(&sample.name.as_str());
        is_family
            && [CLIENT_ID, WAYPOINT_ID].contains(&label_of(sample, "source_principal"))
            && SERVICES.contains(&label_of(sample, "destination_service_name"))
    };
    Ok(samples.filter(is_edge).cloned().collect())
}

#[test]
fn each_reporter_reports_each_edge_once_without_unknown_labels() {
    setup_routes();
    // Reporter, source, service, destination.
    let contains_edge = |edges: &[Sample], expected: [&str; 4]| {
        let labels = [
            "reporter",
            "source_workload",
            "destination_service_name",
            "destination_workload",
        ];
        let mut edges = edges.iter();
        edges.any(|edge| labels.map(|label| label_of(edge, label)) == expected)
    };
    let edges = eventually("each hop has reported", HANG_TIMEOUT, || {
        // One in ten goes to the other backend.
        traffic_ok("shop/client", &["get", "10.96.0.71:80", "/edges"]);
        let edges = edges()?;
        for expected in [
            ["source", "client", "front", "wp"],
            ["waypoint", "client", "old", "old"],
            ["destination", "wp", "old", "old"],
        ] {
            ensure!(
                contains_edge(&edges, expected),
                "{expected:?} is not in {edges:?}"
            );
        }
        Ok(edges)
    })
    .unwrap();
    let mut seen = BTreeMap::new();
    for edge in &edges {
        for label in EDGE_LABELS {
            let name = label_of(edge, label);
            assert!(!["", "unknown"].contains(&name), "{label} in {edge:?}");
        }
        // The labels that may distinguish series: the two ends, the protocol and the result.
        let key = [
            "reporter",
            "source_workload",
            "source_workload_namespace",
            "destination_service",
            "destination_workload",
            "connection_security_policy",
            "request_protocol",
            "response_code",
            "response_flags",
            "grpc_response_status",
        ];
        let key = (edge.name.as_str(), key.map(|label| label_of(edge, label)));
        let before = seen.insert(key, edge);
        assert_eq!(before, None, "{edge:?} is reported twice");
    }
}
