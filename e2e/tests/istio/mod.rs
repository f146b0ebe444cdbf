// SPDX-License-Identifier: Apache-2.0
//! Migrates an Istio mesh to Culvert and back, under traffic, with the commands of
//! `docs/guides/migrating-from-istio.md`. [`peer`] upgrades a ztunnel whose peer is Istio's.
//!
//! `.ci/full istio` runs both. Helm installs both meshes from their charts into an empty lab, Kubernetes' controllers
//! create the pods, and the scripts in `e2e/istio` run them. No new connection may fail, and denied callers are probed
//! throughout. Step 5 is left out: Istio's waypoint needs its build of Envoy.

mod peer;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, LabHandle, StartOptions, eventually, every_attempt};
use e2e::harness::load::{BackgroundLoad, LoadProfile, TrafficKind};
use e2e::host::environment::Environment;
use e2e::host::{binaries, tools};
use e2e::manifests;
use e2e::state::DiskMode;
use e2e::topology::{Layout, Node, SYSTEM_NAMESPACE};
use e2e::workloads::traffic::Outcome;

const E2E: &str = env!("CARGO_BIN_EXE_e2e");
const CHECKOUT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const GUIDE: &str = include_str!("../../../docs/guides/migrating-from-istio.md");

/// A service with an endpoint on each node, and one whose endpoint is STRICT.
const WEB: &str = "10.96.0.10:9000";
const LEDGER: &str = "10.96.0.30:9000";

/// The agent uses the node's network because process 1 of the lab is not in a node's namespace.
const INSTALL_ISTIO: &str = r#"
kubectl create --validate=false -f "$ISTIO_SRC/tests/integration/pilot/testdata/gateway-api-crd.yaml"
install() { helm install "$1" "$ISTIO_SRC/manifests/charts/$2" --namespace istio-system --set profile=ambient "${@:3}"; }
install istio-base base
install istiod istio-control/istio-discovery
install istio-cni istio-cni --set ambient.shareHostNetworkNamespace=true
kubectl -n istio-system rollout status deployment/istiod daemonset/istio-cni-node
install ztunnel ztunnel
kubectl -n istio-system rollout status daemonset/ztunnel
"#;

/// Prints every Istio object that an install could overwrite.
const ISTIO_OBJECTS: &str = r"
kinds=crds,serviceaccounts,clusterroles,clusterrolebindings,roles,rolebindings,services,deployments,daemonsets,configmaps
kubectl -n istio-system get $kinds --selector app.kubernetes.io/part-of=istio -o json | jq '.items[] | del(.status, .metadata.resourceVersion)'
";
const ROOTS: &str = r"
kubectl -n istio-system get secret istio-ca-secret -o 'jsonpath={.data}'
kubectl -n shop get configmap istio-ca-root-cert -o json | jq -r '.data[]' | grep .
";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Install,
    FollowLabels,
    Agent(Node),
    Ztunnel(Node),
    RemoveIstio,
    AllNodes,
}

const STEPS: [Step; 8] = [
    Step::Install,
    Step::FollowLabels,
    Step::Agent(Node::A),
    Step::Agent(Node::B),
    Step::Ztunnel(Node::A),
    Step::Ztunnel(Node::B),
    Step::RemoveIstio,
    Step::AllNodes,
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    Forward,
    Back,
}

impl Step {
    /// The guide's commands: a step's first block moves forward, its second moves back.
    fn commands(self, direction: Direction) -> Result<String> {
        let (number, node) = match self {
            Self::Install => (1, ""),
            Self::FollowLabels => (2, ""),
            Self::Agent(node) => (3, node.name()),
            Self::Ztunnel(node) => (4, node.name()),
            Self::RemoveIstio => (6, ""),
            Self::AllNodes => (7, ""),
        };
        let functions = guide_block("Before you start", 0)?;
        let block = guide_block(
            &format!("{number}. "),
            usize::from(direction == Direction::Back),
        )?;
        Ok(format!("NODE={node}\n{functions}{block}"))
    }
}

fn guide_block(heading: &str, index: usize) -> Result<&'static str> {
    let section = GUIDE
        .split("\n## ")
        .find(|section| section.starts_with(heading));
    let block =
        section.and_then(|section| section.split("```sh\n").nth(index + 1)?.split("```").next());
    block.with_context(|| format!("the guide has no block {index} under `{heading}`"))
}

#[test]
fn the_guide_has_commands_for_every_step_in_both_directions() -> Result<()> {
    for step in STEPS {
        assert_ne!(
            step.commands(Direction::Forward)?,
            step.commands(Direction::Back)?
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs Istio's binaries: .ci/full istio"]
fn a_mesh_migrates_from_istio_to_culvert_and_back_under_traffic() -> Result<()> {
    let istio_binaries = [
        "pilot-discovery",
        "install-cni",
        "istio-cni",
        "istio-ztunnel",
    ];
    let istio_bin = required_dir("ISTIO_BIN", &istio_binaries)?;
    let istio_src = required_dir("ISTIO_SRC", &["manifests/charts"])?;
    let environment = Environment::from_process();
    let bin_dir = binaries::build(&environment, Path::new(E2E))?;

    let runtime = tempfile::tempdir()?;
    let link = |target: &Path, name| symlink(target, runtime.path().join(name));
    for script in ["cluster", "cni", "container"] {
        link(&Path::new(CHECKOUT).join("e2e/istio").join(script), script)?;
    }
    link(&istio_bin, "istio")?;
    link(&bin_dir, "culvert")?;
    link(&tools::installed()?, "tools")?;
    // A copy, because a build may replace the file.
    let e2e = runtime.path().join("e2e");
    fs::copy(E2E, &e2e)?;
    for dir in ["nodes", "root"] {
        fs::create_dir(runtime.path().join(dir))?;
    }

    let start = StartOptions {
        name: format!("istio-{}", std::process::id()),
        executable: e2e,
        bin_dir,
        manifests: None,
        layout: Layout::OneCluster,
        keep: false,
        disks: DiskMode::Shared,
        api_server: true,
    };
    let lab = Lab::start_empty(&environment, &start, runtime.path())?;
    let cluster = Cluster {
        lab: &lab,
        runtime: runtime.path(),
        istio_src,
    };
    cluster.migrate().or_else(|error| {
        lab.keep_files()?;
        Err(error.context(format!("logs: {}", lab.state().logs().display())))
    })
}

#[expect(clippy::disallowed_methods, reason = "this test's only settings")]
fn required_dir(variable: &str, files: &[&str]) -> Result<PathBuf> {
    let dir = std::env::var_os(variable);
    let dir =
        dir.with_context(|| format!("{variable} is not set: it names a directory with {files:?}"))?;
    let dir = std::path::absolute(dir)?;
    for file in files {
        ensure!(
            dir.join(file).exists(),
            "{variable}: {} has no {file}",
            dir.display()
        );
    }
    Ok(dir)
}

struct Cluster<'a> {
    lab: &'a LabHandle,
    runtime: &'a Path,
    istio_src: PathBuf,
}

impl Cluster<'_> {
    fn migrate(&self) -> Result<()> {
        self.set_up_istio()?;
        let (istio_objects, roots) = (self.shell(ISTIO_OBJECTS)?, self.shell(ROOTS)?);
        let profile = LoadProfile {
            transfers: 0,
            keepalives: 0,
            connection_rate: 10,
            ..LoadProfile::DEFAULT
        };
        let targets = [WEB.parse()?, LEDGER.parse()?];
        let start_load =
            |pod| BackgroundLoad::start(self.lab, pod, &targets, &profile, "migration");
        let loads = [start_load("shop/client")?, start_load("shop/web-b")?];

        let forward = (1..=STEPS.len()).map(|done| (STEPS[done - 1], Direction::Forward, done));
        let back = (0..STEPS.len())
            .rev()
            .map(|done| (STEPS[done], Direction::Back, done));
        for (number, (step, direction, done)) in forward.chain(back).enumerate() {
            let run = || {
                self.shell(&step.commands(direction)?)?;
                self.wait_for_daemons(&STEPS[..done])?;
                for node in Node::ALL {
                    self.new_pod_joins(node, number)?;
                }
                if step == Step::Install && direction == Direction::Forward {
                    ensure!(
                        self.shell(ISTIO_OBJECTS)? == istio_objects,
                        "Istio's objects changed"
                    );
                }
                if let Step::Agent(node) = step {
                    self.pod_leaves(node, number - 1)?;
                }
                ensure!(self.shell(ROOTS)? == roots, "the CA or its root changed");
                Ok(())
            };
            let context = || format!("{step:?}, {direction:?}");
            let denied = self.denied_during(run).with_context(context)?;
            let (mut succeeded, mut failed) = (0, 0);
            for load in &loads {
                load.next_new_connections(10)?;
                let traffic = load.snapshot();
                succeeded += traffic.successes(TrafficKind::NewConnection);
                failed += traffic.failures().len();
            }
            println!(
                "{}: {denied} attempts denied; so far {succeeded} new connections succeeded, {failed} failed",
                context()
            );
        }
        // Checked last, so that a run reports on every step.
        for load in loads {
            let traffic = load.stop()?;
            ensure!(traffic.failures().is_empty(), "{:?}", traffic.failures());
        }
        Ok(())
    }

    /// Runs commands in the checkout as the cluster's administrator, and returns their output.
    fn shell(&self, commands: &str) -> Result<String> {
        let (runtime, state) = (self.runtime.display(), self.lab.state());
        let variables = [
            format!("PATH={runtime}/tools:/usr/sbin:/usr/bin"),
            format!("HOME={runtime}"),
            format!("KUBECONFIG={}", state.kubeconfig().display()),
            format!("ISTIO_SRC={}", self.istio_src.display()),
            format!("LOGS={}", state.logs().display()),
        ];
        let mut arguments = vec!["exec", "node-a", "--", "env", "-i", "-C", CHECKOUT];
        arguments.extend(variables.iter().map(String::as_str));
        // The limit only guards against a hang.
        arguments.extend(["timeout", "600", "bash", "-euo", "pipefail", "-c", commands]);
        self.lab.run_ok(&arguments)
    }

    fn set_up_istio(&self) -> Result<()> {
        let nodes = Node::ALL
            .map(|node| format!("{node}={}/24={}", node.pod_network().v4, node.uplink().v4));
        self.shell(&format!(
            "~/cluster {} >\"$LOGS/cluster.log\" 2>&1",
            nodes.join(" ")
        ))?;
        self.shell(INSTALL_ISTIO)?;
        for (name, text) in manifests::BUILT_IN {
            if matches!(name, "apps.yaml" | "policies.yaml") {
                self.lab.apply(text)?;
            }
        }
        self.shell("for name in shop strict outside; do kubectl -n $name wait pods --all --for=condition=Ready --timeout=5m; done")?;
        self.wait_for_daemons(&[])?;
        // Shows that both ztunnels have every endpoint and policy; from here on no attempt may deviate.
        eventually(
            "Istio proxies traffic and enforces the policies",
            HANG_TIMEOUT,
            || {
                for _round in 0..5 {
                    for pod in ["shop/client", "shop/web-b"] {
                        self.echo(pod, WEB)?;
                        self.echo(pod, LEDGER)?;
                    }
                }
                self.echo("shop/client", &self.lab.v4("shop/vault", 9000)?.to_string())?;
                self.probe_denials()
            },
        )?;
        Ok(())
    }

    /// Waits until exactly the daemons expected after the steps in `done` are running.
    fn wait_for_daemons(&self, done: &[Step]) -> Result<()> {
        let suffix = |step| if done.contains(&step) { "-culvert" } else { "" };
        let mut expected = Vec::new();
        for node in Node::ALL {
            expected.push(format!("ztunnel{} {node}", suffix(Step::Ztunnel(node))));
            expected.push(format!(
                "istio-cni-node{} {node}",
                suffix(Step::Agent(node))
            ));
        }
        if done.contains(&Step::Install) {
            expected.extend(["istiod-culvert"; 2].map(String::from));
        }
        if !done.contains(&Step::RemoveIstio) {
            expected.push("istiod".into());
        }
        expected.sort();
        eventually("the expected daemons run", HANG_TIMEOUT, || {
            let mut running = Vec::new();
            for record in self.lab.state().pods()? {
                if record.pod.namespace != SYSTEM_NAMESPACE {
                    continue;
                }
                let ready = record
                    .containers
                    .first()
                    .is_some_and(|container| container.ready);
                ensure!(ready, "{} is not ready: {:?}", record.pod, record.message);
                let owner = record
                    .pod
                    .name
                    .rsplit_once('-')
                    .context("a generated name")?
                    .0;
                running.push(match owner.rsplit_once('-') {
                    Some((deployment, _hash)) if owner.starts_with("istiod") => {
                        deployment.to_owned()
                    }
                    _ => format!("{owner} {}", record.node),
                });
            }
            running.sort();
            ensure!(running == expected, "{running:?}, not {expected:?}");
            Ok(())
        })
    }

    /// A pod with a new identity needs the node's plugin, agent and ztunnel, and a control plane.
    fn new_pod_joins(&self, node: Node, number: usize) -> Result<()> {
        let name = format!("new-{node}-{number}");
        self.lab.apply(&format!(
            "{{apiVersion: v1, kind: ServiceAccount, metadata: {{name: {name}, namespace: strict}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: strict}}
spec:
  nodeName: {node}
  serviceAccountName: {name}
  terminationGracePeriodSeconds: 1
  containers: [{{name: app, image: culvert/app, readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}}}]
"
        ))?;
        let pod = format!("strict/{name}");
        self.lab.wait_ready(&pod)?;
        let own_addr = self.lab.v4(&pod, 9000)?.to_string();
        eventually(&format!("{pod} is in the mesh"), HANG_TIMEOUT, || {
            self.echo(&pod, LEDGER)?;
            self.echo("shop/client", &own_addr)
        })?;
        every_attempt(|| self.denied("outside/legacy", "echo", &pod, 9000))?;
        every_attempt(|| self.denied(&pod, "echo", "shop/vault", 9000))?;
        match number.checked_sub(2) {
            Some(old) => self.lab.delete("pod", &format!("strict/new-{node}-{old}")),
            None => Ok(()),
        }
    }

    /// A pod that the previous agent captured leaves the mesh. Rules that were left behind would break its TCP.
    fn pod_leaves(&self, node: Node, number: usize) -> Result<()> {
        let pod = format!("strict/new-{node}-{number}");
        self.lab
            .label("pod", &pod, &["istio.io/dataplane-mode=none"])?;
        eventually(&format!("{pod} has left the mesh"), HANG_TIMEOUT, || {
            self.echo("outside/legacy", &self.lab.v4(&pod, 9000)?.to_string())?;
            self.echo(&pod, &self.lab.v4("outside/legacy", 9000)?.to_string())
        })
    }

    fn echo(&self, from: &str, target: &str) -> Result<()> {
        let report = self.lab.traffic(from, &["echo", target])?;
        ensure!(report.is_done(), "{from} to {target}: {report:?}");
        Ok(())
    }

    fn denied(&self, from: &str, verb: &str, to: &str, port: u16) -> Result<()> {
        let report = self
            .lab
            .traffic(from, &[verb, &self.lab.v4(to, port)?.to_string()])?;
        ensure!(
            matches!(report.outcome, Outcome::Reset | Outcome::Closed) && report.received == 0,
            "{from} was not denied at {to}: {report:?}"
        );
        Ok(())
    }

    /// Tries an ALLOW policy on node B, a DENY policy on node A, and STRICT. Returns the number of attempts.
    fn probe_denials(&self) -> Result<usize> {
        let probes = [
            ("shop/stranger", "echo", "shop/vault", 9000),
            ("shop/stranger", "greet", "shop/web-a", 9001),
            ("outside/legacy", "echo", "strict/ledger", 9000),
        ];
        for (from, verb, to, port) in probes {
            self.denied(from, verb, to, port)?;
        }
        Ok(probes.len())
    }

    /// Probes the denials continuously while `step` runs. Returns the number of attempts.
    fn denied_during(&self, step: impl FnOnce() -> Result<()> + Send) -> Result<usize> {
        std::thread::scope(|scope| {
            let step = scope.spawn(step);
            let mut attempts = 0;
            while !step.is_finished() {
                attempts += self.probe_denials()?;
            }
            step.join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            Ok(attempts)
        })
    }
}
