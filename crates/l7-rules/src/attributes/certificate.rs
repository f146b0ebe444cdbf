// SPDX-License-Identifier: Apache-2.0
//! Describes a TLS session in attributes, and a client's certificate in `x-forwarded-client-cert`.

use ::attributes::TlsField;
use ::attributes::format::CertificatePart;
use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use rustls::ProtocolVersion;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use super::subject::distinguished_name;

/// TLS that a gateway's listener terminates, or that the proxy originates.
#[derive(Debug)]
pub struct TlsSession {
    pub version: Option<ProtocolVersion>,
    pub local: Option<std::sync::Arc<rustls::sign::CertifiedKey>>,
    /// That of a client only if it was validated.
    pub peer: Option<Certificate>,
}

/// A leaf certificate.
#[derive(Debug)]
pub struct Certificate {
    pub der: Vec<u8>,
}

impl TlsSession {
    pub(super) fn get(&self, field: TlsField) -> Option<String> {
        let local = || parse(self.local.as_ref()?.cert.first()?);
        let peer = || parse(&self.peer.as_ref()?.der);
        let subject = |certificate: Option<X509Certificate<'_>>| {
            Some(
                certificate
                    .map(|found| distinguished_name(found.subject()))
                    .unwrap_or_default(),
            )
        };
        match field {
            TlsField::Version => Some(self.version?.as_str()?.replace('_', ".")),
            TlsField::LocalSubject => subject(local()),
            TlsField::PeerSubject => subject(peer()),
            TlsField::LocalDnsName => first_name(&local()?, "DNS"),
            TlsField::PeerDnsName => first_name(&peer()?, "DNS"),
            TlsField::LocalUri => first_name(&local()?, "URI"),
            TlsField::PeerUri => first_name(&peer()?, "URI"),
            TlsField::PeerDigest => self.peer.as_ref().map(Certificate::digest),
            TlsField::PeerCertificate => self.peer.as_ref().map(Certificate::pem),
        }
    }
}

fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    Some(X509Certificate::from_der(der).ok()?.1)
}

/// The URIs and DNS names, each after its kind. `None` if the extension is invalid.
fn names<'c>(certificate: &'c X509Certificate<'_>) -> Option<Vec<(&'static str, &'c str)>> {
    let extension = certificate.subject_alternative_name().ok()?;
    let all = extension
        .into_iter()
        .flat_map(|names| &names.value.general_names);
    let known = all.filter_map(|name| match name {
        GeneralName::URI(uri) => Some(("URI", *uri)),
        GeneralName::DNSName(name) => Some(("DNS", *name)),
        _ => None,
    });
    Some(known.collect())
}

fn first_name(certificate: &X509Certificate<'_>, kind: &str) -> Option<String> {
    let (_, name) = names(certificate)?
        .into_iter()
        .find(|(other, _)| *other == kind)?;
    Some(name.to_owned())
}

fn all_names(certificate: &X509Certificate<'_>, kind: &str) -> Option<String> {
    let of_kind = names(certificate)?
        .into_iter()
        .filter(|(other, _)| *other == kind);
    Some(Vec::from_iter(of_kind.map(|(_, name)| name)).join(","))
}

fn hexadecimal(bytes: &[u8]) -> String {
    String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")))
}

impl Certificate {
    fn digest(&self) -> String {
        hexadecimal(digest(&SHA256, &self.der).as_ref())
    }

    pub(crate) fn get(&self, part: CertificatePart) -> Option<String> {
        let certificate = parse(&self.der)?;
        match part {
            CertificatePart::UrlEncodedPem => Some(self.url_encoded_pem()),
            CertificatePart::Uris => all_names(&certificate, "URI"),
            CertificatePart::DnsNames => all_names(&certificate, "DNS"),
            CertificatePart::Issuer => Some(distinguished_name(certificate.issuer())),
            CertificatePart::Serial => Some(hexadecimal(&certificate.serial.to_bytes_be())),
        }
    }

    /// `x-forwarded-client-cert`, with the fields that Istio's gateways set. `None` if the certificate cannot be parsed, or
    /// a name in it has control characters.
    pub fn header(&self) -> Option<HeaderValue> {
        let certificate = parse(&self.der)?;
        let mut fields = vec![
            format!("Hash={}", self.digest()),
            format!("Cert={}", quote(&self.url_encoded_pem())),
            format!("Subject=\"{}\"", distinguished_name(certificate.subject())),
        ];
        for (key, value) in names(&certificate)? {
            fields.push(match value.contains([',', ';', '=', '"', '\\']) {
                true => format!("{key}={}", quote(&value.replace('\\', r"\\"))),
                false => format!("{key}={value}"),
            });
        }
        HeaderValue::try_from(fields.join(";").into_bytes()).ok()
    }

    fn pem(&self) -> String {
        /// The bytes in a line of 64 characters.
        const LINE_BYTES: usize = 48;
        let lines: Vec<_> = self
            .der
            .chunks(LINE_BYTES)
            .map(|line| STANDARD.encode(line))
            .collect();
        let body = lines.join("\n");
        format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n")
    }

    fn url_encoded_pem(&self) -> String {
        self.pem()
            .replace('\n', "%0A")
            .replace(' ', "%20")
            .replace('+', "%2B")
            .replace('/', "%2F")
            .replace('=', "%3D")
    }
}

/// Quotes text whose backslashes are escaped already.
fn quote(text: &str) -> String {
    format!("\"{}\"", text.replace('"', "\\\""))
}
