// SPDX-License-Identifier: Apache-2.0
//! The agent with a real API server: each mode's exchange with the CiliumNode, outages, lost state and refusals.
//! Most tests write the operator's fields themselves, so that they decide when.

mod modes;
mod safety;

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::fixture::{CILIUM_NODES, Daemon, HANG_TIMEOUT, TestCluster, TestNode, wait};

const NODE: &str = "node-0";
const FAST_UPDATES: &str = "--ipam-cilium-node-update-rate=200ms";

fn cilium_node_path() -> String {
    format!("{CILIUM_NODES}/{NODE}")
}

/// Patches `spec.ipam` once the agent has created its CiliumNode.
fn assign(cluster: &TestCluster, ipam: Value) -> Result<()> {
    let patch = json!({"spec": {"ipam": ipam}});
    wait("the CiliumNode exists", || {
        cluster.api.merge(&cilium_node_path(), &patch)
    })
}

/// Waits until the CiliumNode has `expected` at a JSON pointer.
fn wait_for_field(cluster: &TestCluster, pointer: &str, expected: &Value) -> Result<()> {
    wait(&format!("{pointer} is {expected}"), || {
        let object = cluster.api.cilium_node(NODE)?;
        ensure!(
            object.pointer(pointer).unwrap_or(&Value::Null) == expected,
            "{object}"
        );
        Ok(())
    })
}

fn assert_exits_with(agent: &mut Daemon, text: &str) -> Result<()> {
    assert_eq!(agent.wait_exit()?.code(), Some(1));
    ensure!(agent.log().contains(text), "{}", agent.log());
    Ok(())
}

/// Sends a POST with `headers`, each of which ends in CRLF, and returns the response's body.
fn post(node: &TestNode, path: &str, headers: &str, body: &Value) -> Result<Value> {
    let (mut stream, body) = (UnixStream::connect(node.socket())?, body.to_string());
    stream.set_read_timeout(Some(HANG_TIMEOUT))?;
    write!(
        stream,
        "POST {path} HTTP/1.0\r\n{headers}Content-Length: {}\r\n\r\n{body}",
        body.len()
    )?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(serde_json::from_str(
        response.split_once("\r\n\r\n").unwrap().1,
    )?)
}

/// Allocates all free IPv4 addresses of the default pool.
fn exhaust(node: &TestNode) -> BTreeSet<IpAddr> {
    let next = || {
        node.rest("POST", "/v1/ipam").unwrap().1["address"]["ipv4"]
            .as_str()?
            .parse()
            .ok()
    };
    std::iter::from_fn(next).collect()
}

fn release(node: &TestNode, ips: impl IntoIterator<Item = IpAddr>) -> Result<()> {
    for ip in ips {
        assert_eq!(node.rest("DELETE", &format!("/v1/ipam/{ip}"))?.0, 200);
    }
    Ok(())
}

/// Creates a Pod whose status has an address, as the kubelet reports it.
fn running_pod(cluster: &TestCluster, name: &str, ip: IpAddr) -> Result<()> {
    cluster.api.pod("shop", name, NODE, &json!({}))?;
    let status = json!({"status": {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}]}});
    cluster.api.merge(
        &format!("/api/v1/namespaces/shop/pods/{name}/status"),
        &status,
    )
}

fn lose_state(cluster: &TestCluster, agent: &mut Daemon) -> Result<()> {
    agent.kill()?;
    Ok(std::fs::remove_dir_all(cluster.nodes[0].dir.join("state"))?)
}
