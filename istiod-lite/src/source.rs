// SPDX-License-Identifier: Apache-2.0
//! Where the cluster's objects come from, and where what is said of them goes.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use cluster::{
    Api, Client, Connection, Directory, Event, Follow, Kind, Object, Source, StatusWriter,
};
use ops::shutdown::DrainSignal;
use tokio::task::JoinHandle;

use crate::{
    config::SourceConfig,
    facts::mesh_config::{self, MeshConfig},
    installation::Installation,
    leader::{self, Leadership},
    status, wellknown,
};

/// The folder, in the state folder, for the last valid form of each manifest file.
const SAVED_MANIFESTS: &str = "last-valid-manifests";

/// The cluster, as far as it can be reached.
#[derive(Debug)]
pub enum Cluster {
    /// A directory of its objects' manifests.
    Directory(PathBuf),
    /// Its API server, which need not answer yet.
    Server {
        /// How to reach it.
        connection: Connection,
        /// For what is asked and written here.
        client: Client,
    },
}

impl Cluster {
    /// Finds out how to reach it.
    ///
    /// # Errors
    /// A kubeconfig that can't be used; none, outside of a pod.
    pub async fn open(config: &SourceConfig) -> anyhow::Result<Self> {
        let kubeconfig = match config {
            SourceConfig::Directory(path) => return Ok(Self::Directory(path.clone())),
            SourceConfig::Kubernetes(kubeconfig) => kubeconfig,
        };
        let connection = Connection::open(kubeconfig.as_deref()).await?;
        let client = connection.client()?;
        Ok(Self::Server { connection, client })
    }

    /// Begins to follow its objects. The last valid form of each manifest file is kept below the folder `state`.
    ///
    /// # Errors
    /// A directory that can't be read.
    pub fn source(&self, installation: &Installation, state: &Path) -> anyhow::Result<Source> {
        Ok(match self {
            Self::Directory(path) => Directory::open_saving(path, state.join(SAVED_MANIFESTS))?,
            Self::Server { connection, .. } => Api::open(connection, followed(installation))?,
        })
    }

    /// Reads the mesh configuration once, for the keys that take effect at start. Waits for the API server. One that
    /// is not YAML counts as absent; the index reports it.
    ///
    /// # Errors
    /// A directory that can't be read.
    pub async fn mesh_config(
        &self,
        installation: &Installation,
        state: &Path,
    ) -> anyhow::Result<MeshConfig> {
        let names = installation.mesh_config_maps();
        let mut found = BTreeMap::new();
        if let Some(client) = self.client() {
            for name in &names {
                if let Some(object) = installation.read(&client, "configmaps", name).await {
                    found.insert(
                        name.clone(),
                        mesh_config::read_startup_keys(&serde_json::from_value(object)?),
                    );
                }
            }
        } else {
            for event in self.source(installation, state)?.next().await.events {
                if let Event::Applied(object) = &event
                    && let Object::ConfigMap(config) = object
                    && object.namespace() == installation.namespace
                    && names.iter().any(|name| name == object.name())
                {
                    found.insert(
                        object.name().to_owned(),
                        mesh_config::read_startup_keys(config),
                    );
                }
            }
        }
        let first = names.iter().find_map(|name| found.remove(name)?);
        Ok(first.unwrap_or_default())
    }

    /// Writes conditions for who answers to these revisions; to be called within the runtime that shall write them.
    ///
    /// # Errors
    /// A revision whose name can't be a writer's.
    pub fn status_writer(&self, revisions: &[String]) -> anyhow::Result<StatusWriter> {
        let manager = status::manager(revisions);
        let writer = match self {
            Self::Directory(path) => StatusWriter::new(path, &manager),
            Self::Server { client, .. } => StatusWriter::to_server(client.clone(), &manager),
        };
        writer.with_context(|| format!("revision {revisions:?}"))
    }

    /// Begins to follow more of its objects, where it has an API server.
    ///
    /// # Errors
    /// When there is no thread left to follow with.
    pub fn follow(
        &self,
        follow: impl IntoIterator<Item = Follow>,
    ) -> anyhow::Result<Option<(Source, Client)>> {
        Ok(match self {
            Self::Directory(_) => None,
            Self::Server { connection, client } => {
                Some((Api::open(connection, follow)?, client.clone()))
            }
        })
    }

    /// Whether it is for this replica to write. Of a directory it is.
    pub fn leadership(
        &self,
        installation: &Installation,
        replica: &str,
        times: leader::LeaseTimes,
        drain: DrainSignal,
    ) -> (Leadership, Option<JoinHandle<()>>) {
        match self.client() {
            None => (Leadership::alone(), None),
            Some(client) => {
                let (leadership, campaign) =
                    leader::campaign(client, installation, replica, times, drain);
                (leadership, Some(campaign))
            }
        }
    }

    /// A client of its API server, if it has one.
    pub fn client(&self) -> Option<Client> {
        match self {
            Self::Directory(_) => None,
            Self::Server { client, .. } => Some(client.clone()),
        }
    }
}

/// What the index makes something of, and no more of it than it reads.
fn followed(installation: &Installation) -> impl Iterator<Item = Follow> {
    let kinds = Kind::ALL.iter().chain(Kind::ADVISORY);
    kinds.filter_map(move |kind| match kind {
        kind if kind.is_advisory() && kind.is_istio() => Some(Follow::metadata(*kind)),
        Kind::Namespace | Kind::Node => Some(Follow::metadata(*kind)),
        // Services may be led to from everywhere: only Gateways would need grants.
        Kind::ServiceAccount
        | Kind::Deployment
        | Kind::HorizontalPodAutoscaler
        | Kind::PodDisruptionBudget
        | Kind::ReferenceGrant => None,
        // A field selector cannot name two objects.
        Kind::ConfigMap if installation.revision.is_some() => {
            Some(Follow::all(*kind).within(&installation.namespace))
        }
        Kind::ConfigMap => {
            let (namespace, name) = (&installation.namespace, wellknown::MESH_CONFIG);
            let fields = format!("metadata.namespace={namespace},metadata.name={name}");
            Some(Follow::all(*kind).only(fields))
        }
        kind => Some(Follow::all(*kind)),
    })
}
