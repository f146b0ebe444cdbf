// SPDX-License-Identifier: Apache-2.0
//! A lab with an API server, a Prometheus pod that runs the shipped configuration, and traffic for every panel.

use anyhow::{Context as _, Result, ensure};
use e2e::handle::waypoints::Waypoint;
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually};
use e2e::harness::ingress::Ingress;
use e2e::topology::{Cluster, Node};
use serde_json::{Value, json};

static SHARED: SharedLab = SharedLab::with_api_server("prometheus", env!("CARGO_BIN_EXE_e2e"));

pub(crate) const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy");
const PROMETHEUS: &str = "istio-system/prometheus";

const WAYPOINT: Waypoint = Waypoint {
    namespace: "shop",
    name: "waypoint",
    node: Node::A,
    waypoint_for: "service",
    vip_suffix: 50,
};

pub(crate) struct Fixture {
    pub lab: &'static Lab,
    ingress: Ingress,
}

impl Fixture {
    pub(crate) fn start() -> Result<Self> {
        let program = std::env::var("PROMETHEUS").context("set PROMETHEUS to the binary's path")?;
        let lab = SHARED.lab();
        lab.apply(include_str!("mesh.yaml"))?;
        lab.label("service", "shop/web", &["istio.io/use-waypoint=waypoint"])?;
        WAYPOINT.deploy(lab)?;
        let ingress = Ingress::wait(lab, "shop", "ingress")?;
        let fixture = Self { lab, ingress };

        let rbac = format!("{DEPLOY}/monitoring/rbac.yaml");
        fixture.kubectl(&["apply", "-f", &rbac])?;
        let files = ["prometheus.yaml", "alerts.yaml"];
        let [config, alerts] = files.map(|file| format!("--from-file={DEPLOY}/monitoring/{file}"));
        fixture.kubectl(&["create", "configmap", "prometheus", &config, &alerts])?;
        lab.apply(&include_str!("prometheus.yaml").replace("PROGRAM", &program))?;
        lab.wait_ready(PROMETHEUS)?;
        Ok(fixture)
    }

    fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        let prefix = ["kubectl", "--namespace=istio-system"];
        self.lab.run_ok(&[&prefix, arguments].concat())
    }

    /// Gives the control plane's pod its address. The lab rewrites that pod when the control plane restarts.
    pub(crate) fn expose_control_plane(&self) -> Result<()> {
        let ip = Cluster::First.control_plane().v4;
        let patch = json!({"status": {"podIP": ip, "podIPs": [{"ip": ip}]}});
        let patch = format!("--patch={patch}");
        self.kubectl(&[
            "patch",
            "pod",
            "istiod-lite",
            "--subresource=status",
            &patch,
        ])?;
        Ok(())
    }

    /// Sends each kind of traffic once. Some of it is meant to fail; the metrics show what arrived.
    pub(crate) fn send_traffic(&self, round: usize) -> Result<()> {
        let failing = format!("/fail/1/{round}");
        let (client, outside) = ("shop/client", "outside/legacy");
        for (pod, arguments) in [
            // Through the waypoint: a success, a server error, a denial, and TCP.
            (client, &["get", "web.shop:80", "/"][..]),
            (client, &["get", "web.shop:80", &failing]),
            (client, &["get", "web.shop:80", "/admin"]),
            (client, &["echo", "web.shop:9000"]),
            // Without a waypoint: mutual TLS, a denial, and plaintext out of and into the mesh.
            (client, &["echo", "vault.shop:9000"]),
            ("shop/stranger", &["echo", "vault.shop:9000"]),
            (client, &["get", "plain.shop:80", "/"]),
            (outside, &["echo", "web.shop:9000"]),
        ] {
            self.lab.traffic(pod, arguments)?;
        }
        // ztunnel forwards the query for a name that is not in the mesh.
        let lookup = ["traffic", "lookup", "example.test:80"];
        self.lab.exec_command(client, &lookup).output()?;
        for path in ["/", "/plain", "/status/403", &format!("{failing}-gateway")] {
            self.ingress.get(80, path, &[])?;
        }
        Ok(())
    }

    /// The samples of an instant query.
    pub(crate) fn query(&self, expression: &str) -> Result<Vec<Value>> {
        let query = format!("query={expression}");
        let curl = ["curl", "-sS", "--noproxy", "*", "--data-urlencode", &query];
        let url = "localhost:9090/api/v1/query";
        let command = [&["exec", PROMETHEUS, "--"][..], &curl, &[url]].concat();
        let mut response: Value = serde_json::from_str(&self.lab.run_ok(&command)?)?;
        ensure!(response["status"] == "success", "{expression}: {response}");
        Ok(serde_json::from_value(response["data"]["result"].take())?)
    }

    /// Waits until the values of `label` in a query's result, sorted, are `expected`.
    pub(crate) fn wait_for(&self, expression: &str, label: &str, expected: &[&str]) -> Result<()> {
        // Alerts are pending for 2 minutes.
        eventually(expression, 3 * HANG_TIMEOUT, || {
            let samples = self.query(expression)?;
            let values = samples.iter().map(|sample| &sample["metric"][label]);
            let mut values: Vec<_> = values.filter_map(Value::as_str).collect();
            values.sort_unstable();
            ensure!(values == expected, "{label}: {values:?}, not {expected:?}");
            Ok(())
        })
    }
}
