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
use super::certificates::{USERS, kubeconfig, kubeconfig_by_token};
use super::gate::Gate;
use super::pool::{self, Origin, Pooled};
use super::server::{AUDIT, ISSUER, Server, Terms};
use crate::environment::Environment;

const PATIENCE: Duration = Duration::from_secs(120);

/// A request that changed something, as the API server has noted it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    pub user: String,
    pub verb: String,
    pub uri: String,
}

/// An API server with nothing in it but what it makes itself. When it is dropped, the server ends or goes back to the pool.
pub struct Cluster {
    server: Checkout,
    /// The way that the kubeconfig for others takes; the administrator has another.
    pub gate: Gate,
    admin: Admin,
    folder: Folder,
    /// How much of the audit log is from earlier users of the server.
    audit_offset: usize,
}

/// The server for as long as a cluster uses it.
struct Checkout {
    /// `None` only while this is dropped.
    server: Option<Server>,
    /// Set if it belongs to the pool.
    origin: Option<Origin>,
}

impl Drop for Checkout {
    fn drop(&mut self) {
        if let (Some(server), Some(origin)) = (self.server.take(), self.origin.take()) {
            pool::give_back(Pooled { server, origin });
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

/// Where its files lie.
enum Folder {
    /// Until it ends.
    Own(TempDir),
    /// Somebody else sees to them.
    Given(PathBuf),
}

impl Folder {
    fn path(&self) -> &Path {
        match self {
            Self::Own(folder) => folder.path(),
            Self::Given(folder) => folder,
        }
    }
}

impl Cluster {
    /// Returns when it is ready.
    pub async fn start() -> Result<Self> {
        let folder = tempfile::tempdir().context("a folder for the cluster")?;
        let server = launch(folder.path(), Terms::of_test(folder.path())?).await?;
        Self::connect(server, Folder::Own(folder)).await
    }

    /// The same on a server from this process's pool, emptied first. A server is started only if none is idle.
    pub async fn pooled() -> Result<Self> {
        let folder = Folder::Own(tempfile::tempdir().context("a folder for the cluster")?);
        let Some(Pooled { server, origin }) = pool::take() else {
            let own = tempfile::tempdir().context("a folder for the server")?;
            let server = launch(own.path(), Terms::of_test(own.path())?).await?;
            let mut cluster = Self::connect(server, folder).await?;
            cluster.server.origin = Some(Origin::record(own, &cluster.admin).await?);
            return Ok(cluster);
        };
        let mut cluster = Self::connect(server, folder).await?;
        origin.restore(&cluster.server, &cluster.admin).await?;
        cluster.server.origin = Some(origin);
        cluster.audit_offset = cluster.audit_log().len();
        Ok(cluster)
    }

    /// As [`Self::start`], on terms of one's own, with its files in a folder that is there.
    pub async fn start_at(folder: &Path, terms: Terms) -> Result<Self> {
        let server = launch(folder, terms).await?;
        Self::connect(server, Folder::Given(folder.to_owned())).await
    }

    /// Writes the users' kubeconfigs into `folder` and waits until the server is ready.
    async fn connect(server: Server, folder: Folder) -> Result<Self> {
        let address = server.terms.address;
        let gate = Gate::to(address).await?;
        for user in USERS {
            let way = match user {
                "admin" => address,
                _ => gate.address,
            };
            let file = kubeconfig(&server.folder, user, &format!("https://{way}"));
            std::fs::write(folder.path().join(format!("{user}.json")), file.to_string())
                .context("cannot write a kubeconfig")?;
        }
        let admin = Admin::of(&folder.path().join("admin.json")).await?;
        let mut cluster = Self {
            server: Checkout {
                server: Some(server),
                origin: None,
            },
            gate,
            admin,
            folder,
            audit_offset: 0,
        };
        cluster.ready().await?;
        Ok(cluster)
    }

    /// The complete lines of the server's audit log; the last line may be half written.
    fn audit_log(&self) -> String {
        let mut log = std::fs::read_to_string(self.server.folder.join(AUDIT)).unwrap_or_default();
        log.truncate(log.rfind('\n').map_or(0, |end| end + 1));
        log
    }

    /// For whoever holds the token in a file, which is read again and again; without a detour.
    pub fn kubeconfig_by_token(&self, token: &Path) -> Value {
        let server = format!("https://{}", self.server.terms.address);
        kubeconfig_by_token(&self.server.folder, &server, token)
    }

    /// For whoever is tried, through the gate.
    pub fn kubeconfig(&self) -> PathBuf {
        self.folder.path().join("replica-a.json")
    }

    /// The same for another, whom the server tells from the first.
    pub fn second_kubeconfig(&self) -> PathBuf {
        self.folder.path().join("replica-b.json")
    }

    /// All that `replica-a`, `replica-b` and the test have changed, or tried to, in order.
    pub fn writes(&self) -> Result<Vec<Write>> {
        let log = self.audit_log();
        let whole = log.get(self.audit_offset..).unwrap_or_default();
        let read = |line: &str| {
            let event: Value = serde_json::from_str(line).context("the audit's log")?;
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            Ok(Write {
                user: text(&event["user"]["username"]),
                verb: text(&event["verb"]),
                uri: text(&event["requestURI"]),
            })
        };
        whole.lines().map(read).collect()
    }

    /// For what runs in this pod, with the rights of its account and no others, through the gate.
    pub async fn kubeconfig_of(&self, pod: &Value) -> Result<PathBuf> {
        let name = pod["spec"]["serviceAccountName"].as_str();
        let name = name.context("the pod has no account")?;
        let token = self.token(pod, ISSUER).await?;
        let server = format!("https://{}", self.gate.address);
        let mut file = kubeconfig(&self.server.folder, name, &server);
        file["users"][0]["user"] = json!({ "token": token });
        let path = self.folder.path().join(format!("{name}.json"));
        std::fs::write(&path, file.to_string()).context("cannot write a kubeconfig")?;
        Ok(path)
    }

    /// From now on Kubernetes' own controllers follow the cluster: those of namespaces, accounts and the cluster's root
    /// certificate, endpoints, Deployments and their pods, and what has lost its owner. Kinds that are defined later they
    /// find within half a minute.
    ///
    /// # Errors
    /// Where the program is not among Kubernetes' programs.
    pub fn start_controllers(&mut self) -> Result<()> {
        self.server.start_controllers()
    }

    /// Whether the API server runs; the controllers, where they were started, do from now on.
    pub fn is_running(&mut self) -> Result<bool> {
        self.server.keep_controllers()?;
        Ok(self.server.alive().is_ok())
    }

    /// The API server's process, while there is one.
    pub fn pid(&self) -> Option<u32> {
        self.server.pid()
    }

    /// Room for files of the test's own.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Takes the API server away; what is stored stays.
    pub fn kill(&mut self) -> Result<()> {
        self.server.kill()
    }

    /// Gives it back.
    pub async fn restart(&mut self) -> Result<()> {
        self.server.restart()?;
        self.ready().await
    }

    /// Has the store forget all that happened until now, so that nobody can ask for it.
    pub async fn forget_the_past(&self) -> Result<()> {
        let list = self
            .call(Method::GET, "/api/v1/namespaces?limit=1", None)
            .await?;
        let version = list["metadata"]["resourceVersion"].as_str();
        self.server.compact(version.context("no version")?).await
    }

    async fn ready(&mut self) -> Result<()> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            self.server.alive()?;
            // Namespaces are made by the server itself, as the last thing.
            let ready = self.call(Method::GET, "/readyz", None).await;
            let ready = match ready {
                // It says `ok`, which is no JSON.
                Err(RequestError::Broken(reason)) if reason.contains("not understood") => Ok(()),
                Ok(_) => Ok(()),
                Err(error) => Err(error),
            };
            let known = self
                .call(Method::GET, "/api/v1/namespaces/default", None)
                .await;
            match ready.and(known.map(drop)) {
                Ok(()) => return Ok(()),
                Err(error) => ensure!(
                    Instant::now() < deadline,
                    "kube-apiserver is not ready after {PATIENCE:?}: {error}"
                ),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

async fn launch(folder: &Path, terms: Terms) -> Result<Server> {
    let programs = crate::tools::servers(&Environment::of_process())?;
    Server::start(&programs, folder, terms).await
}

impl std::ops::Deref for Cluster {
    type Target = Admin;

    fn deref(&self) -> &Admin {
        &self.admin
    }
}
