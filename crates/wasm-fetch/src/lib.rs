// SPDX-License-Identifier: Apache-2.0
//! Fetches Wasm modules from files, HTTP servers and OCI registries, by the rules of Istio's agent.
//!
//! A tenant chooses the URL. So every connection passes a guard, every read has a size limit and a timeout, and no error
//! quotes what was read. The requests are made here, not by an OCI client library, because the guard must also see
//! redirects and token services.
//!
//! | module | job |
//! |---|---|
//! | `client` | retries of HTTP requests |
//! | `registry` | image references, authentication, manifests |
//! | `content` | files, gzip, tar, digests |
//! | `cache` | downloaded modules |
//! | `error` | why a fetch failed |

mod cache;
mod client;
mod content;
mod error;
mod registry;

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use http_client::{Connector, Get, url};
use parking_lot::Mutex;
use proto::waypoint as wire;

pub use self::cache::Module;
use self::cache::{Cache, Key};
pub use self::client::Client;
use self::client::body_of;
pub use self::content::sha256;
pub use self::error::FetchError;
use self::registry::Pull;
pub use self::registry::{Credentials, Login, Reference};

/// The settings of a [`Fetcher`].
pub struct Config {
    /// A registry among its insecure hosts also needs no TLS.
    pub connector: Connector,
    /// How often a request is sent while it fails for a transient reason.
    pub attempts: u32,
    /// The time for one fetch, with all its requests and retries.
    pub deadline: Duration,
    /// The limit for a download, and for the result of unpacking it.
    pub max_module_bytes: usize,
    pub max_cache_bytes: usize,
}

/// When a cached module is used. One that a digest identifies always is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PullPolicy {
    /// `Always` for an image with the tag `latest` or no tag, otherwise `IfNotPresent`.
    #[default]
    Unspecified,
    IfNotPresent,
    Always,
}

/// Where a module comes from.
#[derive(Clone, Default)]
pub struct Source {
    /// `file://`, `http://`, `https://` or `oci://`, which is the default scheme.
    pub url: String,
    /// In lower case hexadecimal: the digest of the unpacked module, or for `oci://` of the image or its index.
    pub sha256: Option<String>,
    pub pull_policy: PullPolicy,
    /// Only for `oci://`.
    pub credentials: Option<Credentials>,
}

impl Source {
    pub fn of(plugin: &wire::Plugin) -> Self {
        let credentials = plugin.credentials.clone().map(|credentials| {
            let wire::RegistryCredentials {
                username,
                password,
                token,
                identity_token,
            } = credentials;
            if !token.is_empty() {
                Credentials::Token(token)
            } else if !identity_token.is_empty() {
                Credentials::RefreshToken(identity_token)
            } else {
                Credentials::Password { username, password }
            }
        });
        Self {
            url: plugin.url.clone(),
            sha256: Some(plugin.sha256.clone()).filter(|digest| !digest.is_empty()),
            pull_policy: match plugin.pull_policy() {
                wire::plugin::PullPolicy::UnspecifiedPolicy => PullPolicy::Unspecified,
                wire::plugin::PullPolicy::IfNotPresent => PullPolicy::IfNotPresent,
                wire::plugin::PullPolicy::Always => PullPolicy::Always,
            },
            credentials,
        }
    }

    /// Whether a module that was fetched before must be checked against its server.
    pub fn pulls_again(&self) -> bool {
        let image = self.image().and_then(|image| Reference::parse(image).ok());
        if self.sha256.is_some() || image.as_ref().is_some_and(|image| image.sha256.is_some()) {
            return false;
        }
        match self.pull_policy {
            PullPolicy::Unspecified => image.is_some_and(|image| image.tag == "latest"),
            PullPolicy::IfNotPresent => false,
            PullPolicy::Always => true,
        }
    }

    /// The source of the module whose [`Module::sha256`] is `digest`, even if its tag has moved since.
    #[must_use]
    pub fn pinned_to(&self, digest: &str) -> Self {
        let mut pinned = self.clone();
        pinned.sha256 = Some(digest.to_owned());
        if let Some(image) = self.image() {
            let name = image.split('@').next().unwrap_or_default();
            pinned.url = format!("oci://{name}@sha256:{digest}");
        }
        pinned
    }

    /// The image reference, if this is an image.
    fn image(&self) -> Option<&str> {
        let (scheme, rest) = self.url.split_once("://").unwrap_or(("oci", &self.url));
        (scheme == "oci").then_some(rest)
    }
}

impl Module {
    /// Whether its last section ends where it does, which a truncated download rarely does.
    pub fn is_complete(&self) -> bool {
        content::has_whole_sections(&self.bytes)
    }

    /// The digest of its bytes, which is computed on a blocking thread.
    ///
    /// # Errors
    /// If the runtime shuts down.
    pub async fn content_sha256(&self) -> Result<String, FetchError> {
        let bytes = self.bytes.clone();
        blocking(move || Ok(sha256(&bytes))).await
    }
}

/// Fetches modules and caches the downloads.
pub struct Fetcher {
    client: Client,
    cache: Mutex<Cache>,
    deadline: Duration,
    limit: usize,
}

impl Fetcher {
    pub fn new(config: Config) -> Self {
        Self {
            client: Client::new(config.connector, config.attempts),
            cache: Mutex::new(Cache::new(config.max_cache_bytes)),
            deadline: config.deadline,
            limit: config.max_module_bytes,
        }
    }

    /// Returns the module. A file is read each time. Cancel safe.
    ///
    /// # Errors
    /// If the source is invalid or unavailable, or its content is no module, too large, or has another digest.
    pub async fn fetch(&self, source: &Source) -> Result<Module, FetchError> {
        let fetch = tokio::time::timeout(self.deadline, Box::pin(self.fetch_any(source)));
        let expired = Err(FetchError::Deadline(self.deadline));
        fetch.await.unwrap_or(expired)
    }

    /// Returns a module that the control plane serves, from the cache or else from `download`. Cancel safe.
    ///
    /// # Errors
    /// If the download fails, takes too long, or has another digest.
    pub async fn served<F: Future<Output = Result<Bytes, FetchError>>>(
        &self,
        served: &wire::ServedModule,
        download: impl FnOnce(usize) -> F,
    ) -> Result<Module, FetchError> {
        // No plugin has an empty URL.
        let key = Key {
            url: String::new(),
            sha256: Some(served.content_sha256.clone()),
            credentials: None,
        };
        let cached = self.cache.lock().get(&key);
        let module = match cached {
            Some(module) => module,
            None => {
                let bytes = tokio::time::timeout(self.deadline, download(self.limit)).await;
                let bytes = bytes.map_err(|_| FetchError::Deadline(self.deadline))??;
                verified(key.sha256.clone(), move || Ok(bytes)).await?
            }
        };

        self.cache.lock().insert(key, module.clone());
        Ok(Module {
            sha256: served.source_sha256.clone(),
            ..module
        })
    }

    /// Drops the cached modules that have not been used for that long.
    pub fn purge(&self, unused_for: Duration) {
        self.cache.lock().purge(unused_for);
    }

    /// The size of all cached modules.
    pub fn cached_bytes(&self) -> usize {
        self.cache.lock().bytes()
    }

    async fn fetch_any(&self, source: &Source) -> Result<Module, FetchError> {
        let (scheme, rest) = source.url.split_once("://").unwrap_or(("oci", &source.url));
        let key = Key {
            url: source.url.clone(),
            sha256: source.sha256.clone(),
            credentials: source.credentials.clone(),
        };
        let cached = self.cache.lock().get(&key);
        let module = match scheme {
            "file" => return self.read(source, rest).await,
            "http" | "https" => self.download(source, cached).await?,
            "oci" => self.pull(source, &Reference::parse(rest)?, cached).await?,
            _ => {
                let problem = "the scheme is not file, http, https or oci";
                return Err(FetchError::InvalidUrl(problem));
            }
        };
        self.cache.lock().insert(key, module.clone());
        Ok(module)
    }

    async fn read(&self, source: &Source, path: &str) -> Result<Module, FetchError> {
        let (path, limit) = (PathBuf::from(path), self.limit);
        verified(source.sha256.clone(), move || {
            content::read_file(&path, limit)
        })
        .await
    }

    async fn download(
        &self,
        source: &Source,
        cached: Option<Module>,
    ) -> Result<Module, FetchError> {
        if let Some(module) = cached.filter(|_| !source.pulls_again()) {
            return Ok(module);
        }
        let url = url::parse(&source.url);
        let url = url.ok_or(FetchError::InvalidUrl(
            "the host, port or path is not valid",
        ))?;
        let (authorization, limit) = (url::authorization_of(&url), self.limit);
        let get = Get {
            url: &url,
            accept: "*/*",
            authorization: authorization.as_ref(),
            limit,
        };
        let body = body_of(self.client.get(get).await?)?;
        verified(source.sha256.clone(), move || {
            content::unpack_download(body, limit)
        })
        .await
    }

    async fn pull(
        &self,
        source: &Source,
        reference: &Reference,
        cached: Option<Module>,
    ) -> Result<Module, FetchError> {
        if let Some(module) = cached.clone().filter(|_| !source.pulls_again()) {
            return Ok(module);
        }
        let mut pull = Pull::start(&self.client, reference, source.credentials.as_ref()).await?;
        let image = pull.image(source.sha256.as_deref()).await?;
        if let Some(module) = cached.filter(|module| module.sha256 == image.sha256) {
            return Ok(module);
        }
        let limit = self.limit;
        let layer = pull.layer(&image, limit).await?;
        blocking(move || {
            let (bytes, sha256) = (image.unpack(layer, limit)?, image.sha256);
            Ok(Module { bytes, sha256 })
        })
        .await
    }
}

/// Obtains a module on a blocking thread, and checks its digest.
async fn verified(
    expected: Option<String>,
    obtain: impl FnOnce() -> Result<Bytes, FetchError> + Send + 'static,
) -> Result<Module, FetchError> {
    blocking(move || {
        let bytes = obtain()?;
        let sha256 = sha256(&bytes);
        content::check_digest(expected.as_deref(), &sha256)?;
        Ok(Module { bytes, sha256 })
    })
    .await
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, FetchError> + Send + 'static,
) -> Result<T, FetchError> {
    let result = tokio::task::spawn_blocking(work).await;
    result.unwrap_or(Err(FetchError::Archive("unpacking was interrupted")))
}
