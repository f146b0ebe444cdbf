// SPDX-License-Identifier: Apache-2.0
//! The options that make the lab's cluster match the one of Istio's integration tests, all in one lab.

use std::path::Path;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, STRICT_POLICY, SharedLab, proxy_of};
use e2e::harness::load::{BackgroundLoad, LoadProfile, now};
use e2e::harness::rollout::HandoverCounts;
use e2e::lab::ca::Ca;
use e2e::lab::cluster_options::{ClusterOptions, ZtunnelKind};
use e2e::topology::{IpFamily, Node};

static SHARED: SharedLab =
    SharedLab::with_api_server("options", env!("CARGO_BIN_EXE_e2e")).with_cluster(options);
static CA: LazyLock<Ca> = LazyLock::new(|| Ca::new("given").expect("a CA can be generated"));

const CLIENT: &str = "shop/client";
/// It runs on the other node, and denies plaintext.
const SERVER: &str = "strict/ledger";

fn options(dir: &Path) -> Result<ClusterOptions> {
    CA.write_to(dir, &[&CA.root])?;
    Ok(ClusterOptions {
        ca: Some(dir.to_owned()),
        ip_family: IpFamily::Ipv4,
        ztunnel: ZtunnelKind::DaemonSet,
    })
}

/// The lab, whose ztunnel pods no other test replaces as long as the guard lives.
fn lab_with_ztunnels() -> (&'static Lab, MutexGuard<'static, ()>) {
    static ZTUNNELS: Mutex<()> = Mutex::new(());
    let lab = SHARED.lab();
    (lab, ZTUNNELS.lock().unwrap_or_else(PoisonError::into_inner))
}

fn ztunnel_pod(node: Node) -> String {
    format!("istio-system/{}", proxy_of(node))
}

fn kubectl(lab: &Lab, arguments: &[&str]) -> Result<String> {
    lab.run_ok(&[&["kubectl"], arguments].concat())
}

#[test]
fn the_mesh_uses_the_given_ca_as_its_only_root() -> Result<()> {
    let (lab, _ztunnels) = lab_with_ztunnels();
    lab.wait_for_policy(SERVER, STRICT_POLICY)?;

    let report = lab.traffic(CLIENT, &["echo", &lab.v4(SERVER, 9000)?.to_string()])?;
    ensure!(report.is_done(), "{report:?}");

    let roots = std::fs::read_to_string(lab.state().root_certificates())?;
    ensure!(roots.trim() == CA.root.trim(), "{roots}");
    let secrets = kubectl(
        lab,
        &[
            "get",
            "secrets",
            "--namespace=istio-system",
            "--output=name",
        ],
    )?;
    ensure!(secrets.trim() == "secret/cacerts", "{secrets}");
    Ok(())
}

#[test]
fn pods_and_services_list_only_an_ipv4_address() -> Result<()> {
    let lab = SHARED.lab();
    let get = |object: &str, field: &str| {
        let output = format!("--output=jsonpath={{{field}}}");
        kubectl(lab, &["get", "--namespace=shop", object, &output])
    };

    let pod_ip = lab.v4(CLIENT, 0)?.ip().to_string();
    assert_eq!(get("pod/client", ".status.podIPs[*].ip")?, pod_ip);
    // This Service prefers both families.
    assert_eq!(get("service/web", ".spec.clusterIPs[*]")?, "10.96.0.10");
    Ok(())
}

#[test]
fn a_pod_has_no_global_ipv6_address() -> Result<()> {
    let lab = SHARED.lab();

    let table = lab.run_ok(&["exec", CLIENT, "--", "cat", "/proc/net/if_inet6"])?;

    let is_local = |line: &str| line.ends_with(" lo") || line.starts_with("fe80");
    ensure!(table.lines().all(is_local), "{table}");
    Ok(())
}

#[test]
fn a_meshed_pod_reads_the_metrics_of_a_ztunnel_at_its_pod_address() -> Result<()> {
    let (lab, _ztunnels) = lab_with_ztunnels();
    let address = lab.v4(&ztunnel_pod(Node::B), 15020)?;
    assert_ne!(address.ip(), Node::B.uplink().v4);

    let report = lab.traffic(CLIENT, &["get", &address.to_string(), "/metrics"])?;

    let page = report.response.as_deref().unwrap_or_default();
    ensure!(page.contains("# TYPE"), "{report:?}");
    Ok(())
}

#[test]
fn a_rollout_restart_moves_open_connections_to_new_ztunnel_pods() -> Result<()> {
    let (lab, _ztunnels) = lab_with_ztunnels();
    let old_pods = [
        lab.pod(&ztunnel_pod(Node::A))?,
        lab.pod(&ztunnel_pod(Node::B))?,
    ];
    let profile = LoadProfile {
        transfers: 1,
        connection_rate: 5,
        ..LoadProfile::DEFAULT
    };
    let load = BackgroundLoad::start(lab, CLIENT, &[lab.v4(SERVER, 9000)?], &profile, "rollout")?;

    let namespace = "--namespace=istio-system";
    kubectl(lab, &["rollout", "restart", namespace, "daemonset/ztunnel"])?;
    let timeout = format!("--timeout={}s", HANG_TIMEOUT.as_secs());
    kubectl(
        lab,
        &[
            "rollout",
            "status",
            namespace,
            "daemonset/ztunnel",
            &timeout,
        ],
    )?;
    for old in &old_pods {
        lab.wait_gone(&old.pod.to_string())?;
    }

    load.wait_for_connections(now(), HANG_TIMEOUT)?;
    let report = load.stop()?;
    ensure!(report.failures().is_empty(), "{:?}", report.failures());
    for node in Node::ALL {
        let counts = HandoverCounts::read(lab, node)?;
        ensure!(counts.moved > 0, "{node}: {counts:?}");
    }
    Ok(())
}
