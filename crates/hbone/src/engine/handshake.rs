// SPDX-License-Identifier: Apache-2.0
//! TLS handshake for the native engine. rustls is fed one record at a time, so it never consumes post-handshake bytes.

use std::io::{self, Read as _};
use std::sync::Arc;

use identity::{PeerRole, PeerValidity, WorkloadCertificate, tls};
use spiffe::SpiffeId;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_rustls::rustls::{
    ClientConfig, ClientConnection, Connection, InvalidMessage, ServerConfig, ServerConnection,
};

use super::record::{MAX_RECORD_LEN, RECORD_HEADER_LEN};
use super::secrets::{SecretCapture, Secrets, Suite};

const READ_SIZE: usize = 8 * 1024;

/// A connection with a completed TLS handshake and an authenticated peer.
pub(crate) struct TlsConnection<T> {
    pub(crate) io: T,
    pub(crate) peer: SpiffeId,
    pub(super) validity: PeerValidity,
    pub(super) secrets: Secrets,
    /// Bytes read beyond the end of the handshake.
    pub(super) leftover: Vec<u8>,
}

/// Client handshake. `certificate` is the workload certificate that `config` presents.
pub(crate) async fn connect<T>(
    io: T,
    config: &ClientConfig,
    certificate: &WorkloadCertificate,
) -> io::Result<TlsConnection<T>>
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    let capture = Arc::new(SecretCapture::default());
    let mut config = config.clone();
    config.key_log = Arc::clone(&capture) as _;
    let connection =
        ClientConnection::new(Arc::new(config), tls::server_name()).map_err(invalid)?;
    run(io, connection.into(), &capture, certificate).await
}

/// Server handshake. `certificate` is the workload certificate that `config` presents.
pub(crate) async fn accept<T>(
    io: T,
    config: &ServerConfig,
    certificate: &WorkloadCertificate,
) -> io::Result<TlsConnection<T>>
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    let capture = Arc::new(SecretCapture::default());
    let mut config = config.clone();
    config.key_log = Arc::clone(&capture) as _;
    let connection = ServerConnection::new(Arc::new(config)).map_err(invalid)?;
    run(io, connection.into(), &capture, certificate).await
}

async fn run<T>(
    mut io: T,
    mut connection: Connection,
    capture: &SecretCapture,
    certificate: &WorkloadCertificate,
) -> io::Result<TlsConnection<T>>
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    let mut input = Vec::new();
    loop {
        flush_tls(&mut io, &mut connection).await?;
        if !connection.is_handshaking() {
            break;
        }
        while connection.is_handshaking()
            && let Some(record) = take_record(&mut input)?
        {
            let mut record = &record[..];
            while !record.is_empty() && connection.read_tls(&mut record)? > 0 {}
            if let Err(error) = connection.process_new_packets() {
                // Send the alert on a best-effort basis; a write failure must not hide the TLS error.
                let _ = flush_tls(&mut io, &mut connection).await;
                return Err(invalid(error));
            }
        }
        if connection.is_handshaking() && !connection.wants_write() {
            let buffered = input.len();
            input.resize(buffered + READ_SIZE, 0);
            let count = io.read(&mut input[buffered..]).await?;
            input.truncate(buffered + count);
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }
    if matches!(connection.reader().read(&mut [0]), Ok(1..)) {
        return Err(io::Error::other("application data inside the handshake"));
    }
    let peer = tls::authenticated_peer(&connection).map_err(io::Error::other)?;
    let secrets = connection
        .negotiated_cipher_suite()
        .and_then(|suite| Suite::from_rustls(suite.suite()))
        .and_then(|suite| capture.take(suite))
        .ok_or_else(|| io::Error::other("unsupported cipher suite"))?;
    let peer_role = match connection {
        Connection::Client(_) => PeerRole::Server,
        Connection::Server(_) => PeerRole::Client,
    };
    Ok(TlsConnection {
        io,
        peer,
        validity: tls::register_peer(&connection, certificate, peer_role),
        secrets,
        leftover: input,
    })
}

/// Writes all pending rustls output.
async fn flush_tls<T: AsyncWrite + Unpin>(
    io: &mut T,
    connection: &mut Connection,
) -> io::Result<()> {
    let mut output = Vec::new();
    while connection.wants_write() {
        connection.write_tls(&mut output)?;
    }
    if !output.is_empty() {
        io.write_all(&output).await?;
        io.flush().await?;
    }
    Ok(())
}

/// Removes and returns the first complete record.
fn take_record(input: &mut Vec<u8>) -> io::Result<Option<Vec<u8>>> {
    // Content types change_cipher_spec to application_data (RFC 8446 §5.1). In non-TLS input the length is meaningless.
    if input.first().is_some_and(|kind| !(20..=23).contains(kind)) {
        return Err(invalid(InvalidMessage::InvalidContentType.into()));
    }
    let Some(header) = input.first_chunk::<RECORD_HEADER_LEN>() else {
        return Ok(None);
    };
    let length = RECORD_HEADER_LEN + usize::from(u16::from_be_bytes([header[3], header[4]]));
    if length > MAX_RECORD_LEN {
        return Err(invalid(InvalidMessage::MessageTooLarge.into()));
    }
    if input.len() < length {
        return Ok(None);
    }
    let rest = input.split_off(length);
    Ok(Some(std::mem::replace(input, rest)))
}

fn invalid(error: tokio_rustls::rustls::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
