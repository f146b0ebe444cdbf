// SPDX-License-Identifier: Apache-2.0
//! Minimal HTTP/1.1 for probes, metrics and the demo pages: one request per connection.

use std::io;

use tokio::io::{
    AsyncBufRead, AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite,
    AsyncWriteExt as _, BufReader,
};

/// Maximum sizes of a message head and body.
const HEAD_LIMIT: u64 = 64 << 10;
const BODY_LIMIT: u64 = 64 << 20;
const MAX_HEADERS: usize = 256;

/// An HTTP response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HttpResponse {
    pub status: u16,
    /// The headers, one line each.
    pub headers: Vec<String>,
    pub body: String,
}

/// Sends a GET request and reads the whole response.
pub(crate) async fn get(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    host: &str,
    path: &str,
) -> io::Result<HttpResponse> {
    get_with(stream, host, path, &[]).await
}

/// Like [`get`], with extra header lines.
pub(crate) async fn get_with(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    host: &str,
    path: &str,
    headers: &[String],
) -> io::Result<HttpResponse> {
    let mut stream = BufReader::new(stream);
    let mut request =
        format!("GET {path} HTTP/1.1\r\nhost: {host}\r\naccept: */*\r\nconnection: close\r\n");
    for header in headers {
        request.push_str(header);
        request.push_str("\r\n");
    }
    request.push_str("\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let head = read_head(&mut stream).await?;
    let mut headers = vec![httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    response.parse(&head).map_err(io::Error::other)?;
    let status = response.code.ok_or(io::ErrorKind::UnexpectedEof)?;
    let mut body = Vec::new();
    match (
        header(response.headers, "content-length"),
        header(response.headers, "transfer-encoding"),
    ) {
        (_, Some(coding)) if coding.eq_ignore_ascii_case("chunked") => {
            read_chunks(&mut stream, &mut body).await?
        }
        (Some(length), _) => {
            let length = length
                .parse()
                .map_err(|_| io::Error::other(format!("content-length: {length:?}")))?;
            (&mut stream).take(length).read_to_end(&mut body).await?;
            if body.len() as u64 != length {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        (None, _) => {
            (&mut stream)
                .take(BODY_LIMIT)
                .read_to_end(&mut body)
                .await?;
        }
    }
    Ok(HttpResponse {
        status,
        headers: header_lines(response.headers),
        body: String::from_utf8_lossy(&body).into_owned(),
    })
}

/// Reads the head of a request. Returns its target and its headers, one line each.
pub(super) async fn read_request(
    stream: &mut (impl AsyncBufRead + Unpin),
) -> io::Result<(String, Vec<String>)> {
    let head = read_head(stream).await?;
    let mut headers = vec![httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut request = httparse::Request::new(&mut headers);
    request.parse(&head).map_err(io::Error::other)?;
    let path = request.path.ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok((path.to_owned(), header_lines(request.headers)))
}

/// Reads up to and including the first empty line.
async fn read_head(stream: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut limited = stream.take(HEAD_LIMIT);
    let mut head = Vec::new();
    while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
        if limited.read_until(b'\n', &mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head)
}

/// Writes a response and closes the connection.
pub(crate) async fn respond(
    stream: &mut (impl AsyncWrite + Unpin),
    status: u16,
    content_type: &str,
    body: &str,
) -> io::Result<()> {
    let reason = match status {
        200 => "OK",
        403 => "Forbidden",
        404 => "Not Found",
        _ => "Unavailable",
    };
    let head = format!(
        "HTTP/1.1 {status} {reason}\r\ncontent-type: {content_type}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
        body.len()
    );
    stream.write_all(head.as_bytes()).await?;
    stream.write_all(body.as_bytes()).await?;
    stream.shutdown().await
}

fn header<'a>(headers: &[httparse::Header<'a>], name: &str) -> Option<&'a str> {
    let header = headers
        .iter()
        .find(|header| header.name.eq_ignore_ascii_case(name))?;
    str::from_utf8(header.value).ok()
}

fn header_lines(headers: &[httparse::Header<'_>]) -> Vec<String> {
    let lines = headers
        .iter()
        .map(|header| format!("{}: {}", header.name, String::from_utf8_lossy(header.value)));
    lines.collect()
}

async fn read_chunks(
    stream: &mut (impl AsyncBufRead + Unpin),
    body: &mut Vec<u8>,
) -> io::Result<()> {
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        let Ok(httparse::Status::Complete((_, size))) = httparse::parse_chunk_size(line.as_bytes())
        else {
            return Err(io::Error::other(format!("chunk size {line:?}")));
        };
        stream.take(size).read_to_end(body).await?;
        stream.read_line(&mut String::new()).await?;
        if size == 0 {
            return Ok(());
        }
        if body.len() as u64 > BODY_LIMIT {
            return Err(io::Error::other("the response is too long"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn check(response: &str, status: u16, body: &str) {
        let (client, mut server) = tokio::io::duplex(1 << 16);
        server.write_all(response.as_bytes()).await.unwrap();
        let parsed = get(client, "h", "/").await.unwrap();
        assert_eq!((parsed.status, &*parsed.body), (status, body));
        assert_eq!(parsed.headers.len(), 1, "{parsed:?}");
        let mut request = vec![0; 1024];
        let length = server.read(&mut request).await.unwrap();
        assert!(request[..length].starts_with(b"GET / HTTP/1.1\r\nhost: h\r\n"));
    }

    #[tokio::test]
    async fn bodies_are_read_by_length_and_by_chunks() {
        let sized = "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello";
        check(sized, 200, "hello").await;
        let chunked =
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n";
        check(chunked, 200, "hello").await;
        let empty = "HTTP/1.1 500 No\r\ncontent-length: 0\r\n\r\n";
        check(empty, 500, "").await;
    }

    #[tokio::test]
    async fn request_keeps_the_case_and_order_of_its_headers() {
        let mut stream = &b"GET /a?b HTTP/1.1\r\nHost: h\r\nx-a: 1\r\n\r\nbody"[..];
        let (path, headers) = read_request(&mut stream).await.unwrap();
        assert_eq!(path, "/a?b");
        assert_eq!(headers, ["Host: h", "x-a: 1"]);
        assert_eq!(stream, b"body");
    }
}
