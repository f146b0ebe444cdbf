// SPDX-License-Identifier: Apache-2.0
//! Runs etcd, kube-apiserver and optionally kube-controller-manager, on free loopback ports.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};

use super::certificates;
use crate::host::loopback::{free_port, get, post};

/// Startup takes a few seconds, but 30 s on two busy CPUs.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// The nice value of etcd and the API server: nine times the CPU share of another process.
///
/// The API server aborts a write after 34 s, and no setting changes that. Writing an admission policy of `deploy/base`
/// takes up to 0.6 s of CPU time, which an equal share does not provide in time while several labs are under load.
const SERVER_PRIORITY: i32 = -10;

/// The token issuer, and the audience of tokens for the API server itself.
pub(super) const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";

/// The audit log file: one line per completed mutating request, and per request of a deployed control plane for Secrets.
pub(super) const AUDIT_LOG: &str = "audit.log";
const AUDIT_POLICY: &str = r#"{
    "apiVersion": "audit.k8s.io/v1", "kind": "Policy", "omitStages": ["RequestReceived"],
    "rules": [
        {"level": "Metadata", "users": ["system:serviceaccount:istio-system:istiod"], "resources": [{"resources": ["secrets"]}]},
        {"level": "None", "verbs": ["get", "list", "watch"]},
        {"level": "None", "userGroups": ["system:apiserver"]},
        {"level": "Metadata"}
    ]
}"#;

/// Options of an API server.
#[derive(Debug, Clone)]
pub struct ServerOptions {
    /// The listen address.
    pub address: SocketAddr,
    /// The Service CIDRs, comma-separated. One per IP family makes the cluster dual-stack.
    pub service_cidrs: String,
    /// The log directory, with one file per binary.
    pub log_dir: PathBuf,
    pub pods: PodAccess,
}

/// Whether the server and its cluster's pods reach each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PodAccess {
    /// No pods run, or their runtime connects them itself.
    None,
    /// Pods get a token and reach the server through the Service `kubernetes`. The server calls their webhooks.
    InCluster,
}

impl PodAccess {
    fn flags(self) -> Vec<String> {
        match self {
            Self::None => vec![
                "--endpoint-reconciler-type=none".to_owned(),
                // This plugin requires the `default` service account, which only a controller creates.
                "--disable-admission-plugins=ServiceAccount".to_owned(),
            ],
            Self::InCluster => vec![
                format!("--api-audiences={ISSUER},kubernetes.default.svc"),
                // The server's host has no kube-proxy, so it connects to a Service's endpoints.
                "--enable-aggregator-routing".to_owned(),
            ],
        }
    }
}

impl ServerOptions {
    /// Options for one test, on loopback.
    pub(super) fn for_test(dir: &Path) -> Result<Self> {
        Ok(Self {
            address: free_port()?,
            service_cidrs: "10.96.0.0/16".to_owned(),
            log_dir: dir.to_owned(),
            pods: PodAccess::None,
        })
    }
}

/// The processes of one cluster. They are killed on drop.
pub(super) struct Server {
    bin_dir: PathBuf,
    pub(super) dir: PathBuf,
    etcd: SocketAddr,
    pub(super) options: ServerOptions,
    store: Process,
    api: Process,
    controllers: Option<Process>,
}

/// A child process that is killed when it is dropped. It belongs to no runtime, so it can outlive a test's.
struct Process {
    child: Child,
    /// It has been reaped, so its id may be another process's.
    exited: bool,
}

impl Drop for Process {
    fn drop(&mut self) {
        let _already_gone = self.child.kill();
        let _reaped = self.child.wait();
    }
}

/// The name of the API server's binary and of its log.
pub const API_SERVER: &str = "kube-apiserver";
const CONTROLLER_MANAGER: &str = "kube-controller-manager";
const CONTROLLERS: &str = "namespace-controller,serviceaccount-controller,root-ca-certificate-publisher-controller,\
    endpointslice-controller,deployment-controller,replicaset-controller,statefulset-controller,daemonset-controller,\
    garbage-collector-controller,serviceaccount-token-controller,endpoints-controller,\
    endpointslice-mirroring-controller,job-controller,cronjob-controller,ttl-after-finished-controller,\
    clusterrole-aggregation-controller";

impl Server {
    /// Starts etcd and the API server, which may not be ready yet on return.
    pub(super) async fn start(bin_dir: &Path, dir: &Path, options: ServerOptions) -> Result<Self> {
        certificates::write(dir, options.address.ip())?;
        std::fs::write(dir.join("audit.json"), AUDIT_POLICY)
            .context("cannot write the audit policy")?;
        let (etcd, peers) = (free_port()?, free_port()?);
        let mut store = Command::new(bin_dir.join("etcd"));
        store
            .arg(format!("--data-dir={}", dir.join("etcd").display()))
            .arg(format!("--listen-client-urls=http://{etcd}"))
            .arg(format!("--advertise-client-urls=http://{etcd}"))
            .arg(format!("--listen-peer-urls=http://{peers}"))
            .arg("--log-level=warn")
            // Nothing here outlives the test.
            .env("ETCD_UNSAFE_NO_FSYNC", "true");
        let log = log_path(&options, "etcd");
        let mut store = spawn_with_priority(store, &log)?;
        let deadline = Instant::now() + READY_TIMEOUT;
        while !get(etcd, "/health")
            .await
            .is_ok_and(|response| response.contains("200 OK"))
        {
            ensure_running(&mut store, "etcd", &log)?;
            ensure!(
                Instant::now() < deadline,
                "etcd is not ready after {READY_TIMEOUT:?}"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let api = spawn_api_server(bin_dir, dir, etcd, &options)?;
        Ok(Self {
            bin_dir: bin_dir.to_owned(),
            dir: dir.to_owned(),
            etcd,
            options,
            store,
            api,
            controllers: None,
        })
    }

    /// Starts the controllers, as the administrator.
    pub(super) fn start_controllers(&mut self) -> Result<()> {
        let address = format!("https://{}", self.options.address);
        let kubeconfig = certificates::kubeconfig(&self.dir, "admin", &address);
        std::fs::write(self.dir.join("controllers.json"), kubeconfig.to_string())
            .context("cannot write a kubeconfig")?;
        let binary = self.bin_dir.join(CONTROLLER_MANAGER);
        ensure!(
            binary.is_file(),
            "no {CONTROLLER_MANAGER} in {}: add it there, or unset KUBEBUILDER_ASSETS",
            self.bin_dir.display()
        );
        let file = |flag: &str, name: &str| format!("--{flag}={}", self.dir.join(name).display());
        let mut controllers = Command::new(binary);
        controllers
            .args([
                file("kubeconfig", "controllers.json"),
                file("service-account-private-key-file", "accounts.key"),
                file("root-ca-file", "ca.crt"),
            ])
            .arg(format!("--controllers={CONTROLLERS}"))
            // A single instance needs no leader election or serving port, and no client-side throttling.
            .args(["--leader-elect=false", "--secure-port=0"])
            .args(["--kube-api-qps=500", "--kube-api-burst=1000"]);
        let log = log_path(&self.options, CONTROLLER_MANAGER);
        self.controllers = Some(spawn(controllers, &log)?);
        Ok(())
    }

    /// Fails if the API server has exited.
    pub(super) fn ensure_running(&mut self) -> Result<()> {
        ensure_running(
            &mut self.api,
            API_SERVER,
            &log_path(&self.options, API_SERVER),
        )
    }

    /// The API server's PID, until its exit has been observed.
    pub(super) fn pid(&self) -> Option<u32> {
        (!self.api.exited).then(|| self.api.child.id())
    }

    /// The process ids of the API server and of etcd, whether or not they still run.
    pub(super) fn pids(&self) -> [u32; 2] {
        [&self.api, &self.store].map(|process| process.child.id())
    }

    /// Kills the controllers, if they were started.
    pub(super) fn stop_controllers(&mut self) {
        self.controllers = None;
    }

    /// Restarts the controllers if they have exited.
    pub(super) fn restart_exited_controllers(&mut self) -> Result<()> {
        let exited = match &mut self.controllers {
            Some(controllers) => controllers.child.try_wait()?.is_some(),
            None => false,
        };
        if exited {
            self.start_controllers()?;
        }
        Ok(())
    }

    /// Kills the API server, simulating a crash.
    pub(super) fn kill(&mut self) -> Result<()> {
        let killed = self.api.child.kill().and_then(|()| self.api.child.wait());
        self.api.exited = true;
        killed.map(drop).context("cannot kill kube-apiserver")
    }

    /// Restarts the API server on the same port and with the same data.
    pub(super) fn restart(&mut self) -> Result<()> {
        self.api = spawn_api_server(&self.bin_dir, &self.dir, self.etcd, &self.options)?;
        Ok(())
    }

    /// Compacts etcd's history before this revision.
    pub(super) async fn compact(&self, version: &str) -> Result<()> {
        let request = json!({"revision": version, "physical": true});
        self.call_etcd("compaction", &request).await.map(drop)
    }

    /// Deletes from etcd all that was created after this version. No finalizer or controller is involved; the API
    /// server sees ordinary deletions.
    pub(super) async fn delete_created_after(&self, version: u64) -> Result<()> {
        /// etcd's default limit for one transaction.
        const MAX_OPERATIONS: usize = 128;
        // In base64; a zero byte at both ends selects every key.
        let request = json!({
            "key": "AA==", "range_end": "AA==", "keys_only": true, "min_create_revision": version + 1,
        });
        let found = self.call_etcd("range", &request).await?;
        let entries = found["kvs"].as_array().map_or(&[][..], Vec::as_slice);
        for entries in entries.chunks(MAX_OPERATIONS) {
            let delete = |entry: &Value| json!({"request_delete_range": {"key": entry["key"]}});
            let operations: Vec<Value> = entries.iter().map(delete).collect();
            self.call_etcd("txn", &json!({"success": operations}))
                .await?;
        }
        Ok(())
    }

    /// Calls a method of etcd's key-value service through its JSON gateway.
    async fn call_etcd(&self, method: &str, request: &Value) -> Result<Value> {
        let response = post(self.etcd, &format!("/v3/kv/{method}"), &request.to_string()).await?;
        let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
        ensure!(
            head.contains("200 OK"),
            "etcd rejected {method}: {response}"
        );
        // The JSON has no CRLF, so the lines of a chunked body alternate between size and data.
        let body: String = match head.contains("chunked") {
            true => body.split("\r\n").skip(1).step_by(2).collect(),
            false => body.to_owned(),
        };
        serde_json::from_str(&body)
            .with_context(|| format!("invalid etcd response to {method}: {body}"))
    }
}

fn spawn_api_server(
    bin_dir: &Path,
    dir: &Path,
    etcd: SocketAddr,
    options: &ServerOptions,
) -> Result<Process> {
    let (ip, port) = (options.address.ip(), options.address.port());
    let file = |flag: &str, name: &str| format!("--{flag}={}", dir.join(name).display());
    let mut api = Command::new(bin_dir.join(API_SERVER));
    api.arg(format!("--etcd-servers=http://{etcd}"))
        // Its compactor panics if a reset of etcd has removed the key that it wrote five minutes earlier.
        .arg("--etcd-compaction-interval=0")
        .arg(format!("--secure-port={port}"))
        .arg(format!("--bind-address={ip}"))
        .arg(format!("--advertise-address={ip}"))
        .arg(format!(
            "--service-cluster-ip-range={}",
            options.service_cidrs
        ))
        .args([
            file("cert-dir", ""),
            file("tls-cert-file", "server.crt"),
            file("tls-private-key-file", "server.key"),
            file("client-ca-file", "ca.crt"),
            file("service-account-key-file", "accounts.pub"),
            file("service-account-signing-key-file", "accounts.key"),
            file("kubelet-certificate-authority", "ca.crt"),
            file("kubelet-client-certificate", "admin.crt"),
            file("kubelet-client-key", "admin.key"),
            file("audit-policy-file", "audit.json"),
            file("audit-log-path", AUDIT_LOG),
        ])
        .arg(format!("--service-account-issuer={ISSUER}"))
        .args(options.pods.flags())
        .args([
            "--authorization-mode=RBAC",
            "--allow-privileged=true",
            "--profiling=false",
        ]);
    spawn_with_priority(api, &log_path(options, API_SERVER))
}

fn log_path(options: &ServerOptions, binary: &str) -> PathBuf {
    options.log_dir.join(format!("{binary}.log"))
}

/// Like [`spawn`], at [`SERVER_PRIORITY`] if this process may raise priorities.
fn spawn_with_priority(command: Command, log: &Path) -> Result<Process> {
    // The priority is per thread. The child and all its threads inherit that of the thread that starts it.
    std::thread::scope(|scope| {
        let spawner = scope.spawn(|| {
            let _needs_root = rustix::process::setpriority_process(None, SERVER_PRIORITY);
            spawn(command, log)
        });
        spawner
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn spawn(mut command: Command, log: &Path) -> Result<Process> {
    let binary = command.get_program().to_owned();
    let log = std::fs::File::options()
        .create(true)
        .append(true)
        .open(log)?;
    command
        .stdin(std::process::Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .map(|child| Process {
            child,
            exited: false,
        })
        .with_context(|| format!("cannot run {}", binary.display()))
}

fn ensure_running(process: &mut Process, name: &str, log: &Path) -> Result<()> {
    let Some(status) = process.child.try_wait()? else {
        return Ok(());
    };
    process.exited = true;
    let log = std::fs::read_to_string(log).unwrap_or_default();
    let from = log.len().saturating_sub(4000);
    let tail = log.get(from..).unwrap_or(&log);
    bail!("{name} exited ({status}): {tail}")
}
