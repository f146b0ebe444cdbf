// SPDX-License-Identifier: Apache-2.0
//! Fixture of the waypoint benchmark: a lab with a client, a server and the waypoints, each for its own service.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::envoy;
use super::linkerd::{LINKERD, Sidecars};
use super::tokens::ISSUER;
use crate::comparison::{self, CULVERT, ENVOY, Target};
use crate::data_path::fixture::{ToolProcess, mesh_manifests};
use crate::data_path::load::{LoadResult, REQUESTS_PORT};
use crate::envoy::{Envoy, HBONE_PORT};
use e2e::handle::waypoints::Waypoint;
use e2e::handle::{Lab, StartOptions, eventually};
use e2e::host::environment::Environment;
use e2e::topology::{Layout, Node};

/// Connections used to compare many routes with one.
pub(super) const MANY_ROUTES_CONNECTIONS: usize = 64;

/// The contestant that runs another build of the waypoint.
pub(crate) const BASELINE: &str = "baseline";

/// The contestant that calls a Service without a waypoint, so that the server's ztunnel sends it through Culvert's.
pub(super) const DETOUR: &str = "detour";

const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of rules in one HTTPRoute.
const MAX_RULES: usize = 16;

const WAYPOINT: Waypoint = Waypoint {
    namespace: "bench",
    name: CULVERT,
    node: Node::B,
    waypoint_for: "service",
    vip_suffix: 50,
};
/// The Gateway that Envoy's pod belongs to.
const ENVOY_GATEWAY: Waypoint = Waypoint {
    name: ENVOY,
    vip_suffix: 51,
    ..WAYPOINT
};
const BASELINE_WAYPOINT: Waypoint = Waypoint {
    name: BASELINE,
    vip_suffix: 55,
    ..WAYPOINT
};

#[derive(Default)]
pub(crate) struct Variants {
    /// The absolute path of a Wasm module for all contestants.
    pub(crate) plugin: Option<String>,
    /// The absolute path of the program for [`BASELINE`].
    pub(crate) baseline: Option<String>,
    pub(crate) has_linkerd: bool,
    pub(crate) has_detour: bool,
    /// The keys of an issuer. With them, the proxies also accept the requests of `bench loads`.
    pub(crate) jwks: Option<String>,
}

impl Variants {
    /// Returns the contestants that the control plane configures.
    fn waypoints(&self) -> Vec<&'static str> {
        let baseline = self.baseline.iter().map(|_| BASELINE);
        [CULVERT].into_iter().chain(baseline).collect()
    }

    /// Returns references to their services, for routes and policies.
    fn references(&self) -> String {
        let reference = |name| format!("{{group: '', kind: Service, name: {name}-front}}");
        let references: Vec<_> = self.waypoints().into_iter().map(reference).collect();
        format!("[{}]", references.join(", "))
    }
}

pub(crate) struct Fixture {
    lab: Lab,
    variants: Variants,
    envoy: Option<(Envoy, PathBuf)>,
    linkerd: Option<Sidecars>,
    _server: ToolProcess,
}

impl Fixture {
    pub(crate) fn start(
        environment: &Environment,
        bin_dir: &Path,
        envoy: Option<PathBuf>,
        variants: Variants,
    ) -> Result<Self> {
        let manifests = tempfile::tempdir().context("cannot create a directory for manifests")?;
        std::fs::write(manifests.path().join("mesh.yaml"), mesh_manifests()?)?;
        std::fs::write(manifests.path().join("bench.yaml"), objects(&variants))?;
        let start = StartOptions {
            name: format!("bench-waypoint-{}", std::process::id()),
            executable: std::env::current_exe().context("cannot find the current executable")?,
            bin_dir: bin_dir.to_owned(),
            manifests: Some(manifests.path().to_owned()),
            layout: Layout::OneCluster,
            keep: false,
            disks: Default::default(),
            api_server: false,
        };
        let lab = Lab::start(environment, &start, |line| eprintln!("  {line}"))?;
        for pod in ["client", "server", ENVOY]
            .into_iter()
            .chain(variants.waypoints())
        {
            lab.wait_ready(&format!("bench/{pod}"))?;
        }
        let (server, line) =
            ToolProcess::start(lab.exec_command("bench/server", &["bench-serve"]))?;
        ensure!(line.trim() == "ready", "the server printed {line:?}");
        let waypoints = variants
            .waypoints()
            .into_iter()
            .map(|name| format!("bench/{name}"));
        for daemon in waypoints.chain(["ztunnel-a".into(), "ztunnel-b".into()]) {
            lab.process(&daemon)?.set_fd_limit(None)?;
        }
        let mut fixture = Self {
            lab,
            linkerd: variants
                .has_linkerd
                .then(|| Sidecars::start(environment, start))
                .transpose()?,
            variants,
            envoy: None,
            _server: server,
        };
        if let Some(binary) = envoy {
            fixture.start_envoy(binary, 1)?;
        }
        fixture.wait_for_routes("v0", "none")?;
        Ok(fixture)
    }

    fn start_envoy(&mut self, binary: PathBuf, routes: usize) -> Result<()> {
        // Stop the old Envoy first, to free its port and base ID.
        self.envoy = None;
        let server = self.lab.v4("bench/server", REQUESTS_PORT)?;
        let settings = envoy::Settings {
            routes,
            plugin: self.variants.plugin.as_deref(),
            jwks: self.variants.jwks.as_deref(),
        };
        let make_config = |dir: &str| envoy::config(dir, server, &settings);
        let pod = ENVOY_GATEWAY.pod();
        let running = Envoy::start(&self.lab, &pod, (&binary, 30), HBONE_PORT, make_config)?;
        self.envoy = Some((running, binary));
        Ok(())
    }

    /// Waits until every contestant routes the header value `version` and rejects `unknown`.
    fn wait_for_routes(&self, version: &str, unknown: &str) -> Result<()> {
        let matching = format!("x-version: {version}");
        // A detour passes no route.
        for contestant in self.contestants().into_iter().filter(|it| *it != DETOUR) {
            let condition = format!("{contestant} routes {matching:?}");
            eventually(&condition, READY_TIMEOUT, || {
                let get = |header: &str| {
                    let target = service_address(contestant);
                    let arguments = ["get", &target, "/sixty-four", "--header", header];
                    self.lab_of(contestant).traffic("bench/client", &arguments)
                };
                let report = get(&matching)?;
                ensure!(report.is_done(), "{report:?}");
                let is_edited = report
                    .headers
                    .iter()
                    .any(|line| line.starts_with("x-plugins:"));
                ensure!(
                    is_edited == self.variants.plugin.is_some(),
                    "x-plugins: {report:?}"
                );
                let report = get(&format!("x-version: {unknown}"))?;
                ensure!(!report.is_done(), "an unknown header value is routed too");
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Returns the names of the proxies under test.
    pub(super) fn contestants(&self) -> Vec<&'static str> {
        let envoy = self.envoy.iter().map(|_| ENVOY);
        let linkerd = self.linkerd.iter().map(|_| LINKERD);
        self.variants
            .waypoints()
            .into_iter()
            .chain(envoy)
            .chain(linkerd)
            .chain(self.variants.has_detour.then_some(DETOUR))
            .collect()
    }

    /// Returns each contestant's service.
    pub(crate) fn targets(&self) -> Result<Vec<Target<'_>>> {
        let target = |contestant| {
            Ok(Target {
                contestant,
                lab: self.lab_of(contestant),
                pid: self.pid(contestant)?,
                address: service_address(contestant).parse()?,
            })
        };
        self.contestants().into_iter().map(target).collect()
    }

    fn lab_of(&self, contestant: &str) -> &Lab {
        match (&self.linkerd, contestant) {
            (Some(sidecars), LINKERD) => &sidecars.lab,
            _ => &self.lab,
        }
    }

    fn pid(&self, contestant: &str) -> Result<u32> {
        match (&self.envoy, &self.linkerd, contestant) {
            (Some((envoy, _)), _, ENVOY) => envoy.pid(),
            (_, Some(sidecars), LINKERD) => Ok(sidecars.pid),
            (.., DETOUR) => self.pid(CULVERT),
            _ => Ok(self.lab.process(&format!("bench/{contestant}"))?.pid),
        }
    }

    /// Runs a command in the container of a contestant, and returns its output.
    pub(crate) fn in_pod(&self, contestant: &str, command: &[&str]) -> Result<String> {
        let mut exec = self
            .lab
            .command(&["exec", &format!("bench/{contestant}"), "--"]);
        let output = exec.args(command).output()?;
        ensure!(output.status.success(), "{command:?}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Returns a contestant's private memory in bytes.
    pub(super) fn memory(&self, contestant: &str) -> Result<u64> {
        e2e::handle::memory(self.pid(contestant)?)
    }

    /// Runs a short unmeasured load, because a freshly started proxy has no upstream connections yet.
    pub(super) fn warm_up(&self) -> Result<()> {
        let mut contestants = self.contestants().into_iter();
        contestants.try_for_each(|contestant| {
            self.measure(contestant, MANY_ROUTES_CONNECTIONS, 1.0)
                .map(drop)
        })
    }

    /// Runs the load. Returns its result and the CPU seconds used by the contestant.
    pub(crate) fn measure(
        &self,
        contestant: &str,
        connections: usize,
        seconds: f64,
    ) -> Result<(LoadResult, f64)> {
        let pid = self.pid(contestant)?;
        let (target, connections, seconds) = (
            service_address(contestant),
            connections.to_string(),
            seconds.to_string(),
        );
        let arguments = [
            &*target,
            "--connections",
            &connections,
            "--seconds",
            &seconds,
        ];
        comparison::measure(self.lab_of(contestant), pid, &arguments)
            .with_context(|| format!("{connections} connections through {contestant}"))
    }

    /// Returns each contestant's memory with `connections` open connections that have been idle since one request.
    pub(super) fn idle_memory(&self, connections: usize) -> Result<Vec<(String, u64)>> {
        let mut usage = Vec::new();
        for contestant in self.contestants() {
            let (target, connections) = (service_address(contestant), connections.to_string());
            let arguments = [
                "bench-load",
                "idle-requests",
                &target,
                "--connections",
                &connections,
            ];
            let (client, line) = ToolProcess::start(
                self.lab_of(contestant)
                    .exec_command("bench/client", &arguments),
            )
            .with_context(|| format!("{connections} idle connections through {contestant}"))?;
            let result: LoadResult =
                serde_json::from_str(&line).context("invalid load generator output")?;
            if result.errors > 0 {
                eprintln!(
                    "{} connects failed while opening {connections} connections through {contestant}",
                    result.errors
                );
            }
            usage.push((contestant.to_owned(), self.memory(contestant)?));
            drop(client);
        }
        Ok(usage)
    }

    /// Runs `action` with `routes` routes configured. The load matches the last route.
    pub(super) fn with_routes<T>(
        &mut self,
        routes: usize,
        action: impl FnOnce(&Self) -> Result<T>,
    ) -> Result<T> {
        let (added, names) = extra_routes(&self.variants.references(), routes);
        let last_added = format!("v{}", routes - 1);
        self.lab.apply(&added)?;
        self.restart_envoy(routes)?;
        self.wait_for_routes(&last_added, "none")?;
        let result = action(self)?;
        for name in &names {
            self.lab.delete("HTTPRoute", &format!("bench/{name}"))?;
        }
        self.restart_envoy(1)?;
        self.wait_for_routes("v0", &last_added)?;
        Ok(result)
    }

    /// Envoy's configuration is static, so a change needs a restart.
    fn restart_envoy(&mut self, routes: usize) -> Result<()> {
        match self.envoy.as_ref().map(|(_, binary)| binary.clone()) {
            Some(binary) => self.start_envoy(binary, routes),
            None => Ok(()),
        }
    }

    /// Restarts the waypoint, to drop memory retained from earlier cases.
    pub(super) fn restart_waypoint(&self) -> Result<()> {
        let pod = WAYPOINT.pod();
        self.lab.kill(&pod)?;
        eventually("the waypoint runs again", READY_TIMEOUT, || {
            self.lab.process(&pod)?.set_fd_limit(None)
        })
    }
}

/// Returns the VIP and port of a contestant's service.
fn service_address(contestant: &str) -> String {
    let number = match contestant {
        ENVOY => 53,
        DETOUR => 54,
        BASELINE => 56,
        _ => 52,
    };
    format!("10.96.0.{number}:80")
}

/// Returns HTTPRoutes for the header values from v1 on, and their names. The route for v0 already exists and sorts
/// last.
fn extra_routes(parents: &str, routes: usize) -> (String, Vec<String>) {
    let values: Vec<usize> = (1..routes).collect();
    let (mut text, mut names) = (String::new(), Vec::new());
    for (number, chunk) in values.chunks(MAX_RULES).enumerate() {
        names.push(format!("a{number:04}"));
        write_route(&mut text, &names[number], parents, chunk);
    }
    (text, names)
}

fn write_route(text: &mut String, name: &str, parents: &str, values: &[usize]) {
    let _ = write!(
        text,
        "apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{name: {name}, namespace: bench}}
spec:
  parentRefs: {parents}
  rules:
"
    );
    for value in values {
        let _ = writeln!(
            text,
            "  - {{matches: [{{headers: [{{name: x-version, value: v{value}}}]}}], backendRefs: [{{name: server, port: 80}}]}}"
        );
    }
    text.push_str("---\n");
}

fn objects(variants: &Variants) -> String {
    let mut text = String::from(
        "apiVersion: v1
kind: Namespace
metadata: {name: bench, labels: {istio.io/dataplane-mode: ambient}}
---
",
    );
    let limit = "    - {name: MAX_REQUESTS_PER_ENDPOINT, value: \"100000\"}\n";
    let mut manifest = WAYPOINT.manifest();
    if let Some(program) = &variants.baseline {
        let command = format!("    command: [{program:?}]\n    args:");
        manifest += &BASELINE_WAYPOINT
            .manifest()
            .replacen("    args:", &command, 1);
    }
    // Raise the limit like Envoy's circuit breakers, because all connections go to a single endpoint.
    text.push_str(&manifest.replace("    env:\n", &format!("    env:\n{limit}")));
    // Includes the service account of Envoy's pod.
    text.push_str(&ENVOY_GATEWAY.manifest_without_pod());
    for account in ["client", "server"] {
        let _ = write!(
            text,
            "apiVersion: v1\nkind: ServiceAccount\nmetadata: {{name: {account}, namespace: bench}}\n---\n"
        );
    }
    let native = "gateway.networking.k8s.io/gateway-name: envoy, istio.io/dataplane-mode: none, networking.istio.io/tunnel: http";
    for (pod, node, labels) in [
        ("client", Node::A, "app: client"),
        ("server", Node::B, "app: server"),
        (ENVOY, Node::B, native),
    ] {
        let _ = write!(
            text,
            "apiVersion: v1
kind: Pod
metadata: {{name: {pod}, namespace: bench, labels: {{{labels}}}}}
spec:
  nodeName: {node}
  serviceAccountName: {pod}
  terminationGracePeriodSeconds: 1
  volumes:
  - name: tokens
    projected: {{sources: [{{serviceAccountToken: {{audience: istio-ca, path: istio-token}}}}]}}
  containers: [{{name: app, image: culvert/app}}]
---
"
        );
    }
    let baseline = ("baseline-front", 56, "istio.io/use-waypoint: baseline");
    let services = [
        ("culvert-front", 52, "istio.io/use-waypoint: culvert"),
        ("envoy-front", 53, "istio.io/use-waypoint: envoy"),
        ("server", 54, ""),
    ];
    for (service, number, waypoint) in services
        .into_iter()
        .chain(variants.baseline.as_ref().map(|_| baseline))
    {
        let _ = write!(
            text,
            "apiVersion: v1
kind: Service
metadata: {{name: {service}, namespace: bench, labels: {{{waypoint}}}}}
spec:
  selector: {{app: server}}
  clusterIP: 10.96.0.{number}
  clusterIPs: [10.96.0.{number}]
  ports: [{{name: http, port: 80, targetPort: {REQUESTS_PORT}}}, {{name: grpc, port: 81, targetPort: {REQUESTS_PORT}}}]
---
"
        );
    }
    text + &rules(variants)
}

/// Returns the route, the policy and the plugin of the waypoints' services.
fn rules(variants: &Variants) -> String {
    let (mut text, services) = (String::new(), variants.references());
    write_route(&mut text, "z-last", &services, &[0]);
    if let Some(module) = &variants.plugin {
        let (url, config) = (format!("file://{module}"), envoy::PLUGIN_CONFIG);
        let _ = write!(
            text,
            "apiVersion: extensions.istio.io/v1alpha1
kind: WasmPlugin
metadata: {{name: front, namespace: bench}}
spec: {{targetRefs: {services}, url: {url:?}, pluginConfig: {config}}}
---
"
        );
    }
    let _ = write!(
        text,
        "apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {{name: front, namespace: bench}}
spec:
  targetRefs: {services}
  action: ALLOW
  rules:
  - from: [{{source: {{principals: [cluster.local/ns/bench/sa/client]}}}}]
    to: [{{operation: {{methods: [GET], paths: [/sixty-four]}}}}]
"
    );
    if let Some(jwks) = &variants.jwks {
        let _ = write!(
            text,
            "  - from: [{{source: {{principals: [cluster.local/ns/bench/sa/client]}}}}]
    to: [{{operation: {{methods: [POST], paths: [/upload, '/bench.Echo/*']}}}}]
  - from: [{{source: {{requestPrincipals: ['{ISSUER}/*']}}}}]
    to: [{{operation: {{methods: [GET], paths: [/account]}}}}]
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {{name: front, namespace: bench}}
spec: {{targetRefs: {services}, jwtRules: [{{issuer: '{ISSUER}', audiences: [bench], jwks: '{jwks}'}}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{name: grpc, namespace: bench}}
spec:
  parentRefs: {services}
  rules: [{{matches: [{{headers: [{{name: x-version, value: grpc}}]}}], backendRefs: [{{name: server, port: 81}}]}}]
"
        );
    }
    text
}
