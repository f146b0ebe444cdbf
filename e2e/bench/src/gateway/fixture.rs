// SPDX-License-Identifier: Apache-2.0
//! Fixture of the gateway benchmark: a lab with an API server, a client, two backends, a gateway that the control plane
//! deploys, and Envoy on the same node.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::envoy::{self, HTTP_PORT, HTTPS_PORT};
use super::results::{Backend, Case, ManyRoutes};
use super::routes::route;
use crate::comparison::{self, CULVERT, ENVOY, Target};
use crate::data_path::fixture::ToolProcess;
use crate::data_path::load::{LoadResult, REQUESTS_PORT};
use crate::envoy::Envoy;
use e2e::handle::{HANG_TIMEOUT, Lab, StartOptions, eventually};
use e2e::host::environment::Environment;
use e2e::topology::{Layout, Node};

const ENVOY_POD: &str = "bench/envoy";
/// New routes that are timed.
const NEW_ROUTES: usize = 50;

pub(crate) struct Fixture {
    envoy: Option<Envoy>,
    _servers: Vec<ToolProcess>,
    lab: Lab,
    /// The pod of Culvert's gateway.
    gateway: String,
    certificate: PathBuf,
}

impl Fixture {
    pub(crate) fn start(
        environment: &Environment,
        bin_dir: &Path,
        envoy: Option<&Path>,
    ) -> Result<Self> {
        let start = StartOptions {
            name: format!("bench-gateway-{}", std::process::id()),
            executable: std::env::current_exe().context("cannot find the current executable")?,
            bin_dir: bin_dir.to_owned(),
            manifests: None,
            layout: Layout::OneCluster,
            keep: false,
            disks: Default::default(),
            api_server: true,
        };
        let lab = Lab::start(environment, &start, |line| eprintln!("  {line}"))?;
        let dir = lab.state().root().to_owned();
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let params = rcgen::CertificateParams::new(["*.bench.example".to_owned()])?;
        let (chain, key) = (params.self_signed(&pair)?.pem(), pair.serialize_pem());
        std::fs::write(dir.join("tls.crt"), &chain)?;
        std::fs::write(dir.join("tls.key"), &key)?;
        apply(&lab, &objects(&chain, &key))?;
        let gateway = eventually("the gateway has a pod", HANG_TIMEOUT, || {
            let mut pods = lab
                .state()
                .pods()?
                .into_iter()
                .map(|record| record.pod.to_string());
            pods.find(|pod| pod.starts_with("bench/culvert-istio-"))
                .context("no pod yet")
        })?;
        let node = lab.wait_ready(&gateway)?.node;
        apply(&lab, &pod(ENVOY, node, "none"))?;
        lab.wait_ready("bench/client")?;
        lab.wait_ready(ENVOY_POD)?;
        let mut servers = Vec::new();
        for backend in Backend::ALL {
            let pod = format!("bench/{}", backend.name());
            lab.wait_ready(&pod)?;
            servers.push(ToolProcess::start(lab.exec_command(&pod, &["bench-serve"]))?.0);
        }
        lab.wait_for_mesh_member("bench/hbone")?;
        let hbone = lab.v4("bench/hbone", REQUESTS_PORT)?;
        let plain = lab.v4("bench/plain", REQUESTS_PORT)?;
        let config = |cert_dir: &str| envoy::config(cert_dir, &dir, hbone, plain);
        let envoy =
            envoy.map(|binary| Envoy::start(&lab, ENVOY_POD, (binary, 40), HTTPS_PORT, config));
        let fixture = Self {
            envoy: envoy.transpose()?,
            _servers: servers,
            lab,
            gateway,
            certificate: dir.join("tls.crt"),
        };
        fixture.wait_for_routes()?;
        Ok(fixture)
    }

    /// Waits until every contestant serves both backends.
    fn wait_for_routes(&self) -> Result<()> {
        for contestant in self.contestants() {
            for case in Case::all().filter(|case| case.tls && !case.large) {
                eventually(&format!("{contestant} serves {case}"), HANG_TIMEOUT, || {
                    let errors = self.measure(contestant, case, 0.1)?.0.errors;
                    ensure!(errors == 0, "{errors} requests failed");
                    Ok(())
                })?;
            }
        }
        Ok(())
    }

    /// Returns the names of the proxies under test.
    pub(super) fn contestants(&self) -> Vec<&'static str> {
        let envoy = self.envoy.iter().map(|_| ENVOY);
        [CULVERT].into_iter().chain(envoy).collect()
    }

    /// Returns each contestant's HTTPS listener.
    pub(crate) fn https_targets(&self) -> Result<Vec<Target<'_>>> {
        let contestants = self.contestants().into_iter();
        contestants
            .map(|name| self.target(name, HTTPS_PORT))
            .collect()
    }

    fn target(&self, contestant: &'static str, port: u16) -> Result<Target<'_>> {
        let (pod, pid) = match (&self.envoy, contestant) {
            (Some(envoy), ENVOY) => (ENVOY_POD, envoy.pid()?),
            _ => (self.gateway.as_str(), self.lab.process(&self.gateway)?.pid),
        };
        Ok(Target {
            contestant,
            lab: &self.lab,
            pid,
            address: self.lab.v4(pod, port)?,
        })
    }

    /// Runs the load. Returns its result and the CPU seconds used by the contestant.
    pub(super) fn measure(
        &self,
        contestant: &'static str,
        case: Case,
        seconds: f64,
    ) -> Result<(LoadResult, f64)> {
        let port = if case.tls { HTTPS_PORT } else { HTTP_PORT };
        let target = self.target(contestant, port)?;
        let mut arguments = vec![
            target.address.to_string(),
            format!("--connections={}", case.connections()),
            format!("--seconds={seconds}"),
            format!("--host={}", case.backend.host()),
        ];
        arguments.extend(case.large.then(|| "--large".to_owned()));
        arguments.extend(
            case.tls
                .then(|| format!("--tls-root={}", self.certificate.display())),
        );
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        comparison::measure(&self.lab, target.pid, &arguments)
            .with_context(|| format!("{case} through {contestant}"))
    }

    /// Gives Culvert's gateway `routes` more routes, then adds and changes routes.
    pub(super) fn many_routes(&self, routes: usize, changes: usize) -> Result<ManyRoutes> {
        let process = self.lab.process(&self.gateway)?;
        let rss_mib = || anyhow::Ok(process.resident_memory()? as f64 / f64::from(1 << 20));
        let seconds: f64 = self.write_routes("populate", routes)?;
        eprintln!("{routes} routes serve and have a status after {seconds:.0} s");
        Ok(ManyRoutes {
            routes,
            loaded_rss_mib: rss_mib()?,
            new_routes: self.write_routes("add", NEW_ROUTES)?,
            changes: self.write_routes("change", changes)?,
            changed_rss_mib: rss_mib()?,
        })
    }

    fn write_routes<T: DeserializeOwned>(&self, step: &str, count: usize) -> Result<T> {
        let gateway = self.lab.v4(&self.gateway, HTTP_PORT)?.to_string();
        let kubeconfig = self.lab.state().kubeconfig().display().to_string();
        let arguments = [
            "bench",
            "gateway-routes",
            step,
            &count.to_string(),
            &gateway,
            &kubeconfig,
        ];
        self.lab.exec_json("external", &arguments)
    }
}

fn apply(lab: &Lab, objects: &[Value]) -> Result<()> {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    lab.apply(&list.to_string()).map(drop)
}

/// Returns everything but Envoy's pod. `chain` and `key` are the HTTPS listener's.
fn objects(chain: &str, key: &str) -> Vec<Value> {
    let mut objects = vec![
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "bench"}}),
        json!({
            "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls",
            "metadata": {"name": "listener", "namespace": "bench"},
            "stringData": {"tls.crt": chain, "tls.key": key},
        }),
        json!({
            "apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway",
            "metadata": {"name": CULVERT, "namespace": "bench"},
            "spec": {"gatewayClassName": "istio", "listeners": [
                {"name": "http", "port": HTTP_PORT, "protocol": "HTTP"},
                {
                    "name": "https", "port": HTTPS_PORT, "protocol": "HTTPS",
                    "tls": {"mode": "Terminate", "certificateRefs": [{"name": "listener"}]},
                },
            ]},
        }),
        // Both proxies must use the tunnel.
        json!({
            "apiVersion": "security.istio.io/v1", "kind": "PeerAuthentication",
            "metadata": {"name": "hbone", "namespace": "bench"},
            "spec": {"selector": {"matchLabels": {"app": "hbone"}}, "mtls": {"mode": "STRICT"}},
        }),
    ];
    objects.extend(pod("client", Node::A, "none"));
    for backend in Backend::ALL {
        let name = backend.name();
        let mode = if backend == Backend::Hbone {
            "ambient"
        } else {
            "none"
        };
        objects.extend(pod(name, Node::B, mode));
        objects.push(json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": "bench"},
            "spec": {"selector": {"app": name}, "ports": [{"name": "http", "port": 80, "targetPort": REQUESTS_PORT}]},
        }));
        objects.push(route(name, &[&backend.host()], backend));
    }
    objects
}

/// Returns a pod and its service account.
fn pod(name: &str, node: Node, dataplane_mode: &str) -> [Value; 2] {
    let token = json!({"serviceAccountToken": {"audience": "istio-ca", "path": "istio-token"}});
    let labels = json!({"app": name, "istio.io/dataplane-mode": dataplane_mode});
    [
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name, "namespace": "bench"}}),
        json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": name, "namespace": "bench", "labels": labels},
            "spec": {
                "nodeName": node.name(), "serviceAccountName": name, "terminationGracePeriodSeconds": 1,
                "volumes": [{"name": "tokens", "projected": {"sources": [token]}}],
                "containers": [{"name": "app", "image": "culvert/app"}],
            },
        }),
    ]
}
