// SPDX-License-Identifier: Apache-2.0
//! Loads the CA from Linkerd's issuer Secret and its ConfigMap of trust anchors, and detects changes.

use std::time::Duration;

use cluster::kinds::Secret;
use cluster::kinds::linkerd::{ISSUER_SECRET, TRUST_ROOTS_CONFIG_MAP, TRUST_ROOTS_KEY};
use cluster::{Batch, Client, Event, Kind, Object, RequestError, Source};
use http::Request;
use ops::file_watcher::FILE_POLL_INTERVAL;
use serde_json::Value;
use tokio::sync::mpsc;

use crate::signing::{CaError, CaMaterial};

/// Where Linkerd's objects are read from.
#[derive(Debug)]
pub enum LinkerdObjects {
    /// Polled by name, which needs `get` permission on only these two objects.
    ApiServer {
        client: Client,
        poll_interval: Duration,
    },
    /// The events of a directory of manifests.
    Manifests(Source),
}

/// The current issuer and trust anchors.
#[derive(Debug)]
pub(super) struct IssuerReader {
    objects: LinkerdObjects,
    namespace: String,
    issuer: Option<Secret>,
    anchors: Option<String>,
}

impl IssuerReader {
    pub(super) fn new(objects: LinkerdObjects, namespace: &str) -> Self {
        Self {
            objects,
            namespace: namespace.to_owned(),
            issuer: None,
            anchors: None,
        }
    }

    /// Waits until both objects exist.
    pub(super) async fn load(&mut self) -> CaMaterial {
        let mut last_error = None;
        loop {
            let error = match self.read().await {
                Ok(material) => return material,
                Err(error) => error.to_string(),
            };
            if last_error.as_ref() != Some(&error) {
                tracing::warn!(error, "waiting for Linkerd's issuer and trust anchors");
                last_error = Some(error);
            }
            tokio::time::sleep(FILE_POLL_INTERVAL).await;
        }
    }

    /// Sends each change from `current`, and each new error.
    pub(super) async fn run(
        mut self,
        current: CaMaterial,
        updates: mpsc::Sender<Result<CaMaterial, CaError>>,
    ) {
        let mut last = Ok(current);
        loop {
            if let LinkerdObjects::ApiServer { poll_interval, .. } = self.objects {
                tokio::time::sleep(poll_interval).await;
            }
            let update = match self.read().await {
                // The watchers already report an unreachable API server.
                Err(error @ CaError::Request { .. }) if !error.is_rejection() => continue,
                update => update,
            };
            let seen = update.as_ref().cloned().map_err(ToString::to_string);
            if seen != last && updates.send(update).await.is_err() {
                return;
            }
            last = seen;
        }
    }

    /// Reads from the API server, or waits for the directory's next batch.
    async fn read(&mut self) -> Result<CaMaterial, CaError> {
        let namespace = self.namespace.clone();
        match &mut self.objects {
            LinkerdObjects::ApiServer { client, .. } => {
                let secret = get(client, "Secret", &namespace, ISSUER_SECRET).await?;
                let config = get(client, "ConfigMap", &namespace, TRUST_ROOTS_CONFIG_MAP).await?;
                self.issuer =
                    secret.map(|secret| serde_json::from_value(secret).unwrap_or_default());
                self.anchors = config.map(|config| {
                    let bundle = config["data"][TRUST_ROOTS_KEY].as_str();
                    bundle.unwrap_or_default().to_owned()
                });
            }
            LinkerdObjects::Manifests(source) => {
                let batch = source.next().await;
                self.apply(batch);
            }
        }
        let missing = |kind, name| CaError::Missing {
            object: format!("{kind} {namespace}/{name}"),
        };
        match (&self.issuer, &self.anchors) {
            (Some(issuer), Some(anchors)) => {
                Ok(CaMaterial::from_linkerd(&namespace, issuer, anchors))
            }
            (None, _) => Err(missing("Secret", ISSUER_SECRET)),
            (_, None) => Err(missing("ConfigMap", TRUST_ROOTS_CONFIG_MAP)),
        }
    }

    fn apply(&mut self, batch: Batch) {
        for event in batch.events {
            match &event {
                Event::Applied(object) if object.namespace() == self.namespace => {
                    match (object, object.name()) {
                        (Object::Secret(secret), ISSUER_SECRET) => {
                            self.issuer = Some(Secret::clone(secret));
                        }
                        (Object::ConfigMap(config), TRUST_ROOTS_CONFIG_MAP) => {
                            let bundle = config.data.as_ref().and_then(|d| d.get(TRUST_ROOTS_KEY));
                            self.anchors = Some(bundle.cloned().unwrap_or_default());
                        }
                        _ => {}
                    }
                }
                Event::Deleted(key) if key.namespace.as_deref() == Some(&self.namespace) => {
                    match (key.kind, key.name.as_str()) {
                        (Kind::Secret, ISSUER_SECRET) => self.issuer = None,
                        (Kind::ConfigMap, TRUST_ROOTS_CONFIG_MAP) => self.anchors = None,
                        _ => {}
                    }
                }
                _ => {}
            }
        }
    }
}

/// Gets a Secret or a ConfigMap; `None` on 404.
async fn get(
    client: &Client,
    kind: &str,
    namespace: &str,
    name: &str,
) -> Result<Option<Value>, CaError> {
    let resource = kind.to_lowercase();
    let request = Request::get(format!("/api/v1/namespaces/{namespace}/{resource}s/{name}"));
    let response = match request.body(Vec::new()) {
        Ok(request) => client.call(request).await,
        Err(error) => Err(RequestError::Transport(error.to_string())),
    };
    match response {
        Ok(object) => Ok(Some(object)),
        Err(error) if error.code() == Some(404) => Ok(None),
        Err(error) => Err(CaError::Request {
            object: format!("{kind} {namespace}/{name}"),
            error,
        }),
    }
}
