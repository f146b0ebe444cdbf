// SPDX-License-Identifier: Apache-2.0
//! A blocking HTTP client for admin ports: one request per connection.

use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use serde_json::Value;

/// Applies to connecting and to each read or write.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
/// Enough for the config dump of a mesh with 100,000 workloads.
pub(crate) const MAX_RESPONSE_SIZE: u64 = 512 * 1024 * 1024;
/// Includes the body of an error response.
const MAX_HEAD_SIZE: u64 = 64 * 1024;

/// A failed operation: its target (URL, command or object) and the cause.
#[derive(Debug)]
pub(crate) struct Error {
    pub(crate) target: String,
    pub(crate) cause: String,
}

impl Error {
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
pub(crate) fn send(
    address: &str,
    request: AdminRequest<'_>,
) -> Result<BufReader<TcpStream>, Failure> {
    let (method, path, body) = request.parts();
    // With HTTP/1.0 the response is not chunked and ends when the connection closes. Admin ports only accept a local
    // `Host`.
    let length = body.len();
    let message = format!(
        "{method} {path} HTTP/1.0\r\nhost: localhost\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    let mut stream = connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(message.as_bytes())?;

    let mut response = BufReader::new(stream);
    let mut limited = response.by_ref().take(MAX_HEAD_SIZE);
    let mut bytes = Vec::new();
    while !bytes.ends_with(b"\r\n\r\n") && limited.read_until(b'\n', &mut bytes)? > 0 {}
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut head = httparse::Response::new(&mut headers);
    let Ok(httparse::Status::Complete(_)) = head.parse(&bytes) else {
        let cause = match bytes.is_empty() {
            true => "the connection closed without a response",
            false => "the response is not HTTP",
        };
        return Err(io::Error::other(cause).into());
    };
    if head.code == Some(200) {
        return Ok(response);
    }
    let mut body = Vec::new();
    limited.read_to_end(&mut body)?;
    Err(Failure::Status(format!(
        "HTTP/1.{} {} {}: {}",
        head.version.unwrap_or_default(),
        head.code.unwrap_or_default(),
        head.reason.unwrap_or_default(),
        String::from_utf8_lossy(&body).trim()
    )))
}

fn connect(address: &str) -> io::Result<TcpStream> {
    let mut last_error = io::Error::other("the host name resolves to no address");
    for addr in address.to_socket_addrs()? {
        match TcpStream::connect_timeout(&addr, TIMEOUT) {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

#[cfg(test)]
mod tests {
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
        let closed = TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        assert!(
            query(&closed.to_string(), AdminRequest::Get("/"))
                .unwrap_err()
                .cause
                .contains("refused")
        );
    }
}
