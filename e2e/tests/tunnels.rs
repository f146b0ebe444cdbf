// SPDX-License-Identifier: Apache-2.0
//! Special tunnel endpoints: pods that terminate HBONE themselves, as a sidecar does (native tunnel), and captured
//! waypoints that receive connections with a PROXY protocol header (sandwich).

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

use std::net::SocketAddr;
use std::sync::OnceLock;

use anyhow::ensure;
use e2e::handle::access_log::Entry;
use e2e::handle::{
    HANG_TIMEOUT, Lab, SharedLab, TunnelForward, TunnelSpec, eventually, every_attempt,
};
use e2e::harness::envoy::{EnvoySidecar, SidecarOptions};
use e2e::host::environment::Environment;
use e2e::topology::Node;
use e2e::workloads::traffic::proxy_protocol::ProxyHeader;
use e2e::workloads::traffic::{Outcome, Report};

static SHARED: SharedLab = SharedLab::new("tunnels", env!("CARGO_BIN_EXE_e2e"));

const NATIVE_ID: &str = "spiffe://cluster.local/ns/shop/sa/native";
const CLIENT_ID: &str = "spiffe://cluster.local/ns/shop/sa/client";
const WEB_ID: &str = "spiffe://cluster.local/ns/shop/sa/web";

/// Two pods that terminate HBONE themselves, with `e2e native` and with Envoy, and a captured waypoint.
const MANIFEST: &str = r#"
apiVersion: v1
kind: ServiceAccount
metadata: {name: native, namespace: shop}
---
apiVersion: v1
kind: Pod
metadata: {name: native, namespace: shop, labels: {app: native, networking.istio.io/tunnel: http}}
spec:
  nodeName: node-b
  serviceAccountName: native
  terminationGracePeriodSeconds: 1
  volumes:
  - name: tokens
    projected: {sources: [{serviceAccountToken: {audience: istio-ca, path: istio-token}}]}
  containers:
  - name: app
    image: culvert/app
    env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
  - name: tunnel
    image: culvert/native
    args:
    - --account=shop/native
    - --control-plane=$(LAB_CONTROL_PLANE)
    - --token=$(LAB_VOLUMES)/tokens/istio-token
    - --roots=$(LAB_ROOT_CERTIFICATES)
    readinessProbe: {tcpSocket: {port: 15008}}
---
# The same identity, but nothing terminates HBONE yet.
apiVersion: v1
kind: Pod
metadata:
  name: envoy
  namespace: shop
  labels: {app: envoy, networking.istio.io/tunnel: http}
  annotations: {sidecar.istio.io/status: "{}"}
spec:
  nodeName: node-b
  serviceAccountName: native
  terminationGracePeriodSeconds: 1
  volumes:
  - name: tokens
    projected: {sources: [{serviceAccountToken: {audience: istio-ca, path: istio-token}}]}
  containers:
  - name: app
    image: culvert/app
    env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
---
apiVersion: v1
kind: Service
metadata: {name: native, namespace: shop}
spec:
  selector: {app: native}
  clusterIP: 10.96.0.60
  ports:
  - {name: http, port: 80, targetPort: 8080}
  - {name: tcp-echo, port: 9000}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: wp, namespace: shop}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: wp
  namespace: shop
  annotations: {ambient.istio.io/waypoint-inbound-binding: PROXY/15088}
spec:
  gatewayClassName: istio-waypoint
  listeners:
  - {name: mesh, port: 15008, protocol: HBONE}
  - {name: proxied, port: 15088, protocol: istio.io/PROXY}
status: {addresses: [{type: Hostname, value: wp.shop.svc.cluster.local}]}
---
apiVersion: v1
kind: Service
metadata: {name: wp, namespace: shop}
spec:
  selector: {gateway.networking.k8s.io/gateway-name: wp}
  clusterIP: 10.96.0.61
  clusterIPs: [10.96.0.61, "fd96::61"]
  ipFamilies: [IPv4, IPv6]
  ipFamilyPolicy: PreferDualStack
  ports: [{name: mesh, port: 15008}]
---
apiVersion: v1
kind: Pod
metadata: {name: wp, namespace: shop, labels: {gateway.networking.k8s.io/gateway-name: wp}}
spec:
  nodeName: node-b
  serviceAccountName: wp
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: culvert/app
    args: [proxied=15088, http=8080]
    env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
---
apiVersion: v1
kind: Service
metadata: {name: guarded, namespace: shop, labels: {istio.io/use-waypoint: wp}}
spec:
  selector: {app: web}
  clusterIP: 10.96.0.62
  clusterIPs: [10.96.0.62, "fd96::62"]
  ipFamilies: [IPv4, IPv6]
  ipFamilyPolicy: PreferDualStack
  ports: [{name: http, port: 80, targetPort: 8080}]
"#;

/// The lab with [`MANIFEST`] applied.
fn lab() -> &'static Lab {
    static APPLIED: OnceLock<()> = OnceLock::new();
    let lab = SHARED.lab();
    APPLIED.get_or_init(|| {
        lab.apply(MANIFEST).unwrap();
        for pod in ["shop/native", "shop/envoy", "shop/wp"] {
            lab.wait_ready(pod).unwrap();
        }
        lab.wait_for_ready_pods().unwrap();
        // The client's ztunnel knows all of them once it routes to them correctly.
        let wait_for_response = |target: &str, expected: &str| {
            eventually(expected, HANG_TIMEOUT, || {
                let report = lab.traffic("shop/client", &["get", target])?;
                let body = report.response.unwrap_or_default();
                ensure!(body.contains(expected), "{body}");
                Ok(())
            })
            .unwrap();
        };
        wait_for_response("10.96.0.60:80", "\"client\":\"127.0.0.1:");
        wait_for_response("10.96.0.62:80", "\"pod\":\"wp\"");
    });
    lab
}

fn try_traffic(from: &str, arguments: &[&str]) -> Report {
    lab().traffic(from, arguments).unwrap()
}

fn traffic_ok(from: &str, arguments: &[&str]) -> Report {
    let report = try_traffic(from, arguments);
    assert_eq!(
        report.outcome,
        Outcome::Done,
        "{from}: {arguments:?}: {report:?}"
    );
    report
}

fn get_json(from: &str, target: &str) -> serde_json::Value {
    let body = traffic_ok(from, &["get", target]).response.unwrap();
    serde_json::from_str(&body).unwrap()
}

fn final_entry(node: Node, description: &str, predicate: impl Fn(&Entry) -> bool) -> Entry {
    lab()
        .wait_for_access_log(node, description, |entry| {
            entry.is_final() && predicate(entry)
        })
        .unwrap()
}

/// Forwards a loopback port in the native pod to `target` through the pod's own tunnel.
fn forward(target: SocketAddr, expect: &str) -> TunnelForward {
    let tunnel = TunnelSpec {
        pod: "shop/native",
        to: target,
        through: None,
        expect,
    };
    lab().forward(tunnel).unwrap()
}

// A pod that terminates HBONE itself.

#[test]
fn a_pod_that_terminates_tunnels_itself_is_not_captured() {
    for pod in ["shop/native", "shop/envoy"] {
        // Like a health check, this is plaintext from the pod's own node, with no proxy in between.
        let target = lab().v4(pod, 8080).unwrap().to_string();
        let response = get_json("node-b", &target);
        let gateway = Node::B.gateway().v4.to_string();
        assert!(
            response["client"].as_str().unwrap().starts_with(&gateway),
            "{response}"
        );
        let status = lab().run_ok(&["status"]).unwrap();
        let line = status
            .lines()
            .find(|line| line.contains(&format!(" {pod} ")))
            .unwrap();
        let redirection = line.split_whitespace().nth(3);
        assert_eq!(redirection, Some("none"), "{line}");
    }
}

#[test]
fn a_captured_pod_reaches_a_native_pod_over_hbone_with_both_identities() {
    for target in [
        "10.96.0.60:9000".parse().unwrap(),
        lab().v4("shop/native", 9000).unwrap(),
    ] {
        let report = traffic_ok(
            "shop/client",
            &["echo", &target.to_string(), "--bytes", "1000000"],
        );
        let source = report.local.unwrap();
        let line = final_entry(Node::A, "the connection", |entry| {
            entry.source() == Some(source)
        });
        let tunnel = lab().v4("shop/native", 15008).unwrap().to_string();
        for (field, value) in [
            ("src.identity", CLIENT_ID),
            ("dst.identity", NATIVE_ID),
            ("dst.addr", &tunnel),
            ("dst.workload", "native"),
            ("bytes_sent", "1000000"),
        ] {
            assert!(line.is(field, value), "{field} of {line}");
        }
    }
    // The application's peer is the tunnel terminator in its own pod.
    let response = get_json("shop/client", "10.96.0.60:80");
    assert!(
        response["client"]
            .as_str()
            .unwrap()
            .starts_with("127.0.0.1:"),
        "{response}"
    );
    lab()
        .wait_for_log("shop_native_tunnel", &[CLIENT_ID])
        .unwrap();
}

#[test]
fn tcp_semantics_hold_towards_a_native_pod() {
    let address_of = |port: u16| lab().v4("shop/native", port).unwrap().to_string();
    traffic_ok("shop/client", &["greet", &address_of(9001)]);
    traffic_ok(
        "shop/client",
        &[
            "finish-after-sending",
            &address_of(9002),
            "--bytes",
            "3000000",
        ],
    );
    let arguments = [
        "finish-after-server",
        &address_of(9003),
        "--receipts",
        &address_of(8080),
        "--bytes",
        "3000000",
    ];
    traffic_ok("shop/client", &arguments);
    traffic_ok(
        "shop/client",
        &["echo", &address_of(9000), "--bytes", "200000000"],
    );
    let closed_port = try_traffic("shop/client", &["echo", &address_of(7777)]);
    assert!(
        matches!(closed_port.outcome, Outcome::Reset | Outcome::Refused),
        "{closed_port:?}"
    );
}

#[test]
fn a_native_pod_reaches_captured_pods_through_its_own_tunnel() {
    for pod in ["shop/web-b", "shop/web-a"] {
        let forwarded = forward(lab().v4(pod, 9000).unwrap(), WEB_ID);
        traffic_ok(
            "shop/native",
            &["echo", &forwarded.address(), "--bytes", "1234567"],
        );
        let node = if pod.ends_with('a') { Node::A } else { Node::B };
        let line = final_entry(node, "the inbound connection", |entry| {
            entry.is_inbound() && entry.number("bytes_recv") == Some(1_234_567)
        });
        for (field, value) in [
            ("src.identity", NATIVE_ID),
            ("dst.identity", WEB_ID),
            ("src.workload", "native"),
        ] {
            assert!(line.is(field, value), "{field} of {line}");
        }
    }
    let forwarded = forward(lab().v4("shop/web-b", 9002).unwrap(), WEB_ID);
    traffic_ok(
        "shop/native",
        &[
            "finish-after-sending",
            &forwarded.address(),
            "--bytes",
            "3000000",
        ],
    );
}

#[test]
fn a_native_pod_is_authorized_by_its_own_identity() {
    // The vault allows only the client.
    let vault = lab().v4("shop/vault", 9000).unwrap();
    lab()
        .wait_for_policy("shop/vault", "shop/vault-clients")
        .unwrap();
    let mut to_vault = forward(vault, "spiffe://cluster.local/ns/shop/sa/vault");
    for error in every_attempt(|| to_vault.connect_error()).unwrap() {
        assert!(error.contains("status 401"), "{error}");
    }
    let denied = final_entry(Node::B, "the denial", |entry| {
        entry.is("src.identity", NATIVE_ID) && entry.is("dst.workload", "vault")
    });
    assert!(denied.error().is_some(), "{denied}");
    // The native pod also verifies the server's identity.
    let error = forward(vault, WEB_ID).connect_error().unwrap();
    assert!(error.contains("is not one of"), "{error}");
}

#[test]
fn a_native_pod_without_an_hbone_listener_is_never_reached_in_plaintext() {
    // Nothing terminates HBONE in Envoy's pod, unless the Envoy test is running.
    if Environment::from_process().envoy().is_some() {
        return;
    }
    let capture = lab().start_capture(Node::B, None).unwrap();
    let target = lab().v4("shop/envoy", 9000).unwrap();
    for report in lab()
        .require_denied("shop/client", &["echo", &target.to_string()])
        .unwrap()
    {
        assert_eq!(report.outcome, Outcome::Refused, "{report:?}");
    }
    let traffic = capture.finish().unwrap();
    assert!(
        !traffic.flows.iter().any(|flow| flow.destination == target),
        "{traffic:?}"
    );
}

// An application that receives the client's details in a PROXY protocol header.

fn proxy_header(from: &str, target: &str) -> ProxyHeader {
    let body = traffic_ok(from, &["get", target]).response.unwrap();
    serde_json::from_str(&body).unwrap()
}

#[test]
fn a_captured_waypoint_receives_client_and_target_in_the_proxy_header() {
    let report = traffic_ok("shop/client", &["get", "10.96.0.62:80"]);
    let response: ProxyHeader = serde_json::from_str(&report.response.unwrap()).unwrap();
    let client = lab().pod("shop/client").unwrap().addresses.unwrap();
    assert_eq!(response.pod, "wp");
    assert_eq!(response.source.ip(), client.v4);
    assert_eq!(response.destination, "10.96.0.62:80".parse().unwrap());
    assert_eq!(response.identity.as_deref(), Some(CLIENT_ID));
    assert_eq!(
        response.service.as_deref(),
        Some("guarded.shop.svc.cluster.local")
    );
    assert!(
        response.peer.ip().is_loopback(),
        "only ztunnel may send the header: {response:?}"
    );

    let other_client = proxy_header("shop/stranger", "10.96.0.62:80");
    assert_eq!(
        other_client.identity.as_deref(),
        Some("spiffe://cluster.local/ns/shop/sa/stranger")
    );
}

#[test]
fn the_proxy_header_works_over_ipv6() {
    let response = proxy_header("shop/client", "[fd96::62]:80");
    let client = lab().pod("shop/client").unwrap().addresses.unwrap();
    assert_eq!(response.destination, "[fd96::62]:80".parse().unwrap());
    // The tunnel may use a different IP family than the target address.
    assert!(
        client.both().contains(&response.source.ip()),
        "{response:?}"
    );
    assert_eq!(response.identity.as_deref(), Some(CLIENT_ID));
    assert_eq!(
        response.service.as_deref(),
        Some("guarded.shop.svc.cluster.local")
    );
}

#[test]
fn the_proxy_header_is_not_counted_in_the_connections_bytes() {
    // Longer than any request of the other tests, so that its length identifies it.
    let path = format!("/{}", "x".repeat(500));
    let report = traffic_ok("shop/client", &["get", "10.96.0.62:80", &path]);
    let source = report.local.unwrap();
    let outbound = final_entry(Node::A, "the connection", |entry| {
        entry.source() == Some(source)
    });
    let sent = outbound.number("bytes_sent").unwrap();
    let inbound = final_entry(Node::B, "the inbound connection", |entry| {
        entry.is("dst.workload", "wp")
            && entry.is("src.identity", CLIENT_ID)
            && entry.number("bytes_recv") > Some(500)
    });
    assert_eq!(inbound.number("bytes_recv"), Some(sent), "{inbound}");
}

// Envoy as such a pod: `ENVOY=/path/to/envoy scripts/test -p e2e --test tunnels -- --ignored`

#[test]
#[ignore = "needs Envoy's binary in ENVOY, which CI does not have"]
fn an_envoy_sidecar_interoperates_with_captured_pods_in_both_directions() {
    let options = SidecarOptions {
        pod: "shop/envoy",
        account: "shop/native",
        peer: lab().v4("shop/web-b", 0).unwrap().ip(),
        ports: &[(7000, 9000), (7002, 9002)],
    };
    let _envoy = EnvoySidecar::start(lab(), options).unwrap();

    // Captured → Envoy.
    let target = lab().v4("shop/envoy", 9000).unwrap().to_string();
    eventually("Envoy accepts HBONE", HANG_TIMEOUT, || {
        let report = lab().traffic("shop/client", &["echo", &target, "--bytes", "100000"])?;
        ensure!(report.is_done(), "{report:?}");
        Ok(())
    })
    .unwrap();
    let address_of = |port: u16| lab().v4("shop/envoy", port).unwrap().to_string();
    let report = traffic_ok(
        "shop/client",
        &["echo", &address_of(9000), "--bytes", "20000000"],
    );
    let source = report.local.unwrap();
    let line = final_entry(Node::A, "the connection", |entry| {
        entry.source() == Some(source)
    });
    assert!(line.is("dst.identity", NATIVE_ID), "{line}");
    assert_eq!(line.number("bytes_recv"), Some(20_000_000), "{line}");
    traffic_ok("shop/client", &["greet", &address_of(9001)]);
    traffic_ok(
        "shop/client",
        &[
            "finish-after-sending",
            &address_of(9002),
            "--bytes",
            "300000",
        ],
    );
    let many = ["parallel", &address_of(9000), "--connections", "150"];
    assert_eq!(traffic_ok("shop/client", &many).connections, 150);

    // Envoy → captured.
    traffic_ok(
        "shop/envoy",
        &["echo", "127.0.0.1:7000", "--bytes", "7654321"],
    );
    let line = final_entry(Node::B, "the inbound connection", |entry| {
        entry.is_inbound() && entry.number("bytes_recv") == Some(7_654_321)
    });
    for (field, value) in [("src.identity", NATIVE_ID), ("dst.identity", WEB_ID)] {
        assert!(line.is(field, value), "{field} of {line}");
    }
    traffic_ok(
        "shop/envoy",
        &[
            "finish-after-sending",
            "127.0.0.1:7002",
            "--bytes",
            "300000",
        ],
    );
}
