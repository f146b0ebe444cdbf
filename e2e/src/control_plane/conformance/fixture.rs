// SPDX-License-Identifier: Apache-2.0
//! Fixture of the conformance suite: service accounts, and workload and proxy pods on two nodes that need not exist.

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use spiffe::SpiffeId;

use super::CaUnderTest;
use crate::kubernetes::{Admin, random_uid};

/// The Node objects are never created: the suite finishes before the cluster notices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Node {
    First,
    Second,
}

/// The objects that one run creates.
pub(super) struct Fixture<'a> {
    pub(super) ca: &'a CaUnderTest,
    pub(super) admin: Admin,
    namespace: String,
    suffix: String,
    /// Every pod created, for cleanup. Some may be deleted already.
    pods: std::sync::Mutex<Vec<Value>>,
}

impl<'a> Fixture<'a> {
    pub(super) async fn create(ca: &'a CaUnderTest) -> Result<Self> {
        let admin = Admin::new(&ca.kubeconfig).await?;
        let suffix: String = random_uid().chars().take(8).collect();
        let fixture = Self {
            ca,
            admin,
            namespace: format!("ca-conformance-{suffix}"),
            suffix,
            pods: std::sync::Mutex::default(),
        };
        let created = fixture.admin.put(&fixture.namespace_object()).await;
        created.context("cannot create the test namespace")?;
        Ok(fixture)
    }

    fn namespace_object(&self) -> Value {
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.namespace}})
    }

    /// Creates a service account.
    pub(super) async fn account(&self, name: &str) -> Result<()> {
        let account = json!({
            "apiVersion": "v1", "kind": "ServiceAccount",
            "metadata": {"namespace": self.namespace, "name": name},
        });
        self.admin.put(&account).await
    }

    /// The SPIFFE ID of a service account.
    pub(super) fn identity(&self, account: &str) -> Result<SpiffeId> {
        let identity = SpiffeId::new(&self.ca.trust_domain, &self.namespace, account);
        identity.with_context(|| format!("the identity of {account}"))
    }

    /// Creates a running pod named after its service account.
    pub(super) async fn pod(&self, account: &str, node: Node) -> Result<Value> {
        self.put(pod(&self.namespace, account, account, &self.node(node)))
            .await
    }

    /// Creates a running proxy pod on a node.
    pub(super) async fn proxy(&self, name: &str, node: Node) -> Result<Value> {
        let (namespace, account) = &self.ca.proxy;
        let name = format!("ca-conformance-{}-{name}", self.suffix);
        self.put(pod(namespace, &name, account, &self.node(node)))
            .await
    }

    async fn put(&self, pod: Value) -> Result<Value> {
        self.pods
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
            .push(pod.clone());
        self.admin.put(&pod).await?;
        Ok(pod)
    }

    /// Moves a pod to a terminal phase.
    pub(super) async fn terminate(&self, pod: &Value, phase: &str) -> Result<()> {
        let mut terminated = pod.clone();
        terminated["status"]["phase"] = phase.into();
        self.admin.put(&terminated).await
    }

    /// A pod's token, as a kubelet mounts it.
    pub(super) async fn token(&self, pod: &Value) -> Result<String> {
        self.admin.token(pod, &self.ca.audience).await
    }

    fn node(&self, node: Node) -> String {
        let number = match node {
            Node::First => 1,
            Node::Second => 2,
        };
        format!("ca-conformance-{}-{number}", self.suffix)
    }

    /// Deletes the created objects. Does not wait for the namespace to disappear.
    pub(super) async fn clean_up(self) -> Result<()> {
        let pods = self.pods.into_inner();
        for pod in pods.unwrap_or_else(std::sync::PoisonError::into_inner) {
            if self.admin.get(&pod).await.is_ok() {
                self.admin.delete(&pod).await.context("cleanup failed")?;
            }
        }
        let namespace =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.namespace}});
        let deleted = self.admin.begin_delete(&namespace).await;
        deleted.context("cleanup failed")
    }
}

/// A pod whose status is Running and Ready.
fn pod(namespace: &str, name: &str, account: &str, node: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": namespace, "name": name},
        "spec": {
            "nodeName": node, "serviceAccountName": account,
            "containers": [{"name": "none", "image": "none"}],
        },
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]},
    })
}
