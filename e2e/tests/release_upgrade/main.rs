// SPDX-License-Identifier: Apache-2.0
//! Upgrades a running lab from the released binaries to the current ones, one component at a time, under L4 and L7
//! traffic.
//!
//! `.ci/full upgrade` builds the last release, and runs these tests with its `RELEASED_BIN_DIR`. The lab
//! starts every binary through a symbolic link; a step switches one link and replaces one process.
//!
//! No new connection and no request may fail. Established L4 connections must last through all steps. Only a replaced
//! waypoint or gateway closes connections, and only between two requests. What [`guards`] refuses must be refused throughout.

mod guards;

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use admin_api::istiod::Streams;
use anyhow::{Context as _, Result, ensure};
use e2e::handle::waypoints::Waypoint;
use e2e::handle::{
    HANG_TIMEOUT, Lab, LabHandle, LabProcess, STRICT_POLICY, StartOptions, eventually,
    every_attempt, proxy_of,
};
use e2e::harness::clients::Client;
use e2e::harness::fault_run::{FaultRun, TrafficSpec};
use e2e::harness::load::{LoadEventKind, LoadProfile, TrafficKind, now};
use e2e::harness::rollout::{HandoverCounts, replace_ztunnel};
use e2e::host::binaries;
use e2e::host::environment::Environment;
use e2e::manifests::deploy;
use e2e::state::{DiskMode, write_json};
use e2e::topology::{Layout, Node};
use e2e::workloads::traffic::{Outcome, Report};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use self::guards::Guards;

const E2E: &str = env!("CARGO_BIN_EXE_e2e");

const WAYPOINT: Waypoint = Waypoint {
    namespace: "shop",
    name: "wp",
    node: Node::A,
    waypoint_for: "service",
    vip_suffix: 70,
};

/// A service behind the waypoint, with a policy that denies `shop/stranger`.
const L7_OBJECTS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: api, namespace: shop, labels: {app: api}}
spec:
  nodeName: node-b
  serviceAccountName: web
  containers:
  - name: app
    image: culvert/app
    args: [web, http]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
---
apiVersion: v1
kind: Service
metadata: {name: api, namespace: shop, labels: {istio.io/use-waypoint: wp}}
spec:
  selector: {app: api}
  clusterIP: 10.96.0.71
  clusterIPs: [10.96.0.71]
  ports:
  - {name: http, port: 80, targetPort: 8090}
  - {name: grpc, port: 81, targetPort: 8090}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: api-denies-stranger, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: api}]
  action: DENY
  rules: [{from: [{source: {principals: [cluster.local/ns/shop/sa/stranger]}}]}]
"#;
const HTTP: &str = "10.96.0.71:80";
const GRPC: &str = "10.96.0.71:81";

/// How the names of the pods of the waypoint and the gateway begin.
const L7_PODS: [&str; 2] = ["shop/wp", "shop/edge-istio"];

const PROFILE: LoadProfile = LoadProfile {
    rate: 64 << 10,
    connection_rate: 10,
    ..LoadProfile::DEFAULT
};

#[derive(Debug, Clone, Copy)]
enum Step {
    ControlPlane,
    NodeAgent(Node),
    /// Both nodes share one plugin binary. This step lies between the two agents, so each plugin version meets an agent
    /// of the other version.
    CniPlugin,
    /// From the release to the current version.
    Ztunnel(Node),
    /// From the current version to the release.
    ZtunnelRollback(Node),
    /// From the current version to itself: its tunnels move while their peers are still released programs.
    ZtunnelRestart(Node),
    WaypointAndGateway,
}

const NODE_STEPS: [Step; 8] = [
    Step::NodeAgent(Node::A),
    Step::CniPlugin,
    Step::NodeAgent(Node::B),
    Step::Ztunnel(Node::A),
    Step::ZtunnelRollback(Node::A),
    Step::Ztunnel(Node::A),
    Step::ZtunnelRestart(Node::A),
    Step::Ztunnel(Node::B),
];

#[test]
fn a_mesh_on_a_manifest_directory_is_upgraded_under_traffic() -> Result<()> {
    upgrade(Source::Directory)
}

#[test]
fn a_mesh_on_an_api_server_is_upgraded_under_traffic() -> Result<()> {
    upgrade(Source::ApiServer)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Directory,
    ApiServer,
}

impl Source {
    /// While the control plane's replicas are rolled, a waypoint or gateway of either version may reach one of the other.
    /// Each source tests one of these pairs. The nodes follow, because a ztunnel's detours need a waypoint of its release.
    fn steps(self) -> Vec<Step> {
        let first = match self {
            Self::Directory => [Step::WaypointAndGateway, Step::ControlPlane],
            Self::ApiServer => [Step::ControlPlane, Step::WaypointAndGateway],
        };
        [&first[..], &NODE_STEPS].concat()
    }
}

fn upgrade(source: Source) -> Result<()> {
    let programs = Binaries::released()?;
    let start = StartOptions {
        name: format!("release-{source:?}-{}", std::process::id()),
        executable: E2E.into(),
        bin_dir: programs.links.path().to_owned(),
        manifests: None,
        layout: Layout::OneCluster,
        keep: false,
        disks: DiskMode::Shared,
        api_server: source == Source::ApiServer,
    };
    let lab = Lab::start(&Environment::from_process(), &start, |_progress| {})?;
    run_steps(&lab, &programs, source).or_else(|error| {
        lab.keep_files()?;
        Err(error.context(format!("logs: {}", lab.state().logs().display())))
    })
}

fn run_steps(lab: &LabHandle, programs: &Binaries, source: Source) -> Result<()> {
    let mut mesh = Mesh::prepare(lab, programs, source)?;
    let guards = &Guards::install(lab)?;
    mesh.track_gateway(&guards.gateway.pod)?;
    let released: Vec<LabProcess> = mesh.running.values().map(|(process, _)| *process).collect();
    let spec = TrafficSpec {
        from: "shop/client",
        to: vec![lab.v4("shop/web-b", 9000)?, lab.v4("shop/web-a", 9000)?],
        profile: PROFILE,
    };
    let fault_run = FaultRun::start(lab, &spec)?;
    let mut clients = L7Clients::start(lab, guards)?;
    mesh.check(&fault_run, guards, 0)
        .context("before the upgrade")?;

    for (number, step) in (1..).zip(source.steps()) {
        let mut run = || {
            let denials = denied_during(lab, guards, || mesh.upgrade(step))?;
            // The next clients start before these stop, so L7 traffic has no gap.
            let previous = std::mem::replace(&mut clients, L7Clients::start(lab, guards)?);
            mesh.check(&fault_run, guards, number)?;
            if matches!(step, Step::CniPlugin) {
                let calls = fs::read_to_string(programs.plugin_calls())?;
                ensure!(calls.contains("ADD") && calls.contains("DEL"), "{calls}");
            }
            let requests = previous.stop()?;
            println!(
                "{source:?}, {step:?}: {requests} L7 requests succeeded, {denials} rounds of attempts were \
                 denied; {} L4 connections have succeeded so far",
                fault_run
                    .load()
                    .snapshot()
                    .successes(TrafficKind::NewConnection)
            );
            anyhow::Ok(())
        };
        run().with_context(|| format!("upgrading {step:?}"))?;
    }

    clients.stop()?;
    let result = fault_run.finish()?;
    result.check()?;
    let failures = result.traffic.failures();
    ensure!(failures.is_empty(), "{failures:?}");
    for (kind, count) in [
        (TrafficKind::Transfer, PROFILE.transfers),
        (TrafficKind::KeepAlive, PROFILE.keepalives),
    ] {
        let events = result.traffic.events.iter();
        let ends = events
            .filter(|event| {
                event.traffic == kind && matches!(event.kind, LoadEventKind::Ended { .. })
            })
            .count();
        ensure!(
            ends == count as usize,
            "{count} of {kind:?} took {ends} connections"
        );
    }
    released.into_iter().try_for_each(wait_for_exit)
}

/// The two sets of binaries, and the links through which the lab starts them.
struct Binaries {
    released: PathBuf,
    current: PathBuf,
    links: TempDir,
}

impl Binaries {
    /// Points every link at the released binary.
    #[expect(clippy::disallowed_methods, reason = "this test's only setting")]
    fn released() -> Result<Self> {
        let released = std::env::var_os("RELEASED_BIN_DIR").context(
            "RELEASED_BIN_DIR is not set: it names the directory of the released binaries; \
             `.ci/full upgrade` builds them and runs this test",
        )?;

        let programs = Self {
            released: std::path::absolute(released)?,
            current: binaries::build(&Environment::from_process(), Path::new(E2E))?,
            links: tempfile::tempdir()?,
        };
        for name in binaries::BINARIES {
            let released = programs.released.join(name);
            ensure!(
                !same_file(&released, &programs.current.join(name))?,
                "RELEASED_BIN_DIR holds the current {name}"
            );
            symlink(released, programs.links.path().join(name))?;
        }
        Ok(programs)
    }

    /// Atomically points a link at the current binary, and returns that binary's path.
    fn switch(&self, name: &str) -> Result<PathBuf> {
        self.link(name, &self.current)
    }

    fn link(&self, name: &str, directory: &Path) -> Result<PathBuf> {
        let (binary, link) = (directory.join(name), self.links.path().join("next"));
        symlink(&binary, &link)?;
        fs::rename(link, self.links.path().join(name))?;
        Ok(binary)
    }

    /// A plugin process is too short-lived for `/proc`, so a script records each call and then runs the current binary.
    fn switch_plugin(&self) -> Result<()> {
        let script = self.links.path().join("next");
        let (calls, current) = (self.plugin_calls(), self.current.join("redirect-cni"));
        let text = format!("#!/bin/sh\necho $CNI_COMMAND >> {calls:?}\nexec {current:?}\n");
        fs::write(&script, text)?;
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
        Ok(fs::rename(script, self.links.path().join("redirect-cni"))?)
    }

    fn plugin_calls(&self) -> PathBuf {
        self.links.path().join("plugin-calls")
    }
}

fn same_file(first: &Path, second: &Path) -> Result<bool> {
    let id = |path: &Path| {
        let file = fs::metadata(path).with_context(|| path.display().to_string())?;
        anyhow::Ok((file.dev(), file.ino()))
    };
    Ok(id(first)? == id(second)?)
}

/// The lab, and what must be true of it after every step.
struct Mesh<'a> {
    lab: &'a LabHandle,
    programs: &'a Binaries,
    source: Source,
    /// Each daemon's process, and the binary that it must run.
    running: BTreeMap<String, (LabProcess, PathBuf)>,
    roots: String,
}

impl<'a> Mesh<'a> {
    /// Adds the waypoint and its service, and waits until every proxy has its configuration.
    fn prepare(lab: &'a LabHandle, programs: &'a Binaries, source: Source) -> Result<Self> {
        if source == Source::ApiServer {
            create_agent_daemon_set(lab)?;
        }
        lab.apply(L7_OBJECTS)?;
        lab.wait_ready("shop/api")?;
        let waypoint = WAYPOINT.deploy(lab)?;
        lab.wait_for_ready_pods()?;
        lab.wait_for_policy("shop/vault", "shop/vault-clients")?;
        lab.wait_for_policy("strict/ledger", STRICT_POLICY)?;
        lab.wait_for_config(Node::A, "the service has its waypoint", |dump| {
            let mut services = dump["services"].as_array().into_iter().flatten();
            let service = services.find(|service| service["name"] == "api");
            ensure!(service.is_some_and(|service| !service["waypoint"].is_null()));
            Ok(())
        })?;
        eventually("the service has an endpoint", HANG_TIMEOUT, || {
            succeeded(lab.traffic("shop/client", &["get", HTTP])?)
        })?;

        let mut daemons = vec![
            ("istiod-lite".to_owned(), "istiod-lite"),
            (waypoint, "waypoint"),
        ];
        for node in Node::ALL {
            daemons.push((agent_of(node), "redirect"));
            daemons.push((proxy_of(node).to_owned(), "ztunnel"));
        }
        let mut running = BTreeMap::new();
        for (daemon, program) in daemons {
            let process = lab.process(&daemon)?;
            running.insert(daemon, (process, programs.released.join(program)));
        }
        Ok(Self {
            lab,
            programs,
            source,
            running,
            roots: fs::read_to_string(lab.state().root_certificates())?,
        })
    }

    fn track_gateway(&mut self, pod: &str) -> Result<()> {
        let running = (
            self.lab.process(pod)?,
            self.programs.released.join("waypoint"),
        );
        self.running.insert(pod.to_owned(), running);
        Ok(())
    }

    fn upgrade(&mut self, step: Step) -> Result<()> {
        let lab = self.lab;
        let (daemon, program) = match step {
            Step::CniPlugin => return self.programs.switch_plugin(),
            Step::ControlPlane => {
                let program = self.programs.switch("istiod-lite")?;
                self.replace_control_plane()?;
                ("istiod-lite".to_owned(), program)
            }
            Step::NodeAgent(node) => {
                let program = self.programs.switch("redirect")?;
                let agent = agent_of(node);
                let old = lab.process(&agent)?;
                old.signal(Signal::SIGTERM)?;
                wait_for_exit(old)?;
                wait_until_ready(lab, &agent, node.name(), "127.0.0.1:8000", "/readyz")?;
                (agent, program)
            }
            Step::Ztunnel(node) => {
                let program = self.programs.switch("ztunnel")?;
                replace_and_move(lab, node)?;
                (proxy_of(node).to_owned(), program)
            }
            Step::ZtunnelRollback(node) => {
                let program = self.programs.link("ztunnel", &self.programs.released)?;
                replace_and_move(lab, node)?;
                (proxy_of(node).to_owned(), program)
            }
            Step::ZtunnelRestart(node) => {
                replace_and_move(lab, node)?;
                let program = self.programs.current.join("ztunnel");
                (proxy_of(node).to_owned(), program)
            }
            Step::WaypointAndGateway => {
                let program = self.programs.switch("waypoint")?;
                self.start_rollouts("current")?;
                return self.follow_rollouts(&program);
            }
        };
        let process = lab.process(&daemon)?;
        self.running.insert(daemon, (process, program));
        Ok(())
    }

    fn replace_control_plane(&mut self) -> Result<()> {
        let lab = self.lab;
        let old = lab.process("istiod-lite")?;
        fs::write(lab.state().stay_down_file("istiod-lite"), [])?;
        old.signal(Signal::SIGTERM)?;
        wait_for_exit(old)?;

        // A new control plane may have another pod template. This change joins that one, so there is exactly one rollout.
        let manages_pods = self.source == Source::ApiServer;
        if manages_pods {
            self.start_rollouts("released")?;
        }
        lab.allow_start("istiod-lite")?;
        wait_until_ready(
            lab,
            "istiod-lite",
            "istiod-lite",
            "127.0.0.1:8080",
            "/ready",
        )?;

        if manages_pods {
            self.follow_rollouts(&self.programs.released.join("waypoint"))?;
        }
        Ok(())
    }

    /// Changes the pod templates of the waypoint and the gateway.
    fn start_rollouts(&self, round: &str) -> Result<()> {
        let waypoint = match self.source {
            Source::Directory => WAYPOINT.pod_manifest("wp-2", Node::B),
            Source::ApiServer => format!(
                "apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {{name: wp, namespace: shop, labels: {{istio.io/waypoint-for: service}}}}
spec:
  gatewayClassName: istio-waypoint
  infrastructure: {{annotations: {{example.com/round: {round}}}}}
  listeners: [{{name: mesh, port: 15008, protocol: HBONE, allowedRoutes: {{namespaces: {{from: All}}}}}}]
---
"
            ),
        };
        self.lab
            .apply(&(waypoint + &guards::gateway(round)))
            .map(drop)
    }

    /// Waits until other pods, which must run `program`, have replaced those of the waypoint and the gateway.
    fn follow_rollouts(&mut self, program: &Path) -> Result<()> {
        let lab = self.lab;
        for prefix in L7_PODS {
            let mut running = self.running.keys();
            let old = running
                .find(|pod| pod.starts_with(prefix))
                .context(prefix)?
                .clone();
            let new = eventually(&format!("{old} has a successor"), HANG_TIMEOUT, || {
                let pods = lab.state().pods()?;
                let mut names = pods.iter().map(|record| record.pod.to_string());
                let new = names.find(|name| name.starts_with(prefix) && *name != old);
                new.context("no new pod yet")
            })?;
            lab.wait_ready(&new)?;

            // It has no Deployment.
            if old == WAYPOINT.pod() {
                lab.delete("pod", &old)?;
            }
            lab.wait_gone(&old)?;

            self.running.remove(&old);
            let running = (lab.process(&new)?, program.to_owned());
            self.running.insert(new, running);
        }
        Ok(())
    }

    /// Waits until the waypoint and the gateway have accepted everything from the running control plane.
    fn wait_for_l7_sync(&self) -> Result<()> {
        eventually("the L7 proxies are in sync", HANG_TIMEOUT, || {
            let page = admin_page(
                self.lab,
                "istiod-lite",
                "127.0.0.1:8080",
                "/debug/connections",
            )?;
            let streams: Streams = serde_json::from_value(page)?;
            for pod in self
                .running
                .keys()
                .filter_map(|name| name.strip_prefix("shop/"))
            {
                let client = format!("{pod}.shop");
                let stream = streams.values().find(|stream| stream.client() == client);
                let stream = stream.with_context(|| format!("{client} is not connected"))?;
                let mut types = stream.types.values();
                ensure!(
                    stream.in_flight.is_empty()
                        && types.clone().any(|report| report.acked_generation > 0)
                        && types.all(|report| report.rejected.is_none()),
                    "{stream:?}"
                );
            }
            Ok(())
        })
    }

    fn check(&self, run: &FaultRun<'_>, guards: &Guards, number: usize) -> Result<()> {
        let lab = self.lab;
        self.wait_for_l7_sync()?;
        every_attempt(|| probe_denials(lab, guards))?;
        for node in Node::ALL {
            new_pod_joins(lab, node, number).with_context(|| format!("a new pod on {node}"))?;
        }

        let roots = fs::read_to_string(lab.state().root_certificates())?;
        ensure!(roots == self.roots, "the CA root changed to {roots}");
        let problems = admin_page(lab, "istiod-lite", "127.0.0.1:8080", "/debug/problems")?;
        ensure!(problems["source"] == Value::Array(vec![]), "{problems}");

        let (load, since) = (run.load(), now());
        load.wait_for_new_connections(since, 10, HANG_TIMEOUT)?;
        load.wait_for_connections(since, HANG_TIMEOUT)?;
        let traffic = load.snapshot();
        ensure!(traffic.failures().is_empty(), "{:?}", traffic.failures());

        for (daemon, (process, program)) in &self.running {
            ensure!(lab.process(daemon)? == *process, "{daemon} was restarted");
            let executable = PathBuf::from(format!("/proc/{}/exe", process.pid));
            ensure!(
                same_file(&executable, program)?,
                "{daemon} runs {:?}, not {program:?}",
                fs::read_link(&executable)?
            );
        }
        Ok(())
    }
}

/// A node agent that stops and finds no DaemonSet uninstalls itself. This one selects every node, but its controller neither
/// adopts the lab's agents nor starts pods: it has other labels, and an account that does not exist.
fn create_agent_daemon_set(lab: &LabHandle) -> Result<()> {
    let daemon_set = deploy::objects()?.into_iter().find(|object| {
        object["kind"] == "DaemonSet" && object["metadata"]["name"] == "istio-cni-node"
    });
    let mut daemon_set = daemon_set.context("the node agent's DaemonSet")?;
    let (spec, labels) = (&mut daemon_set["spec"], json!({"app": "placeholder"}));
    spec["selector"]["matchLabels"] = labels.clone();
    spec["template"]["metadata"]["labels"] = labels;
    spec["template"]["spec"]["nodeSelector"] = Value::Null;
    spec["template"]["spec"]["serviceAccountName"] = json!("absent");
    let file = lab.state().root().join("daemon-set.json");
    write_json(&file, &daemon_set)?;
    let mut kubectl = lab.command(&["exec", "node-a", "--"]);
    kubectl.arg(Client::Kubectl.path()?).arg("create");
    kubectl.arg("--kubeconfig").arg(lab.state().kubeconfig());
    let output = kubectl.arg("--filename").arg(file).output()?;
    ensure!(output.status.success(), "kubectl: {output:?}");
    Ok(())
}

/// Replaces a ztunnel. A connection that was opened through the old process must work after that has exited, and the new
/// one must have received all connections.
fn replace_and_move(lab: &LabHandle, node: Node) -> Result<()> {
    let connection = lab.hold("shop/client", lab.v4("shop/web-b", 9000)?)?;
    replace_ztunnel(lab, node)?;
    succeeded(connection.close()?)?;

    let counts = HandoverCounts::read(lab, node)?;
    ensure!(counts.moved > 0 && counts.drained == 0, "{counts:?}");
    Ok(())
}

fn agent_of(node: Node) -> String {
    format!("istio-cni-{node}")
}

/// Waits until a daemon runs, and its readiness endpoint responds in `location`.
fn wait_until_ready(
    lab: &LabHandle,
    daemon: &str,
    location: &str,
    address: &str,
    page: &str,
) -> Result<()> {
    eventually(&format!("{daemon} is ready"), HANG_TIMEOUT, || {
        lab.process(daemon)?;
        succeeded(lab.traffic(location, &["get", address, page])?)
    })
}

fn wait_for_exit(process: LabProcess) -> Result<()> {
    eventually("the released process exits", HANG_TIMEOUT, || {
        ensure!(!process.is_running(), "{process:?} still runs");
        Ok(())
    })
}

fn succeeded(report: Report) -> Result<()> {
    ensure!(report.is_done(), "{report:?}");
    Ok(())
}

fn admin_page(lab: &LabHandle, location: &str, address: &str, page: &str) -> Result<Value> {
    let report = lab.traffic(location, &["get", address, page])?;
    ensure!(report.is_done(), "{location}: {page}: {report:?}");
    Ok(serde_json::from_str(&report.response.unwrap_or_default())?)
}

/// One attempt that node B's ztunnel must deny, and those of the waypoint and the gateway.
fn probe_denials(lab: &LabHandle, guards: &Guards) -> Result<()> {
    let vault = lab.v4("shop/vault", 9000)?.to_string();
    let l4 = lab.traffic("shop/stranger", &["echo", &vault])?;
    ensure!(
        matches!(l4.outcome, Outcome::Reset | Outcome::Closed) && l4.received == 0,
        "the ztunnel did not deny shop/stranger: {l4:?}"
    );
    guards.probe(lab)
}

/// Probes the denials continuously while `step` runs. Returns the number of rounds.
fn denied_during(
    lab: &LabHandle,
    guards: &Guards,
    step: impl FnOnce() -> Result<()> + Send,
) -> Result<usize> {
    std::thread::scope(|scope| {
        let step = scope.spawn(step);
        let mut rounds = 0;
        while !step.is_finished() {
            probe_denials(lab, guards)?;
            rounds += 1;
        }
        let outcome = step.join();
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok(rounds)
    })
}

/// Starts a pod with a new identity, which needs a new certificate, and deletes the pod of the step before.
fn new_pod_joins(lab: &LabHandle, node: Node, number: usize) -> Result<()> {
    let name = format!("new-{node}-{number}");
    lab.apply(&format!(
        "apiVersion: v1
kind: ServiceAccount
metadata: {{name: {name}, namespace: strict}}
---
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: strict}}
spec:
  nodeName: {node}
  serviceAccountName: {name}
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: culvert/app
    readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}
"
    ))?;
    let pod = format!("strict/{name}");
    lab.wait_ready(&pod)?;
    for node in Node::ALL {
        lab.wait_for_workload(node, &pod, |workload| {
            workload["protocol"] == "HBONE" && workload["status"] == "Healthy"
        })?;
    }
    // The namespace is STRICT: only mTLS is accepted.
    let (ledger, own_addr) = (lab.v4("strict/ledger", 9000)?, lab.v4(&pod, 9000)?);
    succeeded(lab.traffic(&pod, &["echo", &ledger.to_string()])?)?;
    succeeded(lab.traffic("shop/client", &["echo", &own_addr.to_string()])?)?;
    lab.require_denied("outside/legacy", &["echo", &own_addr.to_string()])?;

    let Some(before) = number.checked_sub(1) else {
        return Ok(());
    };
    let previous = format!("strict/new-{node}-{before}");
    lab.delete("pod", &previous)?;
    eventually("the previous pod is gone", HANG_TIMEOUT, || {
        ensure!(lab.pod(&previous).is_err(), "{previous} is still there");
        Ok(())
    })
}

/// HTTP, gRPC and WebSocket clients of the waypoint's service, and an HTTP client of the gateway. They stop when their standard input closes.
struct L7Clients(Vec<(&'static str, Child)>);

impl L7Clients {
    fn start(lab: &LabHandle, guards: &Guards) -> Result<Self> {
        let start = |(from, protocol, target)| {
            let arguments = ["traffic", "requests", protocol, target, "--pause", "50"];
            let mut command = lab.exec_command(from, &arguments);
            let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
            Ok((protocol, command.spawn()?))
        };
        let gateway = SocketAddr::new(guards.gateway.address, 80).to_string();
        let clients = [
            ("shop/client", "http", HTTP),
            ("shop/client", "grpc", GRPC),
            ("shop/client", "websocket", HTTP),
            ("external", "http", &gateway),
        ]
        .map(start);
        clients.into_iter().collect::<Result<_>>().map(Self)
    }

    /// Returns the number of requests. Every one must have succeeded.
    fn stop(self) -> Result<u64> {
        let mut requests = 0;
        for (protocol, client) in self.0 {
            let report: Report = serde_json::from_slice(&client.wait_with_output()?.stdout)?;
            ensure!(
                report.is_done() && report.connections > 0,
                "{protocol}: {report:?}"
            );
            requests += report.connections;
        }
        Ok(requests)
    }
}
