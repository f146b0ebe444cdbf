// SPDX-License-Identifier: Apache-2.0
//! Minimal blocking HTTP client for the agent's Unix socket, with a deadline. A plugin makes few requests, one at a
//! time, so it needs no async runtime.

#[doc(hidden)]
pub mod fuzzing;

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

/// Larger than any response of an agent. The longest lists the attachments that a GC has deleted.
const MAX_RESPONSE_SIZE: usize = 4 * 1024 * 1024;
const MAX_HEADERS: usize = 32;

#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("no agent at {socket}: {cause}")]
    Unreachable { socket: String, cause: io::Error },
    #[error("the agent did not respond within {0:?}")]
    Timeout(Duration),
    #[error("connection to the agent failed: {0}")]
    Io(io::Error),
    #[error("invalid HTTP response from the agent: {0}")]
    InvalidResponse(&'static str),
    #[error("the agent rejected the request ({status}): {text}")]
    Rejected { status: u16, text: String },
}

/// Sends one request and returns the response body if the status is 200.
pub fn call_agent(
    socket: &Path,
    method: &str,
    path: &str,
    body: &[u8],
    timeout: Duration,
) -> Result<Vec<u8>, AgentError> {
    let deadline = Instant::now() + timeout;
    let remaining = || match deadline.saturating_duration_since(Instant::now()) {
        Duration::ZERO => Err(AgentError::Timeout(timeout)),
        remaining => Ok(remaining),
    };
    let mut stream = UnixStream::connect(socket).map_err(|cause| AgentError::Unreachable {
        socket: socket.display().to_string(),
        cause,
    })?;
    let io_error = |error: io::Error| match error.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => AgentError::Timeout(timeout),
        _ => AgentError::Io(error),
    };
    let mut request = format!(
        "{method} {path} HTTP/1.1\r\nHost: unix\r\nContent-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    )
    .into_bytes();
    request.extend(body);
    stream
        .set_write_timeout(Some(remaining()?))
        .map_err(io_error)?;
    stream.write_all(&request).map_err(io_error)?;

    let mut response = Vec::new();
    let mut buffer = [0; 4096];
    loop {
        if let Some(parsed) = parse(&response)? {
            return parsed.into_result();
        }
        stream
            .set_read_timeout(Some(remaining()?))
            .map_err(io_error)?;
        match stream.read(&mut buffer).map_err(io_error)? {
            0 => return Err(AgentError::Io(io::ErrorKind::UnexpectedEof.into())),
            length if response.len() + length > MAX_RESPONSE_SIZE => {
                return Err(AgentError::InvalidResponse("too long"));
            }
            length => response.extend(&buffer[..length]),
        }
    }
}

#[derive(Debug)]
struct AgentResponse {
    status: u16,
    body: Vec<u8>,
}

impl AgentResponse {
    fn into_result(self) -> Result<Vec<u8>, AgentError> {
        match self.status {
            200 => Ok(self.body),
            status => {
                let text = String::from_utf8_lossy(&self.body).trim().to_owned();
                Err(AgentError::Rejected { status, text })
            }
        }
    }
}

/// Returns `None` if the response is incomplete. The agent always sends `Content-Length`.
fn parse(bytes: &[u8]) -> Result<Option<AgentResponse>, AgentError> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut head = httparse::Response::new(&mut headers);
    let parsed = head.parse(bytes).map_err(|error| {
        AgentError::InvalidResponse(match error {
            httparse::Error::Version | httparse::Error::Status => "missing status code",
            _ => "malformed headers",
        })
    })?;
    let (httparse::Status::Complete(end), Some(status)) = (parsed, head.code) else {
        return Ok(None);
    };
    let length: usize = head
        .headers
        .iter()
        .find(|header| header.name.eq_ignore_ascii_case("content-length"))
        .and_then(|header| str::from_utf8(header.value).ok()?.parse().ok())
        .ok_or(AgentError::InvalidResponse("missing Content-Length"))?;
    let body = &bytes[end..];
    Ok((body.len() >= length).then(|| AgentResponse {
        status,
        body: body[..length].to_vec(),
    }))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn response_is_complete_once_content_length_is_received() {
        let complete = b"HTTP/1.1 500 Internal Server Error\r\ncontent-length: 3\r\n\r\nbad";
        for length in 0..complete.len() {
            assert!(parse(&complete[..length]).unwrap().is_none(), "{length}");
        }
        let response = parse(complete).unwrap().unwrap();
        assert_eq!(
            (response.status, response.body.as_slice()),
            (500, &b"bad"[..])
        );
    }

    #[test]
    fn invalid_http_is_rejected() {
        for bytes in [
            "hello\r\n\r\n",
            "HTTP/1.1 abc\r\n\r\n",
            "HTTP/1.1 200 OK\r\n\r\n",
            "HTTP/1.1 200 OK\r\nno colon\r\nContent-Length: 0\r\n\r\n",
        ] {
            assert!(
                matches!(parse(bytes.as_bytes()), Err(AgentError::InvalidResponse(_))),
                "{bytes}"
            );
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..256)) {
            _ = parse(&bytes);
        }
    }
}
