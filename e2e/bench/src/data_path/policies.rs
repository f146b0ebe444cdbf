// SPDX-License-Identifier: Apache-2.0
//! The ten authorization policies of the data path benchmark: five DENY and five ALLOW policies for every pod of a
//! namespace. Only the last one by name matches the load, and none matches [`REQUESTS_PORT`].

use anyhow::Result;

use super::load::{BULK_PORT, ECHO_PORT, HTTP_PORT, REQUESTS_PORT};
use e2e::handle::Lab;

const COUNT: usize = 10;

pub(super) fn manifests(namespace: &str) -> String {
    let policy = |number: usize| {
        let action = if number < COUNT / 2 { "DENY" } else { "ALLOW" };
        let source = match number % 3 {
            _ if number == COUNT - 1 => {
                format!("principals: [cluster.local/ns/{namespace}/sa/client]")
            }
            0 => format!("principals: [cluster.local/ns/{namespace}/sa/other-{number}]"),
            1 => format!("namespaces: [team-{number}, \"staging-*\"]"),
            _ => format!("ipBlocks: [192.0.2.{number}/32, 198.51.100.0/24]"),
        };
        format!(
            "apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {{name: policy-{number}, namespace: {namespace}}}
spec:
  action: {action}
  rules:
  - from: [{{source: {{{source}}}}}]
    to: [{{operation: {{ports: [\"{BULK_PORT}\", \"{HTTP_PORT}\", \"{ECHO_PORT}\"]}}}}]
---
"
        )
    };
    (0..COUNT).map(policy).collect()
}

/// Waits until the servers' ztunnels have all policies, and checks that they deny the port that none allows.
pub(super) fn require_enforced(lab: &Lab, namespace: &str) -> Result<()> {
    for pod in ["far", "near"] {
        let pod = format!("{namespace}/{pod}");
        for number in 0..COUNT {
            lab.wait_for_policy(&pod, &format!("{namespace}/policy-{number}"))?;
        }
        let target = lab.v4(&pod, REQUESTS_PORT)?.to_string();
        lab.require_denied(&format!("{namespace}/client"), &["get", &target, "/"])?;
    }
    Ok(())
}
