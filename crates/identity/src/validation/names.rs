// SPDX-License-Identifier: Apache-2.0
//! Matches the subject alternative names of a certificate whose chain is valid.

use std::net::IpAddr;

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{GeneralName, X509Certificate};

use super::path::parse;

/// Whether a certificate has this URI SAN.
pub fn has_uri_san(certificate: &CertificateDer<'_>, uri: &str) -> bool {
    parse(certificate).is_ok_and(|certificate| uri_sans(&certificate).any(|san| san == uri))
}

/// Whether a certificate has this DNS name. A wildcard is compared as text.
pub fn has_dns_san(certificate: &CertificateDer<'_>, name: &str) -> bool {
    parse(certificate)
        .is_ok_and(|certificate| dns_sans(&certificate).any(|san| san.eq_ignore_ascii_case(name)))
}

/// Whether a SAN of any type matches, as in Envoy.
pub fn has_san(certificate: &CertificateDer<'_>, wanted: &str) -> bool {
    let Ok(certificate) = parse(certificate) else {
        return false;
    };
    sans(&certificate).any(|name| match (name, wanted.parse()) {
        (GeneralName::IPAddress(bytes), Ok(IpAddr::V4(ip))) => *bytes == ip.octets(),
        (GeneralName::IPAddress(bytes), Ok(IpAddr::V6(ip))) => *bytes == ip.octets(),
        (_, Ok(_)) => false,
        // A name of one type must not pass for another, to which other name constraints apply.
        (GeneralName::URI(uri), _) => wanted.contains(':') && *uri == wanted,
        (GeneralName::RFC822Name(address), _) => wanted.contains('@') && *address == wanted,
        (GeneralName::DNSName(name), _) => {
            !wanted.contains([':', '@'])
                && dns_name_covers(&name.to_ascii_lowercase(), &wanted.to_ascii_lowercase())
        }
        _ => false,
    })
}

/// Whether a certificate's DNS name is for this host, both in lower case. A wildcard matches one label (RFC 9525 §6.3).
pub fn dns_name_covers(name: &str, host: &str) -> bool {
    let parent = host.split_once('.').map(|(_, parent)| parent);
    name == host || (parent.is_some() && name.strip_prefix("*.") == parent)
}

/// The certificate's SANs; none if the extension is malformed.
fn sans<'a>(certificate: &'a X509Certificate<'_>) -> impl Iterator<Item = &'a GeneralName<'a>> {
    let san = certificate.subject_alternative_name().ok().flatten();
    san.into_iter().flat_map(|san| &san.value.general_names)
}

pub(crate) fn uri_sans<'a>(certificate: &'a X509Certificate<'_>) -> impl Iterator<Item = &'a str> {
    sans(certificate).filter_map(|name| match name {
        GeneralName::URI(uri) => Some(*uri),
        _ => None,
    })
}

pub(crate) fn dns_sans<'a>(certificate: &'a X509Certificate<'_>) -> impl Iterator<Item = &'a str> {
    sans(certificate).filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(*name),
        _ => None,
    })
}
