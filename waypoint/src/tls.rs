// SPDX-License-Identifier: Apache-2.0
//! TLS origination to servers outside the mesh: a service's settings and the client handshake.
//!
//! ```text
//! rule ─► TlsSettings ─► configs: cached files, reloaded on expiry ─┐
//!          └► part of the connection pool key                       ├─► handshake ─► TLS stream
//! connection to an endpoint ────────────────────────────────────────┘
//! ```
//!
//! The server's certificate is always verified. The rule gives the expected names, the CA certificates and the paths of
//! the client certificate and key. The private key is loaded only for use in handshakes.

mod configs;
mod verifier;

use std::net::SocketAddr;
use std::sync::Arc;

use proto::waypoint as wire;
use rustls::pki_types::ServerName;
use spiffe::SpiffeId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

pub use self::configs::TlsConfigCache;
use crate::failure::Failure;
use crate::upstream::UpstreamVersion;

/// TLS origination settings for the endpoints of a service.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TlsSettings {
    server: ServerName<'static>,
    /// If set, `server` is only a domain, and the SNI is the host that the client requested.
    from_request: bool,
    /// The server's certificate must have one of these SANs. If empty, it must match the SNI.
    names: Arc<[SubjectAltName]>,
    ca: CaSource,
    client_cert: Option<ClientCertFiles>,
}

/// The CA certificates that the server is verified against.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum CaSource {
    /// The system trust store.
    System,
    /// The path of a PEM file.
    File(Arc<str>),
    /// Inline PEM.
    Inline(Arc<str>),
}

/// A subject alternative name.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum SubjectAltName {
    Dns(ServerName<'static>),
    Spiffe(SpiffeId),
    Uri(Arc<str>),
}

/// The paths of a client certificate chain and its key.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct ClientCertFiles {
    chain: Arc<str>,
    key: Arc<str>,
    /// Only waypoints in this namespace may present the certificate. If empty, any may.
    namespace: Arc<str>,
}

impl TlsSettings {
    /// Returns the settings with the requested host as SNI, if the rule takes it from the request. `None` if that host
    /// is missing or invalid.
    pub fn for_host(self: &Arc<Self>, host: Option<&str>) -> Option<Arc<Self>> {
        if !self.from_request {
            return Some(Arc::clone(self));
        }
        let server = ServerName::try_from(host?.to_owned()).ok()?;
        Some(Arc::new(Self {
            server,
            ..Self::clone(self)
        }))
    }

    /// Whether a client certificate is presented to the server.
    pub fn has_client_certificate(&self) -> bool {
        self.client_cert.is_some()
    }

    /// # Errors
    /// Names the invalid field.
    pub fn compile(wire: &wire::Tls) -> Result<Self, String> {
        let parse_name = |name: &str| ServerName::try_from(name.to_owned());
        let server_name = parse_name(&wire.server_name);
        let names = wire.subject_alt_names.iter().map(|name| {
            if let Ok(id) = name.parse() {
                return Ok(SubjectAltName::Spiffe(id));
            }
            match name.parse::<http::Uri>() {
                Ok(uri) if uri.scheme().is_some() => Ok(SubjectAltName::Uri(name.as_str().into())),
                _ => parse_name(name)
                    .map(SubjectAltName::Dns)
                    .map_err(|_| format!("tls.subject_alt_names: {name:?} is not a valid name")),
            }
        });
        let ca = match (wire.given_authorities.as_str(), wire.authorities.as_str()) {
            ("", "") => CaSource::System,
            ("", file) => CaSource::File(file.into()),
            (pem, _) => CaSource::Inline(pem.into()),
        };
        Ok(Self {
            server: server_name.map_err(|_| {
                format!(
                    "tls.server_name: {:?} is not a valid name",
                    wire.server_name
                )
            })?,
            from_request: wire.server_name_from_request,
            names: names.collect::<Result<_, _>>()?,
            ca,
            client_cert: wire.certificate.as_ref().map(|cert| ClientCertFiles {
                chain: cert.chain.as_str().into(),
                key: cert.key.as_str().into(),
                namespace: cert.namespace.as_str().into(),
            }),
        })
    }

    /// Performs the client handshake. `version` selects the ALPN protocol; `None` is for opaque TCP.
    ///
    /// # Errors
    /// The client certificate or the CA certificates are unusable, which is not the server's fault. Or the handshake
    /// fails, or the server does not negotiate the required HTTP/2.
    pub async fn handshake<T>(
        &self,
        configs: &TlsConfigCache,
        namespace: &str,
        version: Option<UpstreamVersion>,
        (stream, to): (T, SocketAddr),
    ) -> Result<TlsStream<T>, Failure>
    where
        T: AsyncRead + AsyncWrite + Unpin,
    {
        let config = configs.get(self, namespace).await;
        let mut config = config.map_err(|reason| Failure::TlsSettings {
            server: self.server.to_str().into(),
            reason: reason.into(),
        })?;
        let failed = |reason: String| Failure::Tls {
            to,
            server: self.server.to_str().into(),
            reason: reason.into(),
        };
        let protocol = version.map(|version| match version {
            UpstreamVersion::Http1 => b"http/1.1".as_slice(),
            UpstreamVersion::Http2 => b"h2",
        });
        if let Some(protocol) = protocol {
            let config = Arc::make_mut(&mut config);
            config.alpn_protocols = vec![protocol.to_vec()];
        }
        let connector = TlsConnector::from(config);
        let tls_stream = connector.connect(self.server.clone(), stream).await;
        let tls_stream = tls_stream.map_err(|error| failed(error.to_string()))?;
        let negotiated = tls_stream.get_ref().1.alpn_protocol();
        if version == Some(UpstreamVersion::Http2) && negotiated != protocol {
            return Err(failed("the server did not negotiate HTTP/2".to_owned()));
        }
        Ok(tls_stream)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_are_rejected() {
        let check = |server: &str, name: &str, expected: &str| {
            let wire = wire::Tls {
                server_name: server.into(),
                subject_alt_names: vec![name.into()],
                ..wire::Tls::default()
            };
            let compiled = TlsSettings::compile(&wire);
            assert_eq!(compiled.err().unwrap_or_default(), expected);
        };
        check("a.example.com", "b.example.com", "");
        check("a.example.com", "spiffe://td/ns/a/sa/b", "");
        check("", "b", "tls.server_name: \"\" is not a valid name");
        check("a", "http://b/c", "");
        check(
            "a",
            "b c",
            "tls.subject_alt_names: \"b c\" is not a valid name",
        );
    }
}
