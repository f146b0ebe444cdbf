// SPDX-License-Identifier: Apache-2.0
//! A pool of API servers for tests. Starting one takes about five CPU seconds; emptying one takes milliseconds.
//!
//! A server has one user at a time. Before the next one gets it, everything created since its start is deleted.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use http::Method;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::admin::Admin;
use super::server::Server;
use crate::host::HANG_TIMEOUT;

static IDLE: Mutex<Vec<(PooledServer, Watchdog)>> = Mutex::new(Vec::new());

/// A server with the state that it is reset to.
pub(super) struct PooledServer {
    pub(super) server: Server,
    pub(super) baseline: Baseline,
}

/// The state of a server before its first user.
pub(super) struct Baseline {
    /// Holds the server's keys, logs and store.
    dir: TempDir,
    version: u64,
    counts: CacheCounts,
}

impl Baseline {
    /// Records the state of a server that has just become ready.
    pub(super) async fn record(dir: TempDir, admin: &Admin) -> Result<Self> {
        // The server may create its own Service after it is ready. That must not be deleted, or reappear during a test.
        let service = "/api/v1/namespaces/default/services/kubernetes";
        let deadline = Instant::now() + HANG_TIMEOUT;
        while let Err(error) = admin.call(Method::GET, service, None).await {
            ensure!(Instant::now() < deadline, "GET {service}: {error}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let list = admin.call(Method::GET, "/api/v1/namespaces", None).await?;
        let version = list["metadata"]["resourceVersion"].as_str();
        Ok(Self {
            dir,
            version: version.context("no resource version")?.parse()?,
            counts: CacheCounts::read(admin).await?,
        })
    }

    /// Deletes what earlier users have left, and waits until the server's caches agree.
    pub(super) async fn restore(&self, server: &Server, admin: &Admin) -> Result<()> {
        let path = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings";
        let bindings = admin.call(Method::GET, path, None).await?;
        if bindings["items"][0].is_object() {
            server.delete_created_after(self.version).await?;
            wait_for_admission_reload(admin).await?;
        }
        let deadline = Instant::now() + HANG_TIMEOUT;
        loop {
            // Repeated, because the server may write an object back before it sees that its owner is gone.
            server.delete_created_after(self.version).await?;
            let now = CacheCounts::read(admin).await?;
            if now == self.counts {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "the API server has {now:?}, not {:?}",
                self.counts
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Waits until deleted admission policies are no longer enforced. The server reloads its policies once a second and
/// does not report it, so this adds a policy that denies one unique name and waits for that denial.
async fn wait_for_admission_reload(admin: &Admin) -> Result<()> {
    let name = format!("probe-{}", rand::random::<u64>());
    let object = |kind: &str, spec: Value| {
        let version = "admissionregistration.k8s.io/v1";
        json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec})
    };
    let policy = json!({
        "matchConstraints": {"resourceRules": [{
            "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"],
            "resources": ["namespaces"], "resourceNames": [name],
        }]},
        "validations": [{"expression": "false"}],
    });
    let binding = json!({"policyName": name, "validationActions": ["Deny"]});
    admin
        .put(&object("ValidatingAdmissionPolicy", policy))
        .await?;
    admin
        .put(&object("ValidatingAdmissionPolicyBinding", binding))
        .await?;

    let namespace = json!({"metadata": {"name": name}});
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        let body = Some(("application/json", &namespace));
        match admin
            .call(Method::POST, "/api/v1/namespaces?dryRun=All", body)
            .await
        {
            Err(error) if error.to_string().contains(&format!("Policy '{name}'")) => return Ok(()),
            result => ensure!(
                Instant::now() < deadline,
                "{name} is not denied: {result:?}"
            ),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Object counts in the API server's caches.
#[derive(Debug, PartialEq, Eq)]
struct CacheCounts {
    api_groups: usize,
    namespaces: usize,
}

impl CacheCounts {
    async fn read(admin: &Admin) -> Result<Self> {
        let count = async |path: &str, field: &str| {
            let list = admin.call(Method::GET, path, None).await?;
            anyhow::Ok(list[field].as_array().map_or(0, Vec::len))
        };
        Ok(Self {
            api_groups: count("/apis", "groups").await?,
            namespaces: count("/api/v1/namespaces?resourceVersion=0", "items").await?,
        })
    }
}

/// An idle server that still runs, if there is one.
pub(super) fn take() -> Option<PooledServer> {
    loop {
        let (mut pooled, _watchdog) = IDLE.lock().pop()?;
        if pooled.server.ensure_running().is_ok() {
            return Some(pooled);
        }
    }
}

/// Returns a server to the pool. It is dropped instead if it was killed or its watchdog fails to start.
pub(super) fn release(mut pooled: PooledServer) {
    pooled.server.stop_controllers();
    if pooled.server.ensure_running().is_ok()
        && let Ok(watchdog) = Watchdog::start(&pooled)
    {
        IDLE.lock().push((pooled, watchdog));
    }
}

/// Kills an idle server when this process exits, since statics are never dropped. Dropping the watchdog cancels that.
struct Watchdog(Child);

impl Watchdog {
    fn start(pooled: &PooledServer) -> std::io::Result<Self> {
        // `read` returns when this process's end of the pipe closes.
        Command::new("sh")
            .args([
                "-c",
                r#"read -r _; kill -KILL "$1" "$2"; rm -rf "$3""#,
                "watchdog",
            ])
            .args(pooled.server.pids().map(|pid| pid.to_string()))
            .arg(pooled.baseline.dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map(Self)
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        let _already_gone = self.0.kill();
        let _reaped = self.0.wait();
    }
}
