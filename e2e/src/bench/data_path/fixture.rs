// SPDX-License-Identifier: Apache-2.0
//! Fixture of the data path benchmark: one lab per ztunnel binary, with a client and two servers per contestant. Also
//! attributes CPU time to contestants.
//!
//! ```text
//!  Culvert's lab       direct: pods outside the mesh      culvert: in it      shortcut: in it, SAME_NODE_SHORTCUT
//!                      envoy: pods that terminate their own tunnels with Envoy, if it is installed
//!  each other lab      the same pods in the mesh, with the other binary as the nodes' ztunnel
//! ```

use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::cases::BenchCase;
use super::envoy::EnvoySidecars;
use super::load::{ECHO_PORT, LoadKind, LoadResult};
use super::results::{Contestant, DIRECT};
use crate::handle::{Lab, StartOptions, eventually, proxy_of};
use crate::host::environment::Environment;
use crate::topology::{Layout, Node};

/// The mesh manifests, to which [`mesh_manifests`] adds the benchmark's proxy settings.
const MESH: &str = include_str!("../../../manifests/mesh.yaml");
const CULVERT: &str = "culvert";
const SHORTCUT: &str = "culvert-shortcut";

/// A lab for one ztunnel binary.
pub(super) struct Fixture {
    pub(super) lab: Lab,
    /// Directory of symlinks to the lab's binaries, removed on drop.
    _bin_dir: tempfile::TempDir,
}

/// Runs the benchmark cases for one contestant.
pub(super) struct Runner {
    pub(super) contestant: Contestant,
    /// Index of its fixture.
    pub(super) fixture: usize,
    /// Namespace of its pods: `client` and `near` on node a, `far` on node b.
    namespace: &'static str,
    envoy: Option<EnvoySidecars>,
    only_same_node: bool,
    _servers: [ToolProcess; 2],
}

/// A process in the lab that is killed on drop.
pub(in crate::bench) struct ToolProcess {
    pub(in crate::bench) process: Child,
    stdin: Option<ChildStdin>,
}

impl ToolProcess {
    /// Starts the process and returns it with its first line of output.
    pub(in crate::bench) fn start(mut command: Command) -> Result<(Self, String)> {
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run e2e exec")?;
        let stdin = process.stdin.take();
        let output = process.stdout.take().context("no stdout pipe")?;
        let running = Self { process, stdin };
        let mut line = String::new();
        BufReader::new(output).read_line(&mut line)?;
        ensure!(!line.is_empty(), "the process exited without output");
        Ok((running, line))
    }
}

impl Drop for ToolProcess {
    fn drop(&mut self) {
        drop(self.stdin.take());
        let _already_gone = self.process.kill();
        let _reaped = self.process.wait();
    }
}

impl Fixture {
    /// Starts a lab whose nodes run `ztunnel`. All other binaries come from `bin_dir`.
    pub(super) fn start(
        environment: &Environment,
        name: &str,
        bin_dir: &Path,
        ztunnel: &Path,
    ) -> Result<Self> {
        let links = tempfile::tempdir().context("cannot create a directory for binaries")?;
        for binary in crate::host::binaries::BINARIES {
            let target = match binary {
                "ztunnel" => ztunnel.to_owned(),
                other => bin_dir.join(other),
            };
            ensure!(target.is_file(), "binary not found: {}", target.display());
            std::os::unix::fs::symlink(&target, links.path().join(binary))?;
        }
        let manifests = tempfile::tempdir().context("cannot create a directory for manifests")?;
        std::fs::write(manifests.path().join("mesh.yaml"), mesh_manifests()?)?;
        std::fs::write(manifests.path().join("bench.yaml"), pod_manifests())?;
        let start = StartOptions {
            name: format!("bench-{name}-{}", std::process::id()),
            executable: std::env::current_exe().context("cannot find the current executable")?,
            bin_dir: links.path().to_owned(),
            manifests: Some(manifests.path().to_owned()),
            layout: Layout::OneCluster,
            keep: false,
            disks: Default::default(),
            api_server: false,
        };
        let lab = Lab::start(environment, &start, |line| eprintln!("  {name}: {line}"))?;
        for namespace in ["direct", "culvert", "shortcut", "envoy"] {
            for pod in ["client", "far", "near"] {
                lab.wait_ready(&format!("{namespace}/{pod}"))?;
            }
        }
        Ok(Self {
            lab,
            _bin_dir: links,
        })
    }

    /// Returns the CPU seconds used by the ztunnels so far.
    fn proxy_cpu_seconds(&self) -> Result<f64> {
        let nodes = Node::ALL.iter().map(|node| {
            let process = self.lab.process(proxy_of(*node))?;
            process.cpu_seconds()
        });
        nodes.sum()
    }

    /// Returns the private memory of the ztunnels.
    pub(super) fn memory(&self) -> Result<u64> {
        let nodes = Node::ALL
            .iter()
            .map(|node| self.lab.process(proxy_of(*node))?.memory());
        nodes.sum()
    }
}

impl Runner {
    pub(super) fn builtin(fixtures: &[Fixture], envoy: Option<&Path>) -> Result<Vec<Self>> {
        let mut all = vec![
            Self::new(
                fixtures,
                0,
                DIRECT,
                "no proxy: pods outside the mesh",
                "direct",
            )?,
            Self::new(
                fixtures,
                0,
                CULVERT,
                "the nodes' ztunnels, every connection in a tunnel",
                "culvert",
            )?,
            Self {
                only_same_node: true,
                ..Self::new(
                    fixtures,
                    0,
                    SHORTCUT,
                    "the same with SAME_NODE_SHORTCUT: no tunnel within a node",
                    "shortcut",
                )?
            },
        ];
        if let Some(binary) = envoy {
            let description = "an Envoy in each pod, statically configured to tunnel the same way; dialled on loopback instead of captured";
            let mut runner = Self::new(fixtures, 0, "envoy", description, "envoy")?;
            let lab = &fixtures[0].lab;
            runner.envoy = Some(EnvoySidecars::start(lab, binary)?);
            all.push(runner);
        }
        Ok(all)
    }

    /// A runner for another ztunnel binary, in its own fixture.
    pub(super) fn for_binary(
        fixtures: &[Fixture],
        fixture: usize,
        name: &str,
        binary: &Path,
    ) -> Result<Self> {
        let description = format!("{} as the nodes' ztunnel", binary.display());
        Self::new(fixtures, fixture, name, &description, "culvert")
    }

    fn new(
        fixtures: &[Fixture],
        fixture: usize,
        name: &str,
        description: &str,
        namespace: &'static str,
    ) -> Result<Self> {
        let lab = &fixtures[fixture].lab;
        let serve = |pod: &str| {
            let pod_name = format!("{namespace}/{pod}");
            let (running, line) = ToolProcess::start(lab.exec_command(&pod_name, &["bench-serve"]))
                .with_context(|| format!("the server in {pod_name}"))?;
            ensure!(
                line.trim() == "ready",
                "the server in {pod_name} printed {line:?}"
            );
            Ok(running)
        };
        let runner = Self {
            contestant: Contestant {
                name: name.into(),
                about: description.into(),
            },
            fixture,
            namespace,
            envoy: None,
            only_same_node: false,
            _servers: [serve("far")?, serve("near")?],
        };
        Ok(runner)
    }

    pub(super) fn supports(&self, case: &BenchCase) -> bool {
        case.same_node || !self.only_same_node
    }

    /// Waits until traffic flows, and checks that the shortcut contestant really uses the shortcut.
    pub(super) fn warm_up(&self, fixtures: &[Fixture]) -> Result<()> {
        for same_node in [true, false] {
            eventually(
                &format!("{} relays traffic", self.contestant.name),
                Duration::from_secs(60),
                || {
                    let target = self.target(fixtures, LoadKind::Connect, same_node)?;
                    self.load(fixtures, LoadKind::Connect, target, 1, 0.2)
                        .map(drop)
                },
            )?;
        }
        if self.contestant.name != SHORTCUT {
            return Ok(());
        }
        let lab = &fixtures[self.fixture].lab;
        let labels = [
            ("source_workload_namespace", self.namespace),
            ("connection_security_policy", "none"),
        ];
        let count = lab
            .metrics(Node::A)?
            .sum("istio_tcp_connections_opened_total", &labels);
        ensure!(count > 0.0, "no connection took the shortcut");
        Ok(())
    }

    fn target(&self, fixtures: &[Fixture], kind: LoadKind, same_node: bool) -> Result<SocketAddr> {
        let pod = if same_node { "near" } else { "far" };
        match &self.envoy {
            Some(envoy) => Ok(envoy.address(same_node, kind.port())),
            None => {
                let lab = &fixtures[self.fixture].lab;
                lab.v4(&format!("{}/{pod}", self.namespace), kind.port())
            }
        }
    }

    /// Runs one case. Returns its result and the CPU seconds used by the proxies.
    pub(super) fn measure(
        &self,
        fixtures: &[Fixture],
        case: &BenchCase,
        seconds: f64,
    ) -> Result<(LoadResult, f64)> {
        let target = self.target(fixtures, case.kind, case.same_node)?;
        let before = self.cpu_seconds(fixtures)?;
        let result = self.load(fixtures, case.kind, target, case.connections, seconds)?;
        Ok((result, self.cpu_seconds(fixtures)? - before))
    }

    fn cpu_seconds(&self, fixtures: &[Fixture]) -> Result<f64> {
        match (&self.envoy, self.namespace) {
            (_, "direct") => Ok(0.0),
            (Some(envoy), _) => envoy.cpu_seconds(),
            (None, _) => fixtures[self.fixture].proxy_cpu_seconds(),
        }
    }

    fn load(
        &self,
        fixtures: &[Fixture],
        kind: LoadKind,
        target: SocketAddr,
        connections: usize,
        seconds: f64,
    ) -> Result<LoadResult> {
        let lab = &fixtures[self.fixture].lab;
        let pod_name = format!("{}/client", self.namespace);
        let kind = serde_json::to_value(kind)?;
        let kind = kind.as_str().context("the load kind is not a string")?;
        let (target, connections, seconds) = (
            target.to_string(),
            connections.to_string(),
            seconds.to_string(),
        );
        let arguments = [
            "bench-load",
            kind,
            &target,
            "--connections",
            &connections,
            "--seconds",
            &seconds,
        ];
        lab.exec_json(&pod_name, &arguments)
    }

    /// Keeps `connections` idle connections to the other node open until the returned value is dropped.
    pub(super) fn hold_idle(
        &self,
        fixtures: &[Fixture],
        connections: usize,
    ) -> Result<ToolProcess> {
        let lab = &fixtures[self.fixture].lab;
        let target = lab
            .v4(&format!("{}/far", self.namespace), ECHO_PORT)?
            .to_string();
        let connections = connections.to_string();
        let pod_name = format!("{}/client", self.namespace);
        let arguments = ["bench-load", "idle", &target, "--connections", &connections];
        Ok(ToolProcess::start(lab.exec_command(&pod_name, &arguments))?.0)
    }

    /// Whether its connections use memory in the nodes' ztunnels.
    pub(super) fn is_node_proxy(&self) -> bool {
        self.envoy.is_none() && self.namespace == "culvert"
    }
}

/// Returns the mesh manifests with production logging: the default access log, no log of each authorization decision.
pub(in crate::bench) fn mesh_manifests() -> Result<String> {
    let verbose = "    - {name: AUTHZ_POLICY_INFO_LOGGING, value: \"true\"}\n";
    ensure!(
        MESH.contains(verbose),
        "the proxies' manifests have changed"
    );
    let shortcut = "    - {name: SAME_NODE_SHORTCUT, value: shortcut}\n";
    // Allow many connections even if the machine's file descriptor limit is low.
    let limit = "    - {name: MAX_CONNECTIONS_PER_POD, value: \"60000\"}\n";
    Ok(MESH.replace(verbose, &[shortcut, limit].concat()))
}

fn pod_manifests() -> String {
    let mut text = String::new();
    for (namespace, label) in [
        ("direct", ""),
        ("culvert", "istio.io/dataplane-mode: ambient"),
        ("shortcut", "istio.io/dataplane-mode: ambient"),
        ("envoy", ""),
    ] {
        text.push_str(&format!(
            "apiVersion: v1\nkind: Namespace\nmetadata: {{name: {namespace}, labels: {{{label}}}}}\n---\n"
        ));
        for (pod, node) in [("client", Node::A), ("far", Node::B), ("near", Node::A)] {
            text.push_str(&format!(
                "apiVersion: v1
kind: ServiceAccount
metadata: {{name: {pod}, namespace: {namespace}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: {pod}, namespace: {namespace}}}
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
            ));
        }
    }
    text
}

/// Returns the contestant name for another ztunnel binary.
pub(super) fn name_of(binary: &Path) -> String {
    let name = binary.file_name().and_then(|name| name.to_str());
    name.unwrap_or("other").to_owned()
}
