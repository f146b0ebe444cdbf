// SPDX-License-Identifier: Apache-2.0
//! Pod manifests, access log look-ups, and the scenario that the timing benchmark shares.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use e2e::handle::access_log::Entry;
use e2e::handle::{HANG_TIMEOUT, Lab, eventually};
use e2e::harness::fault_run::Timings;
use e2e::topology::Node;
use e2e::workloads::traffic::{Outcome, Report};

/// A pod of the namespace `shop`.
pub(crate) struct Pod<'a> {
    pub(crate) name: &'a str,
    pub(crate) account: &'a str,
    pub(crate) node: Node,
    pub(crate) annotations: &'a str,
    pub(crate) containers: &'a str,
}

impl Pod<'_> {
    pub(crate) fn manifest(&self) -> String {
        let Self {
            name,
            account,
            node,
            annotations,
            containers,
        } = self;
        format!(
            "apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: shop, labels: {{app: {name}}}, annotations: {{{annotations}}}}}
spec:
  nodeName: {node}
  serviceAccountName: {account}
  terminationGracePeriodSeconds: 1
  containers:
{containers}---
"
        )
    }
}

/// The annotation that requests a pod IP by its host part.
pub(crate) fn host_annotation(host: u8) -> String {
    format!("lab.culvert/host: \"{host}\"")
}

pub(crate) const SERVER: &str = "  - name: app
    image: culvert/app
    env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
    securityContext: {capabilities: {drop: [ALL]}}
";

/// The final access log entry for each of these connections, from the node that opened them.
pub(crate) fn outbound_entries(
    lab: &Lab,
    node: Node,
    reports: &[&Report],
) -> anyhow::Result<Vec<Entry>> {
    let log = lab.access_log(node)?;
    let find_entry = |report: &&Report| {
        let entry = log
            .iter()
            .rev()
            .find(|entry| entry.is_final() && entry.source() == report.local);
        entry
            .cloned()
            .with_context(|| format!("no entry for {report:?}"))
    };
    reports.iter().map(find_entry).collect()
}

pub(crate) fn identity(account: &str) -> Option<String> {
    Some(format!("spiffe://cluster.local/ns/shop/sa/{account}"))
}

/// A pod is replaced by one of the same name, account and address while the control plane is down.
pub(crate) fn replaced_pod(lab: &Lab) -> Timings {
    let mut timings = Timings::default();
    let pod = Pod {
        name: "twin",
        account: "web",
        node: Node::B,
        annotations: &host_annotation(201),
        containers: SERVER,
    };
    let start = || {
        lab.apply(&pod.manifest()).unwrap();
        lab.wait_ready("shop/twin").unwrap()
    };
    let first = start();
    lab.wait_for_mesh_member("shop/twin").unwrap();
    let echo = |from: &str, to: SocketAddr| lab.traffic(from, &["echo", &to.to_string()]);
    let (own, other) = (
        lab.v4("shop/twin", 9000).unwrap(),
        lab.v4("shop/web-a", 9000).unwrap(),
    );
    let wait_for_echo = |from, to| {
        eventually(&format!("{from} reaches {to}"), HANG_TIMEOUT, || {
            let report = echo(from, to)?;
            ensure!(report.is_done(), "{report:?}");
            Ok(report)
        })
        .unwrap()
    };
    wait_for_echo("shop/client", own);
    wait_for_echo("shop/twin", other);

    // The replacement differs only in its UID, and the control plane is down, so it cannot push the change.
    lab.keep_down("istiod-lite").unwrap();
    lab.delete("pod", "shop/twin").unwrap();
    lab.wait_gone("shop/twin").unwrap();
    let second = start();
    assert_eq!(second.addresses, first.addresses);
    let expected_error = format!(
        "the node agent handed over pod shop/twin with UID {}, but the workload has pod UID {}",
        second.uid, first.uid
    );
    let denied = |from: &str, to: SocketAddr, outcome: Outcome| {
        let reports = lab
            .require_denied(from, &["echo", &to.to_string()])
            .unwrap();
        assert!(
            reports.iter().all(|report| report.outcome == outcome),
            "{reports:?}"
        );
        reports
    };
    let refused = denied("shop/twin", other, Outcome::Reset).remove(0);
    timings.record("rejection", Duration::from_millis(refused.milliseconds));
    let entries = eventually("the access log", HANG_TIMEOUT, || {
        outbound_entries(lab, Node::B, &[&refused])
    });
    let entry = entries.unwrap().remove(0);
    assert_eq!(entry.error().as_deref(), Some(&*expected_error), "{entry}");
    denied("shop/client", own, Outcome::Refused);
    eventually("the inbound side logs the same error", HANG_TIMEOUT, || {
        let log = lab.access_log(Node::B)?;
        let is_match = |entry: &Entry| {
            entry.is("direction", "inbound") && entry.error().as_deref() == Some(&*expected_error)
        };
        ensure!(log.iter().any(is_match), "{:?}", log.last());
        Ok(())
    })
    .unwrap();
    let labels = [("response_flags", "OTHER_POD")];
    let metrics = lab.metrics(Node::B).unwrap();
    assert!(metrics.sum("istio_tcp_connections_failed_total", &labels) >= 2.0);

    lab.allow_start("istiod-lite").unwrap();
    wait_for_echo("shop/client", own);
    let report = wait_for_echo("shop/twin", other);
    let entries = eventually("the access log", HANG_TIMEOUT, || {
        outbound_entries(lab, Node::B, &[&report])
    });
    let entry = entries.unwrap().remove(0);
    assert_eq!(entry.field("src.identity"), identity("web"), "{entry}");
    lab.delete("pod", "shop/twin").unwrap();
    lab.wait_gone("shop/twin").unwrap();
    timings
}
