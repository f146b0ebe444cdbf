// SPDX-License-Identifier: Apache-2.0
//! The scenarios of the enrolment suite, shared with the timing benchmark.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, Lab, STRICT_POLICY, Shared, eventually};
use e2e::load::{Event, Line, Load, Tally, Volume, What};
use e2e::topology::{Node, PodName};
use e2e::traffic::Outcome;
use e2e::trial::Timings;

static SHARED: Shared = Shared::new("enrolment", env!("CARGO_BIN_EXE_e2e"));

fn lab() -> &'static Lab {
    SHARED.lab()
}

/// A namespace with a server on each node, outside of the mesh until it is labelled.
struct Village {
    namespace: &'static str,
    pods: [String; 2],
}

impl Village {
    fn found(namespace: &'static str) -> Self {
        let village = Self {
            namespace,
            pods: [format!("{namespace}/near"), format!("{namespace}/far")],
        };
        village.label(false);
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
        // Each pod gets a port range that no client uses, which avoids the port collision that redirect/README.md lists as a
        // known limit of leaving the mesh.
        for (pod, ports) in village.pods.iter().zip(["10000 14999", "20000 24999"]) {
            lab().wait_ready(pod).unwrap();
            let set = format!("echo {ports} >/proc/sys/net/ipv4/ip_local_port_range");
            lab().must(&["exec", pod, "--", "sh", "-c", &set]).unwrap();
        }
        village
    }

    fn label(&self, in_the_mesh: bool) {
        let labels = match in_the_mesh {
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

    /// Waits until the agent says so of both pods, and both ztunnels know it; tells how long that took.
    fn until(&self, redirection: &str) -> Duration {
        let begun = Instant::now();
        eventually(
            &format!("both pods are {redirection:?}"),
            HANG_TIMEOUT,
            || {
                let status = lab().must(&["status", "--output", "json"])?;
                let status: e2e::status::Status = serde_json::from_str(&status)?;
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
                let known = |workload: &serde_json::Value| workload["protocol"] == protocol;
                lab().wait_for_workload(node, pod, known).unwrap();
            }
        }
        begun.elapsed()
    }

    fn echo(&self, index: usize) -> SocketAddr {
        lab().v4(&self.pods[index], 9000).unwrap()
    }

    /// Into the village from the mesh and from outside, out of it to the mesh and to outside, and within.
    fn traffic(&self) -> Traffic {
        let volume = Volume {
            transfers: 2,
            rate: 64 << 10,
            talks: 1,
            requests: 10,
            visits: 10,
            ..Volume::default()
        };
        let at = |pod| lab().v4(pod, 9000).unwrap();
        let start = |from: &str, to: &[SocketAddr]| {
            (
                from.to_owned(),
                Load::start(lab(), from, to, &volume, "village").unwrap(),
            )
        };
        Traffic(vec![
            start("shop/client", &[self.echo(0), self.echo(1)]),
            start("outside/legacy", &[self.echo(0), self.echo(1)]),
            start(&self.pods[0], &[at("shop/web-b"), self.echo(1)]),
            start(&self.pods[1], &[at("shop/web-a"), at("outside/legacy")]),
        ])
    }
}

struct Traffic(Vec<(String, Load)>);

impl Traffic {
    /// Waits until each load has made so many more visits, at 10 a second at most.
    fn next_visits(&self, count: usize) {
        std::thread::scope(|scope| {
            for (_, load) in &self.0 {
                scope.spawn(move || load.next_visits(count).unwrap());
            }
        });
    }

    /// Ends it all; not one connection may have failed, and all bytes must have come back.
    fn ends_without_a_failure(self) -> u64 {
        let mut bytes = 0;
        for (from, load) in self.0 {
            load.wait_for_bytes(2, 100_000).unwrap();
            let tally = load.stop().unwrap();
            let failures = tally.failures();
            assert!(failures.is_empty(), "from {from}: {failures:?}");
            assert_eq!(tally.wrong(), Vec::<String>::new());
            assert!(tally.answered(Line::Visit) > 30, "from {from}");
            assert_all_came_back(&from, &tally);
            bytes += tally.bytes();
        }
        bytes
    }
}

/// Every transfer and talk has its own end, and the same number of bytes both ways.
fn assert_all_came_back(from: &str, tally: &Tally) {
    let ends: Vec<&Event> = tally
        .events
        .iter()
        .filter(|event| event.line == Line::Transfer)
        .filter(|event| matches!(event.what, What::Ended { .. }))
        .collect();
    assert_eq!(ends.len(), 2, "from {from}: no transfer was made twice");
    for end in ends {
        let What::Ended {
            outcome: Outcome::Done,
            sent,
            received,
            ..
        } = end.what
        else {
            panic!("from {from}: {end:?}")
        };
        assert_eq!(sent, received, "from {from}");
        assert!(sent > 100_000, "from {from}: {sent} bytes");
    }
}

/// Whether a new connection of a captured pod takes a tunnel, by the access log of its node.
fn uses_tunnel(from: &str, to: SocketAddr, node: Node) -> bool {
    let report = lab().traffic(from, &["echo", &to.to_string()]).unwrap();
    assert!(report.is_done(), "{report:?}");
    let entry = lab().access_entry(node, "the connection", |entry| {
        entry.is_final() && !entry.is_inbound() && entry.source() == report.local
    });
    entry.unwrap().field("dst.hbone_addr").is_some()
}

/// Whether a new connection passes no proxy: then the server sees the client's own port.
fn is_direct(from: &str, to: &str) -> bool {
    let target = lab().v4(to, 8080).unwrap().to_string();
    let report = lab().traffic(from, &["get", &target]).unwrap();
    assert!(report.is_done(), "{report:?}");
    let page: serde_json::Value = serde_json::from_str(&report.answer.unwrap()).unwrap();
    page["client"] == report.local.unwrap().to_string()
}

/// What a node's agent has logged of a pod, in order.
fn logged(pod: &str, node: Node) -> Vec<String> {
    let name: PodName = pod.parse().unwrap();
    let of_pod = format!("namespace=\"{}\" name=\"{}\"", name.namespace, name.name);
    let log = lab().log(&format!("istio-cni-{node}")).unwrap();
    log.lines()
        .filter(|line| line.contains(&of_pod))
        .map(str::to_owned)
        .collect()
}

fn has_logged(pod: &str, node: Node, words: &str) -> anyhow::Result<()> {
    let log = logged(pod, node);
    let found = log.iter().any(|line| line.contains(words));
    ensure!(found, "the agent says of {pod}: {log:#?}");
    Ok(())
}

pub(crate) fn join_and_leave() {
    let village = Village::found("village");
    let plain = village.traffic();
    village.label(true);
    let joined = village.until("enabled");
    let captured = village.traffic();
    assert!(uses_tunnel("shop/client", village.echo(1), Node::A));
    assert!(uses_tunnel(&village.pods[0], village.echo(1), Node::A));
    assert!(!is_direct(&village.pods[0], &village.pods[1]));
    plain.next_visits(31);
    println!(
        "joined within {joined:?}; {} bytes on connections from before",
        plain.ends_without_a_failure()
    );

    village.label(false);
    let left = village.until("");
    let on_nodes = [(&village.pods[0], Node::A), (&village.pods[1], Node::B)];
    for (pod, node) in on_nodes {
        let drains = || has_logged(pod, node, "captured=\"what is open\"");
        eventually("only what is open", HANG_TIMEOUT, drains).unwrap();
    }
    assert!(!uses_tunnel("shop/client", village.echo(0), Node::A));
    let after = village.traffic();
    assert!(is_direct(&village.pods[0], &village.pods[1]));
    // At least 4 s: a pod without connections would have been released after 3 s.
    captured.next_visits(40);
    for (pod, node) in on_nodes {
        assert!(
            has_logged(pod, node, "pod released").is_err(),
            "{pod} still has connections"
        );
    }
    println!(
        "left within {left:?}; {} bytes on connections that were captured",
        captured.ends_without_a_failure()
    );
    // The last captured connection has ended: nothing of the mesh is left in the pods.
    for (pod, node) in on_nodes {
        let gone = || has_logged(pod, node, "pod released");
        eventually("released", HANG_TIMEOUT, gone).unwrap();
    }
    after.next_visits(31);
    after.ends_without_a_failure();
}

pub(crate) fn strict_pod_leaves() {
    let village = Village::found("fortress");
    lab()
        .apply(
            "apiVersion: security.istio.io/v1\nkind: PeerAuthentication\nmetadata: {name: default, namespace: fortress}\nspec: {mtls: {mode: STRICT}}\n",
        )
        .unwrap();
    village.label(true);
    village.until("enabled");
    for (index, pod) in village.pods.iter().enumerate() {
        lab().wait_for_policy(pod, STRICT_POLICY).unwrap();
        let to = village.echo(index);
        assert!(uses_tunnel("shop/client", to, Node::A));
        lab()
            .require_denied("outside/legacy", &["echo", &to.to_string()])
            .unwrap();
    }
    let volume = Volume {
        visits: 60,
        ..Volume::default()
    };
    let targets = [village.echo(0), village.echo(1)];
    let load = Load::start(lab(), "shop/client", &targets, &volume, "fortress").unwrap();
    village.label(false);
    village.until("");
    let drains = || has_logged(&village.pods[1], Node::B, "captured=\"what is open\"");
    eventually("only what is open", HANG_TIMEOUT, drains).unwrap();
    load.next_visits(120).unwrap();
    let report = lab()
        .traffic("outside/legacy", &["echo", &village.echo(1).to_string()])
        .unwrap();
    assert!(report.is_done(), "{report:?}");
    let tally = load.stop().unwrap();
    let failures = tally.failures();
    assert!(failures.is_empty(), "{failures:?}");
}

pub(crate) fn deletion_while_leaving() -> Timings {
    let mut timings = Timings::default();
    let village = Village::found("hamlet");
    village.label(true);
    village.until("enabled");
    let target = village.echo(1);
    let held = lab().hold("shop/client", target).unwrap();
    village.label(false);
    village.until("");
    // The connection stays open: a deletion that waited for it would not finish.
    timings.time("deletion", || {
        lab().delete("pod", &village.pods[1]).unwrap();
        lab().wait_gone(&village.pods[1]).unwrap();
    });
    let report = held.ended(HANG_TIMEOUT).unwrap();
    assert!(!report.is_done(), "{report:?}");
    timings
}
