// SPDX-License-Identifier: Apache-2.0
//! Test fixture: an API server, a control plane that watches it, polling helpers and object builders.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use cluster::Kind;
use e2e::control_plane::client::{ClientFactory, ResourceVersions, XdsClient};
use e2e::control_plane::{ControlPlane, Source};
use e2e::handle::HANG_TIMEOUT;
use e2e::host::binaries;
use e2e::host::environment::Environment;
use e2e::kubernetes::Cluster;
use e2e::kubernetes::tokens::AUDIENCE;
use serde_json::{Value, json};

/// Settings of every control plane in this suite: frequent polling, and a Lease that never expires unless a test
/// shortens it.
const SETTINGS: [(&str, &str); 5] = [
    ("KUBERNETES_POLL_INTERVAL", "250ms"),
    ("CA_ROOT_SETTLE_TIME", "500ms"),
    ("LEASE_DURATION", "1h"),
    ("LEASE_RENEW_DEADLINE", "30m"),
    ("LEASE_RETRY_PERIOD", "500ms"),
];

pub(crate) struct Fixture {
    // Fields are dropped in this order.
    pub(crate) plane: ControlPlane,
    pub(crate) cluster: Cluster,
}

impl Fixture {
    /// Starts a cluster with these objects and their CRDs, and a control plane that watches it.
    pub(crate) async fn with(objects: &[Value]) -> Result<Self> {
        Self::with_setup(objects, |_| {}).await
    }

    /// Like [`Self::with`], but calls `prepare` just before the control plane starts.
    pub(crate) async fn with_setup(
        objects: &[Value],
        prepare: impl FnOnce(&Cluster),
    ) -> Result<Self> {
        let cluster = cluster_with(objects).await?;
        prepare(&cluster);
        let plane = replica(&cluster, Replica::A, "").await?;
        Ok(Self { plane, cluster })
    }

    /// Returns the control plane's `/debug/ca` page.
    pub(crate) async fn ca_status(&self) -> Result<Value> {
        self.plane.admin_page("/debug/ca").await
    }

    /// Opens a new xDS stream and returns it with the initial workloads and services.
    pub(crate) async fn addresses(&self) -> Result<(XdsClient, ResourceVersions)> {
        let clients = ClientFactory::new(&self.plane)?;
        let client = XdsClient::open(&clients, 0, &ResourceVersions::default()).await?;
        client.initial_sync().await
    }

    /// Waits until a resource with this name is present in, or absent from, the config dump.
    pub(crate) async fn wait_served(&self, name: &str, expected: bool) -> Result<()> {
        self.wait_for_page(&format!("/debug/config_dump?name={name}"), |dump| {
            dump.to_string().contains(name) == expected
        })
        .await
    }

    /// Waits until a debug page satisfies `predicate`.
    pub(crate) async fn wait_for_page(
        &self,
        page: &str,
        predicate: impl Fn(&Value) -> bool,
    ) -> Result<()> {
        let result = wait_for_page(&self.plane, page, predicate).await;
        result.with_context(|| format!("log: {}", self.log()))
    }

    /// Waits until the log contains `text`. The log is written asynchronously.
    pub(crate) async fn wait_for_log(&self, text: &str) -> Result<()> {
        let deadline = Instant::now() + HANG_TIMEOUT;
        while !self.log().contains(text) {
            if Instant::now() > deadline {
                bail!("not logged: {text}; log: {}", self.log());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.cluster.dir().join("log")).unwrap_or_default()
    }
}

/// Waits until a debug page of a control plane satisfies `predicate`.
pub(crate) async fn wait_for_page(
    plane: &ControlPlane,
    page: &str,
    predicate: impl Fn(&Value) -> bool,
) -> Result<()> {
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        let body = plane.admin_page(page).await?;
        if predicate(&body) {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "timed out waiting for {page}: {body}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns a cluster with these objects, their CRDs and a ztunnel pod, but no control plane.
pub(crate) async fn cluster_with(objects: &[Value]) -> Result<Cluster> {
    let cluster = Cluster::pooled().await?;
    let node = [
        namespace("istio-system"),
        account("istio-system", "ztunnel"),
        ztunnel(),
    ];
    for object in node.iter().chain([&namespace("shop")]).chain(objects) {
        if let Some(kind) = custom_kind(object) {
            cluster.install_crd_for(kind).await?;
        }
        cluster.put(object).await?;
    }
    Ok(cluster)
}

/// Selects the API server user that a control plane replica authenticates as.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Replica {
    A,
    B,
}

/// Starts a control plane that watches `cluster`. Its state and log are in the subdirectory `dir`, so a replica
/// restarted with the same `dir` finds the previous state.
pub(crate) async fn replica(cluster: &Cluster, user: Replica, dir: &str) -> Result<ControlPlane> {
    replica_with(cluster, user, dir, &[]).await
}

/// Like [`replica`], with variables that override [`SETTINGS`]. An empty value selects the default.
pub(crate) async fn replica_with(
    cluster: &Cluster,
    user: Replica,
    dir: &str,
    variables: &[(&str, &str)],
) -> Result<ControlPlane> {
    let environment = Environment::from_process();
    let e2e = Path::new(env!("CARGO_BIN_EXE_e2e"));
    let programs = binaries::build_only(&["istiod-lite"], &environment, e2e)?;
    let kubeconfig = match user {
        Replica::A => cluster.kubeconfig(),
        Replica::B => cluster.second_kubeconfig(),
    };
    let source = Source::Kubernetes {
        kubeconfig: &kubeconfig,
        token: cluster.token(&ztunnel(), AUDIENCE).await?,
    };
    let root = cluster.dir().join(dir);
    ControlPlane::start_with(&programs, &root, source, &[&SETTINGS, variables].concat()).await
}

/// The leader election Lease.
pub(crate) fn lease() -> Value {
    json!({
        "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
        "metadata": {"namespace": "istio-system", "name": "istiod-lite-leader"},
    })
}

/// Waits until the Lease's holder satisfies `predicate`, and returns it.
pub(crate) async fn wait_for_leader(
    cluster: &Cluster,
    predicate: impl Fn(&str) -> bool,
) -> Result<String> {
    let name = |lease: &Value| lease["spec"]["holderIdentity"].as_str().map(str::to_owned);
    let current = wait_for(cluster, &lease(), |lease| {
        name(lease).is_some_and(|name| predicate(&name))
    })
    .await?;
    Ok(name(&current).unwrap_or_default())
}

/// Waits until the Lease has been renewed by an attempt that began after this call.
pub(crate) async fn wait_for_renewal(cluster: &Cluster) -> Result<()> {
    let version = |lease: &Value| lease["metadata"]["resourceVersion"].clone();
    let mut last = cluster.get(&lease()).await?;
    // The first renewal may already have been in flight.
    for _renewal in 0..2 {
        last = wait_for(cluster, &lease(), |current| {
            version(current) != version(&last)
        })
        .await?;
    }
    Ok(())
}

/// Waits until an object exists and satisfies `predicate`, and returns it.
pub(crate) async fn wait_for(
    cluster: &Cluster,
    object: &Value,
    predicate: impl Fn(&Value) -> bool,
) -> Result<Value> {
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        let current = cluster.get(object).await;
        if let Ok(current) = &current
            && predicate(current)
        {
            return Ok(current.clone());
        }
        ensure!(
            Instant::now() < deadline,
            "timed out waiting for the object: {current:?}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns the object's kind if it needs a CRD.
fn custom_kind(object: &Value) -> Option<Kind> {
    let (group, _version) = object["apiVersion"].as_str()?.split_once('/')?;
    let kind = Kind::find(group, object["kind"].as_str()?).filter(|kind| !kind.is_advisory())?;
    (group.contains('.') && kind != Kind::EndpointSlice).then_some(kind)
}

pub(crate) fn namespace(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
}

pub(crate) fn account(namespace: &str, name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "ServiceAccount",
        "metadata": {"namespace": namespace, "name": name},
    })
}

/// The ztunnel pod of node-a.
pub(crate) fn ztunnel() -> Value {
    running_pod("istio-system", "ztunnel-a", "ztunnel", "node-a", "10.0.0.1")
}

/// A pod in `shop` on node-a, with the service account `default`.
pub(crate) fn pod(name: &str, ip: &str) -> Value {
    running_pod("shop", name, "default", "node-a", ip)
}

/// A running pod, as a kubelet would report it.
pub(crate) fn running_pod(
    namespace: &str,
    name: &str,
    account: &str,
    node: &str,
    ip: &str,
) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": namespace, "name": name, "labels": {"app": name}},
        "spec": {
            "nodeName": node, "serviceAccountName": account,
            "containers": [{"name": "app", "image": "app"}],
        },
        "status": {
            "phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}],
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    })
}

/// The xDS resource name of a pod in `shop`.
pub(crate) fn workload(name: &str) -> String {
    format!("Kubernetes//Pod/shop/{name}")
}

pub(crate) fn policy(name: &str, rules: &Value) -> Value {
    json!({
        "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy",
        "metadata": {"namespace": "shop", "name": name},
        "spec": {"action": "DENY", "rules": rules},
    })
}

pub(crate) fn deny(ports: &[&str]) -> Value {
    json!([{"to": [{"operation": {"ports": ports}}]}])
}
