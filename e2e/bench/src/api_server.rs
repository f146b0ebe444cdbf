// SPDX-License-Identifier: Apache-2.0
//! Control plane benchmark against a real API server, populated with pods, services and policies by concurrent clients.
//!
//! ```text
//!  objects ─► kube-apiserver ─► istiod-lite starts ─► first client synced ─► all clients synced
//!    └── a pod's readiness changes ─► the last client receives the push       (repeated)
//!    └── rolling update of pods ─► the last client has received all changes
//! ```

mod istiod;

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use cluster::Kind;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::control_plane::{
    CHANGES, ControlPlaneArgs, PodClients, kib_per_client, median, memory_within_bounds,
    resolve_bin_dir,
};
use e2e::control_plane::client::{ClientFactory, ResourceVersions, XdsClient};
use e2e::control_plane::{ControlPlane, Source};
use e2e::host::environment::Environment;
use e2e::kubernetes::Cluster;
use e2e::kubernetes::tokens::AUDIENCE;

/// Bound on the time from the API server accepting a pod update until the last client receives it.
const MAX_PUSH_LATENCY: Duration = Duration::from_millis(50);
/// Bound on memory per pod after the initial sync.
const MAX_KIB_PER_POD: f64 = 10.0;
/// Concurrent requests to the API server.
const CONCURRENCY: usize = 32;
const NAMESPACE: &str = "bench";

/// Results for one cluster size. Times are in milliseconds unless noted.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(super) struct Row {
    pub pods: usize,
    pub services: usize,
    pub policies: usize,
    /// Seconds to create all objects. This measures the API server, not the control plane.
    pub populated_s: f64,
    /// Time and CPU time from process start until the first client is synced.
    pub first_state: f64,
    pub first_state_cpu: f64,
    /// Resident memory at that point; the time until all clients are synced; and the peak memory of the whole run.
    pub kib_per_pod: f64,
    pub all_clients: f64,
    pub peak_mib: f64,
    /// The growth of resident memory for each further synced client.
    pub kib_per_client: f64,
    /// Time from the API server accepting a readiness change until the last client receives it.
    pub push: f64,
    /// Pods replaced in a rolling update, and the time until every client has received all changes.
    pub replaced: usize,
    pub rolling: f64,
    /// Time until all reconnecting clients are synced, and the number of resources resent.
    pub reconnect: f64,
    pub sent_again: usize,
}

impl Row {
    fn within_bounds(&self) -> bool {
        let max = MAX_PUSH_LATENCY.as_secs_f64() * 1e3;
        self.push <= max
            && self.kib_per_pod <= MAX_KIB_PER_POD
            && self.sent_again == 0
            && memory_within_bounds(self.pods, self.kib_per_client, self.peak_mib)
    }
}

/// Measures each cluster size once and prints the results. Returns whether all bounds are met.
pub(super) fn run(args: &ControlPlaneArgs, environment: &Environment) -> Result<bool> {
    let bin_dir = resolve_bin_dir(args, environment)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    if let Some(program) = &args.istiod {
        return runtime
            .block_on(istiod::compare(&bin_dir, program, args))
            .map(|()| true);
    }

    let mut rows = Vec::new();
    for pods in &args.pods {
        rows.push(runtime.block_on(measure(&bin_dir, *pods, args))?);
    }
    if args.json {
        println!("{}", serde_json::to_string_pretty(&rows)?);
    } else {
        print_table(&rows, args.clients);
    }
    Ok(rows.iter().all(Row::within_bounds))
}

async fn measure(bin_dir: &Path, pods: usize, args: &ControlPlaneArgs) -> Result<Row> {
    let ControlPlaneArgs {
        services, policies, ..
    } = *args;
    let cluster = Cluster::start().await?;
    let start = Instant::now();
    populate(&cluster, pods, services, policies).await?;
    let populated = start.elapsed();
    let tokens = add_clients(&cluster, args.clients).await?;

    let started = Instant::now();
    let source = Source::Kubernetes {
        kubeconfig: &cluster.kubeconfig(),
        token: tokens[0].clone(),
    };
    let plane = ControlPlane::start(bin_dir, cluster.dir(), source).await?;
    let connector = ClientFactory::new(&plane)?;
    let client = XdsClient::open(&connector, 0, &ResourceVersions::default()).await?;
    let (first, versions) = client.initial_sync().await?;
    let first_state = started.elapsed();
    let first_state_cpu = plane.cpu_seconds()?;
    ensure!(
        versions.len() >= pods + services,
        "only {} of {pods} pods and {services} services arrived",
        versions.len()
    );
    let first_kib = plane.memory_kib("VmRSS")?;
    let kib_per_pod = first_kib as f64 / pods as f64;

    let pod_clients = PodClients::new(&plane, &tokens)?;
    let start = Instant::now();
    let (mut clients, _) = pod_clients.sync(1, ResourceVersions::default()).await?;
    clients.push(first);
    let all_clients = start.elapsed();
    let kib_per_client = kib_per_client(&plane, first_kib, args.clients)?;

    let mut pushes = Vec::new();
    for version in 0..CHANGES {
        let (push, updated) = measure_push(&cluster, services, version % 2 == 1, clients).await?;
        pushes.push(push);
        clients = updated;
    }
    let replaced = args.replaced.min(pods);
    let (rolling, clients) = rolling_update(&cluster, pods, services, replaced, clients).await?;

    drop(clients);
    let versions = XdsClient::open(&connector, 0, &ResourceVersions::default())
        .await?
        .initial_sync()
        .await?
        .1;
    let start = Instant::now();
    let (_, sent_again) = pod_clients.sync(0, versions).await?;
    let reconnect = start.elapsed();
    let peak_mib = plane.memory_kib("VmHWM")? as f64 / 1024.0;
    plane.stop().await?;
    let milliseconds = |time: Duration| time.as_secs_f64() * 1e3;
    Ok(Row {
        pods,
        services,
        policies,
        populated_s: populated.as_secs_f64(),
        first_state: milliseconds(first_state),
        first_state_cpu: first_state_cpu * 1e3,
        kib_per_pod,
        all_clients: milliseconds(all_clients),
        peak_mib,
        kib_per_client,
        push: milliseconds(median(&mut pushes)),
        replaced,
        rolling: milliseconds(rolling),
        reconnect: milliseconds(reconnect),
        sent_again,
    })
}

async fn populate(cluster: &Cluster, pods: usize, services: usize, policies: usize) -> Result<()> {
    cluster.install_crd_for(Kind::AuthorizationPolicy).await?;
    for name in ["istio-system", NAMESPACE] {
        let namespace =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        cluster.put(&namespace).await?;
    }
    let account = json!({
        "apiVersion": "v1", "kind": "ServiceAccount",
        "metadata": {"namespace": "istio-system", "name": "ztunnel"},
    });
    cluster.put(&account).await?;
    put_all(cluster, 0..services, service).await?;
    put_all(cluster, 0..policies, |number| policy(number, services)).await?;
    put_all(cluster, 0..pods, |number| pod(number, services, true)).await
}

/// Creates the clients' pods, and returns their tokens.
async fn add_clients(cluster: &Cluster, count: usize) -> Result<Vec<String>> {
    let mut tokens = Vec::new();
    for pod in (0..count).map(ztunnel_pod) {
        cluster.put(&pod).await?;
        tokens.push(cluster.token(&pod, AUDIENCE).await?);
    }
    Ok(tokens)
}

async fn put_all(
    cluster: &Cluster,
    numbers: Range<usize>,
    object: impl Fn(usize) -> Value,
) -> Result<()> {
    let put = |number| {
        let object = object(number);
        async move { cluster.put(&object).await }
    };
    let puts = stream::iter(numbers).map(put).buffer_unordered(CONCURRENCY);
    puts.try_collect().await
}

/// Changes a pod's readiness. Returns the time from the API server accepting it until the last client receives it.
async fn measure_push(
    cluster: &Cluster,
    services: usize,
    ready: bool,
    clients: Vec<XdsClient>,
) -> Result<(Duration, Vec<XdsClient>)> {
    let mut waiting = JoinSet::new();
    for client in clients {
        waiting.spawn(async move {
            let (client, resources) = client.next_push().await?;
            anyhow::Ok((client, resources, Instant::now()))
        });
    }
    cluster.put_status(&pod(0, services, ready)).await?;
    let accepted = Instant::now();
    let (mut updated, mut last) = (Vec::new(), accepted);
    while let Some(push) = waiting.join_next().await {
        let (client, resources, at) = push??;
        ensure!(
            resources == 1,
            "one pod changed, and {resources} resources were sent"
        );
        last = last.max(at);
        updated.push(client);
    }
    Ok((last.saturating_duration_since(accepted), updated))
}

/// Replaces old pods with new ones, as a rolling update does.
async fn rolling_update(
    cluster: &Cluster,
    pods: usize,
    services: usize,
    replaced: usize,
    clients: Vec<XdsClient>,
) -> Result<(Duration, Vec<XdsClient>)> {
    let mut waiting = JoinSet::new();
    for mut client in clients {
        waiting.spawn(async move {
            let (mut added, mut removed) = (BTreeSet::new(), 0);
            while added.len() < replaced || removed < replaced {
                let push = client.next_addresses().await?;
                let names = push.resources.into_iter().map(|resource| resource.name);
                added.extend(names.filter(|name| {
                    let number = name.rsplit_once("/pod-").map(|(_, number)| number.parse());
                    matches!(number, Some(Ok(number)) if (pods..).contains(&number))
                }));
                removed += push.removed_resources.len();
            }
            anyhow::Ok(client)
        });
    }
    let start = Instant::now();
    let replacements = (0..replaced).map(|number| async move {
        cluster.put(&pod(pods + number, services, true)).await?;
        cluster.begin_delete(&pod(number, services, true)).await
    });
    let replacements = stream::iter(replacements).buffer_unordered(CONCURRENCY);
    replacements.try_collect::<()>().await?;
    let mut updated = Vec::new();
    while let Some(client) = waiting.join_next().await {
        updated.push(client??);
    }
    Ok((start.elapsed(), updated))
}

fn ztunnel_pod(node: usize) -> Value {
    let name = format!("ztunnel-{node}");
    let ip = format!("10.0.{}.{}", (node + 1) >> 8, (node + 1) & 255);
    let mut pod = running_pod("istio-system", &name, "ztunnel", &ip, true);
    pod["spec"]["nodeName"] = json!(format!("node-{node}"));
    pod
}

fn pod(number: usize, services: usize, ready: bool) -> Value {
    let ip = format!(
        "10.{}.{}.{}",
        1 + (number >> 16),
        (number >> 8) & 255,
        number & 255
    );
    let mut pod = running_pod(NAMESPACE, &format!("pod-{number}"), "default", &ip, ready);
    pod["metadata"]["labels"] = json!({"app": format!("app-{}", number % services.max(1))});
    pod["spec"]["nodeName"] = json!(format!("node-{}", number / 100));
    pod
}

fn running_pod(namespace: &str, name: &str, account: &str, ip: &str, ready: bool) -> Value {
    let ready = if ready { "True" } else { "False" };
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": namespace, "name": name},
        "spec": {
            "nodeName": "node-0", "serviceAccountName": account,
            "containers": [{"name": "app", "image": "app"}],
        },
        "status": {
            "phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}],
            "conditions": [{"type": "Ready", "status": ready}],
        },
    })
}

fn service(number: usize) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"namespace": NAMESPACE, "name": format!("service-{number}")},
        "spec": {"selector": {"app": format!("app-{number}")}, "ports": [{"port": 80}]},
    })
}

fn policy(number: usize, services: usize) -> Value {
    json!({
        "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy",
        "metadata": {"namespace": NAMESPACE, "name": format!("policy-{number}")},
        "spec": {
            "selector": {"matchLabels": {"app": format!("app-{}", number % services.max(1))}},
            "action": "DENY", "rules": [{"to": [{"operation": {"ports": ["81"]}}]}],
        },
    })
}

fn print_table(rows: &[Row], clients: usize) {
    println!(
        "| pods, services, policies | populate (s) | first client synced (ms) | its CPU (ms) | KiB/pod | {clients} clients synced (ms) | KiB/client | peak (MiB) | readiness to last of {clients} (ms) | pods replaced | rolling update (ms) | {clients} reconnect (ms) | resent | within bounds |"
    );
    println!("|---|---|---|---|---|---|---|---|---|---|---|---|---|---|");
    for row in rows {
        println!(
            "| {}, {}, {} | {:.0} | {:.0} | {:.0} | {:.1} | {:.0} | {:.0} | {:.0} | {:.0} | {} | {:.0} | {:.0} | {} | {} |",
            row.pods,
            row.services,
            row.policies,
            row.populated_s,
            row.first_state,
            row.first_state_cpu,
            row.kib_per_pod,
            row.all_clients,
            row.kib_per_client,
            row.peak_mib,
            row.push,
            row.replaced,
            row.rolling,
            row.reconnect,
            row.sent_again,
            if row.within_bounds() { "yes" } else { "no" },
        );
    }
}
