// SPDX-License-Identifier: Apache-2.0
//! A cluster-admin client: applies and deletes objects, and requests service account tokens.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use cluster::{Client, Connection, Kind, RequestError};
use http::{Method, Request, header};
use kinds::Scope;
use serde_json::{Value, json};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// An API client with full permissions.
#[derive(Debug, Clone)]
pub struct Admin {
    client: Client,
    /// The field manager for server-side apply.
    field_manager: &'static str,
}

/// The parameters of a TokenRequest, as a kubelet sends it for a pod.
#[derive(Debug, Clone, Copy)]
pub struct TokenRequest<'a> {
    pub namespace: &'a str,
    pub account: &'a str,
    /// The name and UID of the pod that the token is bound to, if any.
    pub pod: Option<(&'a str, &'a str)>,
    pub audience: &'a str,
    pub lifetime: Duration,
}

impl Admin {
    /// Loads a kubeconfig, with the field manager `test`.
    pub async fn new(kubeconfig: &Path) -> Result<Self> {
        Self::with_field_manager("test", kubeconfig).await
    }

    /// Loads a kubeconfig. Server-side apply removes the fields that this manager applied earlier and now omits.
    pub(crate) async fn with_field_manager(
        field_manager: &'static str,
        kubeconfig: &Path,
    ) -> Result<Self> {
        let connection = Connection::kubeconfig(kubeconfig).await?;
        Ok(Self {
            client: connection.client()?,
            field_manager,
        })
    }

    /// Applies an object, including its status.
    pub async fn put(&self, object: &Value) -> Result<()> {
        self.apply(object).await?;
        if object["status"].is_object() {
            self.put_status(object).await?;
        }
        Ok(())
    }

    /// Applies only the status of an existing object.
    pub async fn put_status(&self, object: &Value) -> Result<()> {
        let path = format!("{}/status", path(object)?);
        self.apply_at(&path, object).await.map(drop)
    }

    /// Applies an object without its status, and returns the stored object.
    ///
    /// # Errors
    /// The API server rejects the object.
    pub async fn apply(&self, object: &Value) -> Result<Value> {
        self.apply_at(&path(object)?, object).await
    }

    async fn apply_at(&self, path: &str, object: &Value) -> Result<Value> {
        let applied = retry_timeouts(|| self.client.apply(path, self.field_manager, object)).await;
        applied.with_context(|| format!("applying {path}"))
    }

    /// Gets an object, or `None` if it does not exist.
    pub async fn find(&self, object: &Value) -> Result<Option<Value>> {
        let path = path(object)?;
        match self.call(Method::GET, &path, None).await {
            Ok(found) => Ok(Some(found)),
            Err(error) if error.code() == Some(404) => Ok(None),
            Err(error) => Err(error).with_context(|| format!("GET {path}")),
        }
    }

    /// Applies a JSON merge patch to an object.
    pub async fn merge(&self, object: &Value, patch: &Value) -> Result<()> {
        let path = path(object)?;
        let body = Some(("application/merge-patch+json", patch));
        let patched = self.call(Method::PATCH, &path, body).await;
        patched.with_context(|| format!("PATCH {path}"))?;
        Ok(())
    }

    /// Validates an object with a strict server-side dry run, which also rejects unknown and duplicate fields.
    ///
    /// # Errors
    /// The API server rejects the object.
    pub async fn dry_run(&self, object: &Value) -> Result<Value> {
        let path = path(object)?;
        let body = Some(("application/apply-patch+yaml", object));
        let url = format!("{path}?dryRun=All&fieldValidation=Strict&fieldManager=test&force=true");
        let checked = self.call(Method::PATCH, &url, body).await;
        checked.with_context(|| format!("checking {path}"))
    }

    /// Applies a JSON merge patch to an object's status. Returns false on a resource version conflict.
    pub async fn merge_status(&self, object: &Value, patch: &Value) -> Result<bool> {
        let path = format!("{}/status", path(object)?);
        let body = Some(("application/merge-patch+json", patch));
        match self.call(Method::PATCH, &path, body).await {
            Ok(_) => Ok(true),
            Err(error) if error.code() == Some(409) => Ok(false),
            Err(error) => Err(error).with_context(|| format!("PATCH {path}")),
        }
    }

    /// Binds an unscheduled pod to a node, as the scheduler does.
    pub async fn bind(&self, pod: &Value, node: &str) -> Result<()> {
        let path = format!("{}/binding", path(pod)?);
        let binding = json!({
            "apiVersion": "v1", "kind": "Binding", "metadata": {"name": pod["metadata"]["name"]},
            "target": {"apiVersion": "v1", "kind": "Node", "name": node},
        });
        let body = Some(("application/json", &binding));
        let bound = self.call(Method::POST, &path, body).await;
        bound.map(drop).with_context(|| format!("POST {path}"))
    }

    /// Lists the objects of a kind in a namespace that match a label selector.
    pub async fn list(&self, kind: Kind, namespace: &str, labels: &str) -> Result<Vec<Value>> {
        let (group, version) = (kind.group(), kind.versions()[0]);
        let prefix = if group.is_empty() { "api" } else { "apis/" };
        let plural = kind.plural();
        let path = format!(
            "/{prefix}{group}/{version}/namespaces/{namespace}/{plural}?labelSelector={labels}"
        );
        let mut listed = self.call(Method::GET, &path, None).await;
        let items = listed.as_mut().map(|list| list["items"].take());
        let items = items.map_err(|error| anyhow::anyhow!("GET {path}: {error}"))?;
        serde_json::from_value(items).with_context(|| format!("GET {path}"))
    }

    pub async fn get(&self, object: &Value) -> Result<Value> {
        let path = path(object)?;
        let result = self.call(Method::GET, &path, None).await;
        result.with_context(|| format!("GET {path}"))
    }

    /// Deletes an object without a grace period, since there is no kubelet, and waits until it is gone.
    pub async fn delete(&self, object: &Value) -> Result<()> {
        let uid = self.get(object).await?["metadata"]["uid"].take();
        self.begin_delete(object).await?;
        let path = path(object)?;
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            match self.call(Method::GET, &path, None).await {
                Err(error) if error.code() == Some(404) => return Ok(()),
                Err(error) => return Err(error).with_context(|| format!("GET {path}")),
                // The object was recreated.
                Ok(current) if current["metadata"]["uid"] != uid => return Ok(()),
                Ok(current) => ensure!(
                    Instant::now() < deadline,
                    "timed out waiting for deletion: {current}"
                ),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Deletes an object without waiting until it is gone.
    pub async fn begin_delete(&self, object: &Value) -> Result<()> {
        let path = path(object)?;
        let options = json!({"gracePeriodSeconds": 0});
        let body = Some(("application/json", &options));
        let deleted = self.call(Method::DELETE, &path, body).await;
        deleted.map(drop).with_context(|| format!("DELETE {path}"))
    }

    /// Requests deletion, as `kubectl delete` does: a grace period and finalizers may delay it. Returns false if the
    /// object does not exist or has another UID.
    pub async fn request_delete(
        &self,
        object: &Value,
        mode: DeleteMode<'_>,
    ) -> Result<bool, RequestError> {
        let path = path(object).map_err(|error| RequestError::Transport(format!("{error:#}")))?;
        let options = match mode {
            DeleteMode::Graceful => json!({}),
            DeleteMode::Immediate { uid } => {
                json!({"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})
            }
        };
        let body = Some(("application/json", &options));
        match self.call(Method::DELETE, &path, body).await {
            Ok(_) => Ok(true),
            Err(error) if matches!(error.code(), Some(404 | 409)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Requests a token as a kubelet does: for the pod's service account and an audience, bound to the pod.
    pub async fn token(&self, pod: &Value, audience: &str) -> Result<String> {
        let pod = self.get(pod).await?;
        let (metadata, account) = (&pod["metadata"], &pod["spec"]["serviceAccountName"]);
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let (name, uid) = (text(&metadata["name"]), text(&metadata["uid"]));
        self.request_token(TokenRequest {
            namespace: metadata["namespace"].as_str().context("no namespace")?,
            account: account.as_str().context("the pod has no service account")?,
            pod: Some((&name, &uid)),
            audience,
            lifetime: Duration::from_secs(3600),
        })
        .await
    }

    /// Requests a service account token.
    pub(crate) async fn request_token(&self, params: TokenRequest<'_>) -> Result<String> {
        let TokenRequest {
            namespace, account, ..
        } = params;
        let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token");
        let mut request = json!({
            "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
            "spec": {
                "audiences": [params.audience], "expirationSeconds": params.lifetime.as_secs(),
            },
        });
        if let Some((name, uid)) = params.pod {
            request["spec"]["boundObjectRef"] =
                json!({"apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid});
        }
        let body = Some(("application/json", &request));
        let issued = retry_timeouts(|| self.call(Method::POST, &path, body)).await;
        let issued = issued.with_context(|| format!("POST {path}"))?;
        let token = issued["status"]["token"].as_str().context("no token")?;
        Ok(token.to_owned())
    }

    /// Installs a permissive CRD for a kind and waits until it is served.
    pub async fn install_crd_for(&self, kind: Kind) -> Result<()> {
        self.install_crd(&permissive_crd(kind)).await
    }

    /// Installs the given CRD and waits until it is served.
    pub async fn install_crd(&self, crd: &Value) -> Result<()> {
        self.put(crd).await?;
        self.wait_until_served(crd).await
    }

    pub(crate) async fn wait_until_served(&self, crd: &Value) -> Result<()> {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let spec = &crd["spec"];
        let (group, plural) = (text(&spec["group"]), text(&spec["names"]["plural"]));
        let mut versions = spec["versions"].as_array().into_iter().flatten();
        let served = versions.find(|version| version["served"] == true);
        let version = text(&served.context("a CRD serves no version")?["name"]);
        let list = format!("/apis/{group}/{version}/{plural}");
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let conditions = self.get(crd).await?["status"]["conditions"].take();
            let established = conditions
                .as_array()
                .into_iter()
                .flatten()
                .any(|condition| {
                    condition["type"] == "Established" && condition["status"] == "True"
                });
            // The API handler is registered shortly after the CRD is established.
            if established && self.call(Method::GET, &list, None).await.is_ok() {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "{plural}.{group} is not established: {conditions}"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    pub(super) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Option<(&str, &Value)>,
    ) -> Result<Value, RequestError> {
        let send = || {
            let mut request = Request::builder().method(&method).uri(path);
            if let Some((content_type, _)) = body {
                request = request.header(header::CONTENT_TYPE, content_type);
            }
            let body = body.map(|(_, body)| body.to_string().into_bytes());
            let request = request.body(body.unwrap_or_default());
            self.client.call(request.expect("a path is a URI"))
        };

        // Every patch of this client is idempotent.
        if matches!(method, Method::GET | Method::PATCH) {
            retry_timeouts(send).await
        } else {
            send().await
        }
    }
}

/// Repeats an idempotent request. On a busy machine, one can exceed the fixed time limit of the client or the server.
async fn retry_timeouts<F>(send: impl Fn() -> F) -> Result<Value, RequestError>
where
    F: Future<Output = Result<Value, RequestError>>,
{
    let start = Instant::now();
    loop {
        match send().await {
            Err(RequestError::Timeout(_) | RequestError::Status { code: 504, .. })
                if start.elapsed() < WAIT_TIMEOUT => {}
            result => return result,
        }
    }
}

/// How to delete an object.
#[derive(Debug, Clone, Copy)]
pub enum DeleteMode<'a> {
    Graceful,
    /// No grace period, for the object with this UID, whose containers have stopped.
    Immediate {
        uid: &'a str,
    },
}

/// Kinds that the mesh does not watch but that tests and the lab apply.
const UNWATCHED_KINDS: [(&str, &str, Scope); 20] = [
    (
        "CiliumL2AnnouncementPolicy",
        "ciliuml2announcementpolicies",
        Scope::Cluster,
    ),
    (
        "CiliumLoadBalancerIPPool",
        "ciliumloadbalancerippools",
        Scope::Cluster,
    ),
    ("CiliumNode", "ciliumnodes", Scope::Cluster),
    ("CiliumNodeConfig", "ciliumnodeconfigs", Scope::Namespace),
    ("CiliumPodIPPool", "ciliumpodippools", Scope::Cluster),
    ("ClusterRole", "clusterroles", Scope::Cluster),
    ("ClusterRoleBinding", "clusterrolebindings", Scope::Cluster),
    (
        "CustomResourceDefinition",
        "customresourcedefinitions",
        Scope::Cluster,
    ),
    ("DaemonSet", "daemonsets", Scope::Namespace),
    ("Lease", "leases", Scope::Namespace),
    (
        "MutatingWebhookConfiguration",
        "mutatingwebhookconfigurations",
        Scope::Cluster,
    ),
    ("NetworkPolicy", "networkpolicies", Scope::Namespace),
    ("ReplicaSet", "replicasets", Scope::Namespace),
    ("ResourceQuota", "resourcequotas", Scope::Namespace),
    ("Role", "roles", Scope::Namespace),
    ("RoleBinding", "rolebindings", Scope::Namespace),
    ("Secret", "secrets", Scope::Namespace),
    ("StatefulSet", "statefulsets", Scope::Namespace),
    (
        "ValidatingAdmissionPolicy",
        "validatingadmissionpolicies",
        Scope::Cluster,
    ),
    (
        "ValidatingAdmissionPolicyBinding",
        "validatingadmissionpolicybindings",
        Scope::Cluster,
    ),
];

/// The API path of an object of a watched kind or of one in `UNWATCHED_KINDS`.
///
/// # Errors
/// The object's kind is unknown.
pub fn path(object: &Value) -> Result<String> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let (version, kind) = (text(&object["apiVersion"]), text(&object["kind"]));
    let name = text(&object["metadata"]["name"]);
    let group = if version.contains('/') { "apis" } else { "api" };
    let watched = Kind::listed().map(|known| (known.name(), known.plural(), known.scope()));
    let mut known = watched.chain(UNWATCHED_KINDS);
    let found = known.find(|(known, ..)| *known == kind);
    let (_, plural, scope) = found.with_context(|| format!("unknown kind {kind:?}"))?;
    Ok(match scope {
        Scope::Cluster => format!("/{group}/{version}/{plural}/{name}"),
        Scope::Namespace => {
            let namespace = text(&object["metadata"]["namespace"]);
            format!("/{group}/{version}/namespaces/{namespace}/{plural}/{name}")
        }
    })
}

/// A CRD that accepts any spec and status, since a cluster may hold objects with fields of later versions.
pub fn permissive_crd(kind: Kind) -> Value {
    let any_object = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let version = |name: &&str| {
        json!({
            "name": name, "served": true, "storage": *name == kind.versions()[0],
            "subresources": {"status": {}},
            "schema": {"openAPIV3Schema": {
                "type": "object", "x-kubernetes-preserve-unknown-fields": true,
                "properties": {"spec": {"x-kubernetes-preserve-unknown-fields": true}, "status": any_object},
            }},
        })
    };
    let (plural, group) = (kind.plural(), kind.group());
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        // Required for CRDs in Kubernetes' own API groups.
        "metadata": {"name": format!("{plural}.{group}"), "annotations": {"api-approved.kubernetes.io": "unapproved, for tests"}},
        "spec": {
            "group": group,
            "scope": match kind.scope() { Scope::Cluster => "Cluster", Scope::Namespace => "Namespaced" },
            "names": {"kind": kind.name(), "plural": plural, "singular": kind.name().to_lowercase()},
            "versions": kind.versions().iter().map(version).collect::<Vec<_>>(),
        },
    })
}
