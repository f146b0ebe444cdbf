// SPDX-License-Identifier: Apache-2.0
//! A mixed mesh: the second cluster's control plane is the real istiod, and each reads the other's cluster.
//!
//! All proxies are Culvert's, because Istio's gateways need its build of Envoy. So across networks, traffic runs only
//! from istiod's cluster to Culvert's.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Output};

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually};
use e2e::topology::{Cluster, Layout, Node};
use serde_json::Value;

use super::fixture::{ANY, CLIENT_ID, VAULT, VAULT_ID, responders, wait_for_pod};

const ISTIO: Cluster = Cluster::Second;

const LINK: &str = "cluster link --context cluster-2 --remote-context cluster-1 --for-istiod";

const VARIABLES: [&str; 8] = [
    "REVISION=default",
    "POD_NAME=istiod",
    "POD_NAMESPACE=istio-system",
    "CA_TRUSTED_NODE_ACCOUNTS=istio-system/ztunnel",
    "PILOT_ENABLE_AMBIENT=true",
    "AMBIENT_ENABLE_MULTI_NETWORK=true",
    "ISTIOD_CUSTOM_HOST=istiod-2.istio-system.svc",
    // It would deploy Envoy.
    "PILOT_ENABLE_GATEWAY_API_DEPLOYMENT_CONTROLLER=false",
];

/// istiod shares no Service without this setting, which Istio's ambient profile installs.
const MESH_CONFIG: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: istio, namespace: istio-system}
data:
  mesh: |
    serviceScopeConfigs: [{servicesSelector: {matchLabels: {istio.io/global: 'true'}}, scope: GLOBAL}]
";

fn ambient(lab: &Lab, arguments: &str) -> Result<Output> {
    let record: Value = e2e::state::read_json(&lab.state().record())?;
    let directory = record["bin_dir"].as_str().context("no bin_dir")?;
    let output = Command::new(Path::new(directory).join("ambient"))
        .args(arguments.split(' '))
        .arg(format!("--lab={}", lab.name()))
        .output()?;
    Ok(output)
}

/// The running istiod, in the place of the second cluster's control plane.
struct Istiod(Child);

impl Istiod {
    #[expect(clippy::disallowed_methods, reason = "this test's only setting")]
    fn start(lab: &Lab) -> Result<Self> {
        let directory = std::env::var_os("ISTIO_BIN")
            .context("set ISTIO_BIN to a directory with pilot-discovery")?;
        let state = lab.state().for_cluster(ISTIO);

        let link = ambient(lab, LINK)?;
        ensure!(link.status.success(), "{link:?}");
        lab.in_cluster(ISTIO).apply(MESH_CONFIG)?;
        lab.keep_down(ISTIO.daemon())?;

        let log = File::create(state.log("istiod"))?;
        let child = lab
            .command(&["exec", ISTIO.daemon(), "--", "env", "-i", "-C"])
            .arg(state.istiod())
            .args(VARIABLES)
            .arg(format!("CLUSTER_ID={}", ISTIO.id()))
            .arg(format!("ROOT_CA_DIR={}", state.ca().display()))
            .arg(Path::new(&directory).join("pilot-discovery"))
            .args(["discovery", "--ctrlz_port=0", "--kubeconfig"])
            .arg(state.kubeconfig())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        let istiod = Self(child);

        eventually("istiod has read Culvert's cluster", HANG_TIMEOUT, || {
            let report = lab.traffic(
                ISTIO.daemon(),
                &["get", "127.0.0.1:8080", "/debug/clusterz"],
            )?;
            let clusters: Vec<Value> = serde_json::from_str(&report.response.unwrap_or_default())?;
            let is_synced = |cluster: &Value| {
                cluster["id"] == Cluster::First.id() && cluster["syncStatus"] == "synced"
            };
            ensure!(clusters.iter().any(is_synced), "{clusters:?}");
            Ok(())
        })?;

        // From here on, the node's certificates and configuration are istiod's, and so is what it knows of these Services.
        lab.kill("ztunnel-b")?;
        for cluster in Cluster::ALL {
            lab.in_cluster(cluster)
                .apply(include_str!("../networks/services.yaml"))?;
        }
        Ok(istiod)
    }
}

impl Drop for Istiod {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

fn shared_lab(layout: Layout, name: &'static str) -> SharedLab {
    SharedLab::with_layout(layout, name, env!("CARGO_BIN_EXE_e2e")).on_api_servers()
}

/// A client of istiod reaches the pods of both clusters, with its identity.
fn check_calls_to_culvert(lab: &Lab) -> Result<()> {
    let target = format!("{ANY}:80");
    for pod in ["web-a", "web-b"] {
        wait_for_pod(lab, "shop/vault", &target, pod)?;
    }
    assert_eq!(
        Vec::from_iter(responders(lab, "shop/vault", &target, 40)?),
        ["web-a", "web-b"]
    );
    lab.wait_for_access_log(Node::A, "a call from istiod's cluster", |entry| {
        entry.is("src.identity", VAULT_ID)
    })?;

    let log = std::fs::read_to_string(lab.state().log("istiod"))?;
    assert_eq!(log.lines().find(|line| line.contains("is forbidden")), None);
    Ok(())
}

#[test]
fn on_one_network_each_cluster_calls_the_other() -> Result<()> {
    let shared = shared_lab(Layout::FlatNetwork, "mixed-flat");
    let lab = shared.lab();
    let _istiod = Istiod::start(lab)?;
    check_calls_to_culvert(lab)?;

    wait_for_pod(lab, "shop/client", &format!("{ANY}:80"), "web-b")?;
    wait_for_pod(lab, "shop/client", &format!("{VAULT}:80"), "vault")?;
    lab.wait_for_access_log(Node::B, "a call from Culvert's cluster", |entry| {
        entry.is("src.identity", CLIENT_ID)
    })?;
    lab.require_denied("shop/stranger", &["echo", &format!("{VAULT}:9000")])?;

    let check = ambient(
        lab,
        "cluster check --context cluster-1 --remote-context cluster-2",
    )?;
    let message = String::from_utf8_lossy(&check.stderr);
    assert!(
        message.contains("does not run Culvert's control plane"),
        "{check:?}"
    );
    Ok(())
}

#[test]
fn across_networks_istiod_finds_the_east_west_gateway() -> Result<()> {
    let shared = shared_lab(Layout::TwoNetworks, "mixed");
    let lab = shared.lab();
    let _istiod = Istiod::start(lab)?;
    check_calls_to_culvert(lab)?;

    let rotation = ambient(lab, &format!("{LINK} --rotate"))?;
    ensure!(rotation.status.success(), "{rotation:?}");
    lab.kill("ztunnel-b")?;
    check_calls_to_culvert(lab)
}
