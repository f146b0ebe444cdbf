// SPDX-License-Identifier: Apache-2.0
//! An ingress gateway in the mesh: its identity, the policies that attach to it, Istio's Gateway, and certificate
//! reload. The Gateway API's conformance suite covers listeners and routes.

use std::sync::OnceLock;

use anyhow::{Result, ensure};
use e2e::handle::access_log::Entry;
use e2e::handle::metrics::Metrics;
use e2e::handle::{HANG_TIMEOUT, eventually, every_attempt};
use e2e::harness::ingress::{Ingress, ServerCertificate, received_headers};
use e2e::topology::Node;
use e2e::workloads::traffic::{Outcome, Report};

use crate::waypoint::fixture::{
    MESH_CONFIG, WAYPOINT_ID, lab, traffic_ok, wait_for_sync, waypoint_entry, waypoint_entry_of,
};

const MANIFEST: &str = include_str!("ingress.yaml");
const BACKEND: &str = "edge/backend";

/// The gateway of [`MANIFEST`], once it reaches the backend.
fn ingress() -> &'static Ingress {
    static DEPLOYED: OnceLock<Ingress> = OnceLock::new();
    DEPLOYED.get_or_init(|| {
        lab().apply(&[MESH_CONFIG, MANIFEST].join("---\n")).unwrap();
        lab().wait_ready(BACKEND).unwrap();
        let ingress = Ingress::wait(lab(), "edge", "gateway").unwrap();
        wait_for_sync();
        wait_for_status(|| ingress.get(80, "/", &[]), 200).unwrap();
        ingress
    })
}

fn get(path: &str) -> Result<Report> {
    ingress().get(80, path, &[])
}

fn expect_status(report: Report, status: u16) -> Result<Report> {
    let expected = match status {
        200 => Outcome::Done,
        _ => Outcome::Failed(format!("status {status}")),
    };
    ensure!(report.outcome == expected, "expected {status}: {report:?}");
    Ok(report)
}

fn wait_for_status(request: impl Fn() -> Result<Report>, status: u16) -> Result<Report> {
    eventually("the gateway has the change", HANG_TIMEOUT, || {
        expect_status(request()?, status)
    })
}

/// Requires that every request for `path` gets `status`, and that the backend receives none. Returns the gateway's
/// access log entry.
fn expect_refused(path: &str, status: u16) -> Result<Entry> {
    let pod = &ingress().pod;
    every_attempt(|| expect_status(get(path)?, status))?;
    let count = get(&format!("/asked{path}"))?;
    ensure!(count.response.as_deref() == Some("0"), "{count:?}");
    Ok(waypoint_entry_of(pod, "the refusal", |entry| {
        entry.is("path", path)
    }))
}

#[test]
fn a_backends_l4_policy_sees_the_gateways_identity() -> Result<()> {
    // The backend's ALLOW policy admits the gateway, except to the port of the Service `private`.
    let entry = expect_refused("/private", 503)?;
    ensure!(entry.is("response_flags", "UF"), "{entry}");
    lab().require_denied("shop/client", &["get", "backend.edge:80"])?;
    for is_denied in [false, true] {
        let entry = lab().wait_for_access_log(Node::B, "the gateway's connection", |entry| {
            let denial = entry.error().filter(|error| error.contains("edge/backend"));
            entry.is_final()
                && entry.is("src.identity", &ingress().identity)
                && denial.is_some() == is_denied
        })?;
        ensure!(
            entry.is("dst.identity", "spiffe://cluster.local/ns/edge/sa/default"),
            "{entry}"
        );
    }
    Ok(())
}

#[test]
fn only_a_service_that_asks_for_it_is_reached_through_its_waypoint() -> Result<()> {
    let identity = &ingress().identity;
    let via_waypoint = |path| -> Result<bool> {
        let report = wait_for_status(|| get(path), 200)?;
        Ok(received_headers(&report)?.contains(&"x-via: waypoint".to_owned()))
    };
    ensure!(via_waypoint("/through")? && !via_waypoint("/around")?);
    let entry = waypoint_entry("the request", |entry| entry.is("path", "/through"));
    ensure!(entry.is("src.identity", identity), "{entry}");
    let entry = waypoint_entry_of(&ingress().pod, "the request", |entry| {
        entry.is("path", "/through") && entry.is("response_code", "200")
    });
    let waypoint = lab().v4("guarded/wp", 15008)?.to_string();
    ensure!(
        entry.is("dst.addr", &waypoint) || entry.is("dst.identity", WAYPOINT_ID),
        "{entry}"
    );
    Ok(())
}

#[test]
fn authorization_policies_attach_by_reference_and_by_selector() -> Result<()> {
    for name in ["by-reference", "by-selector"] {
        let entry = expect_refused(&format!("/{name}"), 403)?;
        let policy = entry.field("policy").unwrap_or_default();
        ensure!(
            entry.is("response_flags", "DENY") && policy.contains(name),
            "{entry}"
        );
    }
    expect_status(get("/other-selector")?, 200).map(drop)
}

#[test]
fn ext_authz_decides_before_the_backend_is_called() -> Result<()> {
    // The backend is the provider too. It responds with 403 under `/status/403`.
    expect_status(get("/checked")?, 200)?;
    let count = get("/asked/checked")?;
    ensure!(count.response.as_deref() == Some("2"), "{count:?}");
    let attempts = every_attempt(|| expect_status(get("/status/403/checked")?, 403))?;
    let count = get("/asked/status/403/checked")?;
    ensure!(
        count.response == Some(attempts.len().to_string()),
        "{count:?}"
    );
    let entry = waypoint_entry_of(&ingress().pod, "the denial", |entry| {
        entry.is("path", "/status/403/checked")
    });
    ensure!(entry.is("response_flags", "UAEX"), "{entry}");
    Ok(())
}

#[test]
fn a_routes_rate_limit_applies() -> Result<()> {
    expect_status(ingress().get(80, "/limited", &["--times", "2"])?, 200)?;
    let entry = expect_refused("/limited/more", 429)?;
    ensure!(entry.is("response_flags", "RL"), "{entry}");
    Ok(())
}

#[test]
fn telemetry_adds_a_metric_label() -> Result<()> {
    let Ingress { pod, identity, .. } = ingress();
    let labels = [
        ("reporter", "source"),
        ("source_principal", identity),
        ("destination_service", "backend.edge.svc.cluster.local"),
        ("response_code", "200"),
        ("entry", "edge"),
    ];
    eventually("the request is counted", HANG_TIMEOUT, || {
        let report = traffic_ok(pod, &["get", "127.0.0.1:15020", "/metrics"]);
        let text = report.response.unwrap_or_default();
        ensure!(
            Metrics::parse(&text).sum("istio_requests_total", &labels) >= 1.0,
            "{text}"
        );
        Ok(())
    })
}

#[test]
fn metrics_are_served_on_envoys_port_too() {
    let report = traffic_ok(
        &ingress().pod,
        &["get", "127.0.0.1:15090", "/stats/prometheus"],
    );
    assert!(report.response.unwrap().contains("istio_requests_total"));
}

#[test]
fn a_gateway_in_the_mesh_can_be_a_services_waypoint() -> Result<()> {
    ingress();
    lab().apply(
        "apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: middle
  namespace: edge
  labels: {istio.io/dataplane-mode: ambient}
  annotations: {networking.istio.io/service-type: ClusterIP}
spec:
  gatewayClassName: istio
  listeners: [{name: http, port: 80, protocol: HTTP}, {name: tunnel, port: 15008, protocol: TCP}]
---
apiVersion: v1
kind: Pod
metadata: {name: behind, namespace: edge, labels: {app: behind}}
spec:
  nodeName: node-b
  terminationGracePeriodSeconds: 1
  containers: [{name: app, image: culvert/app, readinessProbe: {httpGet: {path: /healthz, port: 8080}}}]
---
apiVersion: v1
kind: Service
metadata: {name: behind, namespace: edge, labels: {istio.io/use-waypoint: middle}}
spec: {selector: {app: behind}, clusterIP: 10.96.3.2, ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: middle, namespace: edge}
spec:
  parentRefs: [{name: middle}]
  rules:
  - filters: [{type: ResponseHeaderModifier, responseHeaderModifier: {set: [{name: x-via, value: middle}]}}]
    backendRefs: [{name: behind, port: 80}]
",
    )?;

    eventually("the gateway routes the request", HANG_TIMEOUT, || {
        let report = lab().traffic("shop/client", &["get", "10.96.3.2:80", "/"])?;
        let has_passed = report.headers.iter().any(|line| line == "x-via: middle");
        ensure!(report.is_done() && has_passed, "{report:?}");
        Ok(())
    })?;
    lab().wait_for_access_log(Node::B, "the gateway's tunnel", |entry| {
        entry.is("dst.workload", "behind")
            && entry.is(
                "src.identity",
                "spiffe://cluster.local/ns/edge/sa/middle-istio",
            )
    })?;
    Ok(())
}

#[test]
fn istios_gateway_adds_a_listener_with_the_routes_of_a_virtual_service() -> Result<()> {
    let ingress = ingress();
    let certificate = ServerCertificate::generate(lab(), "istio.example.com", "istio.crt")?;
    lab().apply(&certificate.secret("edge", "istio"))?;
    let get = |path| ingress.get_tls(&certificate, 8443, path, &[]);
    let report = wait_for_status(|| get("/old/page"), 200)?;
    let body = report.response.unwrap_or_default();
    ensure!(body.contains(r#""path":"/new/page""#), "{body}");
    // The HTTPRoutes are not attached to this listener, but the gateway's policies apply to it.
    expect_status(get("/")?, 404)?;
    expect_status(get("/by-reference")?, 403).map(drop)
}

#[test]
fn a_changed_secret_replaces_the_certificate_without_a_restart() -> Result<()> {
    let ingress = ingress();
    let generate = |file| ServerCertificate::generate(lab(), "edge.example.com", file);
    let (first, second) = (generate("first.crt")?, generate("second.crt")?);
    let connection = lab().hold("external", (ingress.address, 9000).into())?;
    for (current, other) in [(&first, &second), (&second, &first)] {
        lab().apply(&current.secret("edge", "edge"))?;
        wait_for_status(|| ingress.get_tls(current, 443, "/", &[]), 200)?;
        let report = ingress.get_tls(other, 443, "/", &[])?;
        ensure!(
            report
                .outcome
                .to_string()
                .contains("invalid peer certificate"),
            "{report:?}"
        );
    }
    let report = connection.close()?;
    ensure!(report.is_done(), "{report:?}");
    Ok(())
}

#[test]
fn a_request_may_return_to_the_gateway_twice() -> Result<()> {
    wait_for_status(|| get("/again/again/page"), 200)?;
    expect_status(get("/again/again/again/page")?, 508).map(drop)
}

#[test]
fn a_route_reaches_the_gateways_readiness_port_but_not_its_metrics() -> Result<()> {
    wait_for_status(|| get("/healthz/ready"), 200)?;
    every_attempt(|| expect_status(get("/stats/prometheus")?, 503)).map(drop)
}
