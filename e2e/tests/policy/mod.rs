// SPDX-License-Identifier: Apache-2.0
//! L4 authorization and PeerAuthentication, enforced when a connection opens and for as long as it stays open.
//!
//! Each test has its own server, so that its policies do not affect the others.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod linkerd;

use e2e::handle::{HANG_TIMEOUT, Lab, STRICT_POLICY, SharedLab};
use e2e::topology::Node;
use e2e::workloads::traffic::Outcome;

static SHARED: SharedLab = SharedLab::new("policy", env!("CARGO_BIN_EXE_e2e"));

fn lab() -> &'static Lab {
    SHARED.lab()
}

/// Starts the server pod `policy/NAME` on node b and waits until it is reachable.
fn start_server(name: &str) {
    let manifest = format!(
        "apiVersion: v1
kind: Namespace
metadata: {{name: policy, labels: {{istio.io/dataplane-mode: ambient}}}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{name: {name}, namespace: policy}}
---
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: policy, labels: {{app: {name}}}}}
spec:
  nodeName: node-b
  serviceAccountName: {name}
  containers:
  - name: app
    image: culvert/app
    env: [{{name: POD_NAME, value: {name}}}]
    readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}
"
    );
    lab().apply(&manifest).unwrap();
    lab().wait_ready(&format!("policy/{name}")).unwrap();
    lab()
        .wait_for_mesh_member(&format!("policy/{name}"))
        .unwrap();
    assert_allowed("shop/client", name, 9000);
}

/// Applies an AuthorizationPolicy with one rule to the server. Returns once the server's ztunnel has it.
fn apply_policy(name: &str, action: &str, rule: &str) {
    let manifest = format!(
        "apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {{name: {name}, namespace: policy}}
spec:
  selector: {{matchLabels: {{app: {name}}}}}
  action: {action}
  rules: [{rule}]
"
    );
    lab().apply(&manifest).unwrap();
    let key = format!("policy/{name}");
    lab().wait_for_policy(&key, &key).unwrap();
}

/// The client's arguments for a port of a server.
fn client_arguments(server: &str, port: u16) -> [String; 2] {
    let target = lab().v4(&format!("policy/{server}"), port).unwrap();
    let command = if port == 9001 { "greet" } else { "echo" };
    [command.to_owned(), target.to_string()]
}

/// Asserts that the first attempt succeeds.
fn assert_allowed(from: &str, server: &str, port: u16) {
    let [command, target] = client_arguments(server, port);
    let report = lab().traffic(from, &[&command, &target]).unwrap();
    assert!(report.is_done(), "{from} to {server}:{port}: {report:?}");
}

/// Asserts that every attempt is denied, and that ztunnel logs the policy as the reason.
fn assert_denied(from: &str, server: &str, port: u16, policy: &str) {
    let [command, target] = client_arguments(server, port);
    lab().require_denied(from, &[&command, &target]).unwrap();
    let client = lab().v4(from, 0).unwrap().ip();
    lab()
        .wait_for_access_log(Node::B, &format!("a denial by {policy}"), |entry| {
            entry.is("dst.workload", server)
                && entry.is_inbound()
                && entry
                    .source()
                    .is_some_and(|source| source.ip().to_canonical() == client)
                && entry.error().is_some_and(|error| error.contains(policy))
        })
        .unwrap();
}

#[test]
fn allow_by_principal() {
    start_server("allow-principal");
    apply_policy(
        "allow-principal",
        "ALLOW",
        "{from: [{source: {principals: [cluster.local/ns/shop/sa/client]}}]}",
    );
    assert_denied(
        "shop/stranger",
        "allow-principal",
        9000,
        "policy/allow-principal",
    );
    assert_allowed("shop/client", "allow-principal", 9000);
    // A client without an identity matches no principal.
    assert_denied(
        "outside/legacy",
        "allow-principal",
        9000,
        "policy/allow-principal",
    );
}

#[test]
fn deny_by_principal() {
    start_server("deny-principal");
    apply_policy(
        "deny-principal",
        "DENY",
        "{from: [{source: {principals: [cluster.local/ns/shop/sa/client]}}]}",
    );
    assert_denied(
        "shop/client",
        "deny-principal",
        9000,
        "policy/deny-principal",
    );
    assert_allowed("shop/stranger", "deny-principal", 9000);
}

#[test]
fn allow_by_namespace() {
    start_server("allow-namespace");
    apply_policy(
        "allow-namespace",
        "ALLOW",
        "{from: [{source: {namespaces: [shop]}}]}",
    );
    assert_denied(
        "strict/ledger",
        "allow-namespace",
        9000,
        "policy/allow-namespace",
    );
    assert_allowed("shop/client", "allow-namespace", 9000);
}

#[test]
fn deny_by_namespace() {
    start_server("deny-namespace");
    apply_policy(
        "deny-namespace",
        "DENY",
        "{from: [{source: {namespaces: [shop]}}]}",
    );
    assert_denied(
        "shop/client",
        "deny-namespace",
        9000,
        "policy/deny-namespace",
    );
    assert_allowed("strict/ledger", "deny-namespace", 9000);
}

#[test]
fn allow_by_ip_block() {
    start_server("allow-ip");
    let client = lab().pod("shop/client").unwrap().addresses.unwrap().v4;
    apply_policy(
        "allow-ip",
        "ALLOW",
        &format!("{{from: [{{source: {{ipBlocks: [{client}]}}}}]}}"),
    );
    assert_denied("shop/stranger", "allow-ip", 9000, "policy/allow-ip");
    assert_allowed("shop/client", "allow-ip", 9000);
}

#[test]
fn deny_by_ip_block() {
    start_server("deny-ip");
    apply_policy(
        "deny-ip",
        "DENY",
        "{from: [{source: {ipBlocks: [10.77.1.0/24]}}]}",
    );
    assert_denied("shop/client", "deny-ip", 9000, "policy/deny-ip");
    assert_denied("outside/legacy", "deny-ip", 9000, "policy/deny-ip");
    assert_allowed("strict/ledger", "deny-ip", 9000);
}

#[test]
fn allow_by_port() {
    start_server("allow-port");
    apply_policy(
        "allow-port",
        "ALLOW",
        "{to: [{operation: {ports: [\"9000\"]}}]}",
    );
    assert_denied("shop/client", "allow-port", 9001, "policy/allow-port");
    assert_allowed("shop/client", "allow-port", 9000);
}

#[test]
fn deny_by_port() {
    start_server("deny-port");
    apply_policy(
        "deny-port",
        "DENY",
        "{to: [{operation: {ports: [\"9001\"]}}]}",
    );
    assert_denied("shop/client", "deny-port", 9001, "policy/deny-port");
    assert_allowed("shop/client", "deny-port", 9000);
}

#[test]
fn strict_denies_plaintext_and_permissive_allows_it_again() {
    start_server("mode");
    assert_allowed("outside/legacy", "mode", 9000);
    let mode = |mode: &str| {
        let manifest = format!(
            "apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {{name: mode, namespace: policy}}
spec: {{selector: {{matchLabels: {{app: mode}}}}, mtls: {{mode: {mode}}}}}
"
        );
        lab().apply(&manifest).unwrap();
    };
    mode("STRICT");
    lab().wait_for_policy("policy/mode", STRICT_POLICY).unwrap();
    assert_denied(
        "outside/legacy",
        "mode",
        9000,
        "istio_converted_static_strict",
    );
    assert_allowed("shop/client", "mode", 9000);
    // A kubelet's health checks are plaintext too, and pass.
    lab().wait_ready("policy/mode").unwrap();
    mode("PERMISSIVE");
    lab()
        .wait_for_no_policy("policy/mode", STRICT_POLICY)
        .unwrap();
    assert_allowed("outside/legacy", "mode", 9000);
}

#[test]
fn a_policy_change_closes_only_the_connections_that_it_denies() {
    start_server("live");
    let target = lab().v4("policy/live", 9000).unwrap();
    let (client, other_client) = (
        lab().hold("shop/client", target).unwrap(),
        lab().hold("shop/stranger", target).unwrap(),
    );
    let plain = lab().hold("outside/legacy", target).unwrap();
    apply_policy(
        "live",
        "DENY",
        "{from: [{source: {principals: [cluster.local/ns/shop/sa/client]}}]}",
    );
    let ended = client.wait_closed(HANG_TIMEOUT).unwrap();
    assert!(
        matches!(ended.outcome, Outcome::Reset | Outcome::Closed),
        "{ended:?}"
    );
    lab()
        .wait_for_access_log(
            Node::B,
            "the end of the connection and its reason",
            |entry| {
                entry.is("dst.workload", "live")
                    && entry.is("src.identity", "spiffe://cluster.local/ns/shop/sa/client")
                    && entry.error().is_some_and(|error| {
                        error.contains("policy changed") && error.contains("policy/live")
                    })
            },
        )
        .unwrap();
    assert_eq!(other_client.close().unwrap().outcome, Outcome::Done);
    assert_eq!(plain.close().unwrap().outcome, Outcome::Done);
}

#[test]
fn switching_to_strict_closes_open_plaintext_connections() {
    start_server("turns-strict");
    let target = lab().v4("policy/turns-strict", 9000).unwrap();
    let (meshed, plain) = (
        lab().hold("shop/client", target).unwrap(),
        lab().hold("outside/legacy", target).unwrap(),
    );
    let manifest = "apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: turns-strict, namespace: policy}
spec: {selector: {matchLabels: {app: turns-strict}}, mtls: {mode: STRICT}}
";
    lab().apply(manifest).unwrap();
    let ended = plain.wait_closed(HANG_TIMEOUT).unwrap();
    assert!(
        matches!(ended.outcome, Outcome::Reset | Outcome::Closed),
        "{ended:?}"
    );
    assert_eq!(meshed.close().unwrap().outcome, Outcome::Done);
}

#[test]
fn deleting_a_policy_ends_its_effect() {
    start_server("deleted");
    apply_policy("deleted", "DENY", "{}");
    assert_denied("shop/client", "deleted", 9000, "policy/deleted");
    lab()
        .delete("authorizationpolicy", "policy/deleted")
        .unwrap();
    lab()
        .wait_for_no_policy("policy/deleted", "policy/deleted")
        .unwrap();
    assert_allowed("shop/client", "deleted", 9000);
}
