// SPDX-License-Identifier: Apache-2.0
//! Upgrades of Culvert's ztunnel on node A while Istio's ztunnel on node B is the other end of its tunnels, in both
//! roles. Of Istio's binaries this needs only `istio-ztunnel`.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, LabHandle, StartOptions, eventually, proxy_of};
use e2e::harness::fault_run::{FaultRun, TrafficSpec};
use e2e::harness::load::{BackgroundLoad, LoadProfile, LoadReport, TrafficKind, now};
use e2e::harness::rollout::{HandoverCounts, replace_ztunnel};
use e2e::host::binaries;
use e2e::host::environment::Environment;
use e2e::state::DiskMode;
use e2e::topology::{Layout, Node};

use crate::istio::{E2E, required_dir};

const UPGRADES: usize = 10;
const PROFILE: LoadProfile = LoadProfile {
    transfers: 4,
    rate: 2 << 20,
    keepalives: 8,
    ..LoadProfile::DEFAULT
};
/// The long-lived connections of both directions.
const OPEN_CONNECTIONS: u64 = 2 * (PROFILE.transfers + PROFILE.keepalives) as u64;

#[test]
#[ignore = "needs Istio's ztunnel: .ci/full istio"]
fn connections_with_istios_ztunnel_survive_upgrades_of_ours() -> Result<()> {
    let istio = required_dir("ISTIO_BIN", &["istio-ztunnel"])?.join("istio-ztunnel");
    let environment = Environment::from_process();
    let ours = binaries::build(&environment, Path::new(E2E))?;
    let bin_dir = tempfile::tempdir()?;
    for name in binaries::BINARIES {
        if name != "ztunnel" {
            symlink(ours.join(name), bin_dir.path().join(name))?;
        }
    }
    let (script, ztunnel) = (bin_dir.path().join("ztunnel"), ours.join("ztunnel"));
    let by_node = format!(
        "#!/bin/sh\n[ \"$NODE_NAME\" != node-b ] || exec {istio:?} \"$@\"\nexec {ztunnel:?} \"$@\"\n"
    );
    fs::write(&script, by_node)?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;

    let start = StartOptions {
        name: format!("istio-peer-{}", std::process::id()),
        executable: E2E.into(),
        bin_dir: bin_dir.path().to_owned(),
        manifests: None,
        layout: Layout::OneCluster,
        keep: false,
        disks: DiskMode::Shared,
        api_server: false,
    };
    let lab = Lab::start(&environment, &start, |_progress| {})?;
    upgrade_under_traffic(&lab, &istio).or_else(|error| {
        lab.keep_files()?;
        Err(error.context(format!("logs: {}", lab.state().logs().display())))
    })
}

fn upgrade_under_traffic(lab: &LabHandle, istio: &Path) -> Result<()> {
    let peer = lab.process(proxy_of(Node::B))?;
    let program = fs::read_link(format!("/proc/{}/exe", peer.pid))?;
    ensure!(program == istio.canonicalize()?, "node B runs {program:?}");
    lab.wait_for_ready_pods()?;
    for pod in ["shop/client", "shop/web-b"] {
        lab.wait_for_mesh_member(pod)?;
    }

    let outbound = TrafficSpec {
        from: "shop/client",
        to: vec![lab.v4("shop/web-b", 9000)?],
        profile: PROFILE,
    };
    let run = FaultRun::start(lab, &outbound)?;
    let client = [lab.v4("shop/client", 9000)?];
    let inbound = BackgroundLoad::start(lab, "shop/web-b", &client, &PROFILE, run.marker())?;
    for number in 1..=UPGRADES {
        replace_ztunnel(lab, Node::A)?;
        let exited = now();
        for load in [run.load(), &inbound] {
            load.wait_for_connections(exited, HANG_TIMEOUT)?;
            load.wait_for_new_connections(exited, 10, HANG_TIMEOUT)?;
        }
        let counts = eventually("the open connections have moved", HANG_TIMEOUT, || {
            let counts = HandoverCounts::read(lab, Node::A)?;
            ensure!(counts.moved >= OPEN_CONNECTIONS, "{counts:?}");
            Ok(counts)
        })?;
        ensure!(counts.drained == 0, "upgrade {number}: {counts:?}");
        println!("upgrade {number}: {counts:?}");
    }

    let inbound = inbound.stop()?;
    let result = run.finish()?;
    check("to Istio's ztunnel", &result.traffic)?;
    check("from Istio's ztunnel", &inbound)?;
    result.check()?;
    ensure!(peer.is_running(), "Istio's ztunnel was restarted");
    Ok(())
}

/// A connection that is reset, stalls, ends early or returns a wrong byte is a failure.
fn check(direction: &str, traffic: &LoadReport) -> Result<()> {
    let failures = traffic.failures();
    ensure!(failures.is_empty(), "{direction}: {failures:?}");
    println!(
        "{direction}: {} bytes verified, {} new connections",
        traffic.bytes(),
        traffic.successes(TrafficKind::NewConnection)
    );
    Ok(())
}
