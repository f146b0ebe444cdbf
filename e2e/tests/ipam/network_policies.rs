// SPDX-License-Identifier: Apache-2.0
//! The agent enforces NetworkPolicy. Where it is set to block tunnels, it stands for another project's CNI.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::topology::{Node, external};
use serde_json::json;

use crate::cli::ambient;
use crate::fixture::{MeshLab, wait};

/// Whether a handshake completes. A denied one gets no response.
fn connects(lab: &MeshLab, from: &str, to: SocketAddr) -> Result<bool> {
    let connect = || TcpStream::connect_timeout(&to, Duration::from_millis(500)).is_ok();
    Ok(lab.netns(from)?.enter(connect)?)
}

fn policy(namespace: &str, name: &str, spec: &str) -> String {
    format!(
        "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: {name}, namespace: {namespace}}}, spec: {spec}}}"
    )
}

#[test]
fn a_new_pod_is_never_open_and_its_denials_name_the_policy() -> Result<()> {
    let closed = policy(
        "outside",
        "closed",
        "{podSelector: {matchLabels: {tier: closed}}}",
    );
    let lab = MeshLab::start("cluster-pool", &[], &[], &closed)?;
    let open = lab.run_pod("outside/open", Node::B, &json!({}))?;
    wait("the nodes are connected", || {
        ensure!(connects(&lab, "outside/legacy", (open.v4, 9000).into())?);
        Ok(())
    })?;

    for number in 0..3 {
        let name = format!("outside/closed-{number}");
        let addresses = lab.run_pod(&name, Node::B, &json!({"labels": {"tier": "closed"}}))?;
        for ip in addresses.both() {
            assert!(
                !connects(&lab, "outside/legacy", (ip, 9000).into())?,
                "{name}"
            );
        }
    }
    lab.wait_for_log("ipam-agent-b", &["outside/closed"])
}

#[test]
fn generated_policies_open_the_tunnel_and_no_other_port() -> Result<()> {
    let rules = "{podSelector: {matchLabels: {app: web}}, ingress: [{from: [{podSelector: {matchLabels: {app: client}}}], ports: [{port: 9000}]}]}";
    let agent = ["--mesh-enforces-network-policy=false"];
    let lab = MeshLab::start("cluster-pool", &agent, &[], &policy("shop", "web", rules))?;
    lab.restart_control_plane_with("ENFORCE_CILIUM_NETWORK_POLICY=false")?;
    for node in Node::ALL {
        lab.wait_for_config(node, "NetworkPolicy is not enforced", |dump| {
            ensure!(dump["enforcesNetworkPolicy"] != true, "it is");
            Ok(())
        })?;
    }
    let [echo, http] = [9000, 8080].map(|port| lab.v4("shop/web-b", port).unwrap().to_string());
    assert!(!connects(
        &lab,
        "outside/legacy",
        lab.v4("shop/web-b", 15008)?
    )?);

    let (code, output) = ambient(&lab, "network-policy generate")?;
    assert!(code != 0 && output.is_empty(), "{output}");

    lab.enforce_network_policy()?;
    lab.wait_for_network_policy("shop/web")?;
    let (code, generated) = ambient(&lab, "network-policy generate")?;
    assert_eq!(code, 0);
    lab.apply(&generated)?;

    wait("the allowed client connects", || {
        ensure!(lab.traffic("shop/client", &["echo", &echo])?.is_done());
        Ok(())
    })?;
    lab.require_denied("shop/client", &["get", &http])?;
    lab.require_denied("shop/stranger", &["echo", &echo])?;
    assert!(!connects(&lab, "outside/legacy", echo.parse()?)?);
    Ok(())
}

#[test]
fn a_cilium_policy_holds_in_the_agent_and_in_the_mesh() -> Result<()> {
    let lab = MeshLab::start("cluster-pool", &[], &[], "")?;
    let plain = lab.run_pod("outside/plain", Node::B, &json!({"labels": {"app": "web"}}))?;

    let rules = "{endpointSelector: {matchLabels: {app: web}}, ingress: [
          {fromEndpoints: [{matchLabels: {io.cilium.k8s.policy.serviceaccount: client, io.kubernetes.pod.namespace: shop}}], toPorts: [{ports: [{port: '9000'}]}]},
          {fromCIDRSet: [{cidrGroupRef: office}], toPorts: [{ports: [{port: '9000'}]}]},
          {fromEntities: [all], toPorts: [{ports: [{port: '8080'}], rules: {http: [{method: GET}]}}]}]}";
    lab.apply(&format!(
        "{{apiVersion: cilium.io/v2, kind: CiliumCIDRGroup, metadata: {{name: office}}, spec: {{externalCIDRs: ['{}/32']}}}}",
        external().v4
    ))?;
    for namespace in ["shop", "outside"] {
        lab.apply(&format!(
            "{{apiVersion: cilium.io/v2, kind: CiliumNetworkPolicy, metadata: {{name: web, namespace: {namespace}}}, spec: {rules}}}"
        ))?;
    }

    // The agent decides for a pod outside the mesh. The rule with an HTTP condition allows nothing.
    let [echo, http] = [9000, 8080].map(|port| SocketAddr::from((plain.v4, port)));
    wait("the agent enforces the policy", || {
        ensure!(!connects(&lab, "outside/legacy", echo)?);
        ensure!(connects(&lab, "external", echo)?);
        ensure!(
            lab.traffic("shop/client", &["echo", &echo.to_string()])?
                .is_done()
        );
        Ok(())
    })?;
    assert!(!connects(&lab, "external", http)?);

    // ztunnel decides inside the tunnel.
    let [echo, http] = [9000, 8080].map(|port| lab.v4("shop/web-b", port).unwrap().to_string());
    wait("the mesh enforces the policy", || {
        lab.require_denied("shop/stranger", &["echo", &echo])?;
        ensure!(lab.traffic("shop/client", &["echo", &echo])?.is_done());
        Ok(())
    })?;
    lab.require_denied("shop/client", &["get", &http])?;

    let (_, report) = ambient(&lab, "check")?;
    assert!(
        report.contains("toPorts.rules is not supported") && !report.contains("is not enforced"),
        "{report}"
    );
    Ok(())
}
