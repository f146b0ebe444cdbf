// SPDX-License-Identifier: Apache-2.0
//! TLS origination to servers outside the mesh: the client handshake.
//!
//! ```text
//! rule ─► TlsSettings ─► configs: cached files, reloaded on expiry ─┐
//!          └► part of the connection pool key                       ├─► handshake ─► TLS stream
//! connection to an endpoint ────────────────────────────────────────┘
//! ```
//!
//! The server's certificate is verified unless the rule says otherwise. The rule gives the expected names, the CA
//! certificates and the paths of the client certificate and key. The private key is loaded only for use in handshakes.

mod configs;
mod verifier;

use std::net::SocketAddr;
use std::sync::Arc;

use l7_rules::attributes::{Certificate, TlsSession};
use l7_rules::detect::HttpVersion;
use l7_rules::traffic::tls::TlsSettings;
use rustls::client::ResolvesClientCert;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

pub(crate) use self::configs::TlsConfigCache;
pub use self::configs::system_roots;
use crate::failure::{Failure, TlsFault};

/// The proxy that originates TLS.
pub(crate) struct TlsClient<'a> {
    pub(crate) namespace: &'a str,
    /// An ingress gateway's client certificate, for settings without their own.
    pub(crate) certificate: Option<Arc<dyn ResolvesClientCert>>,
}

impl TlsConfigCache {
    /// Performs the client handshake. `version` selects the ALPN protocol; `None` is for opaque TCP.
    ///
    /// # Errors
    /// The client certificate or the CA certificates are unusable, which is not the server's fault. Or the handshake
    /// fails, or the server does not negotiate the required HTTP/2.
    pub(crate) async fn handshake<T>(
        &self,
        settings: &TlsSettings,
        client: TlsClient<'_>,
        version: Option<HttpVersion>,
        (stream, to): (T, SocketAddr),
    ) -> Result<(TlsStream<T>, TlsSession), Failure>
    where
        T: AsyncRead + AsyncWrite + Unpin,
    {
        let config = self.get(settings, client.namespace).await;
        let mut config = config.map_err(|reason| Failure::TlsSettings {
            server: settings.server.to_str().into(),
            reason: reason.into(),
        })?;
        if let Some(certificate) = client.certificate {
            Arc::make_mut(&mut config).client_auth_cert_resolver = certificate;
        }
        let failed = |fault, reason: String| Failure::Tls {
            to,
            server: settings.server.to_str().into(),
            fault,
            reason: reason.into(),
        };
        let protocol = version.map(|version| match version {
            HttpVersion::Http1 => b"http/1.1".as_slice(),
            HttpVersion::Http2 => b"h2",
        });
        if let Some(protocol) = protocol {
            let config = Arc::make_mut(&mut config);
            config.alpn_protocols = vec![protocol.to_vec()];
        }
        let local = config.client_auth_cert_resolver.resolve(&[], &[]);
        let connector = TlsConnector::from(config);
        let tls_stream = connector.connect(settings.server.clone(), stream).await;
        let tls_stream = tls_stream.map_err(|error| failed(fault_of(&error), error.to_string()))?;
        let negotiated = tls_stream.get_ref().1.alpn_protocol();
        if version == Some(HttpVersion::Http2) && negotiated != protocol {
            return Err(failed(
                TlsFault::Other,
                "the server did not negotiate HTTP/2".to_owned(),
            ));
        }

        let connection = tls_stream.get_ref().1;
        let leaf = connection.peer_certificates().and_then(<[_]>::first);
        let session = TlsSession {
            version: connection.protocol_version(),
            local,
            peer: leaf.map(|der| Certificate { der: der.to_vec() }),
        };
        Ok((tls_stream, session))
    }
}

fn fault_of(error: &std::io::Error) -> TlsFault {
    use rustls::CertificateError::{NotValidForName, NotValidForNameContext};

    match error.get_ref().and_then(|error| error.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(
            NotValidForName | NotValidForNameContext { .. },
        )) => TlsFault::NameMismatch,
        Some(rustls::Error::InvalidCertificate(_)) => TlsFault::Untrusted,
        Some(rustls::Error::InvalidMessage(_)) => TlsFault::NotTls,
        _ => TlsFault::Other,
    }
}
