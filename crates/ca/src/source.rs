// SPDX-License-Identifier: Apache-2.0
//! Loads the CA's material from files or Kubernetes Secrets, and detects changes.
//!
//! ```text
//!  Secret cacerts ──────────exists?──► plugged-in CA
//!  Secret istio-ca-secret ──exists?──► self-signed CA; if neither exists, the first replica creates it
//! ```
//! The Secrets are polled by name, which needs `get` permission on only these two and caches no others. Replicas agree
//! on the root, because only one create can succeed.

mod linkerd;

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use cluster::k8s_openapi::api::core::v1::Secret;
use cluster::{Client, RequestError};
use http::{Request, header};
use ops::file_watcher::{FILE_POLL_INTERVAL, FileWatcher};
use serde_json::{Value, json};
use spiffe::TrustDomain;
use tokio::sync::mpsc;

use self::linkerd::IssuerReader;
pub use self::linkerd::LinkerdObjects;
use crate::signing::material::{CRL_FILE, CaMaterial, PLUGGED_IN_SECRET, SELF_SIGNED_SECRET};
use crate::signing::{CaError, chain, store};

/// The field manager of the Secret that the CA creates.
const FIELD_MANAGER: &str = "istiod-lite";

/// A source of CA material that reports changes.
#[derive(Debug)]
pub enum CaSource {
    Directory {
        directory: PathBuf,
        files: FileWatcher,
    },
    /// Receives each change from the polling task.
    Secrets(mpsc::Receiver<Result<CaMaterial, CaError>>),
}

impl CaSource {
    /// Reads and watches the files in a directory.
    ///
    /// # Errors
    /// A file exists but is unreadable.
    pub fn directory(directory: PathBuf) -> Result<(Self, CaMaterial), CaError> {
        // Created before the first read, so that no change is missed.
        let paths = chain::files(&directory).into_iter();
        let files = FileWatcher::new(paths.chain([directory.join(CRL_FILE)]));
        let material = CaMaterial::from_directory(&directory)?;
        Ok((Self::Directory { directory, files }, material))
    }

    /// Reads and polls the cluster's Secrets. Retries until the first read succeeds.
    pub async fn secrets(mut secrets: SecretPoller, poll_interval: Duration) -> (Self, CaMaterial) {
        let material = secrets.load_or_create().await;
        let (sender, receiver) = mpsc::channel(1);
        ops::task::spawn("CA Secrets", secrets.run(sender, poll_interval));
        (Self::Secrets(receiver), material)
    }

    /// Reads and follows the issuer and the trust anchors in Linkerd's `namespace`. Waits until both exist.
    pub async fn linkerd(objects: LinkerdObjects, namespace: &str) -> (Self, CaMaterial) {
        let mut reader = IssuerReader::new(objects, namespace);
        let material = reader.load().await;
        let (sender, receiver) = mpsc::channel(1);
        ops::task::spawn("Linkerd's issuer", reader.run(material.clone(), sender));
        (Self::Secrets(receiver), material)
    }

    /// Waits up to one second, and returns the material if it has changed.
    pub async fn poll(&mut self) -> Option<Result<CaMaterial, CaError>> {
        match self {
            Self::Directory { directory, files } => {
                let changed = files.poll_once().await;
                changed.then(|| CaMaterial::from_directory(directory))
            }
            Self::Secrets(updates) => {
                let update = tokio::time::timeout(FILE_POLL_INTERVAL, updates.recv())
                    .await
                    .ok()?;
                Some(update.expect("broken invariant: the Secret poller never exits"))
            }
        }
    }
}

/// Polls the Secrets that may contain the CA.
#[derive(Debug)]
pub struct SecretPoller {
    client: Client,
    namespace: String,
    trust_domain: TrustDomain,
    /// The name and version of the Secret last seen.
    last_seen: Option<(&'static str, String)>,
}

struct VersionedSecret {
    name: &'static str,
    version: String,
    secret: Secret,
}

impl SecretPoller {
    /// Polls the Secrets in `namespace`. `trust_domain` is used if a self-signed root has to be created.
    pub fn new(client: Client, namespace: &str, trust_domain: TrustDomain) -> Self {
        Self {
            client,
            namespace: namespace.to_owned(),
            trust_domain,
            last_seen: None,
        }
    }

    /// Reads the CA once, and creates none.
    ///
    /// # Errors
    /// The request fails.
    pub async fn existing(mut self) -> Result<Option<CaMaterial>, CaError> {
        let found = self.get().await?;
        self.detect_change(found).transpose()
    }

    async fn load_or_create(&mut self) -> CaMaterial {
        let mut last_error = None;
        loop {
            let error = match self.get().await {
                Ok(found) => match self.detect_change(found) {
                    Some(Ok(material)) => return material,
                    Some(Err(deleted)) => deleted,
                    // Nothing has been seen yet, so no change means that neither Secret exists.
                    None => match self.create().await {
                        Ok(()) => continue,
                        Err(error) => error,
                    },
                },
                Err(error) => error,
            };
            let error = error.to_string();
            if last_error.as_ref() != Some(&error) {
                tracing::warn!(error, "waiting for the CA's Secret");
                last_error = Some(error);
            }
            tokio::time::sleep(FILE_POLL_INTERVAL).await;
        }
    }

    async fn run(
        mut self,
        updates: mpsc::Sender<Result<CaMaterial, CaError>>,
        poll_interval: Duration,
    ) {
        loop {
            tokio::time::sleep(poll_interval).await;
            let change = match self.get().await {
                Ok(found) => self.detect_change(found),
                // Report a rejection such as 403. The watchers already report an unreachable API server.
                Err(error) if error.is_rejection() => {
                    self.last_seen = None;
                    Some(Err(error))
                }
                Err(_) => None,
            };
            if let Some(change) = change
                && updates.send(change).await.is_err()
            {
                return;
            }
        }
    }

    /// The change since the last poll, if any. A missing Secret is an error only if one was seen before.
    fn detect_change(
        &mut self,
        found: Option<VersionedSecret>,
    ) -> Option<Result<CaMaterial, CaError>> {
        let Some(found) = found else {
            self.last_seen.take()?;
            let namespace = self.namespace.clone();
            return Some(Err(CaError::SecretsDeleted { namespace }));
        };
        let (name, secret) = (found.name, found.secret);
        let current = Some((name, found.version));
        if self.last_seen == current {
            return None;
        }
        self.last_seen = current;
        Some(Ok(CaMaterial::from_ca_secret(
            &self.namespace,
            name,
            secret,
        )))
    }

    async fn get(&self) -> Result<Option<VersionedSecret>, CaError> {
        for name in [PLUGGED_IN_SECRET, SELF_SIGNED_SECRET] {
            let request = Request::get(format!("{}/{name}", self.path())).body(Vec::new());
            let request = request.map_err(|error| self.transport_error(name, &error))?;
            match self.client.call(request).await {
                Err(error) if error.code() == Some(404) => {}
                Err(error) => return Err(self.request_error(name, error)),
                Ok(object) => {
                    let secret: Secret = serde_json::from_value(object)
                        .map_err(|error| self.transport_error(name, &error))?;
                    let metadata = &secret.metadata;
                    let or_empty = |text: &Option<String>| text.clone().unwrap_or_default();
                    let version =
                        or_empty(&metadata.uid) + "/" + &or_empty(&metadata.resource_version);
                    return Ok(Some(VersionedSecret {
                        name,
                        version,
                        secret,
                    }));
                }
            }
        }
        Ok(None)
    }

    /// Stores a new self-signed root in the cluster, unless another replica was faster.
    async fn create(&self) -> Result<(), CaError> {
        let files = store::self_signed(&self.trust_domain, SystemTime::now())
            .map_err(CaError::Create)?
            .map(|(name, text)| (name.to_owned(), Value::String(text.to_string())));
        let object = json!({
            "apiVersion": "v1", "kind": "Secret", "type": "istio.io/ca-root",
            "metadata": {"namespace": self.namespace, "name": SELF_SIGNED_SECRET},
            "stringData": serde_json::Map::from_iter(files),
        });
        let request = Request::post(format!("{}?fieldManager={}", self.path(), FIELD_MANAGER))
            .header(header::CONTENT_TYPE, "application/json")
            .body(object.to_string().into_bytes())
            .map_err(|error| self.transport_error(SELF_SIGNED_SECRET, &error))?;
        match self.client.call(request).await {
            Ok(_) => {
                tracing::info!(
                    namespace = self.namespace,
                    name = SELF_SIGNED_SECRET,
                    trust_domain = %self.trust_domain,
                    "created a self-signed root certificate"
                );
                Ok(())
            }
            Err(error) if error.code() == Some(409) => Ok(()),
            Err(error) => Err(self.request_error(SELF_SIGNED_SECRET, error)),
        }
    }

    fn path(&self) -> String {
        format!("/api/v1/namespaces/{}/secrets", self.namespace)
    }

    fn request_error(&self, name: &str, error: RequestError) -> CaError {
        CaError::Request {
            object: format!("Secret {}/{name}", self.namespace),
            error,
        }
    }

    fn transport_error(&self, name: &str, error: &dyn std::error::Error) -> CaError {
        self.request_error(name, RequestError::Transport(error.to_string()))
    }
}
