// SPDX-License-Identifier: Apache-2.0
//! Fixture: a site behind a gateway and a waypoint, which needs a Secret, an issuer's keys and a Wasm module.

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use admin_api::istiod::Problems;
use anyhow::{Context as _, Result, ensure};
use e2e::handle::status::LabStatus;
use e2e::handle::{HANG_TIMEOUT, Lab, LabProcess, SharedLab, eventually, every_attempt};
use e2e::harness::fault_run::{FaultRun, TrafficSpec};
use e2e::harness::ingress::{Ingress, ServerCertificate};
use e2e::harness::load::LoadProfile;
use e2e::topology::Node;
use e2e::workloads::traffic::{Outcome, Report};
use jsonwebtoken::jwk::{Jwk, JwkSet};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use nix::sys::signal::Signal;
use serde_json::json;

use super::client::Client;
use super::server::Server;
use crate::wasm::host::Host;
use crate::wasm::modules::minimal;

const STORED_KEYS: &str = "configmap/istiod-lite-public-keys";

pub(super) const CONTROL_PLANE: &str = "istiod-lite";
pub(super) const AGENT: &str = "istio-cni-node-b";
pub(super) const ZTUNNEL: &str = "ztunnel-b";
pub(super) const GATEWAY: &str = "site-istio";
pub(super) const WAYPOINT: &str = "wp";
pub(super) const HOST: &str = "site.example";

const ISSUER_PORT: u16 = 5001;
const REGISTRY_PORT: u16 = 5002;

const MANIFEST: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: edge, labels: {istio.io/dataplane-mode: ambient}}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: app, namespace: edge}}
---
apiVersion: v1
kind: Pod
metadata: {name: app, namespace: edge, labels: {app: app}}
spec:
  nodeName: node-b
  serviceAccountName: app
  containers: [{name: app, image: culvert/app, readinessProbe: {httpGet: {path: /healthz, port: 8080}}}]
---
apiVersion: v1
kind: Service
metadata: {name: app, namespace: edge, labels: {istio.io/use-waypoint: wp}}
spec: {selector: {app: app}, clusterIP: 10.96.0.77, ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: edge}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: site, namespace: edge}
spec:
  gatewayClassName: istio
  allowedListeners: {namespaces: {from: Same}}
  listeners:
  - {name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: site}]}}
  - name: mutual
    port: 8443
    protocol: HTTPS
    tls: {certificateRefs: [{name: site}], options: {gateway.istio.io/tls-terminate-mode: MUTUAL}}
---
# No pod has a key pair of this Secret, so no rollout may wait for it.
{apiVersion: v1, kind: Secret, metadata: {name: unissued, namespace: edge}, stringData: {tls.crt: '', tls.key: ''}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: ListenerSet
metadata: {name: planned, namespace: edge}
spec:
  parentRef: {name: site}
  listeners: [{name: https, port: 443, protocol: HTTPS, hostname: planned.example, tls: {certificateRefs: [{name: unissued}]}}]
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: tokens, namespace: edge}
spec:
  targetRefs:
  - {group: gateway.networking.k8s.io, kind: Gateway, name: site}
  - {group: gateway.networking.k8s.io, kind: Gateway, name: wp}
  jwtRules: [{issuer: issuer, jwksUri: 'http://$ISSUER/keys', timeout: 1s}]
---
apiVersion: extensions.istio.io/v1alpha1
kind: WasmPlugin
metadata: {name: mark, namespace: edge}
spec:
  targetRefs:
  - {group: gateway.networking.k8s.io, kind: Gateway, name: site}
  - {group: gateway.networking.k8s.io, kind: Gateway, name: wp}
  url: http://$REGISTRY/mark.wasm
";

/// How a daemon is stopped. An upgrade terminates it.
#[derive(Debug, Clone, Copy)]
pub(super) enum Stop {
    Kill,
    Terminate,
}

pub(super) struct Mesh {
    pub(super) lab: &'static Lab,
    pub(super) issuer: Server,
    pub(super) registry: Server,
    pub(super) certificate: ServerCertificate,
    ingress: Ingress,
    /// Header lines with a valid token, and with one that another key has signed.
    valid: String,
    forged: String,
    changes: AtomicUsize,
    _host: Host,
}

/// The mesh, for one test at a time.
pub(super) struct Fixture(MutexGuard<'static, Mesh>);

impl Deref for Fixture {
    type Target = Mesh;

    fn deref(&self) -> &Mesh {
        &self.0
    }
}

pub(super) fn fixture() -> Fixture {
    static MESH: LazyLock<Mutex<Mesh>> = LazyLock::new(|| Mutex::new(Mesh::start().unwrap()));
    let fixture = Fixture(MESH.lock().unwrap_or_else(PoisonError::into_inner));
    fixture.wait_for_recovery().unwrap();
    fixture
}

fn new_key() -> Result<EncodingKey> {
    let pem = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem();
    Ok(EncodingKey::from_ec_pem(pem.as_bytes())?)
}

fn authorization(key: &EncodingKey) -> Result<String> {
    let claims = json!({"iss": "issuer", "sub": "someone", "exp": u32::MAX});
    let token = jsonwebtoken::encode(&Header::new(Algorithm::ES256), &claims, key)?;
    Ok(format!("authorization: Bearer {token}"))
}

impl Mesh {
    fn start() -> Result<Self> {
        static SHARED: SharedLab = SharedLab::with_api_server("outages", env!("CARGO_BIN_EXE_e2e"));
        let lab = SHARED.lab();

        // Short timers, because each restart waits for the Lease of the replica before.
        let environment = "KUBERNETES_POLL_INTERVAL=500ms\nWASM_FETCH_TIMEOUT=2s\n\
            LEASE_DURATION=6s\nLEASE_RENEW_DEADLINE=4s\nLEASE_RETRY_PERIOD=1s\n";
        std::fs::write(lab.state().control_plane_environment(), environment)?;
        lab.process(CONTROL_PLANE)?.signal(Signal::SIGTERM)?;

        let key = new_key()?;
        let keys = vec![Jwk::from_encoding_key(&key, Algorithm::ES256)?];
        let host = Host::enter(lab, "outside/legacy");
        let issuer = Server::start(&host, ISSUER_PORT, serde_json::to_vec(&JwkSet { keys })?);
        let registry = Server::start(&host, REGISTRY_PORT, minimal("mark"));
        let address = |port| anyhow::Ok(lab.v4("outside/legacy", port)?.to_string());
        let manifest = MANIFEST
            .replace("$ISSUER", &address(ISSUER_PORT)?)
            .replace("$REGISTRY", &address(REGISTRY_PORT)?);
        lab.apply(&manifest)?;

        let certificate = ServerCertificate::generate(lab, HOST, "site.pem")?;
        lab.apply(&certificate.secret("edge", "site"))?;
        Client::trust_new(lab, "first")?;
        Ok(Self {
            lab,
            issuer,
            registry,
            certificate,
            ingress: Ingress::wait(lab, "edge", "site")?,
            valid: authorization(&key)?,
            forged: authorization(&new_key()?)?,
            changes: AtomicUsize::new(0),
            _host: host,
        })
    }

    /// The responses of the gateway and of the waypoint.
    fn get(&self, header: &str) -> Result<[Report; 2]> {
        let header = ["--header", header];
        let in_mesh = [&["get", "10.96.0.77:80", "/"], &header[..]].concat();
        Ok([
            self.ingress.get_tls(&self.certificate, 443, "/", &header)?,
            self.lab.traffic("shop/client", &in_mesh)?,
        ])
    }

    fn get_with_header(&self, expected: &str) -> Result<()> {
        for report in self.get(&self.valid)? {
            let has_header = report.headers.iter().any(|line| line == expected);
            ensure!(report.is_done() && has_header, "{report:?}");
        }
        Ok(())
    }

    /// Requires that both proxies accept only valid tokens, and run the plugin.
    pub(super) fn check_site(&self) -> Result<()> {
        every_attempt(|| self.get_with_header("x-plugins: mark"))?;
        for report in self.get(&self.forged)? {
            let refused = Outcome::Failed("status 401".to_owned());
            ensure!(report.outcome == refused, "{report:?}");
        }
        Ok(())
    }

    /// Replaces the CA of the listener that asks for certificates, and waits until its new client is served.
    pub(super) fn rotate_client(&self, name: &str) -> Result<Client> {
        let client = Client::trust_new(self.lab, name)?;
        eventually("the new client is served", HANG_TIMEOUT, || {
            self.check_client(&client)
        })?;
        Ok(client)
    }

    pub(super) fn check_client(&self, client: &Client) -> Result<()> {
        client.get(self.lab, HOST, self.ingress.address, &self.certificate)
    }

    /// Requires that pods on the node of no failed ztunnel reach each other.
    pub(super) fn check_other_node(&self) -> Result<()> {
        let target = self.lab.v4("shop/web-a", 9000)?.to_string();
        let report = self.lab.traffic("shop/client", &["echo", &target])?;
        ensure!(report.is_done(), "{report:?}");
        Ok(())
    }

    /// Changes a route and adds a Service, and waits until all proxies have that. They then have all that came before.
    pub(super) fn wait_for_change(&self) -> Result<()> {
        let change = format!("change-{}", self.changes.fetch_add(1, Ordering::Relaxed));
        let header = json!({"set": [{"name": "x-change", "value": change}]});
        let route = json!({
            "apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute",
            "metadata": {"namespace": "edge", "name": "app"},
            "spec": {
                "parentRefs": [{"name": "site"}, {"group": "", "kind": "Service", "name": "app"}],
                "rules": [{
                    "backendRefs": [{"name": "app", "port": 80}],
                    "filters": [{"type": "ResponseHeaderModifier", "responseHeaderModifier": header}],
                }],
            },
        });
        let service = json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"namespace": "edge", "name": change}, "spec": {"ports": [{"port": 80}]},
        });
        eventually("the API server takes a change", HANG_TIMEOUT, || {
            self.lab.apply(&format!("{route}\n---\n{service}"))
        })?;

        for node in Node::ALL {
            self.lab.wait_for_config(node, &change, |dump| {
                ensure!(
                    dump["services"]
                        .to_string()
                        .contains(&format!("{change}.edge"))
                );
                Ok(())
            })?;
        }
        eventually("the proxies have the route", HANG_TIMEOUT, || {
            self.get_with_header(&format!("x-change: {change}"))
        })
    }

    fn problems(&self) -> Result<Problems> {
        let get = ["get", "127.0.0.1:8080", "/debug/problems"];
        let page = self.lab.traffic(CONTROL_PLANE, &get)?.response;
        Ok(serde_json::from_str(&page.unwrap_or_default())?)
    }

    /// Waits until the control plane reports an unknown input of each kind.
    pub(super) fn wait_for_unknown(&self, kinds: &[&str]) -> Result<()> {
        eventually(&format!("{kinds:?} are unknown"), HANG_TIMEOUT, || {
            let unknown = self.problems()?.unknown;
            let is_listed = |kind: &&str| unknown.iter().any(|input| input.kind == *kind);
            ensure!(kinds.iter().all(is_listed), "{unknown:?}");
            Ok(())
        })
    }

    /// Waits until all daemons are healthy, all inputs are read and stored, and changes arrive.
    pub(super) fn wait_for_recovery(&self) -> Result<()> {
        self.wait_for_change()?;
        eventually("everything has recovered", HANG_TIMEOUT, || {
            let status = self.lab.run_ok(&["status", "--output", "json"])?;
            let status: LabStatus = serde_json::from_str(&status)?;
            let daemon = status.daemons.iter().find(|daemon| !daemon.healthy);
            ensure!(daemon.is_none(), "{daemon:?}");

            let problems = self.problems()?;
            ensure!(problems.unknown.is_empty(), "{problems:?}");
            ensure!(
                !problems
                    .findings
                    .iter()
                    .any(|it| !it.is_info() && it.object.contains("edge/site")),
                "{problems:?}"
            );
            self.check_stored()?;
            self.check_site()
        })
    }

    /// The stored keys in base64, and as text.
    fn stored(&self) -> Result<(String, String)> {
        use base64::Engine as _;

        let path = r"jsonpath={.binaryData.inputs\.pb\.gz}";
        let text = self.lab.run_ok(&[
            "kubectl",
            "get",
            "-n",
            "istio-system",
            STORED_KEYS,
            "-o",
            path,
        ])?;
        let compressed = base64::prelude::BASE64_STANDARD.decode(text.trim())?;
        let mut plain = Vec::new();
        std::io::copy(
            &mut flate2::read::MultiGzDecoder::new(&*compressed),
            &mut plain,
        )?;

        Ok((
            text.trim().to_owned(),
            String::from_utf8_lossy(&plain).into_owned(),
        ))
    }

    /// The stored keys in base64, once they trust this client.
    pub(super) fn stored_keys_with(&self, client: &Client) -> Result<String> {
        eventually("the client's CA is stored", HANG_TIMEOUT, || {
            let (encoded, text) = self.stored()?;
            ensure!(client.authority.lines().all(|line| text.contains(line)));
            Ok(encoded)
        })
    }

    fn check_stored(&self) -> Result<()> {
        let (_, stored) = self.stored()?;
        ensure!(
            stored.contains("/keys") && stored.contains("mark.wasm"),
            "{stored}"
        );
        ensure!(!stored.contains("PRIVATE KEY"), "a key is stored");
        Ok(())
    }

    /// Stops a daemon, and waits until the lab has started it again.
    pub(super) fn restart(&self, daemon: &str, stop: Stop) -> Result<()> {
        let old = self.lab.process(daemon)?;
        old.signal(match stop {
            Stop::Kill => Signal::SIGKILL,
            Stop::Terminate => Signal::SIGTERM,
        })?;
        eventually(&format!("{daemon} is restarted"), HANG_TIMEOUT, || {
            ensure!(self.lab.process(daemon)? != old, "it is the old process");
            Ok(())
        })
    }

    /// Kills the control plane as if it had not written anything since these keys.
    pub(super) fn crash_with_stored_keys(&self, keys: &str) -> Result<()> {
        self.lab.process(CONTROL_PLANE)?.signal(Signal::SIGSTOP)?;
        let patch = json!({"binaryData": {"inputs.pb.gz": keys}}).to_string();
        self.lab.run_ok(&[
            "kubectl",
            "patch",
            "-n",
            "istio-system",
            STORED_KEYS,
            "-p",
            &patch,
        ])?;
        self.restart(CONTROL_PLANE, Stop::Kill)
    }

    /// Restarts the control plane, and waits until it reports that it has a JWKS again, from a proxy.
    pub(super) fn restart_without_stored_keys(&self) -> Result<()> {
        // Stopped, it cannot store them again.
        self.lab.process(CONTROL_PLANE)?.signal(Signal::SIGSTOP)?;
        self.lab
            .run_ok(&["kubectl", "delete", "-n", "istio-system", STORED_KEYS])?;
        self.restart(CONTROL_PLANE, Stop::Kill)?;

        eventually("the control plane has the keys", HANG_TIMEOUT, || {
            let problems = format!("{:?}", self.problems()?.findings);
            ensure!(problems.contains("fetched last stay in use"), "{problems}");
            Ok(())
        })
    }

    /// Starts a second ztunnel, and returns the first.
    pub(super) fn start_upgrade(&self) -> Result<LabProcess> {
        self.lab.upgrade(ZTUNNEL, &[("HANDOVER_PROBATION", "1s")])
    }

    pub(super) fn finish_upgrade(&self, old: LabProcess) -> Result<()> {
        eventually("the old ztunnel has exited", HANG_TIMEOUT, || {
            ensure!(!old.is_running());
            Ok(())
        })
    }

    pub(super) fn pods_of(&self, deployment: &str) -> Result<Vec<String>> {
        let pods = self.lab.state().pods()?.into_iter();
        let names = pods.map(|record| record.pod.to_string());
        Ok(names
            .filter(|pod| pod.starts_with(&format!("edge/{deployment}-")))
            .collect())
    }

    /// Starts a rolling update, and returns its old pod.
    pub(super) fn start_rollout(&self, deployment: &str) -> Result<String> {
        let old = self
            .pods_of(deployment)?
            .pop()
            .context("the Deployment has no pod")?;
        let restart = [
            "kubectl",
            "rollout",
            "restart",
            "-n",
            "edge",
            "deployment",
            deployment,
        ];
        self.lab.run_ok(&restart)?;
        Ok(old)
    }

    /// Starts transfers, keep-alive requests and new connections, within a node and between the nodes.
    pub(super) fn start_run(&self) -> Result<FaultRun<'static>> {
        let spec = TrafficSpec {
            from: "shop/client",
            to: vec![
                self.lab.v4("shop/web-b", 9000)?,
                self.lab.v4("shop/web-a", 9000)?,
            ],
            profile: LoadProfile {
                rate: 16 << 10,
                request_rate: 5,
                connection_rate: 5,
                ..LoadProfile::DEFAULT
            },
        };
        FaultRun::start(self.lab, &spec)
    }

    /// Runs `faults` under traffic, also to the site. None of it may fail.
    pub(super) fn under_traffic(&self, faults: impl FnOnce() -> Result<()>) -> Result<()> {
        struct SetOnDrop<'a>(&'a AtomicBool);

        impl Drop for SetOnDrop<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }

        let run = self.start_run()?;
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let site = scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    self.get_with_header("x-plugins: mark")?;
                    run.load().next_new_connections(1)?;
                }
                anyhow::Ok(())
            });
            let done = SetOnDrop(&is_done);
            faults()?;
            drop(done);
            site.join().unwrap().context("a request to the site failed")
        })?;

        let report = run.finish()?;
        report.check()?;
        let failures = report.traffic.failures();
        ensure!(failures.is_empty(), "{failures:?}");
        Ok(())
    }
}
