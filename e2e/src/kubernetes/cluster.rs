// SPDX-License-Identifier: Apache-2.0
//! A clean cluster for one test.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use cluster::RequestError;
use http::Method;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::admin::Admin;
use super::certificates::{USERS, kubeconfig, kubeconfig_with_token};
use super::fault_proxy::FaultProxy;
use super::pool::{self, Baseline, PooledServer};
use super::server::{AUDIT_LOG, ISSUER, Server, ServerOptions};
use crate::host::environment::Environment;
use crate::logs;

const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// A mutating request from the API server's audit log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditedWrite {
    pub user: String,
    pub verb: String,
    pub uri: String,
}

/// An API server with only its bootstrap objects. On drop, the server is killed or returned to the pool.
pub struct Cluster {
    server: Checkout,
    /// All clients except the administrator connect through this proxy.
    pub fault_proxy: FaultProxy,
    admin: Admin,
    dir: ClusterDir,
    /// How much of the audit log is from earlier users of the server.
    audit_offset: usize,
}

/// The server while a cluster uses it.
struct Checkout {
    /// `None` only while this is dropped.
    server: Option<Server>,
    /// Set if it belongs to the pool.
    baseline: Option<Baseline>,
}

impl Drop for Checkout {
    fn drop(&mut self) {
        if let (Some(server), Some(baseline)) = (self.server.take(), self.baseline.take()) {
            pool::release(PooledServer { server, baseline });
        }
    }
}

impl std::ops::Deref for Checkout {
    type Target = Server;

    fn deref(&self) -> &Server {
        self.server.as_ref().expect("taken only by drop")
    }
}

impl std::ops::DerefMut for Checkout {
    fn deref_mut(&mut self) -> &mut Server {
        self.server.as_mut().expect("taken only by drop")
    }
}

/// The directory of a cluster's files.
enum ClusterDir {
    /// Deleted on drop.
    Temporary(TempDir),
    /// Managed by the caller.
    External(PathBuf),
}

impl ClusterDir {
    fn path(&self) -> &Path {
        match self {
            Self::Temporary(dir) => dir.path(),
            Self::External(dir) => dir,
        }
    }
}

impl Cluster {
    /// Starts a server and waits until it is ready.
    pub async fn start() -> Result<Self> {
        let dir = tempfile::tempdir().context("cannot create the cluster directory")?;
        let server = launch(dir.path(), ServerOptions::for_test(dir.path())?).await?;
        Self::connect(server, ClusterDir::Temporary(dir)).await
    }

    /// Like [`Self::start`], but reuses and resets an idle server from this process's pool if there is one.
    pub async fn pooled() -> Result<Self> {
        let dir = ClusterDir::Temporary(
            tempfile::tempdir().context("cannot create the cluster directory")?,
        );
        let Some(PooledServer { server, baseline }) = pool::take() else {
            let server_dir = tempfile::tempdir().context("cannot create the server directory")?;
            let server = launch(
                server_dir.path(),
                ServerOptions::for_test(server_dir.path())?,
            )
            .await?;
            let mut cluster = Self::connect(server, dir).await?;
            cluster.server.baseline = Some(Baseline::record(server_dir, &cluster.admin).await?);
            return Ok(cluster);
        };
        let mut cluster = Self::connect(server, dir).await?;
        baseline.restore(&cluster.server, &cluster.admin).await?;
        cluster.server.baseline = Some(baseline);
        cluster.audit_offset = cluster.audit_log().len();
        Ok(cluster)
    }

    /// Like [`Self::start`], with custom options and an existing directory for the files.
    pub(crate) async fn start_at(dir: &Path, options: ServerOptions) -> Result<Self> {
        let server = launch(dir, options).await?;
        Self::connect(server, ClusterDir::External(dir.to_owned())).await
    }

    /// Writes the users' kubeconfigs into `dir` and waits until the server is ready.
    async fn connect(server: Server, dir: ClusterDir) -> Result<Self> {
        let address = server.options.address;
        let fault_proxy = FaultProxy::start(address).await?;
        for user in USERS {
            let endpoint = match user {
                "admin" => address,
                _ => fault_proxy.address,
            };
            let file = kubeconfig(&server.dir, user, &format!("https://{endpoint}"));
            std::fs::write(dir.path().join(format!("{user}.json")), file.to_string())
                .context("cannot write a kubeconfig")?;
        }
        let admin = Admin::new(&dir.path().join("admin.json")).await?;
        let mut cluster = Self {
            server: Checkout {
                server: Some(server),
                baseline: None,
            },
            fault_proxy,
            admin,
            dir,
            audit_offset: 0,
        };
        cluster.wait_ready().await?;
        Ok(cluster)
    }

    /// The complete lines of the server's audit log; the last line may be half written.
    fn audit_log(&self) -> String {
        let mut log = std::fs::read_to_string(self.server.dir.join(AUDIT_LOG)).unwrap_or_default();
        log.truncate(log.rfind('\n').map_or(0, |end| end + 1));
        log
    }

    /// A kubeconfig with a token file, which the client reloads. It bypasses the fault proxy.
    pub(crate) fn kubeconfig_with_token(&self, token: &Path) -> Value {
        let server = format!("https://{}", self.server.options.address);
        kubeconfig_with_token(&self.server.dir, &server, token)
    }

    /// The kubeconfig for the process under test, through the fault proxy.
    pub fn kubeconfig(&self) -> PathBuf {
        self.dir.path().join("replica-a.json")
    }

    /// The same for a second replica, as a different user.
    pub fn second_kubeconfig(&self) -> PathBuf {
        self.dir.path().join("replica-b.json")
    }

    /// The mutating requests of `replica-a`, `replica-b` and the test, in order, including failed ones.
    pub fn writes(&self) -> Result<Vec<AuditedWrite>> {
        let log = self.audit_log();
        let recent = log.get(self.audit_offset..).unwrap_or_default();
        let parse = |line: &str| {
            let event: Value = serde_json::from_str(line).context("invalid audit log line")?;
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            Ok(AuditedWrite {
                user: text(&event["user"]["username"]),
                verb: text(&event["verb"]),
                uri: text(&event["requestURI"]),
            })
        };
        let mut requests = recent.lines().map(parse).collect::<Result<Vec<_>>>()?;
        requests.retain(|request| !["get", "list", "watch"].contains(&&*request.verb));
        Ok(requests)
    }

    /// A kubeconfig with only the permissions of the pod's service account, through the fault proxy.
    pub async fn kubeconfig_for_pod(&self, pod: &Value) -> Result<PathBuf> {
        let name = pod["spec"]["serviceAccountName"].as_str();
        let name = name.context("the pod has no service account")?;
        let token = self.token(pod, ISSUER).await?;
        let server = format!("https://{}", self.fault_proxy.address);
        let mut file = kubeconfig(&self.server.dir, name, &server);
        file["users"][0]["user"] = json!({ "token": token });
        let path = self.dir.path().join(format!("{name}.json"));
        std::fs::write(&path, file.to_string()).context("cannot write a kubeconfig")?;
        Ok(path)
    }

    /// Starts Kubernetes' own controllers: namespaces, service accounts, the root CA publisher, endpoints, workloads
    /// and their pods, role aggregation and garbage collection. They discover CRDs installed later within 30 s.
    ///
    /// # Errors
    /// The kube-controller-manager binary is missing.
    pub fn start_controllers(&mut self) -> Result<()> {
        self.server.start_controllers()
    }

    /// Whether the API server is running. Also restarts the controllers if they have exited.
    pub fn is_running(&mut self) -> Result<bool> {
        self.server.restart_exited_controllers()?;
        Ok(self.server.ensure_running().is_ok())
    }

    /// The API server's PID, while it runs.
    pub fn pid(&self) -> Option<u32> {
        self.server.pid()
    }

    /// A directory for the test's own files.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Kills the API server. The data in etcd is kept.
    pub fn kill(&mut self) -> Result<()> {
        self.server.kill()
    }

    /// Restarts the API server and waits until it is ready.
    pub async fn restart(&mut self) -> Result<()> {
        self.server.restart()?;
        self.wait_ready().await
    }

    /// Compacts etcd to the current revision, so that watches from earlier resource versions expire.
    pub async fn compact(&self) -> Result<()> {
        let list = self
            .call(Method::GET, "/api/v1/namespaces?limit=1", None)
            .await?;
        let version = list["metadata"]["resourceVersion"].as_str();
        self.server
            .compact(version.context("no resource version")?)
            .await
    }

    async fn wait_ready(&mut self) -> Result<()> {
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            self.server.ensure_running()?;
            // The server creates its default namespaces last.
            let ready = self.call(Method::GET, "/readyz", None).await;
            let ready = match ready {
                // The body is `ok`, which is not JSON.
                Err(RequestError::Transport(reason)) if reason.contains("not understood") => Ok(()),
                Ok(_) => Ok(()),
                Err(error) => Err(error),
            };
            let namespace = self
                .call(Method::GET, "/api/v1/namespaces/default", None)
                .await;
            match ready.and(namespace.map(drop)) {
                Ok(()) => return Ok(()),
                Err(error) => ensure!(
                    Instant::now() < deadline,
                    "kube-apiserver is not ready after {READY_TIMEOUT:?}: {error}"
                ),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

async fn launch(dir: &Path, options: ServerOptions) -> Result<Server> {
    let bin_dir = crate::host::tools::servers(&Environment::from_process())?;
    Server::start(&bin_dir, dir, options).await
}

/// The test harness shows the logs only if the test has failed. Only tests use the pool.
impl Drop for Cluster {
    fn drop(&mut self) {
        if self.server.baseline.is_some() {
            eprint!("{}", logs::excerpts(&self.server.options.log_dir));
            eprint!("{}", logs::excerpts(self.dir.path()));
        }
    }
}

impl std::ops::Deref for Cluster {
    type Target = Admin;

    fn deref(&self) -> &Admin {
        &self.admin
    }
}
