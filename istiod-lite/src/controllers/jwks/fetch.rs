// SPDX-License-Identifier: Apache-2.0
//! Fetches one JWKS over HTTP or HTTPS, with limits on time, size and redirects. Forbidden addresses are checked after
//! DNS resolution and on every redirect.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use http::{HeaderMap, StatusCode, header};
use http_client::{Client, Connector, Get, Proxies, Response, url};
use model::input::istio::request_authentication::{JwksLocation, JwksSource};
use rustls::RootCertStore;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::address;

/// A JWKS is typically a few kilobytes.
const MAX_BODY_BYTES: usize = 256 << 10;
const MAX_ERROR_CHARS: usize = 500;
const MAX_REDIRECTS: usize = 3;
/// How many addresses of one host are tried.
const MAX_ADDRESSES: usize = 4;

/// A fetched JWKS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FetchedJwks {
    /// JSON with a `keys` array.
    pub keys: String,
    /// The response's `Cache-Control: max-age`.
    pub max_age: Option<Duration>,
}

/// An HTTP client for JWKS.
#[derive(Debug, Clone)]
pub(crate) struct JwksFetcher {
    roots: Arc<RootCertStore>,
    forbidden: fn(IpAddr) -> Option<&'static str>,
    proxies: Proxies,
    lookups: Option<Arc<Semaphore>>,
}

/// Why a fetch failed.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error("{0:?} is not an http or https URI")]
    InvalidUri(String),
    #[error(transparent)]
    Http(#[from] http_client::Error),
    #[error("{host} returned {status}")]
    Status { host: String, status: StatusCode },
    #[error("{0}")]
    Content(String),
    #[error("timed out after {0:?}")]
    Timeout(Duration),
}

impl JwksFetcher {
    /// Creates a fetcher that trusts the system's CAs (or the built-in web PKI roots if there are none), and those in
    /// `extra_roots` if that file exists.
    ///
    /// # Errors
    /// That file cannot be read.
    pub(crate) fn new(extra_roots: &Path, proxies: Proxies) -> anyhow::Result<Self> {
        let roots = if extra_roots.exists() {
            http_client::system_roots_with(extra_roots)
                .with_context(|| format!("reading {}", extra_roots.display()))?
        } else {
            http_client::system_roots()
        };

        Ok(Self {
            proxies,
            ..Self::with_roots(roots, address::forbidden)
        })
    }

    /// The CAs that it trusts.
    pub(crate) fn roots(&self) -> Arc<RootCertStore> {
        Arc::clone(&self.roots)
    }

    fn with_roots(
        roots: Arc<RootCertStore>,
        forbidden: fn(IpAddr) -> Option<&'static str>,
    ) -> Self {
        Self {
            roots,
            forbidden,
            proxies: Proxies::default(),
            lookups: None,
        }
    }

    /// A fetcher whose DNS lookups each take one of these permits.
    pub(super) fn with_lookups(&self, lookups: Arc<Semaphore>) -> Self {
        Self {
            lookups: Some(lookups),
            ..self.clone()
        }
    }

    fn client(&self) -> Client {
        let forbidden = self.forbidden;
        let guard = move |ip| forbidden(ip).map(|reason| address::describe(ip, reason));

        Client {
            connector: Connector {
                guard: Box::new(guard),
                roots: Some(Arc::clone(&self.roots)),
                proxies: self.proxies.clone(),
                lookups: self.lookups.clone(),
                max_addresses: MAX_ADDRESSES,
                // Each source has its own timeout, for the whole fetch.
                ..Connector::direct(Duration::MAX)
            },
            max_redirects: MAX_REDIRECTS,
        }
    }

    /// Fetches a JWKS within the source's timeout.
    ///
    /// # Errors
    /// A message that names the cause and the host.
    pub(crate) async fn fetch(&self, source: &JwksSource) -> Result<FetchedJwks, String> {
        let fetching = Box::pin(self.fetch_from(&source.location));
        let fetched = timeout(source.timeout, fetching).await;
        let fetched = fetched.unwrap_or(Err(FetchError::Timeout(source.timeout)));
        fetched.map_err(|error| describe(&error))
    }

    async fn fetch_from(&self, location: &JwksLocation) -> Result<FetchedJwks, FetchError> {
        let uri = match location {
            JwksLocation::Uri(uri) => uri.clone(),
            JwksLocation::Issuer(issuer) => self.discover(issuer).await?,
        };
        let Response { body, headers, .. } = self.get(&uri).await?;
        let content = |reason: String| FetchError::Content(format!("{uri}: {reason}"));
        let text = String::from_utf8(body.into()).map_err(|_| content("not valid UTF-8".into()))?;
        let json: serde_json::Value = serde_json::from_str(&text)
            .map_err(|error| content(format!("not valid JSON: {error}")))?;
        if !json.get("keys").is_some_and(serde_json::Value::is_array) {
            return Err(content("not a JWKS: it has no list of keys".into()));
        }
        Ok(FetchedJwks {
            keys: text,
            max_age: max_age(&headers),
        })
    }

    /// Discovers an issuer's `jwks_uri` (OpenID Connect Discovery §4).
    async fn discover(&self, issuer: &str) -> Result<String, FetchError> {
        let uri = format!(
            "{}/.well-known/openid-configuration",
            issuer.trim_end_matches('/')
        );
        let Response { body, .. } = self.get(&uri).await?;
        let content = |reason: String| FetchError::Content(format!("{uri}: {reason}"));
        let json: serde_json::Value = serde_json::from_slice(&body)
            .map_err(|error| content(format!("not valid JSON: {error}")))?;
        let text = |name: &str| json.get(name).and_then(serde_json::Value::as_str);
        // The document must be for the requested issuer (§4.3).
        let same = |claimed: &str| claimed.trim_end_matches('/') == issuer.trim_end_matches('/');
        match (text("issuer"), text("jwks_uri")) {
            (None, _) => Err(content("has no issuer".into())),
            (Some(claimed), _) if !same(claimed) => {
                Err(content(format!("is for another issuer, {claimed:?}")))
            }
            (_, Some(jwks_uri)) if is_https(issuer) && !is_https(jwks_uri) => {
                Err(content(format!("has a jwks_uri without TLS, {jwks_uri:?}")))
            }
            (_, Some(jwks_uri)) => Ok(jwks_uri.to_owned()),
            (_, None) => Err(content("has no jwks_uri".into())),
        }
    }

    /// Sends a GET request and follows redirects.
    async fn get(&self, uri: &str) -> Result<Response, FetchError> {
        // Requests are anonymous, so user information is not supported.
        let url = url::parse(uri).filter(|url| url::authorization_of(url).is_none());
        let url = url.ok_or_else(|| FetchError::InvalidUri(uri.to_owned()))?;

        let get = Get {
            url: &url,
            accept: "application/json",
            authorization: None,
            limit: MAX_BODY_BYTES,
        };
        let response = self.client().get(get).await?;

        match response.status {
            StatusCode::OK => Ok(response),
            status => {
                let host = response.url.host().unwrap_or_default().to_owned();
                Err(FetchError::Status { host, status })
            }
        }
    }
}

fn is_https(uri: &str) -> bool {
    url::parse(uri).is_some_and(|url| url.scheme() == Some(&http::uri::Scheme::HTTPS))
}

/// The message goes into a status, and can quote the issuer. Findings are split at semicolons, so it has none.
fn describe(error: &FetchError) -> String {
    let message = error.to_string().replace(';', ",");
    message.chars().take(MAX_ERROR_CHARS).collect()
}

/// `max-age` (RFC 9111 §5.2.2.1).
fn max_age(headers: &HeaderMap) -> Option<Duration> {
    let values = headers.get_all(header::CACHE_CONTROL).iter();
    let directives = values
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','));
    let mut ages = directives.filter_map(|directive| {
        let (name, value) = directive.trim().split_once('=')?;
        let is_age = name.eq_ignore_ascii_case("max-age");
        is_age.then(|| value.trim_matches('"').parse().ok())?
    });
    ages.next().map(Duration::from_secs)
}

#[cfg(test)]
mod tests;
