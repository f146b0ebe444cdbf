// SPDX-License-Identifier: Apache-2.0
//! A certificate with its private key, from a GatewaySecret resource. No error quotes the resource.

use std::collections::BTreeMap;
use std::sync::Arc;

use proto::waypoint::GatewaySecret;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use serde::Serialize;
use x509_parser::extensions::GeneralName;

/// Each secret, or why it was rejected, by resource name.
pub(crate) type Secrets = BTreeMap<String, Result<Arc<Secret>, String>>;

/// It does not implement `Debug`, so that the key cannot be logged.
pub(crate) struct Secret {
    pem: GatewaySecret,
    pub(super) certified: Arc<CertifiedKey>,
    pub(super) summary: CertificateSummary,
}

/// The public facts about a certificate.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CertificateSummary {
    subject: String,
    dns_names: Vec<String>,
    key_type: String,
    /// Seconds since the Unix epoch.
    not_after: i64,
}

impl CertificateSummary {
    /// Why a client that verifies the certificate would refuse it, whatever its roots are.
    pub(super) fn problem(&self, server_name: Option<&str>) -> Option<String> {
        if self.not_after < x509_parser::time::ASN1Time::now().timestamp() {
            return Some("has expired".to_owned());
        }
        let name = server_name.filter(|_| !self.dns_names.is_empty())?;
        let wildcard = format!("*.{}", name.split_once('.').unwrap_or_default().1);
        let is_covered = self
            .dns_names
            .iter()
            .any(|own| own.eq_ignore_ascii_case(name) || own.eq_ignore_ascii_case(&wildcard));
        (!is_covered).then(|| format!("is for {}, not for {name}", self.dns_names.join(", ")))
    }
}

impl Secret {
    /// # Errors
    /// Names the field that is unusable.
    pub(crate) fn parse(pem: GatewaySecret) -> Result<Self, String> {
        let chain = parse_certificates(&pem.chain).map_err(|error| format!("chain: {error}"))?;
        let key = PrivateKeyDer::from_pem_slice(pem.key.as_bytes());
        let key = key.map_err(|_| "key: no PEM private key found")?;
        let key = any_supported_type(&key)
            .map_err(|_| "key: not RSA of 2048 bits or more, ECDSA or Ed25519")?;
        let (_, leaf) = x509_parser::parse_x509_certificate(&chain[0])
            .map_err(|_| "chain: the first certificate is not valid X.509")?;
        let public_key = key.public_key();
        if public_key.is_some_and(|public_key| *public_key != *leaf.public_key().raw) {
            return Err("key: it does not belong to the first certificate".into());
        }
        let names = leaf.subject_alternative_name().ok().flatten();
        let names = names.iter().flat_map(|names| &names.value.general_names);
        let dns_names = names.filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
            _ => None,
        });
        let summary = CertificateSummary {
            subject: leaf.subject().to_string(),
            dns_names: dns_names.collect(),
            key_type: format!("{:?}", key.algorithm()),
            not_after: leaf.validity().not_after.timestamp(),
        };
        Ok(Self {
            certified: Arc::new(CertifiedKey::new(chain, key)),
            summary,
            pem,
        })
    }

    pub(super) fn pem(&self) -> &GatewaySecret {
        &self.pem
    }

    /// Whether the certificate names this host.
    pub(super) fn covers(&self, host: &str) -> bool {
        self.summary
            .dns_names
            .iter()
            .any(|name| identity::validation::dns_name_covers(name, host))
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.pem == other.pem
    }
}

/// Parses one or more PEM certificates.
fn parse_certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, &'static str> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    match parsed {
        Ok(certificates) if certificates.is_empty() => Err("no certificate found"),
        parsed => parsed.map_err(|_| "invalid PEM"),
    }
}
