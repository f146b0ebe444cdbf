// SPDX-License-Identifier: Apache-2.0
//! Sends one request on a new connection, and describes the response in one line.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::Result;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Frame};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::wasm::host::{Host, body};
use crate::wasm::server::is_test_header;

/// Longer bodies are described by their length and hash.
const MAX_SHOWN_BODY: usize = 200;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Message {
    /// The header `x-do`, which selects the plugin's action.
    #[serde(rename = "do")]
    pub(crate) action: Option<String>,
    pub(crate) path: Option<String>,
    pub(crate) http2: bool,
    /// With a client certificate. Only for HTTP/2.
    pub(crate) tls: bool,
    pub(crate) headers: BTreeMap<String, String>,
    /// The frames of a POST's body. A single frame without trailers has a Content-Length.
    pub(crate) body: Vec<String>,
    /// How often each frame's text is repeated.
    pub(crate) repeat: Option<usize>,
    pub(crate) trailers: BTreeMap<String, String>,
    /// Instead of HTTP, send this text and read one line.
    pub(crate) tcp: Option<String>,
}

impl Message {
    pub(crate) fn action(action: &str) -> Self {
        Self {
            action: Some(action.to_owned()),
            ..Self::default()
        }
    }

    pub(crate) fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.insert(name.to_owned(), value.to_owned());
        self
    }

    /// Returns `STATUS [HEADERS] BODY [TRAILERS]`, without the empty parts, or the line from a TCP server.
    pub(crate) fn send(&self, from: &Host, to: SocketAddr) -> Result<String> {
        let message = self.clone();
        from.run(async move {
            let stream = TcpStream::connect(to).await?;
            match &message.tcp {
                Some(text) => exchange_line(stream, text).await,
                None if message.tls => {
                    let stream = crate::wasm::tls::connector()
                        .connect("app.example".try_into()?, stream)
                        .await?;
                    message.exchange_http(stream).await
                }
                None => message.exchange_http(stream).await,
            }
        })
    }

    async fn exchange_http(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Result<String> {
        let path = self.path.as_deref().unwrap_or("/");
        let method = if self.body.is_empty() { "GET" } else { "POST" };
        let scheme = if self.tls { "https" } else { "http" };
        let mut request = match self.http2 {
            true => Request::builder().uri(format!("{scheme}://app.example{path}")),
            false => Request::builder().uri(path).header("host", "app.example"),
        };
        let action = self.action.iter().map(|action| ("x-do", action));
        for (name, value) in action.chain(self.headers.iter().map(|(name, value)| (&**name, value)))
        {
            request = request.header(name, value);
        }
        let mut data = self
            .body
            .iter()
            .map(|text| Bytes::from(text.repeat(self.repeat.unwrap_or(1))));
        let content = if self.body.len() <= 1 && self.trailers.is_empty() {
            Full::new(data.next().unwrap_or_default()).boxed()
        } else {
            let mut frames: Vec<_> = data.map(Frame::data).collect();
            let trailers = self
                .trailers
                .iter()
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            frames.extend((!self.trailers.is_empty()).then(|| Frame::trailers(trailers.collect())));
            body(frames)
        };
        let (request, stream) = (request.method(method).body(content)?, TokioIo::new(stream));
        let response = if self.http2 {
            let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
            tokio::spawn(connection);
            sender.send_request(request).await?
        } else {
            let (mut sender, connection) = http1::handshake(stream).await?;
            tokio::spawn(connection);
            sender.send_request(request).await?
        };
        let (head, content) = response.into_parts();
        let content = content.collect().await?;
        let trailers = content.trailers().map(describe_fields).unwrap_or_default();
        let parts = [
            head.status.as_str().to_owned(),
            describe_fields(&head.headers),
            describe_body(&content.to_bytes()),
            trailers,
        ];
        let parts: Vec<_> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        Ok(parts.join(" "))
    }
}

async fn exchange_line(mut stream: TcpStream, text: &str) -> Result<String> {
    stream.write_all(text.as_bytes()).await?;
    let mut line = Vec::new();
    while let Ok(byte) = stream.read_u8().await {
        if byte == b'\n' {
            return Ok(describe_body(&line));
        }
        line.push(byte);
    }
    Ok(describe_body(&line) + "(closed)")
}

fn describe_fields(fields: &HeaderMap) -> String {
    let is_shown =
        |name| is_test_header(name) || name == "content-type" || name.as_str().starts_with("grpc-");
    let describe = |name| {
        let values = fields
            .get_all(name)
            .iter()
            .map(|value| value.to_str().unwrap());
        format!("{name}: {}", values.collect::<Vec<_>>().join(","))
    };
    let mut lines: Vec<_> = fields
        .keys()
        .filter(|name| is_shown(*name))
        .map(describe)
        .collect();
    lines.sort();
    match lines.is_empty() {
        true => String::new(),
        false => format!("[{}]", lines.join("; ")),
    }
}

fn describe_body(data: &[u8]) -> String {
    match data.len() {
        ..=MAX_SHOWN_BODY => String::from_utf8_lossy(data).into_owned(),
        length => format!(
            "{length} bytes, sha256 {}",
            &crate::wasm::modules::sha256(data)[..8]
        ),
    }
}
