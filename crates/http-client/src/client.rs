// SPDX-License-Identifier: Apache-2.0
//! Requests and redirects.

use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, HOST, LOCATION, PROXY_AUTHORIZATION, USER_AGENT};
use http::{HeaderMap, HeaderValue, Request, StatusCode, Uri};
use tokio::task::JoinSet;

use crate::connect::Connector;
use crate::error::{Error, timed};
use crate::exchange::{Body, exchange};
use crate::url::{self, host_and_port, is_https};

const AGENT: HeaderValue = HeaderValue::from_static(concat!("culvert/", env!("CARGO_PKG_VERSION")));

/// Sends requests. It keeps no connection, so it is cheap to create.
#[derive(Debug)]
pub struct Client {
    /// How servers are reached.
    pub connector: Connector,
    /// How many redirects [`Client::get`] follows.
    pub max_redirects: usize,
}

/// A GET request.
#[derive(Debug, Clone, Copy)]
pub struct Get<'a> {
    /// Its user information is not sent.
    pub url: &'a Uri,
    /// The `Accept` header.
    pub accept: &'static str,
    /// Sent only to the origin of `url`.
    pub authorization: Option<&'a HeaderValue>,
    /// The largest body, in bytes.
    pub limit: usize,
}

/// The response to a [`Get`].
#[derive(Debug)]
pub struct Response {
    /// The URL after redirects.
    pub url: Uri,
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// Read only if the status is 200.
    pub body: Bytes,
}

impl Client {
    /// A client that follows no redirect.
    pub fn new(connector: Connector) -> Self {
        Self {
            connector,
            max_redirects: 0,
        }
    }

    /// Sends one request to its absolute URL, and returns when the head of the response has arrived.
    ///
    /// # Errors
    /// If no response arrives. Its status is not checked.
    pub async fn send(&self, request: Request<Bytes>) -> Result<http::Response<Body>, Error> {
        let (mut head, body) = request.into_parts();
        let host = host_and_port(&head.uri).to_owned();
        let connection = Box::pin(self.connector.connect(&head.uri)).await?;

        // A forward proxy takes the absolute form (RFC 9112 §3.2.2), here without user information.
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        let slash = if path.starts_with('/') { "" } else { "/" };
        let target = match connection.forwarding_proxy {
            Some(_) => format!("http://{host}{slash}{path}"),
            None => format!("{slash}{path}"),
        };
        head.uri = (target.parse()).map_err(|_| Error::InvalidUrl("the path is not valid"))?;

        let authority = HeaderValue::from_bytes(host.as_bytes());
        let authority = authority.map_err(|_| Error::InvalidUrl("the host is not valid"))?;
        head.headers.entry(HOST).or_insert(authority);
        head.headers.entry(USER_AGENT).or_insert(AGENT);
        if let Some(proxy) = connection.forwarding_proxy
            && let Some(credentials) = &proxy.authorization
        {
            head.headers
                .insert(PROXY_AUTHORIZATION, credentials.clone());
        }

        let mut tasks = JoinSet::new();
        let timeout = self.connector.timeout;
        let response = exchange(
            connection.stream,
            Request::from_parts(head, body),
            &mut tasks,
        );
        match timed(timeout, response).await {
            Ok(response) => Ok(response.map(|incoming| Body {
                incoming,
                host,
                timeout,
                _connection: tasks,
            })),
            Err(error) => Err(Error::Transfer {
                host,
                reason: error.to_string(),
            }),
        }
    }

    /// Sends a GET request and follows its redirects.
    ///
    /// # Errors
    /// If no final response arrives, or its body is too large. Its status is not checked.
    pub async fn get(&self, get: Get<'_>) -> Result<Response, Error> {
        let mut url = get.url.clone();
        for _ in 0..=self.max_redirects {
            let mut request = Request::new(Bytes::new());
            *request.uri_mut() = url.clone();
            let headers = request.headers_mut();
            headers.insert(ACCEPT, HeaderValue::from_static(get.accept));
            if let Some(credentials) = get.authorization
                && url::same_origin(&url, get.url)
            {
                headers.insert(AUTHORIZATION, credentials.clone());
            }

            let (head, body) = Box::pin(self.send(request)).await?.into_parts();
            let body = match head.status.as_u16() {
                200 => body.collect(get.limit).await?,
                301..=303 | 307 | 308 => {
                    let location = head.headers.get(LOCATION);
                    let location = location.and_then(|location| location.to_str().ok());
                    url = self.follow(&url, location.unwrap_or_default())?;
                    continue;
                }
                _ => Bytes::new(),
            };

            return Ok(Response {
                url,
                status: head.status,
                headers: head.headers,
                body,
            });
        }
        Err(invalid_redirect(&url, "too many redirects"))
    }

    /// Resolves a URL that the server of `base` named.
    ///
    /// # Errors
    /// If it is invalid, or leaves TLS for a host that is not listed as insecure.
    pub fn follow(&self, base: &Uri, location: &str) -> Result<Uri, Error> {
        let next = url::resolve(base, location);
        let next = next.ok_or_else(|| invalid_redirect(base, "an invalid URL"))?;

        let leaves_tls = is_https(base) && !is_https(&next);
        if leaves_tls && !self.connector.is_insecure(host_and_port(&next)) {
            return Err(invalid_redirect(base, "a URL without TLS"));
        }
        Ok(next)
    }
}

fn invalid_redirect(from: &Uri, problem: &'static str) -> Error {
    let host = host_and_port(from).to_owned();
    Error::Redirect { host, problem }
}
