// SPDX-License-Identifier: Apache-2.0
//! Fixture: a namespace with a waypoint, a server behind it and a native HBONE client, plus access to each proxy's
//! logs, metrics and config dump.

use std::net::SocketAddr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU8, Ordering};

use anyhow::{Context as _, ensure};
use e2e::handle::access_log::Entry;
use e2e::handle::metrics::Metrics;
use e2e::handle::waypoints::Waypoint;
use e2e::handle::{
    HANG_TIMEOUT, Lab, SharedLab, TunnelForward, TunnelSpec, access_log, eventually,
};
use e2e::topology::Node;
use e2e::workloads::traffic::{Outcome, Report};
use serde_json::Value;

static SHARED: SharedLab = SharedLab::new("waypoint", env!("CARGO_BIN_EXE_e2e"));

pub(crate) const CLIENT_ID: &str = "spiffe://cluster.local/ns/shop/sa/client";
pub(crate) const WAYPOINT_ID: &str = "spiffe://cluster.local/ns/guarded/sa/wp";
pub(crate) const SERVER_ID: &str = "spiffe://cluster.local/ns/guarded/sa/server";

/// Runs on the client's node, not the server's.
const WAYPOINT: Waypoint = Waypoint {
    namespace: "guarded",
    name: "wp",
    node: Node::A,
    waypoint_for: "all",
    vip_suffix: 70,
};

const MANIFEST: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: guarded, labels: {istio.io/dataplane-mode: ambient}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: server, namespace: guarded}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: direct, namespace: guarded}
---
apiVersion: v1
kind: Pod
metadata: {name: server, namespace: guarded, labels: {app: server, istio.io/use-waypoint: wp}}
spec:
  nodeName: node-b
  serviceAccountName: server
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: culvert/app
    env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
    securityContext: {capabilities: {drop: [ALL]}}
---
# Opens its own HBONE tunnels, to any target.
apiVersion: v1
kind: Pod
metadata:
  name: direct
  namespace: guarded
  labels: {istio.io/dataplane-mode: none, networking.istio.io/tunnel: http}
spec:
  nodeName: node-b
  serviceAccountName: direct
  terminationGracePeriodSeconds: 1
  volumes:
  - name: tokens
    projected: {sources: [{serviceAccountToken: {audience: istio-ca, path: istio-token}}]}
  containers:
  - name: app
    image: culvert/app
    env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
"#;

/// The ext_authz providers of all tests, because the lab has one MeshConfig.
pub(crate) const MESH_CONFIG: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: istio, namespace: istio-system}
data:
  mesh: |
    extensionProviders:
    - name: judge
      envoyExtAuthzHttp: {service: judge.guarded.svc.cluster.local, port: 80, timeout: 60s}
    - name: edge
      envoyExtAuthzHttp: {service: backend.edge.svc.cluster.local, port: 80, timeout: 60s}
";

/// The lab with [`MANIFEST`] applied and the client's traffic going through the waypoint.
pub(crate) fn lab() -> &'static Lab {
    static APPLIED: OnceLock<()> = OnceLock::new();
    let lab = SHARED.lab();
    APPLIED.get_or_init(|| {
        lab.apply(MANIFEST).unwrap();
        lab.apply(&WAYPOINT.manifest()).unwrap();
        for pod in ["guarded/wp", "guarded/server", "guarded/direct"] {
            lab.wait_ready(pod).unwrap();
        }
        eventually(
            "the client's traffic goes through the waypoint",
            HANG_TIMEOUT,
            || {
                let target = lab.v4("guarded/server", 9000)?.to_string();
                let report = lab.traffic("shop/client", &["echo", &target])?;
                ensure!(report.is_done(), "{report:?}");
                let entry = outbound_entry(&report)?;
                ensure!(entry.is("dst.identity", WAYPOINT_ID), "{entry}");
                Ok(())
            },
        )
        .unwrap();
    });
    lab
}

/// Waits until the waypoint and both ztunnels have received everything applied or deleted before this call.
pub(crate) fn wait_for_sync() {
    wait_for_sync_of(&WAYPOINT);
}

/// Like [`wait_for_sync`], for any waypoint.
///
/// A waypoint's config dump lists the services that it serves, but not their routes and policies. So this applies a
/// marker (a service bound to the waypoint and a policy that selects nothing) and waits for that: each resource type is
/// pushed in order.
pub(crate) fn wait_for_sync_of(waypoint: &Waypoint) {
    static MARKERS: AtomicU8 = AtomicU8::new(1);
    let number = MARKERS.fetch_add(1, Ordering::Relaxed);
    let Waypoint {
        namespace,
        name: gateway,
        ..
    } = waypoint;
    let name = format!("marker-{number}");
    let marker = format!(
        "apiVersion: v1
kind: Service
metadata: {{name: {name}, namespace: {namespace}, labels: {{istio.io/use-waypoint: {gateway}}}}}
spec: {{clusterIP: 10.96.1.{number}, clusterIPs: [10.96.1.{number}], ports: [{{name: http, port: 80}}]}}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {{name: {name}, namespace: {namespace}}}
spec: {{selector: {{matchLabels: {{app: nobody}}}}}}
"
    );
    lab().apply(&marker).unwrap();
    let has_marker = |dump: &Value| {
        for list in ["services", "policies"] {
            let mut entries = dump[list].as_array().into_iter().flatten();
            ensure!(
                entries.any(|entry| entry["name"] == *name),
                "{name} is not among its {list}"
            );
        }
        Ok(())
    };
    eventually("the waypoint has the marker", HANG_TIMEOUT, || {
        let dump = dump_of(&waypoint.pod());
        let served = dump["served"].to_string();
        ensure!(served.contains(&format!("/{name}.")), "it serves {served}");
        has_marker(&dump)
    })
    .unwrap();
    for node in Node::ALL {
        lab()
            .wait_for_config(node, "the marker", has_marker)
            .unwrap();
    }
}

/// Waits until the waypoint and both ztunnels see these pods as ready and have everything else that was applied.
pub(crate) fn wait_for_known(pods: &[impl AsRef<str>]) {
    for pod in pods {
        let ready =
            |workload: &Value| workload["status"] == "Healthy" && workload["protocol"] == "HBONE";
        lab()
            .wait_for_workload(Node::A, pod.as_ref(), ready)
            .unwrap();
    }
    wait_for_sync();
}

/// Starts a server with the label `app: NAME`. A Service with a policy needs one of its own, because it guards its pods.
pub(crate) fn deploy_server(name: &str) {
    let manifest = format!(
        "apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: guarded, labels: {{app: {name}}}}}
spec:
  nodeName: node-b
  serviceAccountName: server
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: culvert/app
    env: [{{name: POD_NAME, valueFrom: {{fieldRef: {{fieldPath: metadata.name}}}}}}]
    readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}
"
    );
    lab().apply(&manifest).unwrap();
    let pod = format!("guarded/{name}");
    lab().wait_ready(&pod).unwrap();
    wait_for_known(&[pod]);
}

/// Waits until a deleted pod has ended, and the waypoint and both ztunnels know it.
pub(crate) fn wait_for_removal(pod: &str) {
    eventually(&format!("{pod} is gone"), HANG_TIMEOUT, || {
        ensure!(lab().pod(pod).is_err(), "the pod still exists");
        Ok(())
    })
    .unwrap();
    wait_for_sync();
}

pub(crate) fn traffic_ok(from: &str, arguments: &[&str]) -> Report {
    let report = lab().traffic(from, arguments).unwrap();
    assert_eq!(
        report.outcome,
        Outcome::Done,
        "{from}: {arguments:?}: {report:?}"
    );
    report
}

/// The access log entry of the client's ztunnel for a connection from `shop/client`.
pub(crate) fn outbound_entry(report: &Report) -> anyhow::Result<Entry> {
    let source = report.local.context("the client has connected")?;
    SHARED
        .lab()
        .wait_for_access_log(Node::A, "the connection", |entry| {
            entry.is_final() && entry.source() == Some(source)
        })
}

/// Waits for the latest entry in the waypoint's access log that satisfies `predicate`.
pub(crate) fn waypoint_entry(description: &str, predicate: impl Fn(&Entry) -> bool) -> Entry {
    waypoint_entry_of("guarded/wp", description, predicate)
}

/// Like [`waypoint_entry`], for any waypoint.
pub(crate) fn waypoint_entry_of(
    pod: &str,
    description: &str,
    predicate: impl Fn(&Entry) -> bool,
) -> Entry {
    eventually(
        &format!("the waypoint's log shows {description}"),
        HANG_TIMEOUT,
        || {
            let entries = access_log::parse(&lab().log(pod)?);
            let found = entries.iter().rev().find(|entry| predicate(entry)).cloned();
            found.with_context(|| {
                let last = entries.iter().rev().take(4);
                last.map(|entry| format!("\n  {entry}")).collect::<String>()
            })
        },
    )
    .unwrap()
}

/// The waypoint's current metrics.
pub(crate) fn waypoint_metrics() -> Metrics {
    let report = traffic_ok("guarded/wp", &["get", "127.0.0.1:15020", "/metrics"]);
    Metrics::parse(&report.response.unwrap())
}

/// The waypoint's config dump.
pub(crate) fn waypoint_dump() -> Value {
    dump_of("guarded/wp")
}

fn dump_of(pod: &str) -> Value {
    let report = traffic_ok(pod, &["get", "127.0.0.1:15000", "/config_dump"]);
    serde_json::from_str(&report.response.unwrap()).unwrap()
}

/// Forwards a loopback port of the pod `direct` to `to` through a tunnel to the waypoint, even if `to` is not bound to
/// it.
pub(crate) fn tunnel_via_waypoint(to: SocketAddr) -> TunnelForward {
    let tunnel = TunnelSpec {
        pod: "guarded/direct",
        to,
        through: Some(lab().v4("guarded/wp", 15008).unwrap().ip()),
        expect: WAYPOINT_ID,
    };
    lab().forward(tunnel).unwrap()
}
