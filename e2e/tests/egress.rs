// SPDX-License-Identifier: Apache-2.0
//! What ztunnel does not let leave a pod. The outside server is the host `resolver`, which every name `host-*.lab.example` leads to.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually};
use e2e::topology::{Node, resolver};
use e2e::workloads::dns::client::ResolveReport;
use e2e::workloads::traffic::Outcome;

const E2E: &str = env!("CARGO_BIN_EXE_e2e");
const LISTED_PORT: u16 = 7443;
const OTHER_PORT: u16 = 7444;

/// Starts the outside server, which ends with the lab.
fn with_server(lab: &Lab) -> Result<&Lab> {
    let server = format!("{E2E} serve echo={LISTED_PORT} echo={OTHER_PORT} >/dev/null 2>&1 &");
    lab.run_ok(&["exec", "resolver", "--", "sh", "-c", &server])?;
    wait_until_allowed(lab, "outside/legacy", &address().to_string())?;
    Ok(lab)
}

fn address() -> SocketAddr {
    (resolver().v4, LISTED_PORT).into()
}

fn host(name: &str) -> String {
    format!("host-{name}.lab.example:{LISTED_PORT}")
}

/// Starts `NAMESPACE/client` in a new namespace with this mode.
fn start_client(lab: &Lab, namespace: &str, mode: &str, node: Node) -> Result<String> {
    lab.apply(&format!(
        "{{apiVersion: v1, kind: Namespace, metadata: {{name: {namespace}, labels: {{istio.io/dataplane-mode: ambient, culvert.io/egress: {mode}}}}}}}
---
{{apiVersion: v1, kind: Pod, metadata: {{name: client, namespace: {namespace}}},
 spec: {{nodeName: {node}, containers: [{{name: app, image: culvert/app, readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}}}]}}}}"
    ))?;
    let pod = format!("{namespace}/client");
    lab.wait_ready(&pod)?;
    lab.wait_for_mesh_member(&pod)?;
    Ok(pod)
}

/// Lists a host in the ServiceEntry `outside` of a namespace, and waits until both ztunnels have it.
fn list(lab: &Lab, namespace: &str, host: &str, exported_to: &str) -> Result<()> {
    let resolution = if host.starts_with('*') { "NONE" } else { "DNS" };
    lab.apply(&format!(
        "{{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {{name: outside, namespace: {namespace}}},
 spec: {{hosts: ['{host}'], resolution: {resolution}, exportTo: ['{exported_to}'], ports: [{{name: tcp, number: {LISTED_PORT}, protocol: TCP}}]}}}}"
    ))?;
    Node::ALL.into_iter().try_for_each(|node| {
        lab.wait_for_config(node, host, |dump| {
            let mut services = dump["services"].as_array().into_iter().flatten();
            ensure!(services.any(|it| it["namespace"] == namespace && it["hostname"] == host));
            Ok(())
        })
    })
}

fn call(lab: &Lab, pod: &str, target: &str) -> Result<()> {
    let report = lab.traffic(pod, &["echo", target])?;
    ensure!(report.is_done(), "from {pod} to {target}: {report:?}");
    Ok(())
}

fn wait_until_allowed(lab: &Lab, pod: &str, target: &str) -> Result<()> {
    eventually("the call succeeds", HANG_TIMEOUT, || call(lab, pod, target))
}

fn require_denied(lab: &Lab, pod: &str, target: &str) -> Result<()> {
    lab.require_denied(pod, &["echo", target]).map(drop)
}

fn violations(lab: &Lab, mode: &str, namespace: &str) -> Result<f64> {
    let labels = [("mode", mode), ("namespace", namespace)];
    let metrics = lab.metrics(Node::A)?;
    Ok(metrics.sum("culvert_egress_violations_total", &labels))
}

/// The lab in which only namespaces set a mode. One test replaces the ztunnel of node b, so the others use node a.
fn lab() -> &'static Lab {
    static SHARED: SharedLab = SharedLab::new("egress", E2E);
    static PREPARED: std::sync::LazyLock<&Lab> =
        std::sync::LazyLock::new(|| with_server(SHARED.lab()).unwrap());
    *PREPARED
}

#[test]
fn a_namespace_reaches_the_cluster_and_its_own_entries() -> Result<()> {
    let lab = lab();
    let pod = start_client(lab, "closed", "deny", Node::A)?;
    list(lab, "closed", "host-own.lab.example", ".")?;
    list(lab, "strict", "host-foreign.lab.example", "*")?;

    call(lab, &pod, &lab.v4("shop/web-a", 9000)?.to_string())?;
    call(lab, &pod, &lab.v4("outside/legacy", 9000)?.to_string())?;
    require_denied(lab, &pod, &address().to_string())?;
    require_denied(lab, &pod, &host("unlisted"))?;
    require_denied(lab, &pod, &host("foreign"))?;
    require_denied(lab, &pod, &host("same-address"))?;
    call(lab, "shop/client", &host("foreign"))?;
    call(lab, &pod, &host("own"))?;
    require_denied(lab, &pod, &format!("host-own.lab.example:{OTHER_PORT}"))?;

    let reason =
        "egress to host-same-address.lab.example port 7443 is denied by the namespace closed";
    lab.wait_for_access_log(Node::A, "the denial", |entry| {
        entry.is("reason_code", "EgressDenied")
            && entry.error().is_some_and(|error| error.contains(reason))
    })?;
    assert!(violations(lab, "deny", "closed")? >= 12.0);

    let explained = lab
        .ambient(&["explain", &pod, &host("same-address")])?
        .stdout;
    assert!(explained.contains(reason), "{explained}");
    let edges = lab.ambient(&["edges", "--from", "ns/closed", "--window", "100ms"])?;
    let is_denied_row = |row: &str| {
        let cells = Vec::from_iter(row.split_whitespace());
        matches!(cells[..], ["client", "closed", "host-unlisted.lab.example", "7443", .., denied, "0"] if denied != "0")
    };
    assert!(edges.stdout.lines().any(is_denied_row), "{}", edges.stdout);
    Ok(())
}

#[test]
fn explain_allows_a_name_at_the_address_of_an_allowed_one() -> Result<()> {
    let lab = lab();
    let pod = start_client(lab, "sharing", "deny", Node::A)?;
    let explain = || anyhow::Ok(lab.ambient(&["explain", &pod, &host("second")])?.stdout);
    require_denied(lab, &pod, &host("first"))?;
    require_denied(lab, &pod, &host("second"))?;
    assert!(explain()?.contains("NOT ALLOWED"));

    list(lab, "sharing", "host-first.lab.example", ".")?;
    wait_until_allowed(lab, &pod, &host("second"))?;
    let explained = explain()?;
    assert!(!explained.contains("NOT ALLOWED"), "{explained}");
    Ok(())
}

#[test]
fn the_declared_endpoint_of_its_own_service_is_reachable_by_address() -> Result<()> {
    let lab = lab();
    let pod = start_client(lab, "declared", "deny", Node::A)?;
    require_denied(lab, &pod, &address().to_string())?;
    lab.apply(&format!(
        "{{apiVersion: v1, kind: Service, metadata: {{name: db, namespace: declared}}, spec: {{clusterIP: None, ports: [{{name: tcp, port: {LISTED_PORT}}}]}}}}
---
{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {{name: db, namespace: declared, labels: {{kubernetes.io/service-name: db}}}},
 addressType: IPv4, endpoints: [{{addresses: ['{}']}}], ports: [{{name: tcp, port: {LISTED_PORT}}}]}}",
        address().ip()
    ))?;
    wait_until_allowed(lab, &pod, &address().to_string())
}

#[test]
fn an_audit_reports_calls_and_a_later_deny_closes_them() -> Result<()> {
    let lab = lab();
    let pod = start_client(lab, "audited", "audit", Node::A)?;
    let open = lab.hold(&pod, address())?;
    assert_eq!(violations(lab, "audit", "audited")?, 1.0);

    lab.label("namespace", "audited", &["culvert.io/egress=deny"])?;
    let report = open.wait_closed(HANG_TIMEOUT)?;
    assert!(!report.is_done(), "{report:?}");
    require_denied(lab, &pod, &address().to_string())
}

#[test]
fn a_wildcard_allows_the_addresses_that_the_nodes_dns_server_has_given() -> Result<()> {
    let lab = lab();
    let pod = start_client(lab, "wild", "deny", Node::B)?;
    list(lab, "wild", "*.lab.example", ".")?;
    let address = address().to_string();

    // A server of the pod's choice could answer with any address.
    lab.apply(
        "{apiVersion: v1, kind: Pod, metadata: {name: dns, namespace: wild}, spec: {nodeName: node-b, containers: [{name: app, image: culvert/app}]}}",
    )?;
    lab.wait_ready("wild/dns")?;
    let state = lab.state().root().display();
    let server = format!("{E2E} serve-dns {state} >/dev/null 2>&1 &");
    lab.run_ok(&["exec", "wild/dns", "--", "sh", "-c", &server])?;
    let server = lab.v4("wild/dns", 0)?.ip().to_string();
    let resolve = |options: &[&str]| {
        let arguments = [&["resolve", "host-a.lab.example"], options].concat();
        let report: ResolveReport = lab.exec_json(&pod, &arguments)?;
        let expected = resolver().v4.to_string();
        ensure!(report.message()?.data("A") == [expected], "{report:?}");
        Ok(())
    };
    eventually("the pod's server answers", HANG_TIMEOUT, || {
        resolve(&["--server", &server])
    })?;
    require_denied(lab, &pod, &address)?;

    resolve(&[])?;
    call(lab, &pod, &address)?;

    // The application keeps the address while ztunnel is replaced.
    let old = lab.upgrade("ztunnel-b", &[])?;
    eventually("the old ztunnel has ended", HANG_TIMEOUT, || {
        ensure!(!old.is_running());
        Ok(())
    })?;
    call(lab, &pod, &address)
}

#[test]
fn under_the_operators_deny_only_listed_namespaces_open_hosts() -> Result<()> {
    let shared = SharedLab::new("egress-mesh", E2E);
    let lab = with_server(shared.lab())?;
    let pod = start_client(lab, "tenant", "allow", Node::A)?;
    list(lab, "tenant", "host-tenant.lab.example", ".")?;
    list(lab, "strict", "host-shared.lab.example", "*")?;
    lab.restart_control_plane_with("EGRESS_MODE=deny\nEGRESS_SERVICE_ENTRY_NAMESPACES=strict")?;
    lab.wait_for_workload(Node::A, &pod, |it| it["egress"]["mesh"] == "deny")?;

    require_denied(lab, &pod, &host("tenant"))?;
    wait_until_allowed(lab, &pod, &host("shared"))?;
    call(lab, &pod, &lab.v4("shop/web-b", 9000)?.to_string())
}

#[test]
fn registry_only_denies_what_no_entry_lists() -> Result<()> {
    let shared = SharedLab::new("egress-registry", E2E);
    let lab = with_server(shared.lab())?;
    list(lab, "strict", "host-shared.lab.example", "*")?;
    lab.apply(
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: istio, namespace: istio-system}, data: {mesh: 'outboundTrafficPolicy: {mode: REGISTRY_ONLY}'}}",
    )?;
    lab.wait_for_workload(Node::A, "shop/client", |it| {
        it["egress"]["registryOnly"] == true
    })?;

    require_denied(lab, "shop/client", &host("unlisted"))?;
    lab.wait_for_log("ztunnel-a", &["host-unlisted.lab.example", "REGISTRY_ONLY"])?;
    wait_until_allowed(lab, "shop/client", &host("shared"))
}

#[test]
fn nothing_leaves_in_plaintext_where_a_rule_asks_for_tls() -> Result<()> {
    let shared = SharedLab::new("egress-tls", E2E);
    let lab = with_server(shared.lab())?;
    list(lab, "shop", "host-bank.lab.example", ".")?;
    wait_until_allowed(lab, "shop/client", &host("bank"))?;

    lab.apply(
        "{apiVersion: networking.istio.io/v1, kind: DestinationRule, metadata: {name: bank, namespace: shop},
          spec: {host: host-bank.lab.example, trafficPolicy: {tls: {mode: SIMPLE}}}}",
    )?;
    lab.wait_for_config(Node::A, "the rule", |dump| {
        ensure!(dump["services"].to_string().contains("shop/bank"));
        Ok(())
    })?;
    require_denied(lab, "shop/client", &host("bank"))?;
    lab.wait_for_log(
        "ztunnel-a",
        &["DestinationRule shop/bank asks for TLS", "no waypoint"],
    )
}

#[test]
fn no_plaintext_reaches_a_mesh_pod_while_the_control_plane_is_down() -> Result<()> {
    let shared = SharedLab::new("egress-outage", E2E);
    let lab = with_server(shared.lab())?;
    lab.wait_for_ready_pods()?;
    lab.keep_down("istiod-lite")?;

    lab.apply(
        "{apiVersion: v1, kind: Service, metadata: {name: orders, namespace: shop},
          spec: {clusterIP: 10.96.0.99, selector: {app: web}, ports: [{name: tcp, port: 9000}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: late, namespace: shop},
 spec: {nodeName: node-b, containers: [{name: app, image: culvert/app, readinessProbe: {httpGet: {path: /healthz, port: 8080}}}]}}",
    )?;
    wait_until_allowed(lab, "outside/legacy", "10.96.0.99:9000")?;
    lab.wait_ready("shop/late")?;

    // Without a handshake, the client sends nothing.
    for target in [
        "10.96.0.99:9000".to_owned(),
        lab.v4("shop/late", 9000)?.to_string(),
    ] {
        let report = lab.traffic("shop/client", &["echo", &target])?;
        ensure!(report.outcome == Outcome::Refused, "{target}: {report:?}");
    }
    lab.wait_for_log("ztunnel-a", &["10.96.0.99", "has announced no Service"])?;
    call(lab, "shop/client", &address().to_string())?;

    lab.allow_start("istiod-lite")?;
    wait_until_allowed(lab, "shop/client", "10.96.0.99:9000")
}
