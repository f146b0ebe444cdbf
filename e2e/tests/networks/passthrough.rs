// SPDX-License-Identifier: Apache-2.0
//! TLS passthrough listeners at an east-west gateway.

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually, every_attempt};
use e2e::topology::Cluster;
use serde_json::json;

use super::fixture::{OnDrop, VAULT, assert_only, gateway_pod, lab, lock_exclusive, wait_for_mesh};

const ADDRESS: &str = "10.77.4.9";
const ROUTED: &str = "api.lab.example";
const UNROUTED: &str = "other.lab.example";

const DENY: &str = r#"
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: closed-port, namespace: istio-system}
spec:
  selector: {matchLabels: {gateway.networking.k8s.io/gateway-name: passthrough}}
  action: DENY
  rules: [{to: [{operation: {ports: ["443"]}}]}]
"#;

#[test]
fn a_passthrough_listener_serves_what_its_routes_and_policies_allow() -> Result<()> {
    let _lock = lock_exclusive();
    let second = lab().in_cluster(Cluster::Second);
    let server = rcgen::generate_simple_self_signed([ROUTED, UNROUTED].map(String::from))?;
    let root = lab().state().root().join("api.pem");
    std::fs::write(&root, server.cert.pem())?;
    let files = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "api", "namespace": "strict"},
        "data": {"tls.pem": server.cert.pem() + &server.signing_key.serialize_pem()},
    });
    second.apply(&files.to_string())?;
    second.apply(include_str!("passthrough.yaml"))?;
    let _removed = OnDrop(|| {
        second
            .delete("gateway", "istio-system/passthrough")
            .unwrap();
        wait_for_mesh("the second gateway is gone", |mesh| !mesh.contains(ADDRESS));
    });

    let target = format!("{ADDRESS}:443");
    let expect = |name, is_served| {
        let arguments = [
            "get",
            &target,
            "--tls",
            name,
            "--trusts",
            root.to_str().unwrap(),
        ];
        let report = lab().traffic("outside/legacy", &arguments)?;
        ensure!(report.is_done() == is_served, "{name}: {report:?}");
        Ok(())
    };
    eventually("the route is served", HANG_TIMEOUT, || expect(ROUTED, true))?;
    every_attempt(|| expect(UNROUTED, false))?;
    wait_for_mesh("the second gateway is known", |mesh| mesh.contains(ADDRESS));
    assert_only(lab(), VAULT, "vault");

    second.apply(DENY)?;
    let pod = gateway_pod(Cluster::Second, "istio-system/passthrough-");
    eventually("the policy denies", HANG_TIMEOUT, || expect(ROUTED, false))?;
    lab().wait_for_log(&pod, &["closed-port"])?;
    every_attempt(|| expect(ROUTED, false))?;
    Ok(())
}
