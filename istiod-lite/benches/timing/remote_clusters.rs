// SPDX-License-Identifier: Apache-2.0
//! Remote clusters: the control plane's memory with ten of them, and how soon it notices a partition.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::remote_cluster::{ApiServer, Mode, remote_secret, replica, service};
use crate::support::{TestServer, page};

const CLUSTERS: usize = 10;
const PODS_PER_SERVICE: usize = 10;
/// For a mesh pod of a service that is not shared.
const MAX_KIB_PER_OTHER_POD: f64 = 1.0;

/// The services of a cluster with their pods. The first `global` are global.
fn objects(cluster: usize, global: usize, other: usize) -> impl Iterator<Item = Value> {
    (0..global + other).flat_map(move |number| {
        let app = format!("app-{number}");
        let address =
            |network: usize, host: usize| format!("10.{network}.{}.{}", host / 250, host % 250 + 1);
        let service = service(&app, &address(96, number), &(number < global).to_string());
        let pod = move |index| {
            let mut pod = replica(&app, index, &address(cluster, number * PODS_PER_SERVICE + index));
            pod["metadata"]["generateName"] = format!("{app}-").into();
            pod["metadata"]["ownerReferences"] = json!([{"apiVersion": "apps/v1", "kind": "StatefulSet", "name": app, "uid": app, "controller": true}]);
            pod
        };
        [service].into_iter().chain((0..PODS_PER_SERVICE).map(pod))
    })
}

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

async fn wait_for(admin: SocketAddr, path: &str, text: &str) {
    let start = Instant::now();
    while !page(admin, path).await.contains(text) {
        assert!(
            start.elapsed() < Duration::from_secs(600),
            "no {text} in {path}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The peak of the resident memory, in MiB, of a new process that has synced all clusters.
async fn peak_memory(global: usize, other: usize) -> f64 {
    let directory = tempfile::tempdir().expect("a directory");
    let mut local: Vec<Value> = objects(0, global, 0).collect();
    let mut remotes = Vec::new();
    for cluster in 1..=CLUSTERS {
        let remote = ApiServer::start(objects(cluster, global, other)).await;
        local.push(remote_secret(
            &format!("c{cluster}"),
            &remote.url(),
            &json!({}),
        ));
        remotes.push(remote);
    }
    let path = |name: &str| directory.path().join(name);
    fs::create_dir(path("manifests")).expect("created");
    for (number, object) in local.iter().enumerate() {
        fs::write(
            path(&format!("manifests/{number}.json")),
            object.to_string(),
        )
        .expect("written");
    }
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    fs::write(path("jwks.json"), crate::support::jwks(&key)).expect("written");
    let mut command = Command::new(env!("CARGO_BIN_EXE_istiod-lite"));
    command
        .current_dir(&directory)
        .env_clear()
        .env("LOG_FORMAT", "json")
        .stdout(Stdio::piped());
    command.args([
        "--source=dir:manifests",
        "--state=state",
        "--jwks=jwks.json",
        "--issuer=lab",
    ]);
    command.args(["listen", "admin", "monitoring"].map(|flag| format!("--{flag}=127.0.0.1:0")));
    command.args(["--multi-network=true", "--remote-cluster-timeout=10m"]);
    let mut process = Process(command.spawn().expect("started"));
    let mut log = BufReader::new(process.0.stdout.take().expect("a pipe"))
        .lines()
        .map_while(Result::ok);
    let admin = log.find_map(|line| {
        serde_json::from_str::<Value>(&line).ok()?["admin"]
            .as_str()?
            .parse()
            .ok()
    });
    let admin = admin.expect("the log has the admin address");
    std::thread::spawn(move || log.for_each(drop));

    wait_for(admin, "/ready", "200 OK").await;
    let status = fs::read_to_string(format!("/proc/{}/status", process.0.id())).expect("read");
    let mebibytes = |field: &str| {
        let kibibytes = status
            .split_once(field)
            .and_then(|(_, rest)| rest.split_whitespace().next());
        kibibytes
            .and_then(|text| text.parse::<f64>().ok())
            .expect("a size")
            / 1024.0
    };
    let listed = page(admin, "/debug/clusterz").await;
    let listed: Vec<Value> =
        serde_json::from_str(listed.split_once("\r\n\r\n").expect("a body").1).expect("JSON");
    let is_complete = |entry: &&Value| {
        entry["syncStatus"] == "synced" && entry["endpoints"] == global * PODS_PER_SERVICE
    };
    assert_eq!(
        listed[1..].iter().filter(is_complete).count(),
        CLUSTERS,
        "{listed:?}"
    );
    let (resident, peak) = (mebibytes("VmRSS:"), mebibytes("VmHWM:"));
    println!(
        "{global} global and {other} other services per cluster: {resident:.1} MiB, peak {peak:.1} MiB"
    );
    peak
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_of_an_unshared_service_costs_less_than_a_kibibyte() {
    let base = peak_memory(10, 50).await;
    let more_others = peak_memory(10, 500).await;
    let more_global = peak_memory(100, 50).await;
    let added_pods = (90 * PODS_PER_SERVICE * (CLUSTERS + 1)) as f64;
    println!(
        "{:.1} KiB per pod of a global service",
        (more_global - base) * 1024.0 / added_pods
    );

    let per_other_pod = (more_others - base) * 1024.0 / (450 * PODS_PER_SERVICE * CLUSTERS) as f64;
    println!("{per_other_pod:.2} KiB per pod of another service");
    assert!(per_other_pod < MAX_KIB_PER_OTHER_POD);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_partition_is_noticed_within_20_seconds() {
    let remote = ApiServer::start(objects(1, 1, 0)).await;
    let secret = remote_secret("east", &remote.url(), &json!({}));
    let server = TestServer::start_with(&[("east.json", secret)], &["--multi-network=true"]).await;
    wait_for(server.running.admin, "/ready", "200 OK").await;
    remote.set_mode(Mode::Silent);
    let start = Instant::now();
    wait_for(server.running.admin, "/debug/problems", "is disconnected").await;
    println!("disconnected after {:?}", start.elapsed());
    // The margin is for polling.
    assert!(start.elapsed() < Duration::from_millis(20_500));
}
