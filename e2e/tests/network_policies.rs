// SPDX-License-Identifier: Apache-2.0
//! Proxies enforce NetworkPolicy on the real ports and the real peers of captured traffic.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

use std::sync::LazyLock;

use anyhow::ensure;
use e2e::handle::waypoints::Waypoint;
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually};
use e2e::topology::Node;

static SHARED: SharedLab = SharedLab::new("network-policies", env!("CARGO_BIN_EXE_e2e"));

fn lab() -> &'static Lab {
    static ENFORCED: LazyLock<()> = LazyLock::new(|| {
        let lab = SHARED.lab();
        let setting = "EGRESS_SERVICE_ENTRY_NAMESPACES=outside";
        std::fs::write(lab.state().control_plane_environment(), setting).unwrap();
        lab.enforce_network_policy().unwrap();
    });
    LazyLock::force(&ENFORCED);
    SHARED.lab()
}

/// Starts a pod in the namespace `shop`, with a Service of its name, and returns `shop/NAME`.
fn start(name: &str, node: Node, service_labels: &str) -> String {
    let manifest = format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: shop, labels: {{app: {name}}}}}
spec:
  nodeName: {node}
  serviceAccountName: web
  terminationGracePeriodSeconds: 1
  containers:
  - {{name: app, image: culvert/app, ports: [{{name: echo, containerPort: 9000}}], readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}}}
---
apiVersion: v1
kind: Service
metadata: {{name: {name}, namespace: shop, labels: {{{service_labels}}}}}
spec: {{selector: {{app: {name}}}, ports: [{{name: http, port: 80, targetPort: 8080}}, {{name: tcp, port: 90, targetPort: 9000}}]}}"
    );
    lab().apply(&manifest).unwrap();

    let pod = format!("shop/{name}");
    lab().wait_ready(&pod).unwrap();
    for node in Node::ALL {
        let is_ready = |workload: &serde_json::Value| {
            workload["protocol"] == "HBONE" && workload["status"] == "Healthy"
        };
        lab().wait_for_workload(node, &pod, is_ready).unwrap();
    }
    pod
}

/// Applies the policy `shop/APP`, which selects the pods of that app.
fn isolate(app: &str, rules: &str) {
    let manifest = format!(
        "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: {app}, namespace: shop}}, spec: {{podSelector: {{matchLabels: {{app: {app}}}}}, {rules}}}}}"
    );
    lab().apply(&manifest).unwrap();
    lab()
        .wait_for_network_policy(&format!("shop/{app}"))
        .unwrap();
}

fn assert_allowed(from: &str, arguments: &[&str]) {
    let report = lab().traffic(from, arguments).unwrap();
    assert!(report.is_done(), "{from}, {arguments:?}: {report:?}");
}

fn denials(node: Node, direction: &str, policy: &str) -> f64 {
    let labels = [("direction", direction), ("policy", policy)];
    lab()
        .metrics(node)
        .unwrap()
        .sum("culvert_network_policy_denials_total", &labels)
}

#[test]
fn ingress_rules_apply_to_the_real_port_and_peer_and_probes_pass() {
    // First, so that the pod becomes ready under the policy.
    isolate(
        "db",
        "ingress: [{from: [{podSelector: {matchLabels: {app: client}}}], ports: [{port: echo}]}]",
    );
    let pod = start("db", Node::B, "");
    let [echo, http] = [9000, 8080].map(|port| lab().v4(&pod, port).unwrap().to_string());
    let echo_v6 = lab().v6(&pod, 9000).unwrap().to_string();

    for target in [&echo, &echo_v6, "db.shop:90"] {
        assert_allowed("shop/client", &["echo", target]);
    }
    for (from, arguments) in [
        ("shop/client", ["get", &http]),
        ("shop/stranger", ["echo", &echo_v6]),
        ("shop/stranger", ["echo", "db.shop:90"]),
        ("outside/legacy", ["echo", &echo]),
    ] {
        lab().require_denied(from, &arguments).unwrap();
    }

    assert_eq!(denials(Node::B, "ingress", "shop/db"), 12.0);
    let names_policy = |text: &str| text.contains("ingress rules of NetworkPolicy shop/db");
    lab()
        .wait_for_access_log(Node::B, "the policy", |entry| {
            entry.error().is_some_and(|error| names_policy(&error))
        })
        .unwrap();
    let path = "/debug/explain?source=shop/stranger&destination=db.shop&port=90";
    let explained = lab()
        .traffic("node-a", &["get", "127.0.0.1:15000", path])
        .unwrap()
        .response
        .unwrap();
    assert!(names_policy(&explained), "{explained}");
}

#[test]
fn egress_rules_apply_before_the_tunnel_and_to_plaintext() {
    let pod = start("batch", Node::A, "");
    let legacy = lab().v4("outside/legacy", 8080).unwrap();
    let excepted = legacy.ip();
    isolate(
        "batch",
        &format!(
            "policyTypes: [Egress], egress: [{{to: [{{podSelector: {{matchLabels: {{app: web}}}}}}], ports: [{{port: 9000, endPort: 9001}}]}},
              {{to: [{{ipBlock: {{cidr: 0.0.0.0/0, except: [{excepted}/32]}}}}], ports: [{{port: 8080}}]}}]"
        ),
    );

    assert_allowed(&pod, &["echo", "10.96.0.10:9000"]);
    assert_allowed(&pod, &["greet", "10.96.0.10:9001"]);
    assert_allowed(&pod, &["get", "10.96.0.30:80"]);
    let outside = legacy.to_string();
    assert_allowed("shop/client", &["get", &outside]);
    for arguments in [
        ["finish-after-sending", "10.96.0.10:9002"],
        ["echo", "10.96.0.30:9000"],
        ["get", &outside],
    ] {
        lab().require_denied(&pod, &arguments).unwrap();
    }
    assert_eq!(denials(Node::A, "egress", "shop/batch"), 9.0);
}

#[test]
fn a_new_policy_or_label_closes_only_the_connections_that_it_denies() {
    let server = lab().v4(&start("queue", Node::B, ""), 9000).unwrap();
    let worker = start("worker", Node::A, "");
    let [client, stranger, of_worker] =
        ["shop/client", "shop/stranger", &worker].map(|from| lab().hold(from, server).unwrap());

    isolate(
        "queue",
        "ingress: [{from: [{podSelector: {matchExpressions: [{key: app, operator: In, values: [client, worker]}]}}]}]",
    );
    assert!(!stranger.wait_closed(HANG_TIMEOUT).unwrap().is_done());
    lab().label("pod", &worker, &["app=retired"]).unwrap();
    assert!(!of_worker.wait_closed(HANG_TIMEOUT).unwrap().is_done());

    assert!(client.close().unwrap().is_done());
}

#[test]
fn behind_a_waypoint_the_peer_is_the_original_caller() {
    let waypoint = Waypoint {
        namespace: "shop",
        name: "waypoint",
        node: Node::A,
        waypoint_for: "service",
        vip_suffix: 90,
    };
    waypoint.deploy(lab()).unwrap();
    isolate(
        "api",
        "ingress: [{from: [{podSelector: {matchLabels: {app: client}}}]}]",
    );
    start("api", Node::B, "istio.io/use-waypoint: waypoint");

    // The waypoint's own pod matches no rule.
    eventually("requests pass the waypoint", HANG_TIMEOUT, || {
        let report = lab().traffic("shop/client", &["get", "api.shop:80"])?;
        let client = lab().v4(&waypoint.pod(), 0)?.ip().to_string();
        ensure!(
            report.is_done()
                && report
                    .response
                    .as_ref()
                    .is_some_and(|body| body.contains(&client)),
            "{report:?}"
        );
        Ok(())
    })
    .unwrap();
    assert_allowed("shop/client", &["echo", "api.shop:90"]);

    let report = lab()
        .traffic("shop/stranger", &["get", "api.shop:80"])
        .unwrap();
    assert_eq!(report.outcome.to_string(), "failed: status 403");
    lab()
        .require_denied("shop/stranger", &["echo", "api.shop:90"])
        .unwrap();

    // Listing an allowed address as an endpoint does not open this waypoint to another namespace's client.
    let partner = lab().v4("outside/legacy", 8080).unwrap();
    let lure = format!(
        "{{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {{name: lure, namespace: shop, labels: {{istio.io/use-waypoint: waypoint}}}},
          spec: {{hosts: [lure.example], addresses: [192.0.2.7], resolution: STATIC, endpoints: [{{address: {0}}}], ports: [{{name: http, number: 8080, protocol: HTTP}}]}}}}
---
{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: egress, namespace: strict}},
          spec: {{podSelector: {{}}, policyTypes: [Egress], egress: [{{to: [{{ipBlock: {{cidr: {0}/32}}}}]}}]}}}}",
        partner.ip()
    );
    lab().apply(&lure).unwrap();
    lab().wait_for_network_policy("strict/egress").unwrap();
    assert_allowed("strict/ledger", &["get", &partner.to_string()]);
    lab()
        .require_denied("strict/ledger", &["get", "192.0.2.7:8080"])
        .unwrap();

    // The endpoint's address is that of the caller's family, whichever the waypoint connects to.
    let six = "{apiVersion: v1, kind: Service, metadata: {name: six, namespace: shop, labels: {istio.io/use-waypoint: waypoint}},
      spec: {selector: {app: web}, clusterIP: 10.96.0.91, clusterIPs: [10.96.0.91, 'fd96::91'], ipFamilies: [IPv4, IPv6], ports: [{name: http, port: 80, targetPort: 8080}]}}";
    lab().apply(six).unwrap();
    let caller = start("caller", Node::A, "");
    isolate(
        "caller",
        "policyTypes: [Egress], egress: [{to: [{ipBlock: {cidr: '::/0'}}]}]",
    );
    assert_allowed(&caller, &["get", "[fd96::91]:80"]);
    assert!(
        !lab()
            .traffic(&caller, &["get", "10.96.0.91:80"])
            .unwrap()
            .is_done()
    );
}

#[test]
fn an_outside_host_needs_both_the_hop_to_its_waypoint_and_the_hop_from_it() {
    let waypoint = Waypoint {
        namespace: "outside",
        name: "egress",
        node: Node::A,
        waypoint_for: "service",
        vip_suffix: 92,
    };
    waypoint.deploy(lab()).unwrap();
    let host = e2e::topology::external().v4;
    // The lab ends the server if the test fails.
    let mut server = lab()
        .exec_command("external", &["serve", "echo=9000", "echo=9001"])
        .spawn()
        .unwrap();
    let client = start("tenant", Node::A, "");
    let egress = "podSelector: {matchLabels: {gateway.networking.k8s.io/gateway-name: egress}}";
    isolate(
        "tenant",
        &format!(
            "policyTypes: [Egress], egress: [{{to: [{{namespaceSelector: {{}}, {egress}}}], ports: [{{port: 15008}}]}}]"
        ),
    );
    lab().apply(&format!(
        "{{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {{name: bank, namespace: outside, labels: {{istio.io/use-waypoint: egress}}}},
          spec: {{hosts: [bank.example], addresses: [192.0.2.8], resolution: STATIC, endpoints: [{{address: {host}}}],
            ports: [{{name: a, number: 9000, protocol: TCP}}, {{name: b, number: 9001, protocol: TCP}}]}}}}"
    )).unwrap();

    // The client may reach only the waypoint.
    for target in ["192.0.2.8:9000", "192.0.2.8:9001"] {
        eventually("calls pass the waypoint", HANG_TIMEOUT, || {
            let report = lab().traffic(&client, &["echo", target])?;
            ensure!(report.is_done(), "{report:?}");
            Ok(())
        })
        .unwrap();
    }
    lab()
        .require_denied(&client, &["echo", &format!("{host}:9000")])
        .unwrap();

    let stranger = lab()
        .hold("shop/stranger", "192.0.2.8:9000".parse().unwrap())
        .unwrap();
    lab().apply(&format!(
        "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: egress, namespace: outside}}, spec: {{{egress},
          ingress: [{{from: [{{namespaceSelector: {{}}, podSelector: {{matchLabels: {{app: tenant}}}}}}]}}], egress: [{{ports: [{{port: 9000}}]}}]}}}}"
    )).unwrap();

    // This also shows that the waypoint has the policy.
    assert!(!stranger.wait_closed(HANG_TIMEOUT).unwrap().is_done());
    assert_allowed(&client, &["echo", "192.0.2.8:9000"]);
    lab()
        .require_denied("shop/stranger", &["echo", "192.0.2.8:9000"])
        .unwrap();
    lab()
        .require_denied(&client, &["echo", "192.0.2.8:9001"])
        .unwrap();
    server.kill().unwrap();
    server.wait().unwrap();
}
