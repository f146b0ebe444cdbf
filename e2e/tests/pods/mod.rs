// SPDX-License-Identifier: Apache-2.0
//! Pod churn: fast starts, immediate IP reuse, and a node agent that has lost its state. A pod's first connection
//! works, and every connection uses the identity of the right pod.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod fixture;

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use anyhow::{Context as _, ensure};
use e2e::handle::access_log::Entry;
use e2e::handle::{
    HANG_TIMEOUT, Lab, LabProcess, STRICT_POLICY, SharedLab, eventually, ztunnels_with,
};
use e2e::host::environment::Environment;
use e2e::lab::cgroups::Cgroups;
use e2e::network::sniff::Flow;
use e2e::topology::Node;
use e2e::workloads::traffic::{Outcome, Report};
use nix::sys::signal::Signal;

use self::fixture::{Pod, SERVER, host_annotation, identity, outbound_entries};

/// A new pod's first connection waits for the control plane, however slow the machine is.
static SHARED: SharedLab = SharedLab::with_manifest("pods", env!("CARGO_BIN_EXE_e2e"), || {
    ztunnels_with(&[("NEW_POD_WAIT_TIMEOUT", "60s")])
});
/// For the test that waits until connections time out waiting for the control plane.
static SHORT_WAIT: SharedLab =
    SharedLab::with_manifest("pods-short-wait", env!("CARGO_BIN_EXE_e2e"), || {
        ztunnels_with(&[
            ("NEW_POD_WAIT_TIMEOUT", "500ms"),
            ("WORKLOAD_WAIT_TIMEOUT", "500ms"),
        ])
    });
static TEST_LOCK: Mutex<()> = Mutex::new(());

/// The lab, for one test at a time.
fn lock_lab() -> (&'static Lab, MutexGuard<'static, ()>) {
    let guard = TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    (SHARED.lab(), guard)
}

/// A STRICT PeerAuthentication for the pod of this name.
fn strict(name: &str) -> String {
    format!(
        "apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {{name: {name}, namespace: shop}}
spec:
  selector: {{matchLabels: {{app: {name}}}}}
  mtls: {{mode: STRICT}}
---
"
    )
}

fn account(name: &str) -> String {
    format!(
        "apiVersion: v1\nkind: ServiceAccount\nmetadata: {{name: {name}, namespace: shop}}\n---\n"
    )
}

/// A container that connects as soon as it starts, and again on each restart.
fn client(arguments: &str) -> String {
    format!(
        "  - name: client
    image: culvert/client
    args: [{arguments}]
    securityContext: {{capabilities: {{drop: [ALL]}}}}
"
    )
}

/// The report of the first connection of a pod's client container.
fn first_report(lab: &Lab, log: &str) -> anyhow::Result<Report> {
    let path = lab.state().log(log);
    let text = std::fs::read_to_string(&path).with_context(|| format!("{}", path.display()))?;
    let line = text.lines().next().context("the log is empty")?;
    serde_json::from_str(line).with_context(|| format!("{log}: {line}"))
}

/// Number of pods that start together.
const BATCH_SIZE: usize = 20;

#[test]
fn the_first_connection_of_every_pod_that_starts_succeeds() {
    let (lab, _lock) = lock_lab();
    let total = Environment::from_process().pod_starts();
    let target = lab.v4("shop/web-a", 9000).unwrap();
    let containers = client(&format!("echo, \"{target}\""));
    let (started, mut slowest) = (Instant::now(), 0);
    for first in (0..total).step_by(BATCH_SIZE) {
        // A new service account, so that its certificate still has to be signed.
        let account_name = format!("early-{first}");
        let pods: Vec<(String, Node)> = (first..total.min(first + BATCH_SIZE))
            .map(|number| (format!("early-{number}"), Node::ALL[number % 2]))
            .collect();
        let mut manifest = account(&account_name);
        for (name, node) in &pods {
            let pod = Pod {
                name,
                account: &account_name,
                node: *node,
                annotations: "",
                containers: &containers,
            };
            write!(manifest, "{}", pod.manifest()).unwrap();
        }
        lab.apply(&manifest).unwrap();
        for node in Node::ALL {
            let reports: Vec<Report> = pods
                .iter()
                .filter(|(_, pod_node)| *pod_node == node)
                .map(|(name, _)| {
                    let log = format!("shop_{name}");
                    let description = format!("{name} has connected");
                    let report =
                        eventually(&description, HANG_TIMEOUT, || first_report(lab, &log)).unwrap();
                    assert!(report.is_done(), "{name} on {node}: {report:?}");
                    report
                })
                .collect();
            slowest = reports
                .iter()
                .fold(slowest, |max, report| max.max(report.milliseconds));
            let reports: Vec<&Report> = reports.iter().collect();
            let entries = eventually("the access log", HANG_TIMEOUT, || {
                outbound_entries(lab, node, &reports)
            });
            for entry in entries.unwrap() {
                assert_eq!(
                    entry.field("src.identity"),
                    identity(&account_name),
                    "{entry}"
                );
                assert!(
                    entry.field("dst.hbone_addr").is_some(),
                    "no tunnel: {entry}"
                );
            }
        }
        for (name, _) in &pods {
            lab.delete("pod", &format!("shop/{name}")).unwrap();
        }
        for (name, _) in &pods {
            let pod = format!("shop/{name}");
            lab.wait_gone(&pod).unwrap();
        }
        lab.delete("serviceaccount", &format!("shop/{account_name}"))
            .unwrap();
    }
    println!(
        "{total} pods started within {:?}; the slowest first connection took {slowest} ms",
        started.elapsed()
    );
}

/// How many pods use the same IP in succession.
const IP_REUSES: usize = 16;
const REUSED_HOST: u8 = 200;
/// Pod names, used round robin.
const NAMES: [&str; 3] = ["heir-0", "heir-1", "heir-2"];

#[test]
fn a_reused_ip_does_not_inherit_the_previous_pods_identity() {
    let (lab, _lock) = lock_lab();
    let accounts = ["alpha", "beta"];
    lab.apply(&accounts.map(account).concat()).unwrap();
    // A client whose ztunnel does not know a pod yet sends plaintext; STRICT denies those connections.
    lab.apply(&NAMES.map(strict).concat()).unwrap();
    let account_of = |number: usize| accounts[number % 2];
    let reused = Node::B.pod(REUSED_HOST);
    let greeting = format!("{}:9001", reused.v4);
    let captures = Node::ALL.map(|node| lab.start_capture(node, None).unwrap());
    let target = lab.v4("shop/web-a", 9000).unwrap();
    let client_container = client(&format!("echo, \"{target}\""));
    let done = AtomicBool::new(false);
    let (inbound_reports, outbound_reports) = std::thread::scope(|scope| {
        // A client connects to the IP throughout.
        let caller = scope.spawn(|| {
            let mut inbound_reports = Vec::new();
            while !done.load(Ordering::Relaxed) {
                let report = lab.traffic("shop/client", &["greet", &greeting]).unwrap();
                inbound_reports.extend(Some(report).filter(Report::is_done));
            }
            inbound_reports
        });
        let (mut outbound_reports, mut reached) = (Vec::new(), Vec::new());
        for number in 0..IP_REUSES {
            // A reused name comes back with the other service account.
            let name = NAMES[number % 3];
            let log = lab.state().log(&format!("shop_{name}_client"));
            let _no_log_yet = std::fs::remove_file(&log);
            // The server includes its service account in its greeting.
            let pod_name_value = format!("value: {name}.{}.", account_of(number));
            let server = SERVER.replace(
                "valueFrom: {fieldRef: {fieldPath: metadata.name}}",
                &pod_name_value,
            );
            let pod = Pod {
                name,
                account: account_of(number),
                node: Node::B,
                annotations: &host_annotation(REUSED_HOST),
                containers: &format!("{server}{client_container}"),
            };
            lab.apply(&pod.manifest()).unwrap();
            let log = format!("shop_{name}_client");
            let description = format!("{name} has connected");
            let report =
                eventually(&description, HANG_TIMEOUT, || first_report(lab, &log)).unwrap();
            assert!(report.is_done(), "{name}: {report:?}");
            outbound_reports.push((number, report));
            // The pod eventually becomes reachable.
            let call = || {
                let report = lab.traffic("shop/stranger", &["greet", &greeting])?;
                ensure!(report.is_done(), "{report:?}");
                Ok(report)
            };
            reached.push(eventually("the pod is reachable", HANG_TIMEOUT, call).unwrap());
            let pod = format!("shop/{name}");
            lab.delete("pod", &pod).unwrap();
            lab.wait_gone(&pod).unwrap();
        }
        done.store(true, Ordering::Relaxed);
        reached.extend(caller.join().unwrap());
        (reached, outbound_reports)
    });
    // No pod used the identity of the previous owner of its IP or name.
    for (number, report) in &outbound_reports {
        let entries = eventually("the access log", HANG_TIMEOUT, || {
            outbound_entries(lab, Node::B, &[report])
        });
        let entry = entries.unwrap().remove(0);
        assert_eq!(
            entry.field("src.identity"),
            identity(account_of(*number)),
            "{entry}"
        );
    }
    // No server was mistaken for another.
    let reports: Vec<&Report> = inbound_reports.iter().collect();
    let entries = eventually("the access log", HANG_TIMEOUT, || {
        outbound_entries(lab, Node::A, &reports)
    });
    for (report, entry) in inbound_reports.iter().zip(entries.unwrap()) {
        let banner = report.response.as_deref().unwrap_or_default();
        let actual = accounts
            .iter()
            .find(|account| banner.contains(&format!(".{account}.")));
        let actual = actual.unwrap_or_else(|| panic!("{banner:?}"));
        assert_eq!(
            entry.field("dst.identity"),
            identity(actual),
            "{banner:?}: {entry}"
        );
        assert!(
            entry.field("dst.hbone_addr").is_some(),
            "no tunnel: {entry}"
        );
    }
    // No byte to or from the IP was sent in plaintext.
    for capture in captures.map(|capture| capture.finish().unwrap()) {
        let involves_ip = |flow: &&Flow| {
            let ends = [flow.source.ip(), flow.destination.ip()];
            reused.both().iter().any(|ip| ends.contains(ip))
        };
        let (plain, tunnels): (Vec<&Flow>, Vec<&Flow>) = capture
            .flows
            .iter()
            .filter(involves_ip)
            .filter(|flow| flow.is_tunnel() || flow.is_plaintext())
            .partition(|flow| flow.is_plaintext());
        assert!(plain.is_empty(), "plaintext: {plain:#?}");
        assert!(
            tunnels.iter().any(|flow| flow.tls_records > 0),
            "{capture:?}"
        );
    }
    println!(
        "{} connections while the IP was reused {IP_REUSES} times",
        inbound_reports.len()
    );
    for name in NAMES {
        let policy = format!("shop/{name}");
        lab.delete("peerauthentication", &policy).unwrap();
    }
}

/// Waits for a ztunnel's final access log entry for a connection to `to`.
fn final_entry(lab: &Lab, node: Node, direction: &str, to: SocketAddr) -> anyhow::Result<Entry> {
    lab.wait_for_access_log(node, &format!("{direction} to {to}"), |entry| {
        entry.is_final()
            && entry.is("direction", direction)
            && entry.is("dst.addr", &to.to_string())
    })
}

#[test]
fn a_pod_is_not_mistaken_for_a_predecessor_with_the_same_name_account_and_ip() {
    fixture::replaced_pod(SHORT_WAIT.lab());
}

#[test]
fn a_static_pod_is_in_the_mesh_like_any_other() {
    let (lab, _lock) = lock_lab();
    let kubelet_uid = "0f3a9c1e7d424b8e9f00a1b2c3d4e5f6";
    let pod = Pod {
        name: "static-node-b",
        account: "web",
        node: Node::B,
        annotations: &format!(
            "kubernetes.io/config.mirror: {kubelet_uid}, kubernetes.io/config.hash: {kubelet_uid}"
        ),
        containers: SERVER,
    };
    lab.apply(&pod.manifest()).unwrap();
    let record = lab.wait_ready("shop/static-node-b").unwrap();
    assert_ne!(
        record.uid, kubelet_uid,
        "the mirror pod has a different UID"
    );
    let target = lab.v4("shop/web-a", 9000).unwrap();
    let report = lab
        .traffic("shop/static-node-b", &["echo", &target.to_string()])
        .unwrap();
    assert!(report.is_done(), "{report:?}");
    let entries = eventually("the access log", HANG_TIMEOUT, || {
        outbound_entries(lab, Node::B, &[&report])
    });
    let entry = entries.unwrap().remove(0);
    assert_eq!(entry.field("src.identity"), identity("web"), "{entry}");
    assert!(
        entry.field("dst.hbone_addr").is_some(),
        "no tunnel: {entry}"
    );
    lab.delete("pod", "shop/static-node-b").unwrap();
    lab.wait_gone("shop/static-node-b").unwrap();
}

/// Suspends a process (SIGSTOP) until dropped.
struct SuspendedProcess(LabProcess);

impl SuspendedProcess {
    fn new(process: LabProcess) -> Self {
        process.signal(Signal::SIGSTOP).unwrap();
        Self(process)
    }
}

impl Drop for SuspendedProcess {
    fn drop(&mut self) {
        let _gone_anyway = self.0.signal(Signal::SIGCONT);
    }
}

#[test]
fn a_ztunnel_that_does_not_know_a_pod_sends_plaintext_which_strict_denies() {
    let (lab, _lock) = lock_lab();
    let names = ["open", "shut"];
    lab.apply(&strict("shut")).unwrap();
    lab.keep_down("istiod-lite").unwrap();
    let suspended_ztunnel = SuspendedProcess::new(lab.process("ztunnel-a").unwrap());
    for (name, host) in names.into_iter().zip(202..) {
        let pod = Pod {
            name,
            account: "web",
            node: Node::B,
            annotations: &host_annotation(host),
            containers: SERVER,
        };
        lab.apply(&pod.manifest()).unwrap();
    }
    lab.allow_start("istiod-lite").unwrap();
    for name in names {
        let pod = format!("shop/{name}");
        lab.wait_ready(&pod).unwrap();
        eventually("the pod's ztunnel knows it", HANG_TIMEOUT, || {
            // Node a's ztunnel is suspended, so connect from the pod to another one on its node.
            let neighbour = lab.v4("shop/web-b", 9000)?;
            let report = lab.traffic(&pod, &["echo", &neighbour.to_string()])?;
            ensure!(report.is_done(), "{report:?}");
            Ok(())
        })
        .unwrap();
    }
    lab.wait_for_policy("shop/shut", STRICT_POLICY).unwrap();
    // From here on the client's ztunnel runs, but receives no xDS updates.
    let suspended_istiod = SuspendedProcess::new(lab.process("istiod-lite").unwrap());
    drop(suspended_ztunnel);
    let [permissive_pod, strict_pod] =
        names.map(|name| lab.v4(&format!("shop/{name}"), 9001).unwrap());
    let greet = |to: SocketAddr| lab.traffic("shop/client", &["greet", &to.to_string()]);
    let denied = || lab.require_denied("shop/client", &["greet", &strict_pod.to_string()]);
    let ((allowed, rejected), capture) = lab
        .capture_during(Node::B, None, || Ok((greet(permissive_pod)?, denied()?)))
        .unwrap();
    assert!(allowed.is_done(), "{allowed:?}");
    assert!(
        rejected
            .iter()
            .all(|report| report.outcome == Outcome::Reset),
        "{rejected:?}"
    );
    // The client's ztunnel treats both addresses as outside the mesh, as its access log shows.
    for to in [permissive_pod, strict_pod] {
        let entry = final_entry(lab, Node::A, "outbound", to).unwrap();
        assert_eq!(entry.field("dst.identity"), None, "{entry}");
        assert_eq!(entry.field("dst.hbone_addr"), None, "{entry}");
    }
    let entry = final_entry(lab, Node::B, "inbound", strict_pod).unwrap();
    let error = entry.error().unwrap_or_default();
    assert!(error.contains("strict"), "{entry}");
    assert_eq!(entry.field("src.identity"), None, "{entry}");
    let plain = |to: SocketAddr| {
        let flows = capture.flows.iter().filter(move |flow| {
            flow.is_plaintext() && (flow.source == to || flow.destination == to)
        });
        flows.count()
    };
    assert!(plain(permissive_pod) > 0, "{capture:?}");
    assert_eq!(plain(strict_pod), 0, "{capture:?}");
    let tried = capture
        .flows
        .iter()
        .any(|flow| flow.destination == strict_pod);
    assert!(tried, "{capture:?}");

    drop(suspended_istiod);
    for (name, to) in names.into_iter().zip([permissive_pod, strict_pod]) {
        lab.wait_for_mesh_member(&format!("shop/{name}")).unwrap();
        let report = greet(to).unwrap();
        assert!(report.is_done(), "{report:?}");
        let entries = eventually("the access log", HANG_TIMEOUT, || {
            outbound_entries(lab, Node::A, &[&report])
        });
        let entry = entries.unwrap().remove(0);
        assert!(entry.field("dst.hbone_addr").is_some(), "{entry}");
    }
    lab.delete("peerauthentication", "shop/shut").unwrap();
    for name in names {
        let pod = format!("shop/{name}");
        lab.delete("pod", &pod).unwrap();
        lab.wait_gone(&pod).unwrap();
    }
}

#[test]
fn an_agent_without_its_run_directory_finds_the_running_pods_again() {
    assert!(
        Cgroups::are_available(),
        "this test needs the right to create cgroups: run it as root"
    );
    let (lab, _lock) = lock_lab();
    let pod = Pod {
        name: "orphan",
        account: "web",
        node: Node::B,
        annotations: "",
        containers: &format!("{SERVER}  restartPolicy: Never\n"),
    };
    lab.apply(&pod.manifest()).unwrap();
    lab.wait_ready("shop/orphan").unwrap();
    lab.wait_for_mesh_member("shop/orphan").unwrap();
    let target = lab.v4("shop/orphan", 9000).unwrap();
    let connection = eventually("the pod is reachable", HANG_TIMEOUT, || {
        lab.hold("shop/client", target)
    })
    .unwrap();

    let agent = "istio-cni-node-b";
    lab.keep_down(agent).unwrap();
    let before = lab.log(agent).unwrap().len();
    let run_dir = lab.state().node(Node::B).join("istio-cni");
    for entry in std::fs::read_dir(&run_dir).unwrap() {
        let path = entry.unwrap().path();
        match path.is_dir() {
            true => std::fs::remove_dir_all(&path).unwrap(),
            false => std::fs::remove_file(&path).unwrap(),
        }
    }
    lab.allow_start(agent).unwrap();
    for name in ["orphan", "web-b"] {
        eventually(&format!("{name} is found"), HANG_TIMEOUT, || {
            let log = lab.log(agent)?;
            let found = log[before..].lines().any(|line| {
                line.contains("sandbox of the pod found")
                    && line.contains(&format!("name=\"{name}\""))
            });
            ensure!(found, "{}", &log[before..]);
            Ok(())
        })
        .unwrap();
    }
    // The open connection survives, and the runtime's CNI DEL reaches ztunnel.
    let report = lab
        .traffic("shop/client", &["echo", &target.to_string()])
        .unwrap();
    assert!(report.is_done(), "{report:?}");
    let entries = eventually("the access log", HANG_TIMEOUT, || {
        outbound_entries(lab, Node::A, &[&report])
    });
    let entry = entries.unwrap().remove(0);
    assert!(
        entry.field("dst.hbone_addr").is_some(),
        "no tunnel: {entry}"
    );

    // The Pod object stays, because the agent would also remove the sandbox on its deletion.
    lab.kill("shop/orphan").unwrap();
    let ended = connection.wait_closed(HANG_TIMEOUT).unwrap();
    assert!(!ended.is_done(), "{ended:?}");
    lab.wait_for_log(agent, &["sandbox is gone", "name=\"orphan\""])
        .unwrap();
    lab.delete("pod", "shop/orphan").unwrap();
    lab.wait_gone("shop/orphan").unwrap();
}
