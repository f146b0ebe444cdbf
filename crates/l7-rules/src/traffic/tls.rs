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
    pub sni: SniSource,
    /// The server's certificate must have one of these SANs. If empty, it must match the SNI.
    pub names: Arc<[SubjectAltName]>,
    pub ca: CaSource,
    pub client_cert: Option<ClientCertFiles>,
}

/// Where the SNI comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum SniSource {
    /// It is [`TlsSettings::server`].
    Fixed,
    /// It is the request's host, if that is a DNS name. The certificate may still be for [`TlsSettings::server`].
    RequestHost,
    /// It is the host that the client has chosen under a `DYNAMIC_DNS` wildcard.
    DynamicHost,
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
    /// Returns the settings for the host that [`Self::sni`] names. `None` if a dynamic host is missing or invalid.
    pub fn for_host(self: &Arc<Self>, host: Option<&str>) -> Option<Arc<Self>> {
        let host = host.and_then(|host| ServerName::try_from(host.trim_end_matches('.')).ok());
        let server = match (self.sni, host) {
            (SniSource::DynamicHost, host) => host?.to_owned(),
            (SniSource::RequestHost, Some(host @ ServerName::DnsName(_)))
                if host != self.server =>
            {
                host.to_owned()
            }
            (SniSource::RequestHost | SniSource::Fixed, _) => return Some(Arc::clone(self)),
        };

        let mut settings = Self::clone(self);
        if self.sni == SniSource::RequestHost && self.names.is_empty() {
            settings.names = [server.clone(), settings.server]
                .map(SubjectAltName::Dns)
                .into();
        }
        settings.server = server;
        Some(Arc::new(settings))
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
            match parse_name(name) {
                Ok(name) => Ok(SubjectAltName::Dns(name)),
                Err(_) if name.contains(':') => Ok(SubjectAltName::Uri(name.as_str().into())),
                Err(_) => Err(format!(
                    "tls.subject_alt_names: {name:?} is not a valid name"
                )),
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
            sni: if wire.server_name_from_request {
                SniSource::DynamicHost
            } else if wire.auto_sni {
                SniSource::RequestHost
            } else {
                SniSource::Fixed
            },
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
