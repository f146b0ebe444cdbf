// SPDX-License-Identifier: Apache-2.0
//! A blocking HTTP client for admin ports: one request, one JSON response.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use serde_json::Value;

/// Applies to connecting and to each read or write.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
/// Enough for the config dump of a mesh with 100,000 workloads.
pub(crate) const MAX_RESPONSE_SIZE: u64 = 512 * 1024 * 1024;

/// A failed operation: its target (URL, command or object) and the cause.
#[derive(Debug)]
pub(crate) struct Error {
    pub(crate) target: String,
    pub(crate) cause: String,
}

impl Error {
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

/// Sends a request to `address` (HOST:PORT) and parses the JSON response.
pub(crate) fn query(address: &str, request: AdminRequest<'_>) -> Result<Value, Error> {
    let (method, path, body) = request.parts();
    let failed = |cause: String| Error {
        target: format!("http://{address}{path}"),
        cause,
    };
    // With HTTP/1.0 the response is not chunked and ends when the connection closes. Admin ports only accept a local
    // `Host`.
    let length = body.len();
    let message = format!(
        "{method} {path} HTTP/1.0\r\nhost: localhost\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    let response = fetch(address, &message).map_err(|error| failed(error.to_string()))?;
    parse(&response).map_err(failed)
}

fn fetch(address: &str, request: &str) -> io::Result<Vec<u8>> {
    let mut last_error = io::Error::other("the host name resolves to no address");
    for addr in address.to_socket_addrs()? {
        let mut stream = match TcpStream::connect_timeout(&addr, TIMEOUT) {
            Ok(stream) => stream,
            Err(error) => {
                last_error = error;
                continue;
            }
        };
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        stream.write_all(request.as_bytes())?;
        let mut response = Vec::new();
        stream.take(MAX_RESPONSE_SIZE).read_to_end(&mut response)?;
        return Ok(response);
    }
    Err(last_error)
}

fn parse(response: &[u8]) -> Result<Value, String> {
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut head = httparse::Response::new(&mut headers);
    let Ok(httparse::Status::Complete(length)) = head.parse(response) else {
        return Err("the response is not HTTP".to_owned());
    };
    let body = &response[length..];
    match head.code.unwrap_or_default() {
        200 => {
            serde_json::from_slice(body).map_err(|error| format!("invalid JSON response: {error}"))
        }
        code => Err(format!(
            "HTTP/1.{} {code} {}: {}",
            head.version.unwrap_or_default(),
            head.reason.unwrap_or_default(),
            String::from_utf8_lossy(body).trim()
        )),
    }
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
