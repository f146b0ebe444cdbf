// SPDX-License-Identifier: Apache-2.0
//! Benchmark of the directory source: initial load time, memory per pod and latency of one change. Usage: `load
//! [PODS]`.
//!
//! Runs twice: with all pods in one file, and with one manifest and one status file per pod.

use std::fs;
use std::path::Path;
use std::time::Instant;

use cluster::{Directory, Kind, ObjectKey, StatusPatch, StatusWriter};

fn pod(index: usize, version: usize) -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata:
  name: web-{index}
  namespace: default
  uid: 00000000-0000-0000-0000-{index:012}
  generateName: web-7d8f9c6b5-
  labels:
    app: web
    pod-template-hash: 7d8f9c6b5
    version: v{version}
  ownerReferences:
  - {{apiVersion: apps/v1, kind: ReplicaSet, name: web-7d8f9c6b5, uid: r, controller: true}}
spec:
  nodeName: node-{node}
  serviceAccountName: web
  containers:
  - name: web
    image: registry.example/web:1.2.3
    ports:
    - {{name: http, containerPort: 8080, protocol: TCP}}
    env:
    - {{name: LEVEL, value: info}}
    resources:
      requests: {{cpu: 100m, memory: 128Mi}}
    readinessProbe:
      httpGet: {{path: /ready, port: http}}
",
        node = index % 100,
    )
}

/// Resident memory in KiB.
fn resident_kib() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok())
        .unwrap_or_default()
}

async fn measure(name: &str, directory: &Path, pods: usize, change: impl FnOnce()) {
    let before = resident_kib();
    let start = Instant::now();
    let mut source = Directory::open(directory).expect("the directory exists");
    let first = source.next().await;
    let loaded = start.elapsed();
    assert_eq!(
        (first.events.len(), first.problems.len()),
        (pods, 0),
        "{:?}",
        first.problems.first()
    );
    drop(first);
    let bytes = resident_kib().saturating_sub(before) * 1024 / pods as u64;
    let start = Instant::now();
    change();
    let next = source.next().await;
    println!(
        "{name}: {pods} pods in {loaded:?}, {bytes} bytes each; {} changed in {:?}",
        next.events.len(),
        start.elapsed()
    );
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let pods: usize = std::env::args()
        .nth(1)
        .and_then(|pods| pods.parse().ok())
        .unwrap_or(50_000);
    let root = std::env::temp_dir().join(format!("cluster-load-{}", std::process::id()));
    let (single_file, file_per_pod) = (root.join("one"), root.join("many"));
    for directory in [&single_file, &file_per_pod] {
        fs::create_dir_all(directory).expect("a directory");
    }
    let all_pods = |version: usize| {
        (0..pods)
            .map(|index| pod(index, if index == 7 { version } else { 1 }) + "---\n")
            .collect::<String>()
    };
    fs::write(single_file.join("all.yaml"), all_pods(1)).expect("a file");
    for index in 0..pods {
        fs::write(file_per_pod.join(format!("{index}.yaml")), pod(index, 1)).expect("a file");
    }
    let kubelet = StatusWriter::new(&file_per_pod, "kubelet").expect("a valid manager name");
    for index in 0..pods {
        let status = serde_json::json!({"phase": "Running", "podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.1"}],
            "conditions": [{"type": "Ready", "status": "True"}]});
        let patch = StatusPatch {
            status: status.as_object().cloned().unwrap_or_default(),
            ..StatusPatch::default()
        };
        let key = ObjectKey::namespaced(Kind::Pod, "default", format!("web-{index}"));
        kubelet
            .write(
                &key,
                &format!("00000000-0000-0000-0000-{index:012}"),
                &patch,
            )
            .expect("a status");
    }
    let changed = all_pods(2);
    measure("one file", &single_file, pods, || {
        fs::write(single_file.join("all.yaml"), changed).expect("a file")
    })
    .await;
    let write = || fs::write(file_per_pod.join("7.yaml"), pod(7, 2)).expect("a file");
    measure("a file and a status each", &file_per_pod, pods, write).await;
    fs::remove_dir_all(&root).expect("removable");
}
