// SPDX-License-Identifier: Apache-2.0
//! Validates the certificate and private key in a Secret. No error quotes the Secret's content.

use std::fmt;

use proto::waypoint as wire;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

use super::pem_files;
use crate::input::route::specificity;

/// The maximum size of a chain and its key together.
const MAX_BYTES: usize = 256 << 10;

/// A certificate chain with the matching private key.
#[derive(Clone, PartialEq)]
pub(crate) struct KeyPair {
    pub message: wire::GatewaySecret,
    /// The hosts that the certificate is for, in lower case.
    names: Vec<String>,
    pub not_after: ASN1Time,
}

impl KeyPair {
    /// Whether the certificate is for any host that a listener's hostname matches. A wildcard stands for one label in a
    /// certificate, and for several in a listener.
    pub(crate) fn covers(&self, hostname: &str) -> bool {
        let parent = hostname.split_once('.').map(|(_, parent)| parent);
        self.names.iter().any(|name| {
            specificity(hostname, name).is_some()
                || (parent.is_some() && name.strip_prefix("*.") == parent)
        })
    }
}

impl fmt::Debug for KeyPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyPair")
    }
}

/// Reads `tls.crt` and `tls.key`, or else Istio's `cert` and `key`.
pub(crate) fn key_pair(secret: &kinds::Secret) -> Result<KeyPair, String> {
    let pair = |chain, key| secret.get(chain).zip(secret.get(key));
    let (chain, key) = pair("tls.crt", "tls.key")
        .or_else(|| pair("cert", "key"))
        .ok_or("it lacks tls.crt or tls.key")?;
    if chain.len() + key.len() > MAX_BYTES {
        return Err(format!("it is longer than {MAX_BYTES} bytes"));
    }
    let certificates = pem_files::chain(&chain)
        .filter(|certificates| !certificates.is_empty())
        .ok_or("its certificate is not valid PEM")?;
    let private_key = pem_files::private_key(&key).ok_or("its private key is not valid PEM")?;
    let signing_key = any_supported_type(&private_key)
        .map_err(|_| "its private key is not RSA of 2048 bits or more, ECDSA or Ed25519")?;
    // rustls's own check refuses X.509 version 1, which `openssl x509 -req` makes.
    let (_, leaf) = x509_parser::parse_x509_certificate(&certificates[0])
        .map_err(|_| "its certificate is not valid X.509")?;
    let public_key = signing_key.public_key();
    let has_key = |certificate: &X509Certificate<'_>| {
        public_key.as_deref() == Some(certificate.public_key().raw)
    };
    if !has_key(&leaf) {
        let mut others = certificates
            .iter()
            .flat_map(|der| x509_parser::parse_x509_certificate(der));
        if others.any(|(_, other)| has_key(&other)) {
            return Err(
                "the certificate of its private key must be the first of its chain".to_owned(),
            );
        }
        return Err("its private key does not belong to its certificate".to_owned());
    }
    Ok(KeyPair {
        message: wire::GatewaySecret {
            chain: pem_files::encode_certificates(&certificates),
            key: pem_files::encode_key(&private_key),
        },
        names: host_names(&leaf),
        not_after: leaf.validity().not_after,
    })
}

/// The DNS names of a certificate, or else its common names, as OpenSSL's clients read them.
fn host_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let names = certificate.subject_alternative_name().ok().flatten();
    let names = names.iter().flat_map(|names| &names.value.general_names);
    let names = names.filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(*name),
        _ => None,
    });
    let mut names: Vec<_> = names.collect();
    if names.is_empty() {
        let common = certificate.subject().iter_common_name();
        names.extend(common.filter_map(|name| name.as_str().ok()));
    }
    names.into_iter().map(str::to_ascii_lowercase).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_covers_a_listener_if_they_share_a_host() {
        for (name, hostname, expected) in [
            ("a.shop.com", "a.shop.com", true),
            ("a.shop.com", "b.shop.com", false),
            ("*.shop.com", "a.shop.com", true),
            ("*.shop.com", "a.b.shop.com", false),
            ("*.shop.com", "shop.com", false),
            ("*.shop.com", "*.shop.com", true),
            ("*.shop.com", "*.a.shop.com", false),
            ("a.b.shop.com", "*.shop.com", true),
            ("shop.com", "*.shop.com", false),
            ("shop", "bank", false),
        ] {
            let pair = KeyPair {
                not_after: ASN1Time::now(),
                message: wire::GatewaySecret::default(),
                names: vec![name.to_owned()],
            };
            assert_eq!(pair.covers(hostname), expected, "{name} {hostname}");
        }
    }
}
