// SPDX-License-Identifier: Apache-2.0
//! `ambient connectivity test`: starts pods in a temporary namespace, and checks what their calls get.
//!
//! The pods run `redirect test-app` from the node agent's image. [`plan`] has the objects and the calls.

mod plan;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use admin_api::test_app::{CONTROL_PORT, CallResult};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use self::plan::{Call, Plan};
use super::check::{self, Finding, Level};
use super::{QueryArgs, duration};
use crate::client::admin::{AdminRequest, Error};
use crate::client::concurrently;
use crate::client::kubectl::{Cluster, NAMESPACES, name};
use crate::client::port::Port;
use crate::client::ztunnels::Ztunnels;
use crate::kubernetes::{Node, Object, Pod};
use crate::mesh_config;
use crate::output::{CommandResult, Output, note};

const DEFAULT_MAX_NODES: u16 = 3;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    /// Checks DNS, tunnels between nodes, identities, policies and a waypoint; exit status 1 if a check fails
    #[command(
        after_help = "Examples:\n  ambient connectivity test\n  ambient connectivity test --max-nodes 20 --keep\n\nIt changes nothing outside its namespace, which it creates and deletes."
    )]
    Test(Arguments),
}

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The namespace to create; it must not exist. Default: culvert-test-NUMBER
    #[arg(short, long, value_parser = name)]
    namespace: Option<String>,
    /// The most nodes that get a pod
    #[arg(long, default_value_t = DEFAULT_MAX_NODES, value_parser = clap::value_parser!(u16).range(1..=500))]
    max_nodes: u16,
    /// How long to wait for the pods, and then for each group of checks to pass
    #[arg(long, default_value = "2m", value_parser = duration)]
    timeout: Duration,
    /// Do not delete the namespace
    #[arg(long)]
    keep: bool,
    #[command(flatten)]
    args: QueryArgs,
}

pub(crate) fn run(Action::Test(arguments): &Action) -> CommandResult {
    Ok(check::render(&findings(arguments)?, arguments.args.output))
}

pub(super) fn with_defaults(cluster: &Cluster, timeout: Duration) -> Result<Vec<Finding>, Error> {
    let ztunnels = Ztunnels::of_cluster(cluster.clone(), chart::NAMESPACE.to_owned(), None);
    let args = QueryArgs {
        ztunnels,
        output: Output::Table,
    };
    let namespace = generated_namespace();
    let findings = findings(&Arguments {
        namespace: Some(namespace.clone()),
        max_nodes: DEFAULT_MAX_NODES,
        timeout,
        keep: false,
        args,
    });

    // The user's next command should not see the test's pods.
    let start = Instant::now();
    let pods = format!("{NAMESPACES}/{namespace}/pods");
    while start.elapsed() < timeout
        && cluster
            .items::<Object>(&pods)
            .is_ok_and(|pods| !pods.is_empty())
    {
        std::thread::park_timeout(RETRY_INTERVAL);
    }
    findings
}

fn generated_namespace() -> String {
    format!(
        "culvert-test-{}",
        time::OffsetDateTime::now_utc().microsecond()
    )
}

fn findings(arguments: &Arguments) -> Result<Vec<Finding>, Error> {
    let ztunnels = &arguments.args.ztunnels;
    let cluster = &ztunnels.cluster;
    if !ztunnels.uses_cluster() {
        return Err(Error::new("--ztunnel", "the test needs a cluster"));
    }
    let mut agents = ztunnels.mesh_pods()?.agents;
    agents.dedup_by(|a, b| a.node == b.node);
    if agents.is_empty() {
        return Err(Error::new(
            "connectivity test",
            "no node agent was found; run `ambient check`",
        ));
    }

    let usable = agents.into_iter().filter(|agent| {
        let obstacle = obstacle(cluster, &agent.node);
        if let Some(obstacle) = obstacle {
            note(format_args!("{} is not tested: {obstacle}", agent.node));
        }
        obstacle.is_none()
    });
    let agents = Vec::from_iter(usable.take(arguments.max_nodes.into()));
    if agents.is_empty() {
        let message = "not tested: every node is full or down".to_owned();
        return Ok(vec![Finding::new("pods", Level::Warning, message)]);
    }

    let namespace = &arguments
        .namespace
        .clone()
        .unwrap_or_else(generated_namespace);
    if cluster.find::<Object>(NAMESPACES, namespace)?.is_some() {
        return Err(Error::new(
            format_args!("namespace {namespace}"),
            "it exists, and the test deletes its namespace; choose another",
        ));
    }

    let plan = Plan {
        namespace,
        agents: &agents,
        revision: ztunnels.revision(),
    };
    // A user who may not read it can still test a mesh without discovery selectors.
    let config = mesh_config::of_cluster(cluster, &ztunnels.system_namespace, plan.revision)
        .inspect_err(|error| note(error));
    let Some(manifest) = plan.namespace(&config.unwrap_or_default()) else {
        let message = format!(
            "not tested: no discovery selector can match {namespace}; give `ambient connectivity test` a --namespace that one does"
        );
        return Ok(vec![Finding::new("namespace", Level::Warning, message)]);
    };
    cluster.apply::<Value>(&manifest)?;
    note(format_args!(
        "testing in the namespace {namespace}; if you interrupt the test, delete it"
    ));
    let findings = Test {
        cluster,
        plan,
        timeout: arguments.timeout,
    }
    .run();
    if !arguments.keep
        && let Err(error) = cluster.delete(&format!("{NAMESPACES}/{namespace}"))
    {
        note(error);
    }
    findings
}

/// Why the test's pods cannot run on the node. They bypass the scheduler, so its kubelet would refuse them.
/// For a user who may not read nodes or all pods, there is none.
fn obstacle(cluster: &Cluster, name: &str) -> Option<&'static str> {
    let node: Node = cluster.get(&format!("/api/v1/nodes/{name}")).ok()?;
    if node.status.is_down() {
        return Some("it is down");
    }

    let max_pods = node.status.max_pods()?;
    let pods: Vec<Pod> = cluster
        .items(&format!(
            "/api/v1/pods?fieldSelector=spec.nodeName%3D{name}"
        ))
        .ok()?;
    let running = pods.iter().filter(|pod| !pod.has_ended()).count();
    (running + plan::MAX_PODS_PER_NODE > max_pods).then_some("it has no room for more pods")
}

struct Test<'t> {
    cluster: &'t Cluster,
    plan: Plan<'t>,
    timeout: Duration,
}

impl Test<'_> {
    fn run(&self) -> Result<Vec<Finding>, Error> {
        let plan = &self.plan;
        self.copy_pull_secrets();
        self.apply(&plan.objects())?;
        let mut addresses = BTreeMap::new();
        let mut findings = self.until_passed(|| self.pods(&mut addresses));
        if check::is_healthy(&findings) {
            findings.extend(self.calls("ztunnel", &plan.calls(&addresses)));
        }
        if !check::is_healthy(&findings) {
            return Ok(findings);
        }

        match self.cluster.items::<Object>(&format!(
            "/apis/gateway.networking.k8s.io/v1/namespaces/{}/gateways",
            plan.namespace
        )) {
            Err(error) if error.cause.contains("(NotFound)") => {
                findings.push(Finding::new(
                    "waypoint",
                    Level::Warning,
                    "not tested: the cluster has no Gateway API".to_owned(),
                ));
            }
            _ => {
                self.apply(&plan.waypoint_objects())?;
                findings.extend(self.calls("waypoint", &plan.waypoint_calls()));
            }
        }
        Ok(findings)
    }

    /// The pods and the waypoint pull their images with the Secrets of the node agent. They may not need them.
    fn copy_pull_secrets(&self) {
        let agent = &self.plan.agents[0];
        for name in &agent.pull_secrets {
            let path = format!("{NAMESPACES}/{}/secrets/{name}", agent.namespace);
            let copied = self.cluster.get::<Value>(&path).and_then(|mut secret| {
                secret["metadata"] = json!({"namespace": self.plan.namespace, "name": name});
                self.apply(&[secret])
            });
            if let Err(error) = copied {
                note(format_args!(
                    "the pull Secret {name} is not copied: {error}"
                ));
            }
        }
    }

    fn apply(&self, objects: &[Value]) -> Result<(), Error> {
        objects
            .iter()
            .try_for_each(|object| self.cluster.apply::<Value>(object).map(drop))
    }

    /// All checks must pass in one round, so that a path that is broken for everyone cannot count as a denial.
    fn until_passed(&self, mut round: impl FnMut() -> Vec<Finding>) -> Vec<Finding> {
        let start = Instant::now();
        loop {
            let findings = round();
            if check::is_healthy(&findings) || start.elapsed() >= self.timeout {
                return findings;
            }
            std::thread::park_timeout(RETRY_INTERVAL);
        }
    }

    /// Checks the kubelet's probes, and notes each pod's address.
    fn pods(&self, addresses: &mut BTreeMap<String, String>) -> Vec<Finding> {
        let pods: Vec<Pod> = match self
            .cluster
            .items(&format!("{NAMESPACES}/{}/pods", self.plan.namespace))
        {
            Ok(pods) => pods,
            Err(error) => return vec![Finding::new("pods", Level::Failure, error.to_string())],
        };
        addresses.extend(
            pods.iter()
                .map(|pod| (pod.metadata.name.clone(), pod.status.pod_ip.clone())),
        );
        let unready = Vec::from_iter(pods.iter().filter(|pod| !pod.is_ready()).map(|pod| {
            let message = format!(
                "{} on {} is {} and not ready; run `ambient connectivity test --keep`, and read its events",
                pod.metadata.name, pod.spec.node_name, pod.status.phase
            );
            Finding::new("pods", Level::Failure, message)
        }));
        if unready.is_empty() {
            vec![Finding::new(
                "pods",
                Level::Ok,
                format!("{} pods start and pass their probes", pods.len()),
            )]
        } else {
            unready
        }
    }

    fn calls(&self, category: &str, calls: &[Call]) -> Vec<Finding> {
        let clients = BTreeMap::from_iter(calls.iter().map(|call| {
            (
                &call.client,
                Port::of_pod(
                    self.cluster,
                    self.plan.namespace,
                    &call.client,
                    CONTROL_PORT,
                ),
            )
        }));
        let check = |call: &Call| {
            let url = String::from_iter(form_urlencoded::byte_serialize(call.url.as_bytes()));
            let actual =
                match clients[&call.client].json(AdminRequest::Get(&format!("/call?url={url}"))) {
                    Ok(result) if call.expected.is(&result) => {
                        return Finding::new(category, Level::Ok, call.claim.clone());
                    }
                    Ok(CallResult::Response { status, body }) => {
                        format!("status {status} with the body {body:?}")
                    }
                    Ok(CallResult::Closed(error) | CallResult::Failed(error)) => error,
                    Err(error) => error.to_string(),
                };
            Finding::new(
                category,
                Level::Failure,
                format!(
                    "expected that {}, but {} from the pod {} gives: {actual}",
                    call.claim, call.url, call.client
                ),
            )
        };
        self.until_passed(|| concurrently(calls, check))
    }
}
