// SPDX-License-Identifier: Apache-2.0
//! HTTP GET with redirects, retries and a size limit. Each request has its own connection, and every address passes the
//! guard after name resolution.

mod tls;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, HOST, LOCATION, USER_AGENT};
use http::{HeaderMap, HeaderValue, Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Body as _;
use hyper_util::rt::TokioIo;
use rustls::RootCertStore;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::error::FetchError;

const MAX_REDIRECTS: usize = 10;

/// The delay before the second attempt. It doubles after each.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Decides whether an address may be connected to. The error is the reason.
pub type Guard = Box<dyn Fn(IpAddr) -> Result<(), String> + Send + Sync>;

/// How servers are contacted.
pub struct ClientConfig {
    pub guard: Guard,
    pub roots: Arc<RootCertStore>,
    /// Each `host`, `host:port` (as in the URL) or `*` needs no valid certificate, and as a registry no TLS.
    pub insecure_hosts: Vec<String>,
    /// The longest wait for a connection, a response, or the next part of its body.
    pub timeout: Duration,
    /// How often a request is sent while it fails for a transient reason.
    pub attempts: u32,
}

pub(crate) struct Client {
    config: ClientConfig,
    verifying: TlsConnector,
    insecure: TlsConnector,
}

#[derive(Clone, Copy)]
pub(crate) struct Get<'a> {
    pub(crate) url: &'a Uri,
    pub(crate) accept: &'static str,
    /// Sent only to the origin of `url`.
    pub(crate) authorization: Option<&'a HeaderValue>,
    /// The largest body.
    pub(crate) limit: usize,
}

pub(crate) struct Response {
    /// The URL after redirects.
    pub(crate) url: Uri,
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    /// Read only if the status is 200.
    body: Bytes,
}

impl Response {
    pub(crate) fn into_body(self) -> Result<Bytes, FetchError> {
        match self.status {
            StatusCode::OK => Ok(self.body),
            _ => Err(self.error()),
        }
    }

    fn error(&self) -> FetchError {
        FetchError::Status {
            host: host_and_port(&self.url),
            status: self.status,
        }
    }
}

impl Client {
    pub(crate) fn new(config: ClientConfig) -> Self {
        Self {
            verifying: tls::verifying(Arc::clone(&config.roots)),
            insecure: tls::insecure(),
            config,
        }
    }

    pub(crate) fn is_insecure(&self, host_and_port: &str) -> bool {
        let mut hosts = self.config.insecure_hosts.iter();
        hosts.any(|host| host == "*" || host.eq_ignore_ascii_case(host_and_port))
    }

    pub(crate) async fn get(&self, get: Get<'_>) -> Result<Response, FetchError> {
        let mut delay = FIRST_RETRY_DELAY;
        for _ in 1..self.config.attempts {
            let result = self.get_once(get).await;
            let error = result.as_ref().map_or_else(Clone::clone, Response::error);
            if !error.is_transient() {
                return result;
            }
            tracing::debug!(%error, ?delay, "retrying a request for a Wasm module");
            tokio::time::sleep(delay).await;
            delay = delay.saturating_mul(2);
        }
        self.get_once(get).await
    }

    /// Like [`Self::get`], without retries.
    pub(crate) async fn get_once(&self, get: Get<'_>) -> Result<Response, FetchError> {
        let mut url = get.url.clone();
        for _ in 0..=MAX_REDIRECTS {
            let hop = Get {
                url: &url,
                authorization: get.authorization.filter(|_| same_origin(&url, get.url)),
                ..get
            };
            let response = Box::pin(self.send(hop)).await?;
            if !matches!(response.status.as_u16(), 301..=303 | 307 | 308) {
                return Ok(response);
            }
            let location = response.headers.get(LOCATION);
            let location = location.and_then(|location| location.to_str().ok());
            url = self.follow(&url, location.unwrap_or_default())?;
        }
        Err(invalid_response(&url, "too many redirects"))
    }

    /// Resolves a URL that the server of `base` named. It may leave TLS only for an insecure host.
    pub(crate) fn follow(&self, base: &Uri, location: &str) -> Result<Uri, FetchError> {
        let next =
            resolve(base, location).ok_or_else(|| invalid_response(base, "an invalid URL"))?;
        if is_https(base) && !is_https(&next) && !self.is_insecure(&host_and_port(&next)) {
            return Err(invalid_response(base, "a URL without TLS"));
        }
        Ok(next)
    }

    async fn send(&self, get: Get<'_>) -> Result<Response, FetchError> {
        let host = host_and_port(get.url);
        let name = get.url.host().unwrap_or_default().trim_matches(['[', ']']);
        let default_port = if is_https(get.url) { 443 } else { 80 };
        let port = get.url.port_u16().unwrap_or(default_port);
        let socket = self.connect(name, port, &host).await?;
        if !is_https(get.url) {
            return self.exchange(socket, get).await;
        }
        let connector = if self.is_insecure(&host) {
            &self.insecure
        } else {
            &self.verifying
        };
        let name = ServerName::try_from(name.to_owned());
        let name = name.map_err(|_| FetchError::InvalidUrl("the host is not a valid name"))?;
        match self.timed(connector.connect(name, socket)).await {
            Ok(stream) => self.exchange(stream, get).await,
            Err(reason) => Err(FetchError::Tls { host, reason }),
        }
    }

    async fn connect(&self, name: &str, port: u16, host: &str) -> Result<TcpStream, FetchError> {
        let unreachable = |reason| FetchError::Connect {
            host: host.to_owned(),
            reason,
        };
        let addresses = self.timed(tokio::net::lookup_host((name, port))).await;
        let addresses: Vec<SocketAddr> = addresses.map_err(unreachable)?.collect();
        let (mut forbidden, mut failed) = (None, None);
        for address in addresses {
            if let Err(reason) = (self.config.guard)(address.ip()) {
                let host = host.to_owned();
                forbidden = Some(FetchError::Forbidden { host, reason });
                continue;
            }
            match self.timed(TcpStream::connect(address)).await {
                Ok(socket) => return Ok(socket),
                Err(reason) => failed = Some(unreachable(reason)),
            }
        }
        let error = failed.or(forbidden);
        Err(error.unwrap_or_else(|| unreachable("the name has no address".into())))
    }

    async fn exchange(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        get: Get<'_>,
    ) -> Result<Response, FetchError> {
        let failed = |reason| FetchError::Transfer {
            host: host_and_port(get.url),
            reason,
        };
        let mut request = Request::get(get.url.path_and_query().map_or("/", |path| path.as_str()))
            .header(HOST, host_and_port(get.url))
            .header(USER_AGENT, concat!("culvert/", env!("CARGO_PKG_VERSION")))
            .header(ACCEPT, get.accept);
        if let Some(authorization) = get.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        let request = request.body(Empty::<Bytes>::new());
        let request = request.map_err(|_| FetchError::InvalidUrl("the path is not valid"))?;
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
        let (mut sender, connection) = self.timed(handshake).await.map_err(failed)?;
        let receive = async {
            let response = self.timed(sender.send_request(request)).await;
            let (head, mut incoming) = response.map_err(failed)?.into_parts();
            let mut body = Vec::new();
            if head.status == StatusCode::OK {
                loop {
                    let announced = incoming.size_hint().lower();
                    if announced.saturating_add(body.len() as u64) > get.limit as u64 {
                        return Err(FetchError::TooLarge(get.limit));
                    }
                    let frame = self.timed(async { incoming.frame().await.transpose() });
                    let Some(frame) = frame.await.map_err(failed)? else {
                        break;
                    };
                    body.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
                }
            }
            Ok(Response {
                url: get.url.clone(),
                status: head.status,
                headers: head.headers,
                body: body.into_boxed_slice().into(),
            })
        };
        // The connection passes its errors to the response.
        let drive = async {
            let _ = connection.await;
            std::future::pending().await
        };
        tokio::select! {
            result = receive => result,
            never = drive => never,
        }
    }

    async fn timed<T, E: ToString>(
        &self,
        step: impl Future<Output = Result<T, E>>,
    ) -> Result<T, String> {
        match timeout(self.config.timeout, step).await {
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(_) => Err(io::ErrorKind::TimedOut.to_string()),
        }
    }
}

/// Parses an absolute `http` or `https` URL.
pub(crate) fn parse_url(text: &str) -> Option<Uri> {
    let url: Uri = text.parse().ok()?;
    let host = url.host().filter(|host| !host.is_empty())?;
    // `Uri` ignores a port that is not a number.
    let is_port_valid = url.port().is_some() || url.authority()?.as_str().ends_with(host);
    (is_port_valid && matches!(url.scheme_str(), Some("http" | "https"))).then_some(url)
}

fn resolve(base: &Uri, location: &str) -> Option<Uri> {
    let (scheme, host) = (base.scheme_str()?, host_and_port(base));
    let first_segment = location.split(['/', '?', '#']).next()?;
    if location.is_empty() {
        None
    } else if first_segment.contains(':') {
        parse_url(location)
    } else if location.starts_with("//") {
        parse_url(&format!("{scheme}:{location}"))
    } else if location.starts_with('/') {
        parse_url(&format!("{scheme}://{host}{location}"))
    } else if location.starts_with('?') {
        parse_url(&format!("{scheme}://{host}{}{location}", base.path()))
    } else {
        let (directory, _) = base.path().rsplit_once('/')?;
        parse_url(&format!("{scheme}://{host}{directory}/{location}"))
    }
}

fn is_https(url: &Uri) -> bool {
    url.scheme_str() == Some("https")
}

pub(crate) fn same_origin(a: &Uri, b: &Uri) -> bool {
    a.scheme() == b.scheme() && host_and_port(a).eq_ignore_ascii_case(&host_and_port(b))
}

/// The authority without user information.
fn host_and_port(url: &Uri) -> String {
    let authority = url.authority().map_or("", |authority| authority.as_str());
    authority.rsplit('@').next().unwrap_or_default().to_owned()
}

pub(crate) fn invalid_response(url: &Uri, problem: &'static str) -> FetchError {
    let host = host_and_port(url);
    FetchError::InvalidResponse { host, problem }
}

/// The `Authorization` header for `user:password`.
pub(crate) fn basic(user_and_password: &str) -> Option<HeaderValue> {
    sensitive(&format!("Basic {}", STANDARD.encode(user_and_password)))
}

/// The `Authorization` header for the user information of a URL.
pub(crate) fn authorization_of(url: &Uri) -> Option<HeaderValue> {
    let (user_info, _) = url.authority()?.as_str().rsplit_once('@')?;
    // Escapes what is special only in a form.
    let escaped = format!("={}", user_info.replace('+', "%2B").replace('&', "%26"));
    let (_, decoded) = form_urlencoded::parse(escaped.as_bytes()).next()?;
    let separator = if user_info.contains(':') { "" } else { ":" };
    basic(&format!("{decoded}{separator}"))
}

pub(crate) fn sensitive(text: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(text).ok()?;
    value.set_sensitive(true);
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_location_is_resolved_against_the_request() {
        let base = parse_url("https://user:pw@a.test:8443/x/y?q").unwrap();
        for (location, expected) in [
            ("http://b.test/z", Some("http://b.test/z")),
            ("//b.test/z", Some("https://b.test/z")),
            ("/z?u=http://c", Some("https://a.test:8443/z?u=http://c")),
            ("z", Some("https://a.test:8443/x/z")),
            ("?r", Some("https://a.test:8443/x/y?r")),
            ("file:///z", None),
            ("ftp://b.test/z", None),
            ("http://b.test:99999/z", None),
            ("", None),
        ] {
            let resolved = resolve(&base, location).map(|url| url.to_string());
            assert_eq!(resolved.as_deref(), expected, "{location}");
        }
    }
}
