// SPDX-License-Identifier: Apache-2.0
//! HTTP through the waypoint: protocol detection, authorization, forwarding headers and per-request telemetry.

use e2e::topology::Node;
use serde_json::Value;

use crate::waypoint::fixture::{
    CLIENT_ID, SERVER_ID, WAYPOINT_ID, lab, traffic_ok, waypoint_entry, waypoint_metrics,
};

fn get_json(target: &str, path: &str) -> Value {
    let report = traffic_ok("shop/client", &["get", target, path]);
    serde_json::from_str(&report.response.unwrap()).unwrap()
}

#[test]
fn a_request_gets_client_identity_headers_and_is_counted_at_each_hop() {
    let target = lab().v4("guarded/server", 8080).unwrap().to_string();
    let labels = [
        ("reporter", "waypoint"),
        ("source_principal", CLIENT_ID),
        ("destination_principal", SERVER_ID),
        ("request_protocol", "http"),
        ("response_code", "200"),
        ("connection_security_policy", "mutual_tls"),
    ];
    let counted = || waypoint_metrics().sum("istio_requests_total", &labels);
    let before = counted();
    let response = get_json(&target, "/by-way-of-a-waypoint");
    assert_eq!(response["pod"], "server");
    let headers: Vec<&str> = response["headers"]
        .as_array()
        .unwrap()
        .iter()
        .map(|header| header.as_str().unwrap())
        .collect();
    let certificate = format!("x-forwarded-client-cert: By={WAYPOINT_ID};URI={CLIENT_ID}");
    assert!(headers.contains(&certificate.as_str()), "{headers:?}");
    let client = lab().pod("shop/client").unwrap().addresses.unwrap().v4;
    let forwarded = format!("x-forwarded-for: {client}");
    assert!(headers.contains(&forwarded.as_str()), "{headers:?}");

    let entry = waypoint_entry("the request", |entry| {
        entry.is("path", "/by-way-of-a-waypoint")
    });
    for (field, value) in [
        ("method", "GET"),
        ("response_code", "200"),
        ("response_flags", "-"),
        ("src.identity", CLIENT_ID),
        ("dst.identity", SERVER_ID),
        ("dst.addr", &target),
    ] {
        assert!(entry.is(field, value), "{field} of {entry}");
    }
    assert!(counted() >= before + 1.0);
    // The endpoint's ztunnel sees the waypoint as the peer.
    lab()
        .wait_for_access_log(Node::B, "the waypoint's connection", |entry| {
            entry.is_inbound() && entry.is("src.identity", WAYPOINT_ID)
        })
        .map(drop)
        .or_else(|_| {
            // A pooled connection has no access log entry yet, but is counted as opened.
            let metrics = lab().metrics(Node::B)?;
            let opened = metrics.sum(
                "istio_tcp_connections_opened_total",
                &[("source_principal", WAYPOINT_ID)],
            );
            anyhow::ensure!(opened > 0.0, "no connection from the waypoint");
            Ok::<(), anyhow::Error>(())
        })
        .unwrap();
}
