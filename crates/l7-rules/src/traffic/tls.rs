// SPDX-License-Identifier: Apache-2.0
//! TLS origination settings of a service: the server's expected names, the CA certificates and the client certificate.

use std::sync::Arc;

use proto::waypoint as wire;
use rustls::pki_types::ServerName;
use spiffe::SpiffeId;

/// TLS origination settings for the endpoints of a service.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TlsSettings {
    pub server: ServerName<'static>,
    /// If set, `server` is only a domain, and the SNI is the host that the client requested.
    from_request: bool,
    /// The server's certificate must have one of these SANs. If empty, it must match the SNI.
    pub names: Arc<[SubjectAltName]>,
    pub ca: CaSource,
    pub client_cert: Option<ClientCertFiles>,
}

/// The CA certificates that the server is verified against.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum CaSource {
    /// The system trust store.
    System,
    /// The path of a PEM file.
    File(Arc<str>),
    /// Inline PEM.
    Inline(Arc<str>),
    /// None: any certificate is accepted, whatever its issuer, names and validity period.
    Unverified,
}

/// A subject alternative name.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum SubjectAltName {
    Dns(ServerName<'static>),
    /// Such as `*.example.com`. As in Envoy, the certificate must have this very name.
    Wildcard(Arc<str>),
    Spiffe(SpiffeId),
    Uri(Arc<str>),
}

/// The paths of a client certificate chain and its key.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ClientCertFiles {
    pub chain: Arc<str>,
    pub key: Arc<str>,
    /// Only waypoints in this namespace may present the certificate. If empty, any may.
    pub namespace: Arc<str>,
}

impl TlsSettings {
    /// Returns the settings with the requested host as SNI, if the rule takes it from the request. `None` if that host
    /// is invalid, or is missing and would be verified.
    pub fn for_host(self: &Arc<Self>, host: Option<&str>) -> Option<Arc<Self>> {
        if !self.from_request || (host.is_none() && self.ca == CaSource::Unverified) {
            return Some(Arc::clone(self));
        }
        let server = ServerName::try_from(host?.to_owned()).ok()?;
        Some(Arc::new(Self {
            server,
            ..Self::clone(self)
        }))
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
            if name.starts_with("*.") {
                return Ok(SubjectAltName::Wildcard(name.as_str().into()));
            }
            match name.parse::<http::Uri>() {
                Ok(uri) if uri.scheme().is_some() => Ok(SubjectAltName::Uri(name.as_str().into())),
                _ => parse_name(name)
                    .map(SubjectAltName::Dns)
                    .map_err(|_| format!("tls.subject_alt_names: {name:?} is not a valid name")),
            }
        });
        let ca = match (wire.given_authorities.as_str(), wire.authorities.as_str()) {
            _ if wire.insecure_skip_verify => CaSource::Unverified,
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
