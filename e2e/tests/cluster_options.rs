// SPDX-License-Identifier: Apache-2.0
//! The options that make the lab's cluster match the one of Istio's integration tests, all in one lab.

use std::path::Path;
use std::sync::LazyLock;

use anyhow::{Result, ensure};
use e2e::handle::{Lab, STRICT_POLICY, SharedLab};
use e2e::lab::ca::Ca;
use e2e::lab::cluster_options::ClusterOptions;
use e2e::topology::IpFamily;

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
    })
}

fn kubectl(lab: &Lab, arguments: &[&str]) -> Result<String> {
    lab.run_ok(&[&["kubectl"], arguments].concat())
}

#[test]
fn the_mesh_uses_the_given_ca_as_its_only_root() -> Result<()> {
    let lab = SHARED.lab();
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
