// SPDX-License-Identifier: Apache-2.0
//! Fetches one JWKS over HTTP or HTTPS, with limits on time, size and redirects. Forbidden addresses are checked after
//! DNS resolution and on every redirect.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{HeaderMap, HeaderValue};
use http::uri::{Authority, Scheme, Uri};
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::rt::TokioIo;
use model::input::istio::request_authentication::{JwksLocation, JwksSource};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use webpki_root_certs::TLS_SERVER_ROOT_CERTS;

use super::address;

/// A JWKS is typically a few kilobytes.
const MAX_BODY_BYTES: usize = 256 << 10;
const MAX_REDIRECTS: usize = 3;
/// How many addresses of one host are tried.
const MAX_ADDRESSES: usize = 4;

/// A fetched JWKS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchedJwks {
    /// JSON with a `keys` array.
    pub keys: String,
    /// The response's `Cache-Control: max-age`.
    pub max_age: Option<Duration>,
}

/// An HTTP client for JWKS.
#[derive(Debug, Clone)]
pub struct JwksFetcher {
    tls: Connector,
    forbidden: fn(IpAddr) -> Option<&'static str>,
}

#[derive(Clone)]
struct Connector(TlsConnector);

/// Why a fetch failed.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error("{0:?} is not an http or https URI")]
    InvalidUri(String),
    #[error("{host} can't be resolved: {error}")]
    Unresolved { host: String, error: io::Error },
    #[error("{host} is {address}, which {reason}: fetching from it is forbidden")]
    Forbidden {
        host: String,
        address: IpAddr,
        reason: &'static str,
    },
    #[error("{host} has no address")]
    NoAddress { host: String },
    #[error("can't connect to {to}: {error}")]
    Connect { to: SocketAddr, error: io::Error },
    #[error("TLS with {host}: {error}")]
    Tls { host: String, error: io::Error },
    #[error("{host}: {error}")]
    Http { host: String, error: hyper::Error },
    #[error("{host} returned {status}")]
    Status { host: String, status: StatusCode },
    #[error("the response from {host} is truncated or longer than {MAX_BODY_BYTES} bytes: {error}")]
    Body {
        host: String,
        error: Box<dyn std::error::Error + Send + Sync>,
    },
    #[error("more than {MAX_REDIRECTS} redirects")]
    TooManyRedirects,
    #[error("redirected to {0:?}, which is an invalid URI or a downgrade from https to http")]
    InvalidRedirect(String),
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
    pub fn new(extra_roots: &Path) -> anyhow::Result<Self> {
        use anyhow::Context as _;
        let mut roots = RootCertStore::empty();
        let native = rustls_native_certs::load_native_certs();
        for error in &native.errors {
            tracing::warn!(%error, "failed to load some of the system's CA certificates");
        }
        roots.add_parsable_certificates(native.certs);
        if roots.is_empty() {
            // A container image may contain only this binary.
            roots.add_parsable_certificates(TLS_SERVER_ROOT_CERTS.iter().cloned());
        }
        if extra_roots.exists() {
            let reading = || format!("reading {}", extra_roots.display());
            let before = roots.len();
            let extra = CertificateDer::pem_file_iter(extra_roots);
            for root in extra.with_context(reading)? {
                roots
                    .add(root.with_context(reading)?)
                    .with_context(reading)?;
            }
            anyhow::ensure!(
                roots.len() > before,
                "{}: the file contains no certificate",
                reading()
            );
        }
        Self::with_roots(roots, address::forbidden)
    }

    fn with_roots(
        roots: RootCertStore,
        forbidden: fn(IpAddr) -> Option<&'static str>,
    ) -> anyhow::Result<Self> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self {
            tls: Connector(TlsConnector::from(Arc::new(config))),
            forbidden,
        })
    }

    /// Fetches a JWKS within the source's timeout.
    ///
    /// # Errors
    /// A message that names the cause and the host.
    pub async fn fetch(&self, source: &JwksSource) -> Result<FetchedJwks, String> {
        let fetching = Box::pin(self.fetch_from(&source.location));
        let fetched = timeout(source.timeout, fetching).await;
        let fetched = fetched.unwrap_or(Err(FetchError::Timeout(source.timeout)));
        fetched.map_err(|error| error.to_string())
    }

    async fn fetch_from(&self, location: &JwksLocation) -> Result<FetchedJwks, FetchError> {
        let uri = match location {
            JwksLocation::Uri(uri) => uri.clone(),
            JwksLocation::Issuer(issuer) => self.discover(issuer).await?,
        };
        let (body, headers) = self.get(&uri).await?;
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
        let (body, _) = self.get(&uri).await?;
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
            (_, Some(jwks_uri)) => Ok(jwks_uri.to_owned()),
            (_, None) => Err(content("has no jwks_uri".into())),
        }
    }

    /// Sends a GET request and follows redirects.
    async fn get(&self, uri: &str) -> Result<(Bytes, HeaderMap), FetchError> {
        let mut uri = parse(uri)?;
        for _ in 0..=MAX_REDIRECTS {
            let host = uri.host().unwrap_or_default().to_owned();
            let (status, headers, body) = self.request(&uri, &host).await?;
            match status {
                StatusCode::OK => return Ok((body, headers)),
                StatusCode::MOVED_PERMANENTLY
                | StatusCode::FOUND
                | StatusCode::SEE_OTHER
                | StatusCode::TEMPORARY_REDIRECT
                | StatusCode::PERMANENT_REDIRECT => uri = redirect_target(&uri, &headers)?,
                status => return Err(FetchError::Status { host, status }),
            }
        }
        Err(FetchError::TooManyRedirects)
    }

    async fn request(
        &self,
        uri: &Uri,
        host: &str,
    ) -> Result<(StatusCode, HeaderMap, Bytes), FetchError> {
        let is_tls = uri.scheme() == Some(&Scheme::HTTPS);
        let port = uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let socket = self.connect(host, port).await?;
        if !is_tls {
            return exchange(socket, uri, host).await;
        }
        let bare = host
            .trim_start_matches('[')
            .trim_end_matches(']')
            .to_owned();
        let name = ServerName::try_from(bare);
        let name = name.map_err(|_| FetchError::InvalidUri(uri.to_string()))?;
        let tls = self.tls.0.connect(name, socket).await;
        let tls = tls.map_err(|error| FetchError::Tls {
            host: host.to_owned(),
            error,
        })?;
        exchange(tls, uri, host).await
    }

    /// Resolves once and connects to the address that was checked, which prevents DNS rebinding.
    async fn connect(&self, host: &str, port: u16) -> Result<TcpStream, FetchError> {
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        let addresses = lookup_host((bare, port)).await;
        let addresses = addresses.map_err(|error| FetchError::Unresolved {
            host: host.to_owned(),
            error,
        })?;
        let mut last_error = FetchError::NoAddress {
            host: host.to_owned(),
        };
        for to in addresses.take(MAX_ADDRESSES) {
            if let Some(reason) = (self.forbidden)(to.ip()) {
                last_error = FetchError::Forbidden {
                    host: host.to_owned(),
                    address: to.ip(),
                    reason,
                };
                continue;
            }
            match TcpStream::connect(to).await {
                Ok(socket) => return Ok(socket),
                Err(error) => last_error = FetchError::Connect { to, error },
            }
        }
        Err(last_error)
    }
}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TlsConnector")
    }
}

fn parse(text: &str) -> Result<Uri, FetchError> {
    let invalid = || FetchError::InvalidUri(text.to_owned());
    let uri: Uri = text.parse().map_err(|_| invalid())?;
    let is_http = matches!(uri.scheme_str(), Some("http" | "https"));
    // Userinfo is not supported: requests are anonymous.
    let has_no_userinfo = |authority: &Authority| !authority.as_str().contains('@');
    match is_http && uri.authority().is_some_and(has_no_userinfo) {
        true => Ok(uri),
        false => Err(invalid()),
    }
}

fn redirect_target(from: &Uri, headers: &HeaderMap) -> Result<Uri, FetchError> {
    let location = headers
        .get(header::LOCATION)
        .and_then(|value| value.to_str().ok());
    let location = location.unwrap_or_default();
    let invalid = || FetchError::InvalidRedirect(location.to_owned());
    let to = if location.starts_with('/') && !location.starts_with("//") {
        let mut parts = from.clone().into_parts();
        parts.path_and_query = Some(location.parse().map_err(|_| invalid())?);
        Uri::from_parts(parts).map_err(|_| invalid())?
    } else {
        parse(location).map_err(|_| invalid())?
    };
    match (from.scheme_str(), to.scheme_str()) {
        (Some("https"), Some("http")) => Err(invalid()),
        _ => Ok(to),
    }
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    uri: &Uri,
    host: &str,
) -> Result<(StatusCode, HeaderMap, Bytes), FetchError> {
    let http = |error| FetchError::Http {
        host: host.to_owned(),
        error,
    };
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = handshake.map_err(http)?;
    // The connection ends with the sender, which also reports its errors.
    let _connection = AbortOnDrop(tokio::spawn(async move {
        let _ = connection.await;
    }));
    let mut request = Request::new(Empty::<Bytes>::new());
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    *request.uri_mut() = path.parse().unwrap_or_default();
    let authority = uri.authority().map_or("", Authority::as_str);
    if let Ok(authority) = HeaderValue::from_str(authority) {
        request.headers_mut().insert(header::HOST, authority);
    }
    let json = HeaderValue::from_static("application/json");
    request.headers_mut().insert(header::ACCEPT, json);
    let response = sender.send_request(request).await.map_err(http)?;
    let (head, body) = response.into_parts();
    let body = Limited::new(body, MAX_BODY_BYTES).collect().await;
    let body = body.map_err(|error| FetchError::Body {
        host: host.to_owned(),
        error,
    })?;
    Ok((head.status, head.headers, body.to_bytes()))
}

/// Aborts a task on drop.
struct AbortOnDrop(tokio::task::JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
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
