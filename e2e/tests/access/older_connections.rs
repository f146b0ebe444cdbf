// SPDX-License-Identifier: Apache-2.0
//! Connections from before their server joined the mesh.

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};

use super::lab;

const MANIFEST: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: data}}
---
apiVersion: v1
kind: Pod
metadata: {name: db, namespace: data}
spec:
  nodeName: node-b
  containers: [{name: app, image: culvert/app, readinessProbe: {httpGet: {path: /healthz, port: 8080}}}]
";

const DENY_OUTSIDE: &str = "
{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {name: no-outside, namespace: data},
 spec: {action: DENY, rules: [{from: [{source: {namespaces: [outside]}}]}]}}";

/// Waits until `ambient check` counts this many.
fn wait_for_count(count: usize) -> Result<()> {
    eventually("check lists the connections", HANG_TIMEOUT, || {
        let text = lab().ambient(&["check"])?.stdout;
        let text = Vec::from_iter(text.split_whitespace()).join(" ");
        let listed = text.split_once("data/db has connections from before it joined the mesh (");
        let listed = listed.and_then(|(_, rest)| rest.split_once(',')?.0.parse().ok());
        ensure!(listed.unwrap_or(0) == count, "{text}");
        Ok(())
    })
}

#[test]
fn they_go_on_while_they_are_allowed_and_are_listed_until_they_end() -> Result<()> {
    lab().apply(MANIFEST)?;
    lab().wait_ready("data/db")?;
    let hold = |from| lab().hold(from, lab().v4("data/db", 9000)?);
    let (denied_later, allowed) = (hold("outside/legacy")?, hold("external")?);
    lab().label("namespace", "data", &["istio.io/dataplane-mode=ambient"])?;
    wait_for_count(2)?;
    let edges = lab().ambient(&["edges", "--namespace", "data"])?.stdout;
    let is_listed = |line: &str| line.starts_with("legacy") && line.contains(" no ");
    ensure!(edges.lines().any(is_listed), "{edges}");

    lab().apply(DENY_OUTSIDE)?;
    let report = denied_later.wait_closed(HANG_TIMEOUT)?;
    ensure!(!report.is_done(), "{report:?}");
    wait_for_count(1)?;

    let report = allowed.close()?;
    ensure!(report.is_done(), "{report:?}");
    wait_for_count(0)
}
