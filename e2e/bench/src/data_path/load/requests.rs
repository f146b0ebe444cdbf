// SPDX-License-Identifier: Apache-2.0
//! HTTP load for proxies that rewrite messages. Lengths vary, so messages are delimited by the empty line after the
//! headers.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use anyhow::{Context as _, Result};
use clap::Args;
use memchr::memmem;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use super::{CHUNK_SIZE, IO_TIMEOUT, grpc};

const HEAD_END: &[u8] = b"\r\n\r\n";
pub(crate) const BODY_LEN: usize = 64;
pub(crate) const PAGE_LEN: usize = 4 << 10;
const LARGE_BODY_LEN: usize = 1 << 20;
const LARGE_REQUEST_START: &str = "GET /mebibyte ";
/// Maximum length of a message head.
const MAX_HEAD_LEN: usize = 16 << 10;

static LARGE_RESPONSE: LazyLock<Vec<u8>> = LazyLock::new(|| super::response_with(LARGE_BODY_LEN));

static PAGE_RESPONSE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let head = format!(
        "HTTP/1.1 200 OK\r\ncontent-type: text/html; charset=utf-8\r\ncontent-length: {PAGE_LEN}\r\n\
         date: Mon, 04 Jan 2027 12:00:00 GMT\r\ncache-control: private, max-age=0\r\netag: \"5d41402abc4b2a76\"\r\n\
         vary: accept-encoding\r\nx-content-type-options: nosniff\r\n\r\n"
    );
    [head.into_bytes(), vec![b'.'; PAGE_LEN]].concat()
});

/// What a request asks for.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct RequestArgs {
    /// The Host header and the TLS server name, instead of bench.example
    #[arg(long)]
    pub host: Option<String>,
    /// Request a body of 1 MiB instead of 64 bytes
    #[arg(long)]
    pub large: bool,
    /// Use TLS, and trust the certificate in this PEM file
    #[arg(long, value_name = "FILE")]
    pub tls_root: Option<PathBuf>,
}

pub(crate) type Connection = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// Sends the same request repeatedly, one at a time.
pub(crate) struct Requester {
    request: Vec<u8>,
    body_len: usize,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    buffer: Vec<u8>,
}

impl Requester {
    pub(crate) fn new(args: &RequestArgs) -> Result<Self> {
        let host = args.host.as_deref().unwrap_or("bench.example");
        let (start, body_len, capacity) = match args.large {
            true => (LARGE_REQUEST_START, LARGE_BODY_LEN, CHUNK_SIZE),
            false => ("GET /sixty-four ", BODY_LEN, 0),
        };
        let tls = match &args.tls_root {
            Some(path) => {
                let root = CertificateDer::from_pem_file(path);
                let root = root.with_context(|| format!("--tls-root {}", path.display()))?;
                Some((connector(root)?, ServerName::try_from(host.to_owned())?))
            }
            None => None,
        };
        // Header routes match on `x-version`.
        let request =
            format!("{start}HTTP/1.1\r\nHost: {host}\r\nAccept: */*\r\nx-version: v0\r\n\r\n");
        Ok(Self {
            request: request.into_bytes(),
            body_len,
            tls,
            buffer: Vec::with_capacity(capacity),
        })
    }

    /// Completes the TLS handshake, if there is one.
    pub(crate) async fn handshake(&self, socket: TcpStream) -> io::Result<Connection> {
        let Some((connector, name)) = &self.tls else {
            return Ok(Either::Left(socket));
        };
        let stream = timeout(
            IO_TIMEOUT,
            Box::pin(connector.connect(name.clone(), socket)),
        )
        .await??;
        Ok(Either::Right(Box::new(stream)))
    }

    /// Sends one request, and checks the response's status and length. After an error the connection is unusable.
    pub(crate) async fn round_trip(
        &mut self,
        connection: &mut (impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin),
    ) -> io::Result<()> {
        connection.write_all(&self.request).await?;
        connection.flush().await?;
        let buffer = &mut self.buffer;
        buffer.clear();
        let head_len = loop {
            if let Some(end) = memmem::find(buffer, HEAD_END) {
                break end + HEAD_END.len();
            }
            if buffer.len() > MAX_HEAD_LEN {
                return Err(io::Error::other("response head too long"));
            }
            if connection.read_buf(buffer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        };
        if !buffer.starts_with(b"HTTP/1.1 200 ") {
            let head = String::from_utf8_lossy(&buffer[..head_len]);
            let status = head.lines().next().unwrap_or_default();
            return Err(io::Error::other(format!("the response is {status:?}")));
        }
        let mut received = buffer.len() - head_len;
        while received < self.body_len {
            buffer.clear();
            match connection.read_buf(buffer).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => received += count,
            }
        }
        match received == self.body_len {
            true => Ok(()),
            false => Err(io::Error::other("unexpected bytes after the response")),
        }
    }
}

/// Offers one cipher suite, so that all proxies use the same.
fn connector(root: CertificateDer<'static>) -> Result<TlsConnector> {
    let mut roots = RootCertStore::empty();
    roots.add(root)?;
    let provider = CryptoProvider {
        cipher_suites: vec![aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256],
        kx_groups: vec![aws_lc_rs::kx_group::X25519],
        ..aws_lc_rs::default_provider()
    };
    let config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config).into())
}

/// Serves gRPC or HTTP/1.1. A request gets `response`, unless it asks for a page or a large body.
pub(super) async fn serve(mut socket: TcpStream, response: &[u8]) -> io::Result<()> {
    let mut start = [0; 2];
    socket.peek(&mut start).await?;
    // The preface of HTTP/2 starts with the method PRI.
    if start == *b"PR" {
        return grpc::serve(socket).await.map_err(io::Error::other);
    }

    let mut buffer: Vec<u8> = Vec::with_capacity(MAX_HEAD_LEN);
    loop {
        while let Some(length) = request_len(&buffer)?.filter(|length| *length <= buffer.len()) {
            let response = if buffer.starts_with(LARGE_REQUEST_START.as_bytes()) {
                &LARGE_RESPONSE
            } else if buffer.starts_with(b"GET /page ") {
                &PAGE_RESPONSE
            } else {
                response
            };
            buffer.drain(..length);
            socket.write_all(response).await?;
        }
        if socket.read_buf(&mut buffer).await? == 0 {
            return Ok(());
        }
    }
}

/// The length of the first request with its body, once its head is complete.
fn request_len(buffer: &[u8]) -> io::Result<Option<usize>> {
    let Some(end) = memmem::find(buffer, HEAD_END) else {
        if buffer.len() > MAX_HEAD_LEN {
            return Err(io::Error::other("request head too long"));
        }
        return Ok(None);
    };
    let head_len = end + HEAD_END.len();
    if !buffer.starts_with(b"POST ") {
        return Ok(Some(head_len));
    }

    let head = String::from_utf8_lossy(&buffer[..end]).to_ascii_lowercase();
    let mut lines = head.lines();
    let body_len = lines.find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let body_len: usize = body_len.ok_or_else(|| io::Error::other("a POST without a length"))?;
    Ok(Some(head_len + body_len))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_path::load::response_with;

    #[tokio::test]
    async fn only_a_complete_response_with_status_200_counts() {
        let not_found = b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n".to_vec();
        for (large, response, error) in [
            (false, response_with(BODY_LEN), None),
            (true, response_with(LARGE_BODY_LEN), None),
            (true, response_with(BODY_LEN), Some("end of file")),
            (false, not_found, Some("404 Not Found")),
        ] {
            let args = RequestArgs {
                large,
                ..RequestArgs::default()
            };
            let mut connection = tokio::io::join(&response[..], tokio::io::sink());
            let mut requester = Requester::new(&args).unwrap();
            match (requester.round_trip(&mut connection).await, error) {
                (Ok(()), None) => {}
                (Err(actual), Some(error)) if actual.to_string().contains(error) => {}
                (actual, error) => panic!("{actual:?}, expected the error {error:?}"),
            }
        }
    }
}
