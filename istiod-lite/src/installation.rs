// SPDX-License-Identifier: Apache-2.0
//! The control plane's namespace and revision, the object names derived from them, and the API reads needed at startup.

use std::time::Duration;

use cluster::{Client, RequestError};
use http::Request;
use serde_json::Value;

use crate::wellknown;

/// The revision used when none is set.
pub const DEFAULT_REVISION: &str = "default";
const SERVICE: &str = "istiod";
/// A port that Istio's Service has and Culvert's does not.
const WEBHOOK_PORT: &str = "https-webhook";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The namespace and revision of this control plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Installation {
    /// Holds the CA's Secrets, the Leases and the mesh configuration.
    pub namespace: String,
    /// None for the default revision.
    pub revision: Option<String>,
}

impl Installation {
    /// `revisions` is the control plane's revision, followed by its tags.
    pub fn new(namespace: String, revisions: &[String]) -> Self {
        let revision = revisions.first().filter(|name| *name != DEFAULT_REVISION);
        Self {
            namespace,
            revision: revision.cloned(),
        }
    }

    /// `base`, with the revision as suffix unless it is the default one.
    pub fn name(&self, base: &str) -> String {
        match &self.revision {
            Some(revision) => format!("{base}-{revision}"),
            None => base.to_owned(),
        }
    }

    /// The revision's name for `base`, then `base` itself if that differs.
    pub fn names(&self, base: &str) -> Vec<String> {
        let mut names = vec![self.name(base), base.to_owned()];
        names.dedup();
        names
    }

    /// The host names of the control plane's Service, the revision's own first.
    pub fn hosts(&self) -> Vec<String> {
        let host = |name| format!("{name}.{}.svc", self.namespace);
        self.names(SERVICE).into_iter().map(host).collect()
    }

    /// The ConfigMaps that may hold the mesh configuration; the first that exists is used.
    pub fn mesh_config_maps(&self) -> Vec<String> {
        self.names(wellknown::MESH_CONFIG)
    }

    /// The installation that the deployed Service and Lease are named after. Release 0.1.0 installs any revision under
    /// the default names, and such an installation keeps them.
    pub async fn as_deployed(&self, client: &Client) -> Self {
        let mut deployed = self.clone();
        if self.revision.is_some()
            && (self.read(client, "services", &self.name(SERVICE)).await).is_none()
            && let Some(service) = self.read(client, "services", SERVICE).await
        {
            let mut ports = service["spec"]["ports"].as_array().into_iter().flatten();
            if ports.all(|port| port["name"] != WEBHOOK_PORT) {
                deployed.revision = None;
            }
        }
        deployed
    }

    /// Gets a core object from the namespace; `None` on 403 or 404. Retries while the API server is unavailable.
    pub async fn read(&self, client: &Client, resource: &str, name: &str) -> Option<Value> {
        let path = format!("/api/v1/namespaces/{}/{resource}/{name}", self.namespace);
        let mut logged = false;
        loop {
            match get(client, &path).await {
                Ok(object) => return object,
                Err(error) if error.code() == Some(403) => {
                    tracing::warn!(path, %error, "access forbidden, starting without the object");
                    return None;
                }
                Err(error) if !logged => {
                    logged = true;
                    tracing::warn!(path, %error, "waiting for the API server");
                }
                Err(_) => {}
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Gets an object or a list; `None` on 404.
pub(crate) async fn get(client: &Client, path: &str) -> Result<Option<Value>, RequestError> {
    let request = Request::get(path).body(Vec::new());
    let request = request.map_err(|error| RequestError::Transport(format!("{path}: {error}")))?;
    match client.call(request).await {
        Ok(object) => Ok(Some(object)),
        Err(error) if error.code() == Some(404) => Ok(None),
        Err(error) => Err(error),
    }
}
