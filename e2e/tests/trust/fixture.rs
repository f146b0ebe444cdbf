// SPDX-License-Identifier: Apache-2.0
//! Fixture: the lab with `CRL_PATH` set, its test lock, and access to the ztunnels' CRLs and certificates.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, StartOptions, eventually, proxy_of};
use e2e::host::environment::Environment;
use e2e::state::DiskMode;
use e2e::topology::{Layout, Node};
use serde_json::Value;

/// The mesh's manifests, to which `start` adds `CRL_PATH`.
const MESH: &str = include_str!("../../manifests/mesh.yaml");

static LAB: OnceLock<Result<Lab, String>> = OnceLock::new();
static TEST_LOCK: Mutex<()> = Mutex::new(());

/// Exclusive use of the lab. At the start every ztunnel is ready and nothing is revoked.
pub(crate) struct Fixture {
    pub(crate) lab: &'static Lab,
    _lock: MutexGuard<'static, ()>,
}

pub(crate) fn lock_lab() -> Fixture {
    let guard = TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let lab = match LAB.get_or_init(|| start().map_err(|error| format!("{error:#}"))) {
        Ok(lab) => lab,
        Err(reason) => panic!("the lab of these tests could not be started: {reason}"),
    };
    let fixture = Fixture { lab, _lock: guard };
    for node in Node::ALL {
        fixture.set_crl(node, "");
    }
    for node in Node::ALL {
        fixture.wait_for_crl(node, 0.0);
    }
    fixture.wait_for_all_ready();
    fixture
}

fn start() -> Result<Lab> {
    let environment = Environment::from_process();
    let executable = PathBuf::from(env!("CARGO_BIN_EXE_e2e"));
    let manifests = tempfile::tempdir()?;
    let with_crl = "    - {name: CRL_PATH, value: $(LAB_NODE_DIR)/ca-crl.pem}
    - {name: LOG_FORMAT, value: json}";
    let anchor = "    - {name: LOG_FORMAT, value: json}";
    ensure!(MESH.contains(anchor), "the proxies' manifests have changed");
    std::fs::write(
        manifests.path().join("mesh.yaml"),
        MESH.replace(anchor, with_crl),
    )?;
    let options = StartOptions {
        name: format!("trust-{}", std::process::id()),
        bin_dir: e2e::host::binaries::build(&environment, &executable)?,
        executable,
        manifests: Some(manifests.path().to_owned()),
        layout: Layout::OneCluster,
        keep: false,
        disks: DiskMode::Shared,
        api_server: false,
    };
    Lab::start(&environment, &options, |_progress| {})
}

impl Fixture {
    pub(crate) fn wait_for_all_ready(&self) {
        for node in Node::ALL {
            eventually(&format!("{node} is ready"), HANG_TIMEOUT, || {
                self.ready(node)
            })
            .unwrap();
        }
    }

    /// Fails unless the ztunnel's readiness probe succeeds.
    pub(crate) fn ready(&self, node: Node) -> Result<()> {
        let arguments = ["get", "127.0.0.1:15021", "/healthz/ready"];
        let report = self.lab.traffic(node.name(), &arguments)?;
        let body = report.response.unwrap_or_default();
        ensure!(body == "ready\n", "{node}: {}, {body:?}", report.outcome);
        Ok(())
    }

    /// Starts a client pod on node a with its own service account, so that its tunnels are new.
    pub(crate) fn new_client(&self, name: &'static str) -> ClientPod<'_> {
        let manifest = format!(
            "apiVersion: v1
kind: ServiceAccount
metadata: {{name: {name}, namespace: shop}}
---
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: shop}}
spec:
  nodeName: node-a
  serviceAccountName: {name}
  terminationGracePeriodSeconds: 1
  containers: [{{name: app, image: culvert/app}}]
"
        );
        self.lab.apply(&manifest).unwrap();
        let pod = format!("shop/{name}");
        self.lab.wait_ready(&pod).unwrap();
        self.lab.wait_for_workload(Node::B, &pod, |_| true).unwrap();
        ClientPod {
            lab: self.lab,
            identity: format!("spiffe://cluster.local/ns/shop/sa/{name}"),
            pod,
        }
    }

    pub(crate) fn echo_address(&self, pod: &str) -> SocketAddr {
        self.lab.v4(pod, 9000).unwrap()
    }

    /// Atomically replaces the CRL that a node's ztunnel watches.
    pub(crate) fn set_crl(&self, node: Node, pem: &str) {
        let dir = self.lab.state().node(node);
        let temporary = dir.join("ca-crl.new");
        std::fs::write(&temporary, pem).unwrap();
        std::fs::rename(&temporary, dir.join("ca-crl.pem")).unwrap();
    }

    /// Waits until the CRL that a ztunnel enforces lists `count` certificates.
    pub(crate) fn wait_for_crl(&self, node: Node, count: f64) {
        eventually(&format!("{node} has the CRL"), HANG_TIMEOUT, || {
            let listed = self.lab.metrics(node)?.sum("culvert_crl_certificates", &[]);
            ensure!(listed == count, "the CRL lists {listed} certificates");
            Ok(())
        })
        .unwrap();
    }

    /// A ztunnel's certificate chain for an identity, leaf first.
    pub(crate) fn certificates(&self, node: Node, identity: &str) -> Result<Vec<Certificate>> {
        let arguments = ["get", "127.0.0.1:15000", "/config_dump?certificates"];
        let report = self.lab.traffic(node.name(), &arguments)?;
        let dump: Value = serde_json::from_str(&report.response.unwrap_or_default())
            .with_context(|| format!("{node}'s dump"))?;
        let entry = dump["certificates"].as_array().and_then(|all| {
            all.iter()
                .find(|certificate| certificate["identity"] == identity)
        });
        let entry =
            entry.with_context(|| format!("{node} has no certificate for {identity}: {dump}"))?;
        let chain = entry["certChain"].as_array().into_iter().flatten();
        Ok(chain
            .map(|certificate| Certificate {
                serial: certificate["serialNumber"]
                    .as_str()
                    .unwrap_or_default()
                    .into(),
            })
            .collect())
    }

    pub(crate) fn log_has(&self, node: Node, text: &str) -> Result<()> {
        ensure!(
            self.lab.log(proxy_of(node))?.contains(text),
            "{node}'s log does not contain {text:?}"
        );
        Ok(())
    }
}

/// A client pod that is deleted on drop.
pub(crate) struct ClientPod<'l> {
    lab: &'l Lab,
    pub(crate) pod: String,
    pub(crate) identity: String,
}

impl Drop for ClientPod<'_> {
    fn drop(&mut self) {
        let _the_lab_ends_soon = self.lab.delete("pod", &self.pod);
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Certificate {
    /// In decimal.
    pub(crate) serial: String,
}
