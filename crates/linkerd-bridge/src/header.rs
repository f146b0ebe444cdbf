// SPDX-License-Identifier: Apache-2.0
//! The transport header: a preface, a 32-bit length and a protobuf message. It follows the TLS handshake.

use std::io;
use std::net::SocketAddr;

use prost::Message as _;
use rustls::pki_types::DnsName;
use tokio::io::{AsyncRead, AsyncReadExt as _};

const PREFACE: &[u8; 23] = b"transport.l5d.io/v1\r\n\r\n";

/// The longest message that is accepted. One with the longest DNS name has fewer than 300 bytes.
const MAX_MESSAGE_BYTES: u32 = 1024;

/// The destination of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// A port of the pod, or of the service if there is a name. Never 0.
    pub port: u16,
    /// A service's host name, in lower case and without a final dot. It asks the server to act as a gateway.
    pub name: Option<String>,
    /// `None` for opaque data.
    pub protocol: Option<SessionProtocol>,
    /// Culvert's addition, from a ztunnel to its pod's waypoint: the data is from this caller outside the mesh, and for
    /// that pod. Only the last release's ztunnel writes it.
    pub plaintext_client: Option<SocketAddr>,
}

/// The protocol that follows the header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionProtocol {
    Http1,
    Http2,
}

/// Why no valid header was read.
#[derive(Debug, thiserror::Error)]
pub enum HeaderError {
    #[error("{0}")]
    Read(#[from] io::Error),
    #[error("the connection does not begin with its preface")]
    Preface,
    #[error("its length is {0} bytes, above the limit of {MAX_MESSAGE_BYTES}")]
    TooLong(u32),
    #[error("{0}")]
    Encoding(#[from] prost::DecodeError),
    #[error("port {0} is not a valid port")]
    Port(i32),
    #[error("name {0:?} is not a DNS name")]
    Name(String),
    #[error("client {0:?} is not an address and a port")]
    Client(String),
}

#[derive(prost::Message)]
struct WireHeader {
    #[prost(int32, tag = "1")]
    port: i32,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(message, optional, tag = "3")]
    session_protocol: Option<WireProtocol>,
    #[prost(string, optional, tag = "1001")]
    plaintext_client: Option<String>,
}

/// A `oneof` of two empty messages.
#[derive(prost::Message)]
struct WireProtocol {
    #[prost(message, optional, tag = "1")]
    http1: Option<()>,
    #[prost(message, optional, tag = "2")]
    http2: Option<()>,
}

impl Header {
    /// A header for opaque data to a port of the pod.
    pub fn for_port(port: u16) -> Self {
        Self {
            port,
            name: None,
            protocol: None,
            plaintext_client: None,
        }
    }

    /// The header's bytes, with the preface.
    pub fn encode(&self) -> Vec<u8> {
        let message = WireHeader {
            port: self.port.into(),
            plaintext_client: self.plaintext_client.map(|client| client.to_string()),
            name: self.name.clone().unwrap_or_default(),
            session_protocol: self.protocol.map(|protocol| WireProtocol {
                http1: (protocol == SessionProtocol::Http1).then_some(()),
                http2: (protocol == SessionProtocol::Http2).then_some(()),
            }),
        };
        let message = message.encode_to_vec();
        let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
        [&PREFACE[..], &length.to_be_bytes(), &message].concat()
    }

    /// Reads a header, and no byte beyond it.
    ///
    /// # Errors
    /// The stream ends early, or the header is invalid.
    pub async fn read(stream: &mut (impl AsyncRead + Unpin)) -> Result<Self, HeaderError> {
        let mut preface = [0; PREFACE.len()];
        stream.read_exact(&mut preface).await?;
        if preface != *PREFACE {
            return Err(HeaderError::Preface);
        }
        let length = stream.read_u32().await?;
        if length > MAX_MESSAGE_BYTES {
            return Err(HeaderError::TooLong(length));
        }
        let mut message = vec![0; length as usize];
        stream.read_exact(&mut message).await?;
        Self::from_wire(WireHeader::decode(&*message)?)
    }

    fn from_wire(wire: WireHeader) -> Result<Self, HeaderError> {
        let port = u16::try_from(wire.port).ok().filter(|port| *port != 0);
        let name = match &*wire.name {
            "" => None,
            name if DnsName::try_from(name).is_err() => return Err(HeaderError::Name(wire.name)),
            name => Some(name.trim_end_matches('.').to_ascii_lowercase()),
        };
        let client = wire
            .plaintext_client
            .map(|text| text.parse().map_err(|_| HeaderError::Client(text)));

        Ok(Self {
            plaintext_client: client.transpose()?,
            port: port.ok_or(HeaderError::Port(wire.port))?,
            name,
            protocol: wire.session_protocol.and_then(|protocol| {
                let http2 = protocol.http2.map(|()| SessionProtocol::Http2);
                http2.or(protocol.http1.map(|()| SessionProtocol::Http1))
            }),
        })
    }
}

impl SessionProtocol {
    /// Detects HTTP in the first data of a client. Like Linkerd's proxy, it does not wait for more data.
    pub(crate) fn detect(data: &[u8]) -> Option<Self> {
        // As long as the shortest request line.
        const HTTP2_START: &[u8] = b"PRI * HTTP/2.0";
        if data.len() < HTTP2_START.len() {
            return None;
        }
        if data.starts_with(HTTP2_START) {
            return Some(Self::Http2);
        }
        match httparse::Request::new(&mut []).parse(data) {
            Ok(_) | Err(httparse::Error::TooManyHeaders) => Some(Self::Http1),
            Err(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framed(message: &[u8]) -> Vec<u8> {
        [&PREFACE[..], &(message.len() as u32).to_be_bytes(), message].concat()
    }

    #[tokio::test]
    async fn headers_have_linkerds_encoding_and_leave_the_data_unread() {
        let (http1, http2) = (SessionProtocol::Http1, SessionProtocol::Http2);
        for (port, name, protocol, message) in [
            (8080, None, None, &b"\x08\x90\x3f"[..]),
            (80, None, Some(http1), b"\x08\x50\x1a\x02\x0a\x00"),
            (
                80,
                Some("a.b"),
                Some(http2),
                b"\x08\x50\x12\x03a.b\x1a\x02\x12\x00",
            ),
        ] {
            let name = name.map(str::to_owned);
            let header = Header {
                port,
                name,
                protocol,
                plaintext_client: None,
            };
            assert_eq!(header.encode(), framed(message));
            let bytes = [&framed(message)[..], b"data"].concat();
            let mut rest = &bytes[..];
            assert_eq!(Header::read(&mut rest).await.unwrap(), header);
            assert_eq!(rest, b"data");
        }
    }

    #[tokio::test]
    async fn names_are_normalized_and_unknown_fields_are_skipped() {
        let bytes = framed(b"\x08\x50\x12\x04A.b.\x1a\x02\x1a\x00\x20\x01");
        let header = Header::read(&mut &bytes[..]).await.unwrap();
        assert_eq!(
            (header.name.as_deref(), header.protocol),
            (Some("a.b"), None)
        );
    }

    #[tokio::test]
    async fn invalid_headers_are_refused_with_the_cause() {
        for (bytes, expected) in [
            (
                b"GET / HTTP/1.1\r\nhost: example\r\n\r\n".to_vec(),
                "preface",
            ),
            ([&PREFACE[..], &[0xff; 4]].concat(), "above the limit"),
            (framed(b"\x08\x50")[..28].to_vec(), "eof"),
            (framed(b""), "port 0 "),
            (framed(b"\x08\x80\x80\x04"), "port 65536 "),
            (framed(b"\x08\x50\x12\x03a\nb"), r#"name "a\nb""#),
            (framed(b"\x08\x50\x12\x0810.0.0.1"), "not a DNS name"),
            (framed(b"\x08"), "decode"),
        ] {
            let error = Header::read(&mut &bytes[..]).await.unwrap_err().to_string();
            assert!(error.contains(expected), "{bytes:?}: {error}");
        }
    }

    #[test]
    fn http_is_detected_in_the_first_data() {
        let (http1, http2) = (Some(SessionProtocol::Http1), Some(SessionProtocol::Http2));
        for (data, expected) in [
            (&b"GET / HTTP/1.1\r\nhost: a\r\n\r\n"[..], http1),
            (b"POST /the/start/of/a/long/pa", http1),
            (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", http2),
            (b"GET key\r\n", None),
            (b"SET some-key some-value\r\n", None),
            (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03abcdef", None),
        ] {
            assert_eq!(SessionProtocol::detect(data), expected, "{data:?}");
        }
    }
}
