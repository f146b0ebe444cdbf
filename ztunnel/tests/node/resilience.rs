// SPDX-License-Identifier: Apache-2.0
//! Connect retries and endpoint ejection: a failing endpoint is invisible to clients while another works, and denials
//! are not retried.

use crate::endpoints::{
    CLOSED, CRASHED, UNREACHABLE, assert_connections_work, mesh_config, start_from_config,
    start_node,
};
use crate::harness::connect_was_reset;

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_that_refuse_connections_fail_no_client() {
    let (node, _agent) = start_node(&[CLOSED, CRASHED], "[]").await;
    assert_connections_work(&node, 30);
    let retries = |reason: &str| {
        let reason = format!("reason=\"{reason}\"");
        let service = "destination_service=\"echo.default.svc.cluster.local\"";
        node.counter("culvert_connect_retries_total", &[service, &reason])
    };
    assert!(retries("refused") >= 1 && retries("status") >= 1);
    assert!(
        retries("refused") + retries("status") < 15,
        "the failing endpoints were not ejected"
    );
    node.eventually("both are ejected at the same time", |node| {
        // On a slow machine, one ejection may have expired already.
        assert_connections_work(node, 1);
        let page = node.get(15020, "/metrics");
        let dump = node.get(15000, "/config_dump");
        page.contains("\nculvert_ejected_endpoints 2\n")
            && [
                "closed\",\n      \"port\": 9999",
                "crashed\",\n      \"port\": 9998",
            ]
            .iter()
            .all(|ejected| dump.contains(&format!("\"workloadUid\": \"{ejected}")))
    })
    .await;
    let line = node
        .wait_for_log(&["connection complete", "direction=\"outbound\"", "attempts="])
        .await;
    assert!(line.contains("dst.workload=\"server\""), "{line}");
    assert!(!line.contains("error="), "{line}");
    node.eventually("every connection is counted as closed", |node| {
        let count = |name| node.counter(name, &["reporter=\"source\""]);
        let opened = count("istio_tcp_connections_opened_total");
        let closed = count("istio_tcp_connections_closed_total");
        let failed = count("istio_tcp_connections_failed_total");
        (opened, failed) == (closed, 0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_endpoint_delays_connections_but_fails_none() {
    let (node, _agent) = start_node(&[UNREACHABLE], "[]").await;
    assert_connections_work(&node, 30);
    // Without ejection it would get half of them. Each ejection lasts twice as long as the one before.
    let retries = node.counter("culvert_connect_retries_total", &[]);
    assert!((1..8).contains(&retries), "{retries} retries");
    let line = node
        .wait_for_log(&[
            "connection complete",
            "direction=\"outbound\"",
            "attempts=2",
        ])
        .await;
    assert!(line.contains("dst.addr=10.77.0.2:15008"), "{line}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_failure_is_logged_if_every_endpoint_fails() {
    // The working application listens on none of these ports.
    let (node, _agent) = start_from_config(
        &mesh_config(&[CLOSED, CRASHED], "[]").replace("15001: 8080", "15001: 9997"),
    )
    .await;
    for _ in 0..2 {
        assert!(connect_was_reset(node.connect()));
    }
    let line = node
        .wait_for_log(&[
            "connection complete",
            "direction=\"outbound\"",
            "attempts=3",
        ])
        .await;
    assert!(line.contains("error="), "{line}");
    node.eventually("both count as failed", |node| {
        node.counter(
            "istio_tcp_connections_failed_total",
            &["reporter=\"source\""],
        ) == 2
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_denial_is_not_retried_on_another_endpoint() {
    let policies = "[{name: nobody, namespace: default, scope: Namespace, action: Deny, dryRun: false, rules: [[[\
                    {principals: [{Exact: cluster.local/ns/default/sa/client}]}]]]}]";
    let (node, _agent) = start_node(&[CRASHED], policies).await;
    node.wait_for_policy("nobody").await;
    for _ in 0..8 {
        assert!(connect_was_reset(node.connect()));
    }
    node.eventually("each was denied once", |node| {
        let denied = ["reporter=\"destination\"", "response_flags=\"DENY\""];
        node.counter("istio_tcp_connections_failed_total", &denied) == 8
    })
    .await;
    assert_eq!(node.counter("culvert_connect_retries_total", &[]), 0);
    assert!(!node.log().contains("attempts="), "{}", node.log());
    assert!(
        node.get(15000, "/config_dump")
            .contains("\"ejectedEndpoints\": []")
    );
}
