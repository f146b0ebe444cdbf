// SPDX-License-Identifier: Apache-2.0
//! The scenarios of the enrolment suite, shared with the timing benchmark.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, Lab, STRICT_POLICY, SharedLab, eventually};
use e2e::harness::fault_run::Timings;
use e2e::harness::load::{
    BackgroundLoad, Event, LoadEventKind, LoadProfile, LoadReport, TrafficKind,
};
use e2e::topology::{Node, PodName};
use e2e::workloads::traffic::Outcome;

static SHARED: SharedLab = SharedLab::new("enrolment", env!("CARGO_BIN_EXE_e2e"));

fn lab() -> &'static Lab {
    SHARED.lab()
}

/// A namespace with a server on each node, outside the mesh until it is labelled.
struct TestNamespace {
    namespace: &'static str,
    pods: [String; 2],
}

impl TestNamespace {
    fn create(namespace: &'static str) -> Self {
        let test_namespace = Self {
            namespace,
            pods: [format!("{namespace}/near"), format!("{namespace}/far")],
        };
        test_namespace.label(false);
        for (name, node) in [("near", Node::A), ("far", Node::B)] {
            lab()
                .apply(&format!(
                    "apiVersion: v1
kind: ServiceAccount
metadata: {{name: {name}, namespace: {namespace}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: {namespace}, labels: {{app: {name}}}}}
spec:
  nodeName: {node}
  serviceAccountName: {name}
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: culvert/app
    readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}
    securityContext: {{capabilities: {{drop: [ALL]}}}}
"
                ))
                .unwrap();
        }
        // ztunnel takes its ports in a pod from these ranges, and the traffic clients take theirs from 20000. That
        // avoids the port collision that docs/concepts.md lists as a known limit of leaving the mesh.
        for (pod, ports) in test_namespace
            .pods
            .iter()
            .zip(["10000 14999", "16000 19999"])
        {
            lab().wait_ready(pod).unwrap();
            let set = format!("echo {ports} >/proc/sys/net/ipv4/ip_local_port_range");
            lab()
                .run_ok(&["exec", pod, "--", "sh", "-c", &set])
                .unwrap();
        }
        test_namespace
    }

    fn label(&self, in_mesh: bool) {
        let labels = match in_mesh {
            true => "{istio.io/dataplane-mode: ambient}",
            false => "{}",
        };
        lab()
            .apply(&format!(
                "apiVersion: v1\nkind: Namespace\nmetadata: {{name: {}, labels: {labels}}}\n",
                self.namespace
            ))
            .unwrap();
    }

    /// Waits until both pods have this redirection status and both ztunnels know it. Returns how long that took.
    fn wait_for_redirection(&self, redirection: &str) -> Duration {
        let started = Instant::now();
        eventually(
            &format!("both pods are {redirection:?}"),
            HANG_TIMEOUT,
            || {
                let status = lab().run_ok(&["status", "--output", "json"])?;
                let status: e2e::handle::status::LabStatus = serde_json::from_str(&status)?;
                for pod in &self.pods {
                    let found = status.pods.iter().find(|status| status.name == *pod);
                    let found = found.map(|status| status.redirection.as_str());
                    ensure!(found == Some(redirection), "{pod} is {found:?}");
                }
                Ok(())
            },
        )
        .unwrap();
        let protocol = if redirection == "enabled" {
            "HBONE"
        } else {
            "TCP"
        };
        for node in Node::ALL {
            for pod in &self.pods {
                let has_protocol = |workload: &serde_json::Value| workload["protocol"] == protocol;
                lab().wait_for_workload(node, pod, has_protocol).unwrap();
            }
        }
        started.elapsed()
    }

    fn echo_address(&self, index: usize) -> SocketAddr {
        lab().v4(&self.pods[index], 9000).unwrap()
    }

    /// Starts traffic into and out of the namespace, with peers inside and outside the mesh, and within the namespace.
    fn traffic(&self) -> BackgroundTraffic {
        let profile = LoadProfile {
            transfers: 2,
            rate: 64 << 10,
            keepalives: 1,
            request_rate: 10,
            connection_rate: 10,
            ..LoadProfile::default()
        };
        let address_of = |pod| lab().v4(pod, 9000).unwrap();
        let start = |from: &str, to: &[SocketAddr]| {
            (
                from.to_owned(),
                BackgroundLoad::start(lab(), from, to, &profile, "village").unwrap(),
            )
        };
        BackgroundTraffic(vec![
            start("shop/client", &[self.echo_address(0), self.echo_address(1)]),
            start(
                "outside/legacy",
                &[self.echo_address(0), self.echo_address(1)],
            ),
            start(
                &self.pods[0],
                &[address_of("shop/web-b"), self.echo_address(1)],
            ),
            start(
                &self.pods[1],
                &[address_of("shop/web-a"), address_of("outside/legacy")],
            ),
        ])
    }
}

struct BackgroundTraffic(Vec<(String, BackgroundLoad)>);

impl BackgroundTraffic {
    /// Waits until each load has made `count` more connections, at no more than 10 per second.
    fn wait_for_connections(&self, count: usize) {
        std::thread::scope(|scope| {
            for (_, load) in &self.0 {
                scope.spawn(move || load.next_new_connections(count).unwrap());
            }
        });
    }

    /// Stops all loads and asserts that no connection failed and all bytes were echoed. Returns the byte count.
    fn stop_and_verify(self) -> u64 {
        let mut bytes = 0;
        for (from, load) in self.0 {
            load.wait_for_bytes(2, 100_000).unwrap();
            let summary = load.stop().unwrap();
            let failures = summary.failures();
            assert!(failures.is_empty(), "from {from}: {failures:?}");
            assert_eq!(summary.integrity_errors(), Vec::<String>::new());
            assert!(
                summary.successes(TrafficKind::NewConnection) > 30,
                "from {from}"
            );
            assert_all_echoed(&from, &summary);
            bytes += summary.bytes();
        }
        bytes
    }
}

/// Asserts that each transfer ended cleanly, once, and received as many bytes as it sent.
fn assert_all_echoed(from: &str, summary: &LoadReport) {
    let ends: Vec<&Event> = summary
        .events
        .iter()
        .filter(|event| event.traffic == TrafficKind::Transfer)
        .filter(|event| matches!(event.kind, LoadEventKind::Ended { .. }))
        .collect();
    assert_eq!(
        ends.len(),
        2,
        "from {from}: each transfer must be one connection"
    );
    for end in ends {
        let LoadEventKind::Ended {
            outcome: Outcome::Done,
            sent,
            received,
            ..
        } = end.kind
        else {
            panic!("from {from}: {end:?}")
        };
        assert_eq!(sent, received, "from {from}");
        assert!(sent > 100_000, "from {from}: {sent} bytes");
    }
}

/// Whether a new connection from a captured pod uses a tunnel, according to its node's access log.
fn uses_tunnel(from: &str, to: SocketAddr, node: Node) -> bool {
    let report = lab().traffic(from, &["echo", &to.to_string()]).unwrap();
    assert!(report.is_done(), "{report:?}");
    let entry = lab().wait_for_access_log(node, "the connection", |entry| {
        entry.is_final() && !entry.is_inbound() && entry.source() == report.local
    });
    entry.unwrap().field("dst.hbone_addr").is_some()
}

/// Whether a new connection bypasses the proxies, in which case the server sees the client's own port.
fn is_direct(from: &str, to: &str) -> bool {
    let target = lab().v4(to, 8080).unwrap().to_string();
    let report = lab().traffic(from, &["get", &target]).unwrap();
    assert!(report.is_done(), "{report:?}");
    let body: serde_json::Value = serde_json::from_str(&report.response.unwrap()).unwrap();
    body["client"] == report.local.unwrap().to_string()
}

/// The node agent's log lines about a pod, in order.
fn agent_log(pod: &str, node: Node) -> Vec<String> {
    let name: PodName = pod.parse().unwrap();
    let pod_fields = format!("namespace=\"{}\" name=\"{}\"", name.namespace, name.name);
    let log = lab().log(&format!("istio-cni-{node}")).unwrap();
    log.lines()
        .filter(|line| line.contains(&pod_fields))
        .map(str::to_owned)
        .collect()
}

fn has_logged(pod: &str, node: Node, text: &str) -> anyhow::Result<()> {
    let log = agent_log(pod, node);
    let found = log.iter().any(|line| line.contains(text));
    ensure!(found, "agent log for {pod}: {log:#?}");
    Ok(())
}

pub(crate) fn join_and_leave() {
    let namespace = TestNamespace::create("village");
    let plain = namespace.traffic();
    namespace.label(true);
    let join_time = namespace.wait_for_redirection("enabled");
    let captured = namespace.traffic();
    assert!(uses_tunnel(
        "shop/client",
        namespace.echo_address(1),
        Node::A
    ));
    assert!(uses_tunnel(
        &namespace.pods[0],
        namespace.echo_address(1),
        Node::A
    ));
    assert!(!is_direct(&namespace.pods[0], &namespace.pods[1]));
    plain.wait_for_connections(31);
    println!(
        "joined within {join_time:?}; {} bytes on connections opened before",
        plain.stop_and_verify()
    );

    namespace.label(false);
    let leave_time = namespace.wait_for_redirection("");
    let on_nodes = [(&namespace.pods[0], Node::A), (&namespace.pods[1], Node::B)];
    for (pod, node) in on_nodes {
        let is_draining = || has_logged(pod, node, "captured=\"open connections\"");
        eventually("the pod is draining", HANG_TIMEOUT, is_draining).unwrap();
    }
    assert!(!uses_tunnel(
        "shop/client",
        namespace.echo_address(0),
        Node::A
    ));
    let after = namespace.traffic();
    assert!(is_direct(&namespace.pods[0], &namespace.pods[1]));
    // At least 4 s: a pod without connections would have been released after 3 s.
    captured.wait_for_connections(40);
    for (pod, node) in on_nodes {
        assert!(
            has_logged(pod, node, "pod released").is_err(),
            "{pod} still has connections"
        );
    }
    println!(
        "left within {leave_time:?}; {} bytes on connections that were captured",
        captured.stop_and_verify()
    );
    // The last captured connection has ended, so the agent releases the pods.
    for (pod, node) in on_nodes {
        let is_released = || has_logged(pod, node, "pod released");
        eventually("released", HANG_TIMEOUT, is_released).unwrap();
    }
    after.wait_for_connections(31);
    after.stop_and_verify();
}

pub(crate) fn strict_pod_leaves() {
    let namespace = TestNamespace::create("fortress");
    lab()
        .apply(
            "apiVersion: security.istio.io/v1\nkind: PeerAuthentication\nmetadata: {name: default, namespace: fortress}\nspec: {mtls: {mode: STRICT}}\n",
        )
        .unwrap();
    namespace.label(true);
    namespace.wait_for_redirection("enabled");
    for (index, pod) in namespace.pods.iter().enumerate() {
        lab().wait_for_policy(pod, STRICT_POLICY).unwrap();
        let to = namespace.echo_address(index);
        assert!(uses_tunnel("shop/client", to, Node::A));
        lab()
            .require_denied("outside/legacy", &["echo", &to.to_string()])
            .unwrap();
    }
    let profile = LoadProfile {
        connection_rate: 60,
        ..LoadProfile::default()
    };
    let targets = [namespace.echo_address(0), namespace.echo_address(1)];
    let load = BackgroundLoad::start(lab(), "shop/client", &targets, &profile, "fortress").unwrap();
    namespace.label(false);
    namespace.wait_for_redirection("");
    let is_draining = || has_logged(&namespace.pods[1], Node::B, "captured=\"open connections\"");
    eventually("the pod is draining", HANG_TIMEOUT, is_draining).unwrap();
    load.next_new_connections(120).unwrap();
    let report = lab()
        .traffic(
            "outside/legacy",
            &["echo", &namespace.echo_address(1).to_string()],
        )
        .unwrap();
    assert!(report.is_done(), "{report:?}");
    let summary = load.stop().unwrap();
    let failures = summary.failures();
    assert!(failures.is_empty(), "{failures:?}");
}

pub(crate) fn deletion_while_leaving() -> Timings {
    let mut timings = Timings::default();
    let namespace = TestNamespace::create("hamlet");
    namespace.label(true);
    namespace.wait_for_redirection("enabled");
    let target = namespace.echo_address(1);
    let connection = lab().hold("shop/client", target).unwrap();
    namespace.label(false);
    namespace.wait_for_redirection("");
    // The connection stays open: a deletion that waited for it would not finish.
    timings.time("deletion", || {
        lab().delete("pod", &namespace.pods[1]).unwrap();
        lab().wait_gone(&namespace.pods[1]).unwrap();
    });
    let report = connection.wait_closed(HANG_TIMEOUT).unwrap();
    assert!(!report.is_done(), "{report:?}");
    timings
}
