// SPDX-License-Identifier: Apache-2.0
//! The kubelets' object store, backed by a manifest directory or an API server.
//!
//! ```text
//!                manifest directory                  API server
//!  source        a watch on the directory            a watch for each kind
//!  write_status  a file beside the manifests         server-side apply
//!  finalize      removes the status and pod files    DELETE by uid, without a grace period
//!  token         signed with the lab's key           TokenRequest
//! ```

use std::cell::RefCell;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, bail};
use cluster::{
    Api, Connection, Directory, Event, Kind, Object, ObjectKey, Source, StatusPatch, StatusWriter,
    WatchSpec,
};
use kinds::Pod;
use serde_json::Value;

use crate::kubernetes::tokens::{ObjectRef, TokenIssuer, TokenOptions, TokenSubject};
use crate::kubernetes::{self, Admin, DeleteMode, TokenRequest};
use crate::manifests::{self, Applied, api_server};
use crate::state::StateDir;
use crate::topology::{Layout, Node};

/// The field manager for pod status.
const FIELD_MANAGER: &str = "kubelet";

/// Reads and writes the objects of one cluster.
pub(super) struct ObjectStore {
    backend: Backend,
}

enum Backend {
    Directory {
        manifests: PathBuf,
        status: StatusWriter,
        issuer: Rc<TokenIssuer>,
        /// The uids of nodes and service accounts, for tokens.
        uids: RefCell<HashMap<ObjectKey, String>>,
    },
    Server {
        admin: Admin,
        connection: Connection,
        status: StatusWriter,
        /// A kubeconfig template without the token file.
        kubeconfig: Box<Value>,
    },
}

/// The pod and service account that a token is issued for.
#[derive(Debug, Clone)]
pub(super) struct TokenHolder {
    pub namespace: String,
    pub account: String,
    pub pod: ObjectRef,
    pub node: Node,
}

impl ObjectStore {
    /// A store on the manifest directory of the cluster that `state` selects.
    pub(crate) fn from_directory(state: &StateDir, issuer: Rc<TokenIssuer>) -> Result<Self> {
        let manifests = state.manifests();
        let status = StatusWriter::new(&manifests, FIELD_MANAGER).context("cannot write status")?;
        Ok(Self {
            backend: Backend::Directory {
                manifests,
                status,
                issuer,
                uids: RefCell::default(),
            },
        })
    }

    /// A store on an API server. `kubeconfig` is the template for pods, without credentials.
    pub(crate) async fn from_server(
        admin: Admin,
        admin_kubeconfig: &Path,
        kubeconfig: Value,
    ) -> Result<Self> {
        let connection = Connection::kubeconfig(admin_kubeconfig).await?;
        let status = StatusWriter::to_server(connection.client()?, FIELD_MANAGER)?;
        Ok(Self {
            backend: Backend::Server {
                admin,
                connection,
                status,
                kubeconfig: Box::new(kubeconfig),
            },
        })
    }

    /// The value of `--source` for the mesh binaries.
    pub(crate) fn source_argument(&self) -> String {
        match &self.backend {
            Backend::Directory { manifests, .. } => format!("dir:{}", manifests.display()),
            Backend::Server { .. } => "kubernetes".to_owned(),
        }
    }

    /// A kubeconfig that uses this token file. `None` without an API server.
    pub(super) fn kubeconfig(&self, token: &Path) -> Option<Value> {
        match &self.backend {
            Backend::Directory { .. } => None,
            Backend::Server { kubeconfig, .. } => {
                let mut file = Value::clone(kubeconfig);
                file["users"][0]["user"]["tokenFile"] = token.display().to_string().into();
                Some(file)
            }
        }
    }

    /// Whether the backend is an API server.
    pub(crate) fn has_api_server(&self) -> bool {
        matches!(self.backend, Backend::Server { .. })
    }

    /// Opens a watch on all objects, which starts with a full list.
    pub(super) fn source(&self) -> Result<Source> {
        match &self.backend {
            Backend::Directory { manifests, .. } => {
                Directory::open(manifests).context("cannot watch the manifests")
            }
            Backend::Server { connection, .. } => {
                Api::open(connection, Kind::ALL.iter().copied().map(WatchSpec::all))
                    .context("cannot watch the API server")
            }
        }
    }

    pub(super) async fn apply(&self, name: &str, text: &str) -> Result<Vec<Applied>> {
        self.apply_input(&manifests::Input::parse(name, text)?)
            .await
    }

    pub(crate) async fn apply_input(&self, input: &manifests::Input) -> Result<Vec<Applied>> {
        match &self.backend {
            Backend::Directory { manifests, .. } => manifests::apply_input(manifests, input),
            Backend::Server { admin, .. } => api_server::apply(admin, input).await,
        }
    }

    /// Records the uids of Nodes and ServiceAccounts, for token claims.
    pub(super) fn observe(&self, event: &Event) {
        if let Backend::Directory { uids, .. } = &self.backend
            && let Event::Applied(object @ (Object::Node(_) | Object::ServiceAccount(_))) = event
        {
            uids.borrow_mut()
                .insert(object.key(), object.uid().to_owned());
        }
    }

    /// Writes the complete status of the pod or Service with this uid.
    pub(crate) async fn write_status(
        &self,
        key: &ObjectKey,
        uid: &str,
        patch: &StatusPatch,
    ) -> Result<()> {
        match &self.backend {
            Backend::Directory { status, .. } => status.write(key, uid, patch).map(drop),
            Backend::Server { status, .. } => {
                let (status, key) = (status.clone(), key.clone());
                let (uid, patch) = (uid.to_owned(), patch.clone());
                // The write blocks until the server responds.
                let written = tokio::task::spawn_blocking(move || status.write(&key, &uid, &patch));
                written
                    .await
                    .context("the status writer task failed")?
                    .map(drop)
            }
        }
        .context("status")
    }

    /// Removes the stopped pod with this uid, if it was deleted. After an error the pod still exists, and the caller
    /// may retry.
    pub(crate) async fn finalize(&self, pod: &ObjectKey, uid: &str) -> Result<()> {
        match &self.backend {
            Backend::Directory {
                manifests, status, ..
            } => {
                let removed = status.remove(pod).context("cannot remove its status");
                manifests::finalize(manifests, pod, uid)?;
                removed.map(drop)
            }
            Backend::Server { admin, .. } => {
                let deleted = admin
                    .request_delete(&api_server::object_stub(pod), DeleteMode::Immediate { uid })
                    .await;
                deleted.map(drop).with_context(|| pod.to_string())
            }
        }
    }

    /// Issues a token for `audience`, or by default for the API server.
    pub(super) async fn token(
        &self,
        subject: &TokenHolder,
        audience: Option<&str>,
        lifetime: Duration,
    ) -> Result<String> {
        let audience = audience.unwrap_or(kubernetes::tokens::ISSUER);
        match &self.backend {
            Backend::Directory { issuer, uids, .. } => {
                let uid_of = |key: ObjectKey| -> Result<ObjectRef> {
                    let uid = uids.borrow().get(&key).cloned();
                    Ok(ObjectRef {
                        uid: uid.with_context(|| format!("there is no {key}"))?,
                        name: key.name,
                    })
                };
                let account = ObjectKey::namespaced(
                    Kind::ServiceAccount,
                    &subject.namespace,
                    &subject.account,
                );
                let bearer = TokenSubject {
                    namespace: subject.namespace.clone(),
                    service_account: uid_of(account)?,
                    pod: subject.pod.clone(),
                    node: uid_of(ObjectKey::cluster_scoped(Kind::Node, subject.node.name()))?,
                };
                let options = TokenOptions {
                    audience: audience.to_owned(),
                    lifetime,
                    issued_at: SystemTime::now(),
                };
                issuer.issue(&bearer, &options)
            }
            Backend::Server { admin, .. } => {
                let request = TokenRequest {
                    namespace: &subject.namespace,
                    account: &subject.account,
                    pod: Some((&subject.pod.name, &subject.pod.uid)),
                    audience,
                    lifetime,
                };
                admin.request_token(request).await
            }
        }
    }

    /// Fetches the full pod. A source omits the fields that the mesh does not read, such as volume mounts.
    pub(crate) async fn full_pod(&self, pod: &Arc<Pod>, key: &ObjectKey) -> Result<Arc<Pod>> {
        match &self.backend {
            Backend::Directory { manifests, .. } => {
                let object = manifests::stored(manifests, key);
                let mut object = object.with_context(|| format!("there is no {key}"))?;
                // Keep the metadata that the source filled in, such as the uid and creation time.
                let mut full = Pod::clone(pod);
                let spec = serde_json::from_value(object["spec"].take());
                full.spec = spec.with_context(|| format!("{key}: spec"))?;
                Ok(Arc::new(full))
            }
            Backend::Server { admin, .. } => {
                let object = admin.find(&api_server::object_stub(key)).await?;
                let object = object.with_context(|| format!("there is no {key}"))?;
                let full = serde_json::from_value(object);
                full.map(Arc::new).with_context(|| key.to_string())
            }
        }
    }

    /// A ConfigMap or Secret, if it exists.
    pub(crate) async fn find_core(
        &self,
        kind: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Value>> {
        let key = manifests::Key::new(kind, namespace, name)?;
        match &self.backend {
            Backend::Directory { manifests, .. } => Ok(manifests::stored(manifests, key)),
            Backend::Server { admin, .. } => admin.find(&api_server::object_stub(key)).await,
        }
    }

    /// Binds an unscheduled pod to a node. Fails for a manifest directory, where pods must specify their node.
    pub(super) async fn bind(&self, pod: &ObjectKey, node: Node) -> Result<()> {
        match &self.backend {
            Backend::Directory { .. } => bail!("{pod}: spec.nodeName: is required in this lab"),
            Backend::Server { admin, .. } => {
                admin.bind(&api_server::object_stub(pod), node.name()).await
            }
        }
    }
}

/// The objects of `deploy/base` and the third-party CRDs, without the workloads and related objects that the lab
/// replaces.
pub(super) fn base_objects(layout: Layout) -> Result<Vec<Value>> {
    const EXCLUDED_KINDS: [&str; 6] = [
        "DaemonSet",
        "Deployment",
        "NetworkPolicy",
        "PodDisruptionBudget",
        "ResourceQuota",
        "Service",
    ];
    let mut objects = manifests::deploy::objects()?;
    if layout != Layout::OneCluster {
        objects.extend(manifests::deploy::multi_cluster_rights()?);
    }
    objects.retain(|object| !EXCLUDED_KINDS.iter().any(|kind| object["kind"] == *kind));
    let third_party = Kind::ALL
        .iter()
        .copied()
        .filter(|kind| api_server::is_gateway_api(*kind));
    objects.extend(third_party.map(kubernetes::permissive_crd));
    Ok(objects)
}
