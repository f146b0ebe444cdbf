// SPDX-License-Identifier: Apache-2.0
//! The whole lab on a real API server: applied objects take effect on the nodes, through the real binaries with their
//! RBAC permissions, and traffic survives an API server outage.

use std::sync::{PoisonError, RwLock, RwLockReadGuard};

use anyhow::{Context as _, Result, ensure};
use e2e::handle::waypoints::Waypoint;
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually};
use e2e::kubernetes::API_SERVER;
use e2e::topology::Node;
use e2e::workloads::traffic::{Outcome, Report};

static SHARED: SharedLab = SharedLab::with_api_server("served", env!("CARGO_BIN_EXE_e2e"));
/// Held for writing while the lab's API server is down.
static API_SERVER_UP: RwLock<()> = RwLock::new(());

/// The lab, whose API server stays up as long as the guard lives.
pub(crate) fn lab() -> (&'static Lab, RwLockReadGuard<'static, ()>) {
    let lab = SHARED.lab();
    (
        lab,
        API_SERVER_UP.read().unwrap_or_else(PoisonError::into_inner),
    )
}

const CLIENT: &str = "shop/client";
const SERVER_ID: &str = "spiffe://cluster.local/ns/late/sa/server";

const WAYPOINT: Waypoint = Waypoint {
    namespace: "late",
    name: "wp",
    node: Node::A,
    waypoint_for: "service",
    vip_suffix: 50,
};

/// A namespace that is not in the mesh yet, with an unscheduled server behind a Service whose cluster IP the API server
/// allocates.
const LATE: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: late}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: server, namespace: late}
---
apiVersion: v1
kind: Service
metadata: {name: server, namespace: late, labels: {istio.io/use-waypoint: wp}}
spec: {selector: {app: server}, ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: server, namespace: late}
spec:
  replicas: 1
  selector: {matchLabels: {app: server}}
  template:
    metadata: {labels: {app: server}}
    spec:
      serviceAccountName: server
      terminationGracePeriodSeconds: 1
      containers:
      - name: app
        image: culvert/app
        env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
        readinessProbe: {httpGet: {path: /healthz, port: 8080}}
        securityContext: {capabilities: {drop: [ALL]}}
"#;

const DENY: &str = r#"
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: nobody, namespace: late}
spec: {action: DENY, rules: [{from: [{source: {principals: ["cluster.local/ns/shop/sa/client"]}}]}]}
"#;

/// A redirect, which only the waypoint can produce.
const ROUTE: &str = r#"
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: server, namespace: late}
spec:
  parentRefs: [{group: "", kind: Service, name: server, port: 80}]
  rules:
  - matches: [{path: {type: PathPrefix, value: /moved}}]
    filters:
    - type: RequestRedirect
      requestRedirect: {hostname: elsewhere.example, statusCode: 302}
  - backendRefs: [{name: server, port: 80}]
"#;

/// A single test, because each step depends on the previous one.
#[test]
fn applied_objects_take_effect_on_the_nodes_and_survive_an_api_server_outage() -> Result<()> {
    let lab = SHARED.lab();
    lab.apply(LATE)?;
    let server = pod_of(lab, "server")?;
    lab.wait_ready(&server)?;
    let target = lab.v4(&server, 9000)?.to_string();

    // Outside the mesh, the server is reached in plaintext.
    let report = lab.traffic(CLIENT, &["echo", &target])?;
    ensure!(
        report.is_done() && peer_identity(lab, &report)?.is_empty(),
        "{report:?}"
    );
    lab.label("namespace", "late", &["istio.io/dataplane-mode=ambient"])?;
    eventually("the namespace has joined", HANG_TIMEOUT, || {
        check_mtls(lab, &target)
    })?;

    lab.apply(DENY)?;
    denied_until_deleted(lab, &server, &target)?;

    // A Gateway alone is enough to get a working waypoint.
    let waypoint = WAYPOINT.deploy(lab)?;
    lab.apply(ROUTE)?;
    eventually("the waypoint redirects", HANG_TIMEOUT, || {
        let report = lab.traffic(CLIENT, &["get", "server.late:80", "/moved"])?;
        let redirected = report.outcome == Outcome::Failed("status 302".into());
        ensure!(redirected, "{report:?}");
        Ok(())
    })?;
    let report = lab.traffic(CLIENT, &["get", "server.late:80", "/"])?;
    ensure!(report.is_done(), "{report:?}");

    outage(lab, &server, &target)?;

    // A deleted pod disappears everywhere, and its Deployment replaces it.
    lab.delete("pod", &server)?;
    eventually("the pod is replaced", HANG_TIMEOUT, || {
        let next = pod_of(lab, "server")?;
        ensure!(next != server, "it is still {server}");
        let state = lab.run_ok(&["status", "--output", "json"])?;
        ensure!(!state.contains(&server), "the API server still has it");
        lab.wait_ready(&next)?;
        check_mtls(lab, &lab.v4(&next, 9000)?.to_string())
    })?;
    // Deleting the Gateway removes the waypoint's resources.
    lab.delete("gateway", "late/wp")?;
    eventually("the waypoint is gone", HANG_TIMEOUT, || {
        ensure!(!has_pod(lab, &waypoint)?, "{waypoint} still runs");
        Ok(())
    })
}

/// While the API server is down, open and new connections keep working. Once it is back, changes take effect again.
fn outage(lab: &Lab, server: &str, target: &str) -> Result<()> {
    let _exclusive = API_SERVER_UP
        .write()
        .unwrap_or_else(PoisonError::into_inner);
    let connection = lab.hold(CLIENT, target.parse().context("an address")?)?;
    lab.keep_down(API_SERVER)?;
    let applied = lab.apply(DENY);
    ensure!(applied.is_err(), "the API server is still up");
    for _attempt in 0..5 {
        check_mtls(lab, target)?;
    }
    let report = connection.close()?;
    ensure!(
        report.is_done(),
        "the connection opened before the outage: {report:?}"
    );
    lab.allow_start(API_SERVER)?;
    eventually("the API server accepts writes again", HANG_TIMEOUT, || {
        lab.apply(DENY)
    })?;
    denied_until_deleted(lab, server, target)
}

/// Checks that the applied [`DENY`] policy denies every attempt, then deletes it and checks that traffic is allowed.
fn denied_until_deleted(lab: &Lab, server: &str, target: &str) -> Result<()> {
    lab.wait_for_policy(server, "late/nobody")?;
    lab.require_denied(CLIENT, &["echo", target])?;
    lab.delete("authorizationpolicy", "late/nobody")?;
    lab.wait_for_no_policy(server, "late/nobody")?;
    check_mtls(lab, target)
}

/// Checks that the client reaches the server over mTLS, with the expected server identity.
fn check_mtls(lab: &Lab, target: &str) -> Result<()> {
    let report = lab.traffic(CLIENT, &["echo", target])?;
    ensure!(report.is_done(), "{report:?}");
    let peer = peer_identity(lab, &report)?;
    ensure!(peer == SERVER_ID, "the server identity is {peer:?}");
    Ok(())
}

/// Returns the server identity in the access log of the client's ztunnel.
fn peer_identity(lab: &Lab, report: &Report) -> Result<String> {
    let source = report.local.context("the client has connected")?;
    let entry = lab.wait_for_access_log(Node::A, "the connection", |entry| {
        entry.is_final() && entry.source() == Some(source)
    })?;
    Ok(entry.field("dst.identity").unwrap_or_default())
}

/// Waits for a pod of a Deployment in the namespace `late`, and returns it as `namespace/name`.
fn pod_of(lab: &Lab, deployment: &str) -> Result<String> {
    let prefix = format!("{deployment}-");
    eventually("a pod of the Deployment", HANG_TIMEOUT, || {
        let pods = lab.state().pods()?;
        let mut names = pods.into_iter().map(|record| record.pod);
        let found = names.find(|pod| pod.namespace == "late" && pod.name.starts_with(&prefix));
        found.map(|pod| pod.to_string()).context("none yet")
    })
}

fn has_pod(lab: &Lab, name: &str) -> Result<bool> {
    let pods = lab.state().pods()?;
    Ok(pods.iter().any(|record| record.pod.to_string() == name))
}

#[test]
fn a_pod_outside_the_mesh_reaches_services_by_name() -> Result<()> {
    let (lab, _up) = lab();
    for name in ["web.shop:80", "web-headless.shop.svc.cluster.local:8080"] {
        eventually(name, HANG_TIMEOUT, || {
            let report = lab.traffic("outside/legacy", &["get", name])?;
            ensure!(report.is_done(), "{report:?}");
            Ok(())
        })?;
    }
    Ok(())
}
