// SPDX-License-Identifier: Apache-2.0
//! Runs and supervises the lab's API server and Kubernetes' controllers, on the bridge between the nodes.
//!
//! ```text
//!  start ─► etcd, kube-apiserver, controllers ─► CRDs, accounts and RBAC of deploy/base ─► built-in manifests
//!                 ▲ restarted when it exits                  └─► istiod-lite's token, renewed
//! ```

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::host::environment::{Environment, GATEWAY_API, private_directory};
use crate::kubernetes::tokens::ISSUER;
use crate::kubernetes::{
    API_SERVER, Admin, Cluster, PodAccess, ServerOptions, TokenRequest, permissive_crd,
};
use crate::lab::mirror::{self, Readiness, SERVICE_ACCOUNT};
use crate::lab::objects::{self, ObjectStore};
use crate::lab::{MeshSource, control_plane, kubelet_server, probe, progress};
use crate::state::{StateDir, write_atomically, write_json};
use crate::topology::{
    self, API_SERVER_PORT, IpFamily, IpamMode, Layout, Location, SYSTEM_NAMESPACE,
};

const IPV4_SERVICE_CIDR: &str = "10.96.0.0/16";
const IPV6_SERVICE_CIDR: &str = "fd96::/108";
const TOKEN_LIFETIME: Duration = Duration::from_secs(3600);
const RENEW_RETRY_DELAY: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The running server.
pub(super) struct ApiServer {
    state: StateDir,
    admin: Admin,
    /// A kubeconfig template without the token file.
    kubeconfig: Value,
    stop: CancellationToken,
    supervisor: JoinHandle<()>,
}

impl ApiServer {
    /// Starts the server. Returns when it is ready and has the CRDs and RBAC objects that the mesh needs.
    pub(super) async fn start(
        state: &StateDir,
        layout: Layout,
        mesh: MeshSource,
        ip_family: IpFamily,
    ) -> Result<Self> {
        let dir = state.kubernetes();
        private_directory(&dir)?;
        let settings = ServerOptions {
            address: SocketAddr::new(state.cluster().api_server().v4.into(), API_SERVER_PORT),
            service_cidrs: match ip_family {
                IpFamily::Dual => format!("{IPV4_SERVICE_CIDR},{IPV6_SERVICE_CIDR}"),
                IpFamily::Ipv4 => IPV4_SERVICE_CIDR.to_owned(),
            },
            log_dir: match state.cluster() {
                topology::Cluster::First => state.logs(),
                topology::Cluster::Second => dir.clone(),
            },
            pods: match mesh {
                MeshSource::BuiltIn => PodAccess::InCluster,
                MeshSource::InstalledLater => PodAccess::None,
            },
        };
        let mut cluster = Cluster::start_at(&dir, settings).await?;
        write_pid(state, &cluster);
        // For `e2e kubectl`, which falls back to `PATH` if this link dangles.
        let kubectl = crate::host::tools::servers(&Environment::from_process())?.join("kubectl");
        std::os::unix::fs::symlink(std::path::absolute(kubectl)?, dir.join("kubectl"))?;
        let admin = Admin::with_field_manager("e2e", &state.kubeconfig()).await?;
        if mesh == MeshSource::BuiltIn {
            deploy(&admin, layout).await?;
            renew_token(&admin, state).await?;
        }
        // Start after the CRDs exist: the controllers would discover them much later otherwise.
        cluster.start_controllers()?;
        let kubeconfig = cluster.kubeconfig_with_token(&PathBuf::new());
        let stop = CancellationToken::new();
        let supervisor = supervise(cluster, state.clone(), admin.clone(), mesh, stop.clone());
        Ok(Self {
            state: state.clone(),
            admin,
            kubeconfig,
            stop,
            supervisor: tokio::task::spawn_local(supervisor),
        })
    }

    /// Starts the kubelet servers, publishes them in the Node status, and maintains the control plane's mirror pod.
    pub(crate) async fn serve_kubelets(
        &self,
        layout: Layout,
        ipam: Option<IpamMode>,
    ) -> Result<()> {
        let logs = kubelet_server::LogIndex::start(self.state.logs());
        for node in layout.nodes(self.state.cluster()).iter().copied() {
            kubelet_server::start(&self.state, node, logs.clone())
                .with_context(|| format!("the kubelet of {node}"))?;
            // The IPAM agents route each family through the node's address of that family.
            let addresses = node.uplink().both().into_iter();
            let addresses = addresses.filter(|ip| ip.is_ipv4() || ipam.is_some());
            let addresses = addresses.map(|ip| json!({"type": "InternalIP", "address": ip}));
            let patch = json!({
                "apiVersion": "v1", "kind": "Node", "metadata": {"name": node.name()},
                "status": {
                    "addresses": Vec::from_iter(addresses),
                    "daemonEndpoints": {"kubeletEndpoint": {"Port": kubelet_server::PORT}},
                    "conditions": [{"type": "Ready", "status": "True"}],
                },
            });
            self.admin.merge_status(&patch, &patch).await?;

            // The DaemonSet controller matches node selectors against the labels that a kubelet adds.
            let labels =
                json!({"kubernetes.io/os": "linux", "kubernetes.io/hostname": node.name()});
            self.admin
                .merge(&patch, &json!({"metadata": {"labels": labels}}))
                .await?;
        }
        let mirror = sync_mirror_pod(self.state.clone(), self.admin.clone());
        tokio::task::spawn_local(self.stop.clone().run_until_cancelled_owned(mirror));
        Ok(())
    }

    /// Installs CRDs for Linkerd's kinds, and the rights of `deploy/linkerd`. Linkerd's namespace must exist.
    pub(super) async fn deploy_linkerd(&self) -> Result<()> {
        let mut objects = crate::manifests::deploy::linkerd_objects()?;
        objects.retain(|object| object["apiVersion"] == "rbac.authorization.k8s.io/v1");
        objects.extend(cluster::Kind::LINKERD.iter().copied().map(permissive_crd));
        install(&self.admin, objects).await
    }

    pub(super) fn admin(&self) -> &Admin {
        &self.admin
    }

    /// The object store for the kubelets.
    pub(super) async fn objects(&self) -> Result<ObjectStore> {
        let (admin, kubeconfig) = (self.admin.clone(), self.kubeconfig.clone());
        ObjectStore::from_server(admin, &self.state.kubeconfig(), kubeconfig).await
    }

    /// The control plane's source flags. It connects with only the permissions of its service account.
    pub(crate) fn control_plane_arguments(&self) -> Result<Vec<String>> {
        let mut file = self.kubeconfig.clone();
        file["users"][0]["user"]["tokenFile"] =
            token_path(&self.state).display().to_string().into();
        let path = self
            .state
            .kubernetes()
            .join(format!("{SERVICE_ACCOUNT}.json"));
        write_json(&path, &file)?;
        Ok(vec![
            "--source=kubernetes".to_owned(),
            format!("--kubeconfig={}", path.display()),
        ])
    }

    pub(super) async fn stop(self) {
        self.stop.cancel();
        let _joined = self.supervisor.await;
    }
}

/// The path of the control plane's token.
fn token_path(state: &StateDir) -> PathBuf {
    state.kubernetes().join(format!("{SERVICE_ACCOUNT}.token"))
}

async fn renew_token(admin: &Admin, state: &StateDir) -> Result<()> {
    let request = TokenRequest {
        namespace: SYSTEM_NAMESPACE,
        account: SERVICE_ACCOUNT,
        pod: None,
        audience: ISSUER,
        lifetime: TOKEN_LIFETIME,
    };
    let token = admin.request_token(request).await?;
    write_atomically(&token_path(state), token.as_bytes())
}

/// Applies `deploy/base`.
async fn deploy(admin: &Admin, layout: Layout) -> Result<()> {
    let mut objects = objects::base_objects(layout)?;
    if let Some(dir) = Environment::from_process().gateway_api() {
        let real = read_crds(&dir).with_context(|| format!("{GATEWAY_API}={}", dir.display()))?;
        // A kind that this release of the Gateway API lacks gets no stand-in.
        objects.retain(|object| {
            real.iter()
                .all(|real| real["spec"]["group"] != object["spec"]["group"])
        });
        objects.extend(real);
    }
    install(admin, objects).await
}

/// The CRDs go first. They are awaited one at a time, because polling dozens at once starves the server that establishes them.
pub(super) async fn install(admin: &Admin, objects: Vec<Value>) -> Result<()> {
    let (crds, others): (Vec<Value>, Vec<Value>) = objects.into_iter().partition(is_crd);
    for crd in &crds {
        admin.put(crd).await?;
    }
    for crd in &crds {
        admin.wait_until_served(crd).await?;
    }

    for object in &others {
        admin.put(object).await?;
    }
    Ok(())
}

fn is_crd(object: &Value) -> bool {
    object["kind"] == "CustomResourceDefinition"
}

/// Reads the CRDs from a directory of YAML files.
fn read_crds(dir: &std::path::Path) -> Result<Vec<Value>> {
    let mut crds = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "yaml")
        {
            let documents = crate::manifests::documents(&std::fs::read_to_string(&path)?);
            let documents = documents.with_context(|| path.display().to_string())?;
            crds.extend(documents.into_iter().filter(is_crd));
        }
    }
    anyhow::ensure!(!crds.is_empty(), "no CustomResourceDefinition found");
    for crd in &mut crds {
        // The server sets the status.
        crd.as_object_mut().map(|fields| fields.remove("status"));
    }
    Ok(crds)
}

/// Writes the mirror pod whenever the control plane's readiness changes.
async fn sync_mirror_pod(state: StateDir, admin: Admin) {
    let netns = state.netns(&Location::ControlPlane(state.cluster()));
    // A pod's environment cannot change, so it is that of the first start.
    let environment = control_plane::environment(&state, BTreeMap::new());
    let mut written = None;
    loop {
        let readiness = match probe::fetch(&netns, control_plane::ADMIN, "/ready").await {
            Ok(response) if response.status == 200 => Readiness::Ready,
            _ => Readiness::NotReady,
        };
        if written != Some(readiness)
            && admin
                .put(&mirror::pod(state.cluster(), readiness, &environment))
                .await
                .is_ok()
        {
            written = Some(readiness);
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

async fn supervise(
    mut cluster: Cluster,
    state: StateDir,
    admin: Admin,
    mesh: MeshSource,
    stop: CancellationToken,
) {
    let name = state.cluster().file(API_SERVER);
    let stay_down = state.stay_down_file(&name);
    let mut renew_at = Instant::now() + TOKEN_LIFETIME / 2;
    loop {
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = stop.cancelled() => return,
        }
        if stay_down.exists() {
            continue;
        }
        let restarted = match cluster.is_running() {
            Ok(true) if mesh == MeshSource::InstalledLater || Instant::now() < renew_at => continue,
            Ok(true) => {
                let renewed = renew_token(&admin, &state).await;
                renew_at = Instant::now()
                    + renewed
                        .as_ref()
                        .map_or(RENEW_RETRY_DELAY, |()| TOKEN_LIFETIME / 2);
                if let Err(error) = renewed {
                    progress(format!(
                        "failed to renew the token of {SERVICE_ACCOUNT}: {error:#}"
                    ));
                }
                continue;
            }
            Ok(false) => cluster.restart().await,
            Err(error) => Err(error),
        };
        match restarted {
            Ok(()) => progress(format!("{name} exited and was restarted")),
            Err(error) => progress(format!("{name}: {error:#}")),
        }
        write_pid(&state, &cluster);
    }
}

/// Records the pid for `e2e kill`.
fn write_pid(state: &StateDir, cluster: &Cluster) {
    let pid = cluster.pid().unwrap_or_default().to_string();
    let written = write_atomically(&state.api_server_pid(), pid.as_bytes());
    if let Err(error) = written.context("cannot write the pid file") {
        progress(format!("{API_SERVER}: {error:#}"));
    }
}
