// SPDX-License-Identifier: Apache-2.0
//! One HTTP/1.1 request per connection, with a timeout and a size limit. Redirects are not followed.

use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use http::header::HOST;
use http::uri::Authority;
use http::{Method, Request, Response, Uri, request};
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::TokioIo;
use rustls::RootCertStore;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::Cause;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Trusts the system's CAs, or the built-in web PKI roots in an image that has none.
static TLS: LazyLock<TlsConnector> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        roots.add_parsable_certificates(webpki_root_certs::TLS_SERVER_ROOT_CERTS.iter().cloned());
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the default provider supports the default versions");
    Arc::new(config.with_root_certificates(roots).with_no_client_auth()).into()
});

/// A server: `http://HOST[:PORT]`, `https://HOST[:PORT]`, or a bare `HOST[:PORT]`, which means https.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    is_tls: bool,
    authority: Authority,
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || "expected HOST, or an http or https URL without a path".to_owned();
        let uri: Uri = text.parse().map_err(|_| invalid())?;
        let authority = uri.authority().ok_or_else(invalid)?;
        let has_invalid_port = authority.port().is_none() && authority.as_str() != authority.host();
        if !matches!(uri.scheme_str(), None | Some("http" | "https"))
            || !matches!(uri.path(), "" | "/")
            || uri.query().is_some()
            || authority.as_str().contains('@')
            || has_invalid_port
        {
            return Err(invalid());
        }
        Ok(Self {
            is_tls: uri.scheme_str() != Some("http"),
            authority: authority.clone(),
        })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_tls { "https" } else { "http" };
        write!(f, "{scheme}://{}", self.authority)
    }
}

impl Endpoint {
    pub(super) fn authority(&self) -> &str {
        self.authority.as_str()
    }

    pub(super) fn request(&self, method: Method, path: &str) -> request::Builder {
        let request = Request::builder().method(method).uri(path);
        request.header(HOST, self.authority())
    }

    /// Sends a request and reads a response of at most `limit` bytes.
    pub(super) async fn send(
        &self,
        request: request::Builder,
        body: String,
        limit: usize,
    ) -> Result<Response<String>, Cause> {
        let request = request.body(Full::from(body));
        let request = request.map_err(|error| self.failed(error))?;
        let send = async {
            let host = self.authority.host().trim_matches(['[', ']']);
            let default_port = if self.is_tls { 443 } else { 80 };
            let port = self.authority.port_u16().unwrap_or(default_port);
            let socket = TcpStream::connect((host, port)).await;
            let socket = socket.map_err(|error| self.failed(error))?;
            if !self.is_tls {
                return self.exchange(Box::new(socket), request, limit).await;
            }
            let name = ServerName::try_from(host.to_owned()).map_err(|error| self.failed(error))?;
            let stream = TLS.connect(name, socket).await;
            let stream = stream.map_err(|error| self.failed(error))?;
            self.exchange(Box::new(stream), request, limit).await
        };
        let response = tokio::time::timeout(REQUEST_TIMEOUT, Box::pin(send)).await;
        response.map_err(|_| self.failed("timed out"))?
    }

    async fn exchange(
        &self,
        stream: Box<dyn Stream>,
        request: Request<Full<Bytes>>,
        limit: usize,
    ) -> Result<Response<String>, Cause> {
        let failed = |error: hyper::Error| self.failed(error);
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.map_err(failed)?;
        let receive = async {
            let response = sender.send_request(request).await.map_err(failed)?;
            let (head, mut incoming) = response.into_parts();
            let mut body = Vec::new();
            while let Some(frame) = incoming.frame().await {
                let data = frame.map_err(failed)?.into_data().unwrap_or_default();
                if body.len() + data.len() > limit {
                    return Err(Cause::TooLarge(limit));
                }
                body.extend_from_slice(&data);
            }
            let text = String::from_utf8(body);
            let text = text.map_err(|_| Cause::InvalidResponse("it is not UTF-8".into()))?;
            Ok(Response::from_parts(head, text))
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

    fn failed(&self, reason: impl ToString) -> Cause {
        Cause::Transport {
            endpoint: self.to_string(),
            reason: reason.to_string(),
        }
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_is_a_host_or_a_url_without_a_path() {
        let parse = |text: &str| text.parse::<Endpoint>().map(|found| found.to_string());
        assert_eq!(parse("ec2.test").unwrap(), "https://ec2.test");
        assert_eq!(parse("ec2.test:8443").unwrap(), "https://ec2.test:8443");
        assert_eq!(parse("http://[::1]:80/").unwrap(), "http://[::1]:80");
        for text in [
            "",
            "/a",
            "ftp://a",
            "http://a/b",
            "http://u@a:1",
            "http://a:99999",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
