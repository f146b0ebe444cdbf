// SPDX-License-Identifier: Apache-2.0
//! The tour's upgrade checks: both ztunnels are replaced while a connection between the nodes carries verified bytes.

use std::net::SocketAddr;

use anyhow::{Result, bail, ensure};

use crate::handle::{HANG_TIMEOUT, LabHandle, eventually};
use crate::harness::load::{BackgroundLoad, LoadEventKind, LoadProfile, TrafficKind, now};
use crate::harness::rollout::{HandoverCounts, replace_ztunnel_with};
use crate::topology::Node;
use crate::tour::Check;
use crate::workloads::traffic::Outcome;

const CLIENT: &str = "shop/client";
const SERVER: &str = "shop/web-b";
const ONE_TRANSFER: LoadProfile = LoadProfile {
    transfers: 1,
    keepalives: 0,
    connection_rate: 0,
    ..LoadProfile::DEFAULT
};

/// Returns no checks on the h2 engine, whose tunnels cannot move.
pub(super) fn run(lab: &LabHandle) -> Result<Vec<Check>> {
    let engine = &lab.config_dump(Node::A)?["config"]["hboneEngine"];
    if engine == "h2" {
        return Ok(Vec::new());
    }
    let server = lab.v4(SERVER, 9000)?;
    let load = BackgroundLoad::start(lab, CLIENT, &[server], &ONE_TRANSFER, "upgrade")?;
    Ok(vec![
        Check::new("the client's ztunnel", upgrade(lab, Node::A, &load)),
        Check::new("the server's ztunnel", upgrade(lab, Node::B, &load)),
        Check::new("the open connection", close(lab, load, server)),
    ])
}

fn upgrade(lab: &LabHandle, node: Node, load: &BackgroundLoad) -> Result<String> {
    // For the checks that follow.
    replace_ztunnel_with(lab, node, &[("ENABLE_UDP", "true")])?;
    let exited = now();
    load.wait(HANG_TIMEOUT, "bytes arrive again", |events| {
        let mut later = events.iter().filter(|event| event.at > exited);
        later.find_map(|event| matches!(event.kind, LoadEventKind::Progress { .. }).then_some(()))
    })?;
    let HandoverCounts { moved, drained } = HandoverCounts::read(lab, node)?;
    let summary = format!("connections moved: {moved}, left behind: {drained}");
    ensure!(moved > 0 && drained == 0, summary);
    Ok(format!("replaced, and the old process exited; {summary}"))
}

/// Ends the transfer, which must have used one connection, and finds all its bytes in one line of the access log.
fn close(lab: &LabHandle, load: BackgroundLoad, server: SocketAddr) -> Result<String> {
    let report = load.stop()?;
    let failures = report.failed(TrafficKind::Transfer);
    ensure!(failures.is_empty(), "{failures:?}");
    let ends = report.events.iter().filter_map(|event| match event.kind {
        LoadEventKind::Ended {
            outcome: Outcome::Done,
            local,
            received,
            ..
        } => Some((local, received)),
        _ => None,
    });
    let ends: Vec<_> = ends.collect();
    let [(client, bytes)] = ends[..] else {
        bail!("the transfer took {} connections", ends.len());
    };
    eventually("the access log has all the bytes", HANG_TIMEOUT, || {
        let entries = lab.access_log(Node::A)?;
        let logged = entries.iter().any(|entry| {
            entry.is_final()
                && entry.source() == client
                && entry.is("dst.hbone_addr", &server.to_string())
                // The client sends one request before the transfer.
                && entry.number("bytes_sent") >= Some(bytes)
                && entry.number("bytes_recv") == entry.number("bytes_sent")
        });
        ensure!(logged, "no line has {bytes} bytes from {client:?}");
        Ok(())
    })?;
    Ok(format!(
        "{CLIENT} → {SERVER}: not reset; {bytes} bytes echoed and verified, all in one access log line"
    ))
}
