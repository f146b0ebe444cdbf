// SPDX-License-Identifier: Apache-2.0
//! Opaque TCP through a pod's waypoint, which authorizes the connection and relays its bytes.

use std::net::TcpStream;

use capture::Netns;
use e2e::handle::HANG_TIMEOUT;
use e2e::network::in_namespace;
use e2e::topology::Node;
use e2e::workloads::traffic::Outcome;

use crate::waypoint::fixture::{
    CLIENT_ID, SERVER_ID, WAYPOINT_ID, lab, outbound_entry, traffic_ok, tunnel_via_waypoint,
    wait_for_sync, waypoint_dump, waypoint_entry, waypoint_metrics,
};

#[test]
fn connections_to_a_pod_go_through_its_waypoint_and_all_three_proxies_report_them() {
    let server = lab().v4("guarded/server", 9000).unwrap();
    let counted = |name: &str| {
        let labels = [
            ("reporter", "waypoint"),
            ("source_principal", CLIENT_ID),
            ("destination_principal", SERVER_ID),
            ("destination_workload", "server"),
            ("request_protocol", "tcp"),
            ("connection_security_policy", "mutual_tls"),
        ];
        waypoint_metrics().sum(name, &labels)
    };
    let before = [
        counted("istio_tcp_received_bytes_total"),
        counted("istio_tcp_sent_bytes_total"),
    ];
    let bytes = 3_000_000;
    let (target, size) = (server.to_string(), bytes.to_string());
    let report = traffic_ok("shop/client", &["echo", &target, "--bytes", &size]);

    let at_client = outbound_entry(&report).unwrap();
    for (field, value) in [
        ("dst.identity", WAYPOINT_ID),
        ("dst.hbone_addr", &*target),
        ("bytes_sent", &size),
    ] {
        assert!(at_client.is(field, value), "{field} of {at_client}");
    }
    let at_waypoint = waypoint_entry("the connection", |entry| {
        entry.is("bytes_recv", &size) && entry.is("dst.hbone_addr", &target)
    });
    for (field, value) in [
        ("src.identity", CLIENT_ID),
        ("src.workload", "client"),
        ("dst.addr", &*target),
        ("dst.identity", SERVER_ID),
        ("bytes_sent", &size),
        ("response_flags", "-"),
    ] {
        assert!(at_waypoint.is(field, value), "{field} of {at_waypoint}");
    }
    let client = lab().pod("shop/client").unwrap().addresses.unwrap().v4;
    assert_eq!(at_waypoint.source().unwrap().ip(), client);
    lab()
        .wait_for_access_log(Node::B, "the waypoint's connection", |entry| {
            entry.is_final()
                && entry.is_inbound()
                && entry.is("src.identity", WAYPOINT_ID)
                && entry.is("dst.workload", "server")
                && entry.number("bytes_recv") == Some(bytes)
        })
        .unwrap();
    let after = [
        counted("istio_tcp_received_bytes_total"),
        counted("istio_tcp_sent_bytes_total"),
    ];
    for (before, after) in before.into_iter().zip(after) {
        assert!(after - before >= bytes as f64, "{before} then {after}");
    }
}

#[test]
fn tcp_semantics_hold_through_a_waypoint() {
    let address_of = |port: u16| lab().v4("guarded/server", port).unwrap().to_string();
    traffic_ok("shop/client", &["greet", &address_of(9001)]);
    traffic_ok(
        "shop/client",
        &[
            "finish-after-sending",
            &address_of(9002),
            "--bytes",
            "100000",
        ],
    );
    traffic_ok(
        "shop/client",
        &[
            "finish-after-server",
            &address_of(9003),
            "--receipts",
            &address_of(8080),
            "--bytes",
            "100000",
        ],
    );
    traffic_ok("shop/client", &["drip", &address_of(9000)]);
    traffic_ok(
        "shop/client",
        &["parallel", &address_of(9000), "--connections", "50"],
    );
}

#[test]
fn a_connection_to_a_closed_port_is_reset_and_logged_as_uf() {
    let target = lab().v4("guarded/server", 4).unwrap().to_string();
    let report = lab().traffic("shop/client", &["echo", &target]).unwrap();
    assert_eq!(report.outcome, Outcome::Reset, "{report:?}");
    let entry = waypoint_entry("the failure", |entry| entry.is("dst.hbone_addr", &target));
    assert!(entry.is("response_flags", "UF"), "{entry}");
}

#[test]
fn explain_has_a_verdict_right_after_a_client_has_reset_its_connection() {
    let target = lab().v4("guarded/server", 9001).unwrap();
    let pid = lab().process("shop/client").unwrap().pid;
    let client = Netns::open(format!("/proc/{pid}/ns/net")).unwrap();
    // Closing a socket that has unread data resets the connection.
    in_namespace(&client, move || {
        Ok(TcpStream::connect(target)?.peek(&mut [0])?)
    })
    .unwrap();
    let target = target.to_string();
    waypoint_entry("the reset", |entry| {
        entry.is("dst.hbone_addr", &target) && entry.is("response_flags", "DC")
    });

    let output = lab().ambient(&["explain", "shop/client", &target]).unwrap();
    assert_eq!(output.code, Some(0), "{}{}", output.stdout, output.stderr);
}

#[test]
fn a_waypoint_serves_only_destinations_bound_to_it() {
    // A pod that every proxy knows and that has no waypoint.
    let unbound = lab().v4("shop/web-b", 9000).unwrap();
    let refused = || waypoint_metrics().sum("culvert_connections_refused_total", &[("flag", "NR")]);
    let before = refused();
    let message = tunnel_via_waypoint(unbound).connect_error().unwrap();
    assert!(message.contains("404"), "{message}");
    let entry = waypoint_entry("the rejection", |entry| {
        entry.is("dst.hbone_addr", &unbound.to_string())
    });
    let error = entry.error().unwrap();
    assert!(
        error.contains("web-b") && error.contains("is not bound to waypoint guarded/wp"),
        "{error}"
    );
    assert!(entry.is("response_flags", "NR"), "{entry}");
    assert!(refused() > before);
    let dump = waypoint_dump();
    let rejections = dump["refusals"].as_array().unwrap();
    assert!(
        rejections
            .iter()
            .any(|rejection| rejection["reason"] == error.as_str()),
        "{rejections:?}"
    );

    // The same client can reach a pod that is bound to the waypoint.
    let allowed = tunnel_via_waypoint(lab().v4("guarded/server", 9000).unwrap());
    traffic_ok("guarded/direct", &["echo", &allowed.address()]);
}

#[test]
fn a_deny_policy_resets_open_connections() {
    let target = lab().v4("guarded/server", 9000).unwrap();
    let connection = lab().hold("shop/stranger", target).unwrap();
    let policy = "apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: no-strangers, namespace: guarded}
spec:
  selector: {matchLabels: {gateway.networking.k8s.io/gateway-name: wp}}
  action: DENY
  rules:
  - from: [{source: {principals: [cluster.local/ns/shop/sa/stranger]}}]
    to: [{operation: {ports: ['9000']}}]
";
    lab().apply(policy).unwrap();
    wait_for_sync();
    assert_eq!(
        connection.wait_closed(HANG_TIMEOUT).unwrap().outcome,
        Outcome::Reset
    );
    let denied_identity = "spiffe://cluster.local/ns/shop/sa/stranger";
    let entry = waypoint_entry("the closed connection", |entry| {
        entry.is("src.identity", denied_identity)
            && entry.is("dst.hbone_addr", &target.to_string())
            && entry.is("response_flags", "DENY")
    });
    let error = entry.error().unwrap();
    assert!(error.contains("guarded/no-strangers"), "{error}");
    for report in lab()
        .require_denied("shop/stranger", &["echo", &target.to_string()])
        .unwrap()
    {
        assert_eq!(report.outcome, Outcome::Reset, "{report:?}");
    }
    traffic_ok("shop/client", &["echo", &target.to_string()]);
    lab()
        .delete("authorizationpolicy", "guarded/no-strangers")
        .unwrap();
}
