// SPDX-License-Identifier: Apache-2.0
//! The tour's checks of two opt-in features: UDP in tunnels, and NetworkPolicy on a pod's real ports. Both stay enabled.

use anyhow::{Context as _, Result, ensure};

use crate::handle::LabHandle;
use crate::topology::Node;
use crate::tour::Check;

const OBJECTS: &str = include_str!("opt-in.yaml");
const CLIENT: &str = "voice/phone";
const SERVER: &str = "voice/server";
const POLICY: &str = "voice/phones";

pub(super) fn run(lab: &LabHandle) -> Result<Vec<Check>> {
    lab.enforce_network_policy()?;
    lab.apply(OBJECTS)?;
    lab.wait_for_network_policy(POLICY)?;
    lab.wait_for_udp_member(CLIENT)?;
    lab.wait_for_udp_member(SERVER)?;
    Ok(vec![
        Check::new("UDP with identity", udp(lab)),
        Check::new("NetworkPolicy: the port", other_port(lab)),
        Check::new("NetworkPolicy: the peer", other_peer(lab)),
    ])
}

fn udp(lab: &LabHandle) -> Result<String> {
    let marker = format!("culvert-{:016x}-", rand::random::<u64>());
    let target = lab.v4(SERVER, 9004)?.to_string();
    let arguments = [
        "datagrams",
        &target,
        "--sizes=100,1200",
        "--marker",
        &marker,
    ];
    let (report, traffic) =
        lab.capture_during(Node::B, Some(&marker), || lab.traffic(CLIENT, &arguments))?;
    ensure!(report.is_done(), "{}", report.outcome);
    let plaintext = traffic.with_marker().next();
    ensure!(
        plaintext.is_none(),
        "a datagram was captured in plaintext: {plaintext:?}"
    );

    let client = report.local.context("the client has no address")?;
    let seen = report.response.unwrap_or_default();
    ensure!(
        seen == format!("server {client}"),
        "the response is `{seen}`"
    );
    let tunnels = traffic.flows.iter().filter(|flow| flow.is_tunnel());
    let records: u64 = tunnels.map(|flow| flow.tls_records).sum();
    ensure!(records > 0, "no tunnel was captured");
    Ok(format!(
        "{CLIENT} → {SERVER}: echoed in mTLS, {records} records; the server saw {client}"
    ))
}

fn other_port(lab: &LabHandle) -> Result<String> {
    let allowed = lab.traffic(CLIENT, &["echo", &lab.v4(SERVER, 9000)?.to_string()])?;
    ensure!(allowed.is_done(), "port 9000: {}", allowed.outcome);
    denied(lab, CLIENT, "get", 8080)?;
    Ok(format!(
        "{CLIENT} → {SERVER}: 9000 allowed, 8080 denied by {POLICY}"
    ))
}

fn other_peer(lab: &LabHandle) -> Result<String> {
    denied(lab, "shop/client", "echo", 9000)?;
    Ok(format!("shop/client → {SERVER}: 9000 denied by {POLICY}"))
}

/// The client must fail, and the server's ztunnel must name the policy.
fn denied(lab: &LabHandle, client: &str, command: &str, port: u16) -> Result<()> {
    let target = lab.v4(SERVER, port)?.to_string();
    lab.require_denied(client, &[command, &target])?;
    let source = lab.v4(client, 0)?.ip();
    lab.wait_for_access_log(Node::B, "the denial", |entry| {
        entry.source().is_some_and(|address| address.ip() == source)
            && entry.is("dst.hbone_addr", &target)
            && entry.error().is_some_and(|error| error.contains(POLICY))
    })?;
    Ok(())
}
