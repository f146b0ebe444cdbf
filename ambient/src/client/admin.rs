// SPDX-License-Identifier: Apache-2.0
//! A blocking HTTP client for admin ports: one request per connection, and never through a proxy.

use std::io::{self, BufReader, Read};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use http::{Request, StatusCode, Version, header};
use http_client::{Client, Connector};
use serde_json::Value;
use tokio::runtime::Runtime;

/// Applies to connecting and to each read or write.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
/// Enough for the config dump of a mesh with 100,000 workloads.
pub(crate) const MAX_RESPONSE_SIZE: u64 = 512 * 1024 * 1024;
/// The rest of an error response is not read.
const MAX_ERROR_SIZE: u64 = 64 * 1024;

/// A failed operation: its target (URL, command or object) and the cause.
#[derive(Debug)]
pub(crate) struct Error {
    pub(crate) target: String,
    pub(crate) cause: String,
}

impl Error {
    pub(crate) fn new(target: impl ToString, cause: impl ToString) -> Self {
        Self {
            target: target.to_string(),
            cause: cause.to_string(),
        }
    }

    /// The body of the response, if an admin port has responded with this status.
    pub(crate) fn response(&self, status: StatusCode) -> Option<&str> {
        let (_, rest) = self.cause.strip_prefix("HTTP/")?.split_once(' ')?;
        Some(rest.strip_prefix(&format!("{status}:"))?.trim_start())
    }

    /// Whether the program lacks the route, as Istio's does.
    pub(crate) fn is_unknown_route(&self) -> bool {
        self.response(StatusCode::NOT_FOUND)
            .or(self.response(StatusCode::METHOD_NOT_ALLOWED))
            .is_some()
    }

    /// Whether the API server's authorization denied the request. Its message names the verb and the resource.
    pub(crate) fn is_forbidden(&self) -> bool {
        self.cause.contains(" is forbidden: ")
    }

    /// Whether the API server reported that the object with this name does not exist.
    pub(crate) fn is_not_found(&self, name: &str) -> bool {
        self.cause.contains("(NotFound)") && self.cause.contains(&format!("\"{name}\" not found"))
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.target, self.cause)
    }
}

/// A request to an admin port.
#[derive(Debug, Clone, Copy)]
pub(crate) enum AdminRequest<'q> {
    Get(&'q str),
    /// Path and body.
    Post(&'q str, &'q str),
}

impl<'q> AdminRequest<'q> {
    fn parts(self) -> (&'static str, &'q str, &'q str) {
        match self {
            Self::Get(path) => ("GET", path, ""),
            Self::Post(path, body) => ("POST", path, body),
        }
    }
}

/// Why a request failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// No HTTP response arrived.
    Connection(io::Error),
    /// The status line and body of a response other than 200.
    Status(String),
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Connection(error) => error.fmt(f),
            Self::Status(response) => response.fmt(f),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Connection(error)
    }
}

/// Sends a request to `address` (HOST:PORT) and parses the JSON response.
pub(crate) fn query(address: &str, request: AdminRequest<'_>) -> Result<Value, Error> {
    let failed = |cause: String| Error {
        target: format!("http://{address}{}", request.parts().1),
        cause,
    };
    let body = send(address, request).map_err(|error| failed(error.to_string()))?;
    let mut bytes = Vec::new();
    let read = body.take(MAX_RESPONSE_SIZE).read_to_end(&mut bytes);
    read.map_err(|error| failed(error.to_string()))?;
    serde_json::from_slice(&bytes)
        .map_err(|error| failed(format!("invalid JSON response: {error}")))
}

/// Sends a request to `address` and returns the body of a 200 response.
pub(crate) fn send(address: &str, request: AdminRequest<'_>) -> Result<BufReader<Body>, Failure> {
    let (method, path, body) = request.parts();
    // With HTTP/1.0 an endless response ends without an error when the proxy exits. Admin ports only accept a local
    // `Host`.
    let request = Request::builder()
        .method(method)
        .uri(format!("http://{address}{path}"))
        .version(Version::HTTP_10)
        .header(header::HOST, "localhost")
        .header(header::CONTENT_LENGTH, body.len())
        .body(Bytes::from(body.to_owned()))
        .map_err(io::Error::other)?;

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let client = Client::new(Connector::direct(TIMEOUT));
    let response = runtime.block_on(client.send(request));
    let (head, rest) = response.map_err(io_error)?.into_parts();
    let body = Body {
        part: Bytes::new(),
        rest,
        runtime,
    };
    if head.status == StatusCode::OK {
        return Ok(BufReader::new(body));
    }

    let mut text = Vec::new();
    body.take(MAX_ERROR_SIZE).read_to_end(&mut text)?;
    let text = String::from_utf8_lossy(&text);
    Err(Failure::Status(format!(
        "{:?} {}: {}",
        head.version,
        head.status,
        text.trim()
    )))
}

/// The body of a response, read as it arrives.
pub(crate) struct Body {
    part: Bytes,
    pub(crate) rest: http_client::Body,
    runtime: Runtime,
}

impl Read for Body {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.part.is_empty() {
            match self
                .runtime
                .block_on(self.rest.next_part())
                .map_err(io_error)?
            {
                Some(part) => self.part = part,
                None => return Ok(0),
            }
        }

        (&mut self.part).reader().read(buffer)
    }
}

/// Leaves out the host, which the caller names. For a pod it is only the local end of a port-forward.
fn io_error(error: http_client::Error) -> io::Error {
    use http_client::Error::{Connect, Transfer};
    match error {
        Connect { reason, .. } | Transfer { reason, .. } => io::Error::other(reason),
        other => io::Error::other(other),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::TcpListener;

    use super::*;

    const CONFIG_DUMP: AdminRequest<'_> = AdminRequest::Get("/config_dump");

    /// Starts a server that sends one response.
    fn serve_once(response: &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            // Read the whole request: closing with unread data would reset the connection.
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                let mut buffer = [0; 1024];
                let length = stream.read(&mut buffer).unwrap();
                assert!(length > 0, "{request:?} is an incomplete request");
                request.extend_from_slice(&buffer[..length]);
            }
            assert!(request.starts_with(b"GET /config_dump HTTP/1.0\r\n"));
            stream.write_all(response.as_bytes()).unwrap();
        });
        address
    }

    #[test]
    fn a_response_is_parsed_as_json_or_gives_a_descriptive_error() {
        let good = serve_once("HTTP/1.0 200 OK\r\ncontent-length: 9\r\n\r\n{\"a\": 1}\n");
        assert_eq!(query(&good, CONFIG_DUMP).unwrap()["a"], 1);
        for (response, expected) in [
            (
                "HTTP/1.0 404 Not Found\r\n\r\nnothing here\n",
                "404 Not Found: nothing here",
            ),
            ("HTTP/1.0 200 OK\r\n\r\n{", "EOF"),
            ("hello", "not HTTP"),
        ] {
            let error = query(&serve_once(response), CONFIG_DUMP)
                .unwrap_err()
                .to_string();
            assert!(
                error.contains(expected) && error.contains("/config_dump"),
                "{error}"
            );
        }

        // Bound but not listening, so that no other test can get the port.
        let reserved = tokio::net::TcpSocket::new_v4().unwrap();
        reserved.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let closed = reserved.local_addr().unwrap();
        assert!(
            query(&closed.to_string(), AdminRequest::Get("/"))
                .unwrap_err()
                .cause
                .contains("refused")
        );
    }
}
