// SPDX-License-Identifier: Apache-2.0
//! The cluster backend, an API server or a manifest directory: the source of events and the destination of status
//! writes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use cluster::k8s_openapi::api::core::v1::ConfigMap;
use cluster::kinds::{Feature, Watch};
use cluster::{Api, Client, Connection, Directory, Kind, Object, Source, StatusWriter, WatchSpec};
use model::input::istio::mesh_config;
use model::input::istio::mesh_config::MeshConfig;
use model::installation::Installation;
use model::wellknown;
use multicluster::{Directories, RemoteClusters};
use ops::metrics::Metrics;
use ops::shutdown::DrainSignal;
use tokio::task::JoinHandle;

use crate::api_reads;
use crate::config::{CaConfig, Config, SourceConfig};
use crate::controllers::leader;
use crate::controllers::leader::Leadership;
use crate::controllers::status::field_manager;
use crate::first_release::FirstRelease;

/// The subdirectory of the state directory that keeps the last valid version of each manifest file.
const SAVED_MANIFESTS: &str = "last-valid-manifests";
const MESH_CONFIG_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The backend that stores the cluster's objects.
#[derive(Debug)]
pub enum ClusterBackend {
    /// A directory of manifests.
    Directory(PathBuf),
    /// An API server, which may not be reachable yet.
    ApiServer {
        /// Used for watches.
        connection: Connection,
        /// Used for single reads and writes.
        client: Client,
    },
}

/// The mesh configuration at startup.
#[derive(Debug)]
pub struct InitialMeshConfig {
    pub config: MeshConfig,
    /// The directory that had to be read for it, with its first batch still to come. It takes the place of [`ClusterBackend::source`].
    pub source: Option<Source>,
}

enum MeshConfigMap {
    Present(Box<ConfigMap>),
    Absent,
    Forbidden { name: String, error: String },
}

impl ClusterBackend {
    /// Loads the connection settings.
    ///
    /// # Errors
    /// If the kubeconfig is invalid, or if there is none and the process is not in a pod.
    pub async fn open(config: &SourceConfig) -> anyhow::Result<Self> {
        let kubeconfig = match config {
            SourceConfig::Directory(path) => return Ok(Self::Directory(path.clone())),
            SourceConfig::Kubernetes(kubeconfig) => kubeconfig,
        };
        let connection = Connection::open(kubeconfig.as_deref()).await?;
        let client = connection.client()?;
        Ok(Self::ApiServer { connection, client })
    }

    /// Starts watching the objects that the index needs. The last valid version of each manifest file is kept in the
    /// state directory.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn source(&self, config: &Config) -> anyhow::Result<Source> {
        let state = &config.ca.state_dir;
        Ok(match self {
            Self::Directory(path) => Directory::open_persistent(path, state.join(SAVED_MANIFESTS))?,
            Self::ApiServer { connection, .. } => Api::open(connection, watch_specs(config))?,
        })
    }

    /// Starts watching the remote Secrets, if multi-cluster support is on. They have a source of their own, so that a
    /// missing right does not stop the own cluster's sync.
    ///
    /// # Errors
    /// If the directory cannot be read, or a thread cannot be spawned.
    pub fn remotes(
        &self,
        config: &Config,
        metrics: &Metrics,
    ) -> anyhow::Result<Option<RemoteClusters>> {
        if !config.multi_cluster {
            return Ok(None);
        }
        let namespace = &config.installation.namespace;
        let (secrets, directories) = match self {
            Self::Directory(path) => (Directory::open(path)?, Directories::Allowed),
            Self::ApiServer { connection, .. } => {
                let spec = WatchSpec::all(Kind::Secret).in_namespace(namespace);
                let spec = spec.with_labels(format!("{}=true", multicluster::SECRET_LABEL));
                (Api::open(connection, [spec])?, Directories::Refused)
            }
        };
        let settings = multicluster::Settings {
            mesh: config.mesh.clone(),
            namespace: namespace.clone(),
            trust_domains: config.installation.remote_trust_domains.clone(),
            directories,
            sync_timeout: config.remote_cluster_timeout,
        };
        let remotes = RemoteClusters::start(secrets, settings, metrics);
        Ok(Some(remotes.context(
            "failed to start the thread of the remote clusters",
        )?))
    }

    /// Reads the mesh configuration, for the keys that take effect at startup. If it is unusable, `last_valid` gives its
    /// earlier text. Without one this waits, because the defaults would drop the policies of the root namespace.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub async fn mesh_config(
        &self,
        installation: &Installation,
        state: &Path,
        last_valid: impl Fn() -> Option<String>,
    ) -> anyhow::Result<InitialMeshConfig> {
        let mut logged = None;
        loop {
            let (config_map, source) = self.mesh_config_map(installation, state).await?;
            let (name, problem) = match config_map {
                MeshConfigMap::Absent => {
                    return Ok(InitialMeshConfig {
                        config: MeshConfig::default(),
                        source,
                    });
                }
                MeshConfigMap::Forbidden { name, error } => (name, error),
                MeshConfigMap::Present(config_map) => match mesh_config::parse(&config_map) {
                    Ok(config) => return Ok(InitialMeshConfig { config, source }),
                    Err(problem) => (
                        config_map.metadata.name.unwrap_or_default(),
                        problem.to_string(),
                    ),
                },
            };

            if let Some(Ok(config)) = last_valid().map(|text| mesh_config::parse_text(&name, &text))
            {
                return Ok(InitialMeshConfig { config, source });
            }
            if logged.as_ref() != Some(&problem) {
                tracing::error!(
                    config_map = name,
                    problem,
                    "not starting: the mesh configuration is invalid or unreadable, and no earlier one is stored; correct it"
                );
                logged = Some(problem);
            }
            tokio::time::sleep(MESH_CONFIG_RETRY_INTERVAL).await;
        }
    }

    /// The ConfigMap that takes precedence, and the source of a directory. Waits for the API server.
    async fn mesh_config_map(
        &self,
        installation: &Installation,
        state: &Path,
    ) -> anyhow::Result<(MeshConfigMap, Option<Source>)> {
        let names = installation.mesh_config_maps();
        match self {
            Self::ApiServer { client, .. } => {
                for name in names {
                    match api_reads::try_read(installation, client, "configmaps", &name).await {
                        Ok(Some(object)) => {
                            return Ok((
                                MeshConfigMap::Present(serde_json::from_value(object)?),
                                None,
                            ));
                        }
                        Ok(None) => {}
                        Err(error) => {
                            let error = error.to_string();
                            return Ok((MeshConfigMap::Forbidden { name, error }, None));
                        }
                    }
                }
                Ok((MeshConfigMap::Absent, None))
            }
            Self::Directory(path) => {
                let mut source = Directory::open_persistent(path, state.join(SAVED_MANIFESTS))?;
                let mut found = BTreeMap::new();
                for object in source.peek().await.events.applied(Kind::ConfigMap) {
                    if let Object::ConfigMap(config) = &object
                        && object.namespace() == installation.namespace
                    {
                        found.insert(object.name().to_owned(), Box::new(ConfigMap::clone(config)));
                    }
                }
                let first = names.iter().find_map(|name| found.remove(name));
                Ok((
                    first.map_or(MeshConfigMap::Absent, MeshConfigMap::Present),
                    Some(source),
                ))
            }
        }
    }

    /// Waits for the API server. Call it before the CA is opened and before the election.
    pub(crate) async fn first_release(
        &self,
        installation: &Installation,
        ca: &CaConfig,
    ) -> FirstRelease {
        let Self::ApiServer { client, .. } = self else {
            return FirstRelease::by_directory(&ca.state_dir, &ca.roots_path());
        };

        // A wrong guess would take down the sites of Ingresses, or publish them.
        for attempt in 0_u64.. {
            if let Some(release) = self.first_release_by_lease(installation).await {
                return release;
            }
            let ingresses = api_reads::get_when_available(
                client,
                "/apis/networking.k8s.io/v1/ingresses?limit=1",
            )
            .await;
            if ingresses.is_ok_and(|list| list.is_none_or(|list| list["items"][0].is_null())) {
                tracing::warn!(
                    "Ingresses are not served until a restart, because the leader's Lease cannot be read"
                );
                break;
            }
            if attempt == 0 {
                tracing::warn!(
                    "waiting for the right to read the leader's Lease, which says whether Ingresses are served; or set ENABLE_KUBERNETES_INGRESS"
                );
            }
            tokio::time::sleep(api_reads::RETRY_INTERVAL).await;
        }
        FirstRelease::Earlier
    }

    /// `None` without an API server, or without the right to read the leader's Lease.
    pub(crate) async fn first_release_by_lease(
        &self,
        installation: &Installation,
    ) -> Option<FirstRelease> {
        let lease = leader_lease(&self.client()?, installation).await?;
        Some(FirstRelease::by_lease(&lease))
    }

    /// Creates the status writer for these revisions. Call it within the runtime that will do the writes.
    ///
    /// # Errors
    /// If the revision does not give a valid field manager name.
    pub fn status_writer(&self, revisions: &[String]) -> anyhow::Result<StatusWriter> {
        let manager = field_manager(revisions);
        let writer = match self {
            Self::Directory(path) => StatusWriter::new(path, &manager),
            Self::ApiServer { client, .. } => StatusWriter::to_server(client.clone(), &manager),
        };
        writer.with_context(|| format!("revision {revisions:?}"))
    }

    /// Starts additional watches. Returns `None` without an API server.
    ///
    /// # Errors
    /// If the watch thread cannot be spawned.
    pub fn watch(
        &self,
        specs: impl IntoIterator<Item = WatchSpec>,
    ) -> anyhow::Result<Option<(Source, Client)>> {
        Ok(match self {
            Self::Directory(_) => None,
            Self::ApiServer { connection, client } => {
                Some((Api::open(connection, specs)?, client.clone()))
            }
        })
    }

    /// Starts leader election. With a manifest directory this replica is always the leader.
    pub fn leadership(
        &self,
        installation: &Installation,
        replica: &str,
        times: leader::LeaseTimes,
        drain: DrainSignal,
    ) -> (Leadership, Option<JoinHandle<()>>) {
        match self.client() {
            None => (Leadership::single_replica(), None),
            Some(client) => {
                let (leadership, election) =
                    leader::campaign(client, installation, replica, times, drain);
                (leadership, Some(election))
            }
        }
    }

    /// The API server client, if there is an API server.
    pub fn client(&self) -> Option<Client> {
        match self {
            Self::Directory(_) => None,
            Self::ApiServer { client, .. } => Some(client.clone()),
        }
    }
}

/// The Lease of the leader election, or null. `None` if it is forbidden, which the election reports.
async fn leader_lease(client: &Client, installation: &Installation) -> Option<serde_json::Value> {
    let namespace = &installation.namespace;
    let name = installation.name(leader::LEASE_NAME);
    let path = format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases/{name}");
    let lease = api_reads::get_when_available(client, &path).await;
    lease.ok().map(Option::unwrap_or_default)
}

/// The watches that the index needs, metadata-only where that is enough.
fn watch_specs(config: &Config) -> impl Iterator<Item = WatchSpec> {
    let installation = &config.installation;
    let is_enabled = move |kind: &Kind| match kind.feature() {
        Feature::Mesh => true,
        Feature::Gateways => config.ingress,
        Feature::Ingresses => config.ingress && config.kubernetes_ingress != Some(false),
        Feature::Linkerd => installation.linkerd.is_some(),
        Feature::CidrGroups => installation.cidr_groups,
        Feature::CiliumPolicies => installation.enforces_cilium_policy,
    };
    Kind::listed()
        .filter(is_enabled)
        .filter_map(move |kind| match kind {
            // One may close a gateway or a pod, which must not open while the control plane starts.
            Kind::EnvoyFilter | Kind::CiliumNetworkPolicy => Some(WatchSpec::all(kind).required()),
            Kind::NetworkPolicy if installation.enforces_network_policy => {
                Some(WatchSpec::all(kind).required())
            }
            // A field selector cannot name two objects.
            Kind::ConfigMap if installation.revision.is_some() => {
                Some(WatchSpec::all(kind).in_namespace(&installation.namespace))
            }
            Kind::ConfigMap => {
                let (namespace, name) = (&installation.namespace, wellknown::MESH_CONFIG);
                let fields = format!("metadata.namespace={namespace},metadata.name={name}");
                Some(WatchSpec::all(kind).with_fields(fields))
            }
            kind => match kind.watch() {
                Watch::Objects => Some(WatchSpec::all(kind)),
                Watch::Metadata => Some(WatchSpec::metadata(kind)),
                Watch::Managed | Watch::ByName => None,
            },
        })
}
