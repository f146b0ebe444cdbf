// SPDX-License-Identifier: Apache-2.0
//! The lab's API server, with Kubernetes' own controllers: on the link beside the nodes, kept running, and held down for as
//! long as somebody wants it to be.
//!
//! ```text
//!  start ─► etcd, kube-apiserver, controllers ─► kinds, accounts and rights of deploy/base ─► built-in manifests
//!                 ▲ anew, when it ends                       └─► the token of istiod-lite, renewed
//! ```

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::environment::{Environment, GATEWAY_API, private_directory};
use crate::kubernetes::{API_SERVER, Admin, Cluster, Terms, TokenRequest};
use crate::lab::mirror::{self, Readiness};
use crate::lab::objects::{self, Objects};
use crate::lab::{Mesh, control_plane, endpoint, probe, progress};
use crate::state::{StateDir, write_atomically, write_json};
use crate::tokens::ISSUER;
use crate::topology::{API_SERVER_PORT, Node, Place, SYSTEM_NAMESPACE, api_server};

/// Of both families, as the addresses of the built-in Services are.
const SERVICES: &str = "10.96.0.0/16,fd96::/108";
/// The account of the control plane.
const ACCOUNT: &str = "istiod";
const TOKEN_LIFETIME: Duration = Duration::from_secs(3600);
const RETRY: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const LOOK: Duration = Duration::from_millis(100);

/// The running server.
pub struct ApiServer {
    state: StateDir,
    admin: Admin,
    /// To be completed with the file of a token.
    kubeconfig: Value,
    stop: CancellationToken,
    keeper: JoinHandle<()>,
}

impl ApiServer {
    /// Returns once it is ready and knows all kinds and rights that the mesh needs.
    pub async fn start(state: &StateDir, mesh: Mesh) -> Result<Self> {
        let folder = state.kubernetes();
        private_directory(&folder)?;
        let terms = Terms {
            address: SocketAddr::new(api_server().v4.into(), API_SERVER_PORT),
            services: SERVICES.to_owned(),
            logs: state.logs(),
        };
        let mut cluster = Cluster::start_at(&folder, terms).await?;
        note_pid(state, &cluster);
        // For `e2e kubectl`, which takes the one on the path if this link leads nowhere.
        let kubectl = crate::tools::servers(&Environment::of_process())?.join("kubectl");
        std::os::unix::fs::symlink(std::path::absolute(kubectl)?, folder.join("kubectl"))?;
        let admin = Admin::named("e2e", &state.kubeconfig()).await?;
        if mesh == Mesh::BuiltIn {
            deploy(&admin).await?;
            renew_token(&admin, state).await?;
        }
        // After the kinds, which they would else find much later.
        cluster.start_controllers()?;
        let kubeconfig = cluster.kubeconfig_by_token(&PathBuf::new());
        let stop = CancellationToken::new();
        let keeper = keep(cluster, state.clone(), admin.clone(), mesh, stop.clone());
        Ok(Self {
            state: state.clone(),
            admin,
            kubeconfig,
            stop,
            keeper: tokio::task::spawn_local(keeper),
        })
    }

    /// Starts the kubelets' endpoints, announces them in the Nodes, and keeps the control plane's mirror pod.
    pub async fn serve_kubelets(&self) -> Result<()> {
        for node in Node::ALL {
            endpoint::start(&self.state, node).with_context(|| format!("the kubelet of {node}"))?;
            let announced = json!({
                "apiVersion": "v1", "kind": "Node", "metadata": {"name": node.name()},
                "status": {
                    "addresses": [{"type": "InternalIP", "address": node.uplink().v4}],
                    "daemonEndpoints": {"kubeletEndpoint": {"Port": endpoint::PORT}},
                    "conditions": [{"type": "Ready", "status": "True"}],
                },
            });
            self.admin.merge_status(&announced, &announced).await?;
        }
        let mirror = keep_mirror(self.state.clone(), self.admin.clone());
        tokio::task::spawn_local(self.stop.clone().run_until_cancelled_owned(mirror));
        Ok(())
    }

    /// As kubelets have them.
    pub async fn objects(&self) -> Result<Objects> {
        let (admin, kubeconfig) = (self.admin.clone(), self.kubeconfig.clone());
        Objects::of_server(admin, &self.state.kubeconfig(), kubeconfig).await
    }

    /// What the control plane is told of its source: it comes with the rights of its account and no others.
    pub fn control_plane_arguments(&self) -> Result<Vec<String>> {
        let mut file = self.kubeconfig.clone();
        file["users"][0]["user"]["tokenFile"] = token_of(&self.state).display().to_string().into();
        let path = self.state.kubernetes().join(format!("{ACCOUNT}.json"));
        write_json(&path, &file)?;
        Ok(vec![
            "--source=kubernetes".to_owned(),
            format!("--kubeconfig={}", path.display()),
        ])
    }

    pub async fn stop(self) {
        self.stop.cancel();
        let _joined = self.keeper.await;
    }
}

/// Where the control plane's token lies.
fn token_of(state: &StateDir) -> PathBuf {
    state.kubernetes().join(format!("{ACCOUNT}.token"))
}

async fn renew_token(admin: &Admin, state: &StateDir) -> Result<()> {
    let wanted = TokenRequest {
        namespace: SYSTEM_NAMESPACE,
        account: ACCOUNT,
        pod: None,
        audience: ISSUER,
        lifetime: TOKEN_LIFETIME,
    };
    let token = admin.request_token(wanted).await?;
    write_atomically(&token_of(state), token.as_bytes())
}

/// Kinds first, all at once: each takes the server a while.
async fn deploy(admin: &Admin) -> Result<()> {
    let (mut kinds, others): (Vec<Value>, Vec<Value>) =
        objects::deployed()?.into_iter().partition(is_definition);
    if let Some(folder) = Environment::of_process().gateway_api() {
        let real =
            definitions(&folder).with_context(|| format!("{GATEWAY_API}={}", folder.display()))?;
        kinds.retain(|kind| {
            real.iter()
                .all(|real| real["metadata"]["name"] != kind["metadata"]["name"])
        });
        kinds.extend(real);
    }
    try_join_all(kinds.iter().map(|kind| admin.define_as(kind))).await?;
    for object in &others {
        admin.put(object).await?;
    }
    Ok(())
}

fn is_definition(object: &Value) -> bool {
    object["kind"] == "CustomResourceDefinition"
}

/// The CRDs in a folder of YAML files.
fn definitions(folder: &std::path::Path) -> Result<Vec<Value>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "yaml")
        {
            let documents = crate::manifests::documents(&std::fs::read_to_string(&path)?);
            let documents = documents.with_context(|| path.display().to_string())?;
            found.extend(documents.into_iter().filter(is_definition));
        }
    }
    anyhow::ensure!(!found.is_empty(), "no CustomResourceDefinition is there");
    for definition in &mut found {
        // The server writes it.
        definition
            .as_object_mut()
            .map(|fields| fields.remove("status"));
    }
    Ok(found)
}

/// Writes the mirror pod whenever the control plane's readiness changes.
async fn keep_mirror(state: StateDir, admin: Admin) {
    let netns = state.netns(&Place::ControlPlane(state.cluster()));
    let mut written = None;
    loop {
        let readiness = match probe::fetch(&netns, control_plane::ADMIN, "/ready").await {
            Ok(answer) if answer.status == 200 => Readiness::Ready,
            _ => Readiness::NotReady,
        };
        if written != Some(readiness) && admin.put(&mirror::pod(readiness)).await.is_ok() {
            written = Some(readiness);
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

async fn keep(
    mut cluster: Cluster,
    state: StateDir,
    admin: Admin,
    mesh: Mesh,
    stop: CancellationToken,
) {
    let held_down = state.held_down(API_SERVER);
    let mut due = Instant::now() + TOKEN_LIFETIME / 2;
    loop {
        tokio::select! {
            () = tokio::time::sleep(LOOK) => {}
            () = stop.cancelled() => return,
        }
        if held_down.exists() {
            continue;
        }
        let kept = match cluster.is_running() {
            Ok(true) if mesh == Mesh::InstalledLater || Instant::now() < due => continue,
            Ok(true) => {
                let renewed = renew_token(&admin, &state).await;
                due = Instant::now() + renewed.as_ref().map_or(RETRY, |()| TOKEN_LIFETIME / 2);
                if let Err(error) = renewed {
                    progress(format!("the token of {ACCOUNT} is not renewed: {error:#}"));
                }
                continue;
            }
            Ok(false) => cluster.restart().await,
            Err(error) => Err(error),
        };
        match kept {
            Ok(()) => progress(format!("{API_SERVER} ended, and serves again")),
            Err(error) => progress(format!("{API_SERVER}: {error:#}")),
        }
        note_pid(&state, &cluster);
    }
}

/// For `e2e kill`.
fn note_pid(state: &StateDir, cluster: &Cluster) {
    let pid = cluster.pid().unwrap_or_default().to_string();
    let written = write_atomically(&state.api_server_pid(), pid.as_bytes());
    if let Err(error) = written.context("its process id") {
        progress(format!("{API_SERVER}: {error:#}"));
    }
}
