// SPDX-License-Identifier: Apache-2.0
//! Fixture of the data path benchmark: one lab per ztunnel binary and setting, with a client and two servers per
//! contestant. Also attributes CPU time to contestants.
//!
//! ```text
//!  Culvert's lab       direct: pods outside the mesh      culvert: in it      shortcut: in it, SAME_NODE_SHORTCUT
//!                      unheld: in it, without held SYNs
//!                      relay: pods that each run a plain relay
//!                      envoy: pods that terminate their own tunnels with Envoy, if it is installed
//!  each other lab      culvert: pods in the mesh, whose nodes run another ztunnel, or Culvert's with another setting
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
use super::policies;
use super::results::{AES_128, CULVERT, Contestant, DIRECT, RELAY, SHORTCUT, UNHELD_SYNS};
use e2e::handle::{Lab, LabProcess, StartOptions, eventually, proxy_of};
use e2e::host::environment::Environment;
use e2e::topology::{Layout, Node};
use e2e::workloads::traffic::Outcome;

/// The mesh manifests, to which [`mesh_manifests`] adds the benchmark's proxy settings.
const MESH: &str = include_str!("../../../manifests/mesh.yaml");
/// The namespaces of Culvert's lab. Other labs have only the first.
const NAMESPACES: [&str; 6] = ["culvert", "shortcut", "unheld", "direct", "relay", "envoy"];
const MESH_NAMESPACES: [&str; 3] = ["culvert", "shortcut", "unheld"];

/// Culvert's ztunnel with one setting changed.
pub(super) struct Variant {
    pub(super) name: &'static str,
    pub(super) about: &'static str,
    pub(super) variable: (&'static str, &'static str),
}

pub(super) const VARIANTS: [Variant; 2] = [
    Variant {
        name: AES_128,
        about: "Culvert with AES-128-GCM first in MESH_CIPHER_SUITES",
        variable: (
            "MESH_CIPHER_SUITES",
            "TLS_AES_128_GCM_SHA256,TLS_AES_256_GCM_SHA384",
        ),
    },
    Variant {
        name: "culvert-h2",
        about: "Culvert with HBONE_ENGINE=h2",
        variable: ("HBONE_ENGINE", "h2"),
    },
];

/// What the nodes of a lab run.
#[derive(Clone, Copy)]
pub(super) enum NodeProxy<'a> {
    Culvert,
    Variant(&'a Variant),
    Other(&'a Path),
}

/// A lab for one [`NodeProxy`].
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
    proxies: Proxies,
    scope: Scope,
    _servers: [ToolProcess; 2],
}

/// The processes whose CPU time counts for a contestant.
enum Proxies {
    None,
    Ztunnels,
    Relays(Vec<(LabProcess, ToolProcess)>),
    Envoy(EnvoySidecars),
}

/// The cases that a contestant runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    All,
    SameNode,
    OtherNode,
    NewConnections,
}

/// A process in the lab that is killed on drop.
pub(crate) struct ToolProcess {
    pub(crate) process: Child,
    stdin: Option<ChildStdin>,
}

impl ToolProcess {
    /// Starts the process and returns it with its first line of output.
    pub(crate) fn start(mut command: Command) -> Result<(Self, String)> {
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
    /// Starts a lab whose nodes run `proxy`. All other binaries come from `bin_dir`.
    pub(super) fn start(
        environment: &Environment,
        name: &str,
        bin_dir: &Path,
        proxy: NodeProxy<'_>,
    ) -> Result<Self> {
        let links = tempfile::tempdir().context("cannot create a directory for binaries")?;
        for binary in e2e::host::binaries::BINARIES {
            let target = match (binary, proxy) {
                ("ztunnel", NodeProxy::Other(ztunnel)) => ztunnel.to_owned(),
                _ => bin_dir.join(binary),
            };
            ensure!(target.is_file(), "binary not found: {}", target.display());
            std::os::unix::fs::symlink(&target, links.path().join(binary))?;
        }
        let manifests = tempfile::tempdir().context("cannot create a directory for manifests")?;
        let (mesh, namespaces) = match proxy {
            NodeProxy::Culvert => (mesh_manifests()?, &NAMESPACES[..]),
            NodeProxy::Variant(variant) => {
                (mesh_manifests_with(&[variant.variable])?, &NAMESPACES[..1])
            }
            NodeProxy::Other(_) => (mesh_manifests()?, &NAMESPACES[..1]),
        };
        std::fs::write(manifests.path().join("mesh.yaml"), mesh)?;
        std::fs::write(
            manifests.path().join("bench.yaml"),
            pod_manifests(namespaces),
        )?;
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
        for namespace in namespaces {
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
        let lab = &fixtures[0].lab;
        let new = |name, about, namespace| Self::new(fixtures, 0, name, about, namespace);
        let mut all = vec![
            Self {
                proxies: Proxies::None,
                ..new(DIRECT, "no proxy: pods outside the mesh", "direct")?
            },
            Self {
                proxies: start_relays(lab)?,
                scope: Scope::OtherNode,
                ..new(
                    RELAY,
                    "a plain TCP relay in each pod: no TLS, policy, metrics or log",
                    "relay",
                )?
            },
            new(
                CULVERT,
                "the nodes' ztunnels, every connection in a tunnel",
                "culvert",
            )?,
            Self {
                scope: Scope::SameNode,
                ..new(
                    SHORTCUT,
                    "the same with SAME_NODE_SHORTCUT: no tunnel within a node",
                    "shortcut",
                )?
            },
            Self {
                scope: Scope::NewConnections,
                ..new(
                    UNHELD_SYNS,
                    "Culvert without held SYNs at either end",
                    "unheld",
                )?
            },
        ];
        if let Some(binary) = envoy {
            let about = "an Envoy in each pod, statically configured to tunnel the same way; dialled on loopback instead of captured";
            let mut runner = new("envoy", about, "envoy")?;
            runner.proxies = Proxies::Envoy(EnvoySidecars::start(lab, binary)?);
            all.push(runner);
        }
        Ok(all)
    }

    /// A runner for a variant, in its own fixture.
    pub(super) fn for_variant(
        fixtures: &[Fixture],
        fixture: usize,
        variant: &Variant,
    ) -> Result<Self> {
        let runner = Self::new(fixtures, fixture, variant.name, variant.about, "culvert")?;
        Ok(Self {
            scope: Scope::OtherNode,
            ..runner
        })
    }

    /// A runner for another ztunnel binary, in its own fixture.
    pub(super) fn for_binary(
        fixtures: &[Fixture],
        fixture: usize,
        name: &str,
        binary: &Path,
    ) -> Result<Self> {
        let description = format!("the program `{}` as the nodes' ztunnel", name_of(binary));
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
            proxies: Proxies::Ztunnels,
            scope: Scope::All,
            _servers: [serve("far")?, serve("near")?],
        };
        Ok(runner)
    }

    pub(super) fn supports(&self, case: &BenchCase) -> bool {
        match self.scope {
            Scope::All => true,
            Scope::SameNode => case.same_node,
            Scope::OtherNode => !case.same_node,
            Scope::NewConnections => case.kind == LoadKind::Connect,
        }
    }

    /// Waits until traffic flows, and checks that ztunnels enforce the policies, and that the shortcut and held SYNs
    /// are in effect for their contestants.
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
        let lab = &fixtures[self.fixture].lab;
        if matches!(self.proxies, Proxies::Ztunnels) {
            policies::require_enforced(lab, self.namespace)
                .with_context(|| format!("the policies of {}", self.contestant.name))?;
        }
        if [CULVERT, UNHELD_SYNS].contains(&self.contestant.name.as_ref()) {
            let closed = lab.v4("direct/client", ECHO_PORT)?.to_string();
            let client = format!("{}/client", self.namespace);
            let report = lab.traffic(&client, &["get", &closed, "/"])?;
            ensure!(
                (report.outcome == Outcome::Refused) == (self.contestant.name == CULVERT),
                "only the SYNs of {CULVERT} must be held: {report:?}"
            );
        }
        if self.contestant.name != SHORTCUT {
            return Ok(());
        }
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
        match &self.proxies {
            Proxies::Envoy(envoy) => Ok(envoy.address(same_node, kind.port())),
            _ => {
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
        match &self.proxies {
            Proxies::None => Ok(0.0),
            Proxies::Ztunnels => fixtures[self.fixture].proxy_cpu_seconds(),
            Proxies::Relays(relays) => relays.iter().map(|(relay, _)| relay.cpu_seconds()).sum(),
            Proxies::Envoy(envoy) => envoy.cpu_seconds(),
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

    /// Whether the memory of its idle connections is measured.
    pub(super) fn is_node_proxy(&self) -> bool {
        matches!(self.proxies, Proxies::Ztunnels) && self.scope == Scope::All
    }
}

fn start_relays(lab: &Lab) -> Result<Proxies> {
    let relays = ["relay/client", "relay/far", "relay/near"].map(|pod| {
        let (running, line) = ToolProcess::start(lab.exec_command(pod, &["bench-relay"]))
            .with_context(|| format!("the relay in {pod}"))?;
        let pid = line.trim().parse().context("the relay's process ID")?;
        Ok((lab.process_with_pid(pod, pid)?, running))
    });
    relays
        .into_iter()
        .collect::<Result<_>>()
        .map(Proxies::Relays)
}

/// Returns the mesh manifests with production logging: the default access log, no log of each authorization decision.
pub(crate) fn mesh_manifests() -> Result<String> {
    mesh_manifests_with(&[])
}

/// `variables` follow the ztunnels' other variables, and so replace those with the same name.
fn mesh_manifests_with(variables: &[(&str, &str)]) -> Result<String> {
    let line =
        |(name, value): &(&str, &str)| format!("    - {{name: {name}, value: \"{value}\"}}\n");
    let verbose = line(&("AUTHZ_POLICY_INFO_LOGGING", "true"));
    ensure!(
        MESH.contains(&verbose),
        "the proxies' manifests have changed"
    );
    let common = [
        ("SAME_NODE_SHORTCUT", "shortcut"),
        // Allow many connections even if the machine's file descriptor limit is low.
        ("MAX_CONNECTIONS_PER_POD", "60000"),
    ];
    let lines: String = common.iter().chain(variables).map(line).collect();
    Ok(MESH.replace(&verbose, &lines))
}

pub(super) fn pod_manifests(namespaces: &[&str]) -> String {
    let mut text = String::new();
    for namespace in namespaces {
        let mut label = "";
        if MESH_NAMESPACES.contains(namespace) {
            label = match *namespace {
                "unheld" => "istio.io/dataplane-mode: ambient, culvert.io/hold-syn: disabled",
                _ => "istio.io/dataplane-mode: ambient",
            };
            text.push_str(&policies::manifests(namespace));
        }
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
