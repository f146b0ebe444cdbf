// SPDX-License-Identifier: Apache-2.0
//! Fixture: the lab with additional pods and ServiceEntries, the lock that isolates disruptive tests, and query
//! helpers.

use std::sync::{Mutex, Once, OnceLock, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually};
use e2e::topology::Node;
use e2e::workloads::dns::client::ResolveReport;
use e2e::workloads::dns::message::unhex;
use e2e::workloads::traffic::Outcome;

static SHARED: SharedLab = SharedLab::new("dns", env!("CARGO_BIN_EXE_e2e"));
static POPULATED: Once = Once::new();
static TEST_LOCK: RwLock<()> = RwLock::new(());

/// The namespace of the test pods, and ServiceEntries with hosts that only the mesh resolves.
const MANIFEST: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: names, labels: {istio.io/dataplane-mode: ambient}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: names, namespace: names}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: api, namespace: names}
spec:
  hosts: [api.test]
  addresses: [240.240.0.1, "2001:2::1"]
  ports: [{number: 80, name: http, protocol: HTTP, targetPort: 8080}]
  resolution: STATIC
  location: MESH_INTERNAL
  workloadSelector: {labels: {app: backend}}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: wild, namespace: names}
spec:
  hosts: ["*.wild.test"]
  addresses: [240.240.0.2]
  ports: [{number: 80, name: http, protocol: HTTP}]
  resolution: DYNAMIC_DNS
  location: MESH_EXTERNAL
"#;

/// Manifest of a pod in the namespace `names`.
pub(crate) fn pod(name: &str, app: &str, node: &str, annotations: &str) -> String {
    format!(
        r#"
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: names, labels: {{app: {app}}}, annotations: {annotations}}}
spec:
  nodeName: {node}
  serviceAccountName: names
  terminationGracePeriodSeconds: 2
  containers:
  - name: app
    image: culvert/app
    env: [{{name: POD_NAME, valueFrom: {{fieldRef: {{fieldPath: metadata.name}}}}}}]
    readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}
    securityContext: {{capabilities: {{drop: [ALL]}}}}
"#
    )
}

pub(crate) const UNCAPTURED: &str = r#"{ambient.istio.io/dns-capture: "false"}"#;

/// The lab, shared with other tests that do not disrupt it.
pub(crate) fn lab() -> (&'static Lab, RwLockReadGuard<'static, ()>) {
    let guard = TEST_LOCK.read().unwrap_or_else(PoisonError::into_inner);
    let lab = populated_lab();
    // The longest timeout that ztunnel allows: by default it gives up on a server that stalls for 4 s.
    set_resolv_conf(lab, "", "options timeout:10\n");
    (lab, guard)
}

/// The lab, locked for a test that breaks something and restores it before it ends.
pub(crate) fn lab_exclusive() -> (&'static Lab, RwLockWriteGuard<'static, ()>) {
    let guard = TEST_LOCK.write().unwrap_or_else(PoisonError::into_inner);
    (populated_lab(), guard)
}

/// Adds lines before and after the nodes' original resolv.conf, and waits until node a's ztunnel has reloaded it.
pub(crate) fn set_resolv_conf(lab: &Lab, before: &str, after: &str) {
    static ORIGINAL: OnceLock<String> = OnceLock::new();
    static WRITE_LOCK: Mutex<()> = Mutex::new(());
    let _lock = WRITE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let path = lab.state().resolv_conf();
    let current = std::fs::read_to_string(&path).unwrap();
    let desired = format!(
        "{before}{}{after}",
        ORIGINAL.get_or_init(|| current.clone())
    );
    if desired == current {
        return;
    }
    let reloads = || {
        lab.log("ztunnel-a")
            .unwrap()
            .matches("\"upstream DNS servers\"")
            .count()
    };
    let earlier = reloads();
    // Written in place: the nodes see this same inode.
    std::fs::write(&path, desired).unwrap();
    eventually("the proxy has read the file", HANG_TIMEOUT, || {
        ensure!(reloads() > earlier, "not yet");
        Ok(())
    })
    .unwrap();
}

fn populated_lab() -> &'static Lab {
    let lab = SHARED.lab();
    POPULATED.call_once(|| {
        lab.restart_control_plane_with("EGRESS_SERVICE_ENTRY_NAMESPACES=names")
            .unwrap();
        let pods = [
            pod("asker", "asker", "node-a", "{}"),
            pod("plain", "plain", "node-a", UNCAPTURED),
            pod("backend", "backend", "node-b", "{}"),
        ];
        lab.apply(&[MANIFEST, &pods.join("---")].join("---"))
            .unwrap();
        for name in ["names/asker", "names/plain", "names/backend"] {
            lab.wait_ready(name).unwrap();
        }
        lab.wait_for_workload(Node::A, "names/backend", |backend| {
            backend["protocol"] == "HBONE" && backend["status"] == "Healthy"
        })
        .unwrap();
        eventually("the ServiceEntry hosts resolve", HANG_TIMEOUT, || {
            for host in ["api.test", "x.wild.test"] {
                let result = query(lab, "names/asker", &[host]);
                ensure!(result.message()?.rcode == "NOERROR", "{result:?}");
            }
            Ok(())
        })
        .unwrap();
    });
    lab
}

/// Sends a query from inside a pod and returns the result, successful or not.
pub(crate) fn query(lab: &Lab, pod: &str, query_args: &[&str]) -> ResolveReport {
    let timeout = HANG_TIMEOUT.as_millis().to_string();
    let arguments = [&["resolve", "--patience", &timeout], query_args].concat();
    lab.exec_json(pod, &arguments).unwrap()
}

/// Sends a query and asserts that a response arrives.
pub(crate) fn query_ok(lab: &Lab, pod: &str, query_args: &[&str]) -> ResolveReport {
    let result = query(lab, pod, query_args);
    assert_eq!(
        result.outcome,
        Outcome::Done,
        "{pod}: {query_args:?}: {result:?}\n{}",
        lab.log("resolver").unwrap_or_default()
    );
    result
}

/// The sorted addresses of one record type in the answer section.
pub(crate) fn addresses(result: &ResolveReport, record_type: &str) -> Vec<String> {
    let message = result.message().unwrap();
    assert_eq!(message.rcode, "NOERROR", "{result:?}");
    let mut found: Vec<String> = message
        .data(record_type)
        .into_iter()
        .map(str::to_owned)
        .collect();
    found.sort();
    found
}

/// The response without its ID.
pub(crate) fn response_bytes(result: &ResolveReport) -> Vec<u8> {
    unhex(&result.response).unwrap().split_off(2)
}

/// The upstream server's log lines for queries of this name and these types: transport, source IP, name, type.
pub(crate) fn upstream_queries(lab: &Lab, name: &str, types: &[&str]) -> Vec<String> {
    let log = lab.log("resolver").unwrap();
    let is_match = |line: &&str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        matches!(fields[..], [_, _, queried, record_type] if queried == name && types.contains(&record_type))
    };
    log.lines().filter(is_match).map(str::to_owned).collect()
}
