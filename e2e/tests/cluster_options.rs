// SPDX-License-Identifier: Apache-2.0
//! The options that make the lab's cluster match the one of Istio's integration tests, all in one lab.

use std::path::Path;
use std::sync::LazyLock;

use anyhow::{Result, ensure};
use e2e::handle::{Lab, STRICT_POLICY, SharedLab};
use e2e::lab::ca::Ca;
use e2e::lab::cluster_options::ClusterOptions;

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
