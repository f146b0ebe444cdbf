// SPDX-License-Identifier: Apache-2.0
//! ztunnel and a waypoint enforce policies that refer to a CiliumCIDRGroup, and follow the group's changes.

use std::process::Command;

use anyhow::{Result, ensure};
use e2e::handle::every_attempt;
use e2e::handle::waypoints::{self, Waypoint};
use e2e::topology::Node;
use serde_json::{Value, json};

use crate::fixture::{MeshLab, bin_dir, wait};

const SERVER: &str = "shop/web-b";
const CLIENTS: [&str; 2] = ["shop/client", "shop/stranger"];
const WAYPOINT: Waypoint = Waypoint {
    namespace: "shop",
    name: "guard",
    node: Node::A,
    waypoint_for: "service",
    vip_suffix: 200,
};
/// Only the group may use the echo port, or request /admin.
const MANIFEST: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: guarded, namespace: shop, labels: {istio.io/use-waypoint: guard}}
spec: {selector: {app: web}, clusterIP: 10.96.0.201, ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: echo, namespace: shop, annotations: {culvert.io/not-source-cidr-groups: office}}
spec: {selector: {matchLabels: {app: web}}, action: DENY, rules: [{to: [{operation: {ports: ["9000"]}}]}]}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: admin, namespace: shop, annotations: {culvert.io/source-cidr-groups: office}}
spec: {targetRefs: [{group: "", kind: Service, name: guarded}], rules: [{to: [{operation: {paths: [/admin]}}]}]}
"#;

/// Waits until both proxies have the policies with only `member` in the group, then requires that only it is admitted.
fn assert_admits_only(lab: &MeshLab, waypoint: &str, member: Option<&str>) -> Result<()> {
    let is_current = |text: &str| {
        CLIENTS.into_iter().all(|client| {
            let cidr = format!("{}/32", lab.v4(client, 0).unwrap().ip());
            text.contains(&cidr) == (member == Some(client))
        })
    };
    lab.wait_for_policy_matching(SERVER, "shop/echo", |policy| {
        is_current(&policy.to_string())
    })?;
    wait("the waypoint has the policy", || {
        for client in CLIENTS {
            let mut call = waypoints::request_from(client, "10.96.0.201:80", "/admin");
            call.source_ip = Some(lab.v4(client, 0)?.ip());
            let decision = waypoints::explain(lab, waypoint, &call)?;
            ensure!(
                decision.allowed == (member == Some(client)),
                "{client}: {decision:?}"
            );
        }
        Ok(())
    })?;
    let echo = ["echo", &lab.v4(SERVER, 9000)?.to_string()];
    for client in CLIENTS {
        let get = || lab.traffic(client, &["get", "10.96.0.201:80", "/admin"]);
        if member == Some(client) {
            for report in [lab.traffic(client, &echo)?, get()?] {
                ensure!(report.is_done(), "{client}: {report:?}");
            }
            continue;
        }
        lab.require_denied(client, &echo)?;
        every_attempt(|| {
            let outcome = get()?.outcome.to_string();
            ensure!(outcome.contains("403"), "{client}: {outcome}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Waits until the conditions of both policies have this status.
fn wait_for_status(lab: &MeshLab, status: &str, message: &str) -> Result<()> {
    wait("the policies' status", || {
        for name in ["echo", "admin"] {
            let policy = lab.api.get(&format!(
                "/apis/security.istio.io/v1/namespaces/shop/authorizationpolicies/{name}"
            ))?;
            let condition: &Value = &policy["status"]["conditions"][0];
            let text = condition["message"].as_str().unwrap_or_default();
            ensure!(
                condition["status"] == status && text.contains(message),
                "{condition}"
            );
        }
        Ok(())
    })
}

#[test]
fn proxies_follow_a_group_and_fail_closed_without_it() -> Result<()> {
    let lab = MeshLab::start("none", &[], &[], "")?;
    let waypoint = WAYPOINT.deploy(&lab)?;
    lab.api.apply(MANIFEST)?;
    for node in Node::ALL {
        lab.wait_for_config(node, "the Service has its waypoint", |dump| {
            let mut services = dump["services"].as_array().into_iter().flatten();
            ensure!(
                services
                    .any(|service| service["name"] == "guarded" && service["waypoint"].is_object())
            );
            Ok(())
        })?;
    }
    for member in CLIENTS {
        let spec = json!({"externalCIDRs": [format!("{}/32", lab.v4(member, 0)?.ip())]});
        lab.api.put(&json!({"apiVersion": "cilium.io/v2", "kind": "CiliumCIDRGroup", "metadata": {"name": "office"}, "spec": spec}))?;
        wait_for_status(&lab, "True", "")?;
        wait("the waypoint is reachable", || {
            let report = lab.traffic(member, &["get", "10.96.0.201:80", "/admin"])?;
            ensure!(report.is_done(), "{report:?}");
            Ok(())
        })?;
        assert_admits_only(&lab, &waypoint, Some(member))?;
    }

    lab.api
        .delete("/apis/cilium.io/v2/ciliumcidrgroups/office")?;
    assert_admits_only(&lab, &waypoint, None)?;
    let cause = r#"CiliumCIDRGroup "office" does not exist"#;
    wait_for_status(&lab, "False", cause)?;
    let check = Command::new(bin_dir().join("ambient"))
        .arg("check")
        .arg(format!("--lab={}", lab.name()))
        .output()?;
    let check = String::from_utf8(check.stdout)?;
    assert!(check.contains(cause), "{check}");
    Ok(())
}
