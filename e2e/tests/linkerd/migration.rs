// SPDX-License-Identifier: Apache-2.0
//! An application with three tiers and deny-by-default policy moves from sidecars to ambient under load.
//!
//! ```text
//!  load (ambient) ─► web ─► api ─► db          api moves first, then web, then db
//! ```

use std::net::IpAddr;
use std::process::{Child, Stdio};

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, eventually, every_attempt};
use e2e::network::sniff::Traffic;
use e2e::topology::Node;
use e2e::workloads::traffic::Report;

use crate::DataPlane::{Ambient, Sidecar};
use crate::evidence::Calls;
use crate::{PORT, Workload, client_manifest, in_lab};

const REPLICAS: usize = 2;
/// The share of its rate that the run must reach on average.
const MIN_RATE_SHARE: f64 = 0.99;
/// How far the client may fall behind its schedule at any time.
const MAX_LAG_SECONDS: f64 = 2.0;
const DENIED_RATE: u32 = 1;
/// In the path of every request, at every tier.
const MARKER: &str = "readable-on-the-wire";
/// Each tier's name, and the only account that may call it.
const TIERS: [[&str; 2]; 3] = [["web", "load"], ["api", "web"], ["db", "api"]];
/// Indexes into [`TIERS`]. After the first move, a sidecar calls an ambient pod, which calls a sidecar.
const ORDER: [usize; 3] = [1, 0, 2];
/// A port that no Server selects.
const UNLISTED_PORT: u16 = 8080;
/// Pods outside the mesh, one on each node.
const PLAIN_PODS: [&str; 2] = ["outside/plain-a", "outside/plain-b"];

/// One run of the migration.
struct Scenario {
    namespace: &'static str,
    /// The address of each tier's Service.
    addresses: [&'static str; 3],
    /// The `proxyProtocol` of each tier's Server.
    protocols: [&'static str; 3],
    /// Requests per second.
    rate: u32,
}

fn manifest(scenario: &Scenario) -> String {
    let namespace = scenario.namespace;
    let mut text = format!(
        "apiVersion: v1
kind: Namespace
metadata:
  name: {namespace}
  annotations:
    linkerd.io/inject: enabled
    config.linkerd.io/default-inbound-policy: deny
    config.linkerd.io/access-log: apache
"
    );
    for (index, [name, caller]) in TIERS.into_iter().enumerate() {
        let (address, protocol) = (scenario.addresses[index], scenario.protocols[index]);
        // A sidecar authorizes probes by their path, which it cannot see on an opaque port.
        let (opaque_port, probe_port) = match protocol {
            "opaque" => (80, UNLISTED_PORT),
            _ => (25, PORT),
        };
        text += &include_str!("tier.yaml")
            .replace("NAMESPACE", namespace)
            .replace("NAME", name)
            .replace("CALLER", caller)
            .replace("ADDRESS", address)
            .replace("OPAQUE", &opaque_port.to_string())
            .replace("PROBE", &probe_port.to_string())
            .replace("PROTOCOL", protocol);
    }
    for node in ["a", "b"] {
        text += &format!(
            "---
apiVersion: v1
kind: Pod
metadata: {{name: plain-{node}, namespace: outside}}
spec:
  nodeName: node-{node}
  containers: [{{name: app, image: culvert/app, readinessProbe: {{tcpSocket: {{port: 8090}}}}}}]
"
        );
    }
    text + &client_manifest(namespace, "load", Ambient)
        + &client_manifest(namespace, "denied-sidecar", Sidecar)
        + &client_manifest(namespace, "denied-ambient", Ambient)
}

/// `e2e traffic paced` in a pod.
struct PacedClient(Child);

impl PacedClient {
    fn start(lab: &Lab, from: &Workload, target: &str, path: &str, rate: u32) -> Result<Self> {
        let arguments = [
            "traffic",
            "paced",
            target,
            path,
            "--rate",
            &rate.to_string(),
        ];
        let mut command = lab.exec_command(&from.pod(), &arguments);
        let process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        process.map(Self).context("cannot run e2e exec")
    }

    fn stop(self) -> Result<Report> {
        let output = self.0.wait_with_output()?;
        serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))
    }
}

#[test]
fn tiers_on_opaque_ports_move_at_200_requests_per_second() -> Result<()> {
    in_lab(|lab| {
        let scenario = Scenario {
            namespace: "opaque",
            addresses: ["10.96.0.201", "10.96.0.202", "10.96.0.203"],
            protocols: ["opaque"; 3],
            rate: 200,
        };
        migrate(lab, &scenario)
    })
}

/// The rate is lower than in the other test, because here the sidecars parse each request five times.
#[test]
fn tiers_on_http_ports_move_at_50_requests_per_second() -> Result<()> {
    in_lab(|lab| {
        let scenario = Scenario {
            namespace: "http",
            addresses: ["10.96.0.204", "10.96.0.205", "10.96.0.206"],
            protocols: ["HTTP/1", "unknown", "HTTP/1"],
            rate: 50,
        };
        migrate(lab, &scenario)
    })
}

fn migrate(lab: &Lab, scenario: &Scenario) -> Result<()> {
    let namespace = scenario.namespace;
    lab.apply(&manifest(scenario))?;
    let wait = |name, replicas, plane| Workload::wait(lab, (namespace, name), replicas, plane);
    let load = wait("load", 1, Ambient)?;
    let denied = [
        wait("denied-sidecar", 1, Sidecar)?,
        wait("denied-ambient", 1, Ambient)?,
    ];
    let tiers = TIERS.iter().map(|[name, ..]| wait(name, REPLICAS, Sidecar));
    let mut tiers = tiers.collect::<Result<Vec<_>>>()?;
    for pod in PLAIN_PODS {
        lab.wait_ready(pod)?;
    }
    lab.wait_for_ready_pods()?;

    let [web, api, db] = scenario.addresses.map(|address| format!("{address}:80"));
    let path = format!("/via/{api}/via/{db}/{MARKER}");
    let captures = Node::ALL.map(|node| lab.start_capture(node, Some(MARKER)));
    let captures = captures.into_iter().collect::<Result<Vec<_>>>()?;
    eventually("a request passes all tiers", HANG_TIMEOUT, || {
        let report = lab.traffic(&load.pod(), &["get", &web, &path])?;
        ensure!(report.is_done(), "{report:?}");
        Ok(())
    })?;
    let client = PacedClient::start(lab, &load, &web, &path, scenario.rate)?;
    let mut denied_clients = Vec::new();
    for caller in &denied {
        for target in [&web, &api, &db] {
            let path = format!("/{MARKER}");
            denied_clients.push(PacedClient::start(lab, caller, target, &path, DENIED_RATE)?);
        }
    }

    let mut calls = check_step(lab, scenario, &load, &tiers, &denied)?;
    for index in ORDER {
        let name = tiers[index].name;
        let patch = r#"{"spec": {"template": {"metadata": {"labels": {"istio.io/dataplane-mode": "ambient"}}}}}"#;
        lab.run_ok(&[
            "kubectl",
            "patch",
            "-n",
            namespace,
            "deployment",
            name,
            "-p",
            patch,
        ])?;
        tiers[index] = wait(name, REPLICAS, Ambient)?;
        println!("{name} has moved");
        calls.extend(check_step(lab, scenario, &load, &tiers, &denied)?);
    }

    // The control: both captures are still running, and must find the marker outside the mesh.
    let plain = [lab.v4(PLAIN_PODS[0], 8090)?, lab.v4(PLAIN_PODS[1], 8090)?];
    let control = ["get", &plain[1].to_string(), &format!("/{MARKER}")];
    ensure!(lab.traffic(PLAIN_PODS[0], &control)?.is_done());

    let report = client.stop()?;
    let mut attempts = 0;
    for client in denied_clients {
        let report = client.stop()?;
        ensure!(report.sent > 0 && report.received == 0, "{report:?}");
        attempts += report.sent;
    }
    println!("{attempts} requests of denied callers, none answered");
    for capture in captures {
        check_capture(&capture.finish()?, plain.map(|address| address.ip()))?;
    }
    for calls in &calls {
        calls.wait_logged(lab)?;
    }
    check_load(&report, scenario.rate, &calls)
}

/// Checks identities and denials at each tier. Returns the calls that the application makes.
fn check_step(
    lab: &Lab,
    scenario: &Scenario,
    load: &Workload,
    tiers: &[Workload],
    denied: &[Workload],
) -> Result<Vec<Calls>> {
    let mut allowed = Vec::new();
    let callers = std::iter::once(load).chain(tiers);
    for ((caller, callee), protocol) in callers.zip(tiers).zip(scenario.protocols) {
        let calls_from = |caller: &Workload| Calls {
            caller: caller.clone(),
            callee: callee.clone(),
            is_opaque: protocol == "opaque",
        };
        calls_from(caller).wait_counted(lab)?;
        for caller in denied {
            calls_from(caller).wait_denied(lab)?;
        }
        let unlisted = lab.v4(&callee.pod(), UNLISTED_PORT)?.to_string();
        ensure!(lab.traffic(&callee.pod(), &["get", &unlisted])?.is_done());
        every_attempt(|| {
            let report = lab.traffic(&caller.pod(), &["get", &unlisted])?;
            ensure!(!report.is_done(), "the default policy admits {report:?}");
            Ok(())
        })?;
        println!("  checked {}", calls_from(caller));
        allowed.push(calls_from(caller));
    }
    Ok(allowed)
}

fn check_capture(traffic: &Traffic, [client, server]: [IpAddr; 2]) -> Result<()> {
    let control: Vec<_> = traffic.between(client, server).collect();
    ensure!(
        control.iter().any(|flow| flow.marker),
        "the capture missed the control"
    );
    let readable = traffic.with_marker().filter(|flow| !control.contains(flow));
    let readable: Vec<_> = readable.collect();
    ensure!(readable.is_empty(), "plaintext on the wire: {readable:?}");
    let to_port = |port| {
        let flows = traffic.flows.iter();
        flows
            .filter(|flow| flow.destination.port() == port && flow.tls)
            .count()
    };
    let (bridge, direct, hbone) = (to_port(4143), to_port(PORT), to_port(15008));
    println!(
        "{} packets, no plaintext; TLS connections: {bridge} to port 4143, {direct} to {PORT}, {hbone} to 15008",
        traffic.packets
    );
    ensure!(
        bridge > 0 && hbone > 0,
        "the capture missed the application"
    );
    Ok(())
}

fn check_load(report: &Report, target: u32, calls: &[Calls]) -> Result<()> {
    let seconds = report.milliseconds as f64 / 1000.0;
    let rate = report.received as f64 / seconds;
    let (sent, failed) = (report.sent, report.sent - report.received);
    println!("{sent} requests in {seconds:.1} s, {failed} failed, {rate:.1} per second");
    let response = report.response.as_deref().unwrap_or_default();
    ensure!(report.is_done(), "{}:\n{response}", report.outcome);
    // A response names the pod of each tier.
    for Calls { callee, .. } in calls {
        let mut names = callee.pods.iter().map(|pod| &pod.pod.name);
        let served = names.any(|name| response.contains(name));
        ensure!(served, "no response came from {callee:?}");
    }
    ensure!(
        rate >= f64::from(target) * MIN_RATE_SHARE,
        "the rate is too low"
    );
    let summary: serde_json::Value = serde_json::from_str(response)?;
    let lag = summary["lag"].as_f64().context("no lag")?;
    println!("the latest request was sent {lag:.2} s behind schedule");
    ensure!(lag <= MAX_LAG_SECONDS, "the rate was not kept throughout");
    Ok(())
}
