// SPDX-License-Identifier: Apache-2.0
//! Forged certificates for tests, signed with the lab CA's own key or by a look-alike CA.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType,
};

use crate::state::StateDir;
use crate::topology::TRUST_DOMAIN;

const HOUR: Duration = Duration::from_secs(3600);

/// Issues forged certificates.
pub struct Forger {
    issuer: Issuer<'static, KeyPair>,
    /// The signing certificate, which is sent as part of the chain.
    chain: String,
}

/// The validity period of a forged certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Validity {
    /// From an hour ago to an hour from now.
    Now,
    /// Expired an hour ago.
    Expired,
    /// Valid in an hour.
    NotYetValid,
}

impl Validity {
    fn bounds(self) -> (SystemTime, SystemTime) {
        let now = SystemTime::now();
        match self {
            Self::Now => (now - HOUR, now + HOUR),
            Self::Expired => (now - 2 * HOUR, now - HOUR),
            Self::NotYetValid => (now + HOUR, now + 2 * HOUR),
        }
    }
}

impl Forger {
    /// Signs with the key of the lab's CA.
    pub fn with_mesh_ca_key(state: &StateDir) -> Result<Self> {
        let dir = state.istiod().join("ca");
        let (certificate, key) = (
            read(&dir.join("ca-cert.pem"))?,
            read(&dir.join("ca-key.pem"))?,
        );
        let key = KeyPair::from_pem(&key).context("the mesh's signing key")?;
        Ok(Self {
            issuer: Issuer::from_ca_cert_pem(&certificate, key)
                .context("the mesh's signing certificate")?,
            chain: certificate,
        })
    }

    /// Signs with a new key and a self-signed CA certificate that has the same subject as the mesh CA.
    pub fn with_lookalike_ca() -> Result<Self> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .context("cannot generate a key")?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        for (kind, value) in [
            (DnType::OrganizationName, TRUST_DOMAIN),
            (DnType::CommonName, "Intermediate CA"),
        ] {
            params.distinguished_name.push(kind, value);
        }
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let chain = params
            .self_signed(&key)
            .context("cannot sign the look-alike CA")?
            .pem();
        Ok(Self {
            issuer: Issuer::new(params, key),
            chain,
        })
    }

    /// Issues a certificate for these URI or DNS SANs. Returns the certificate, chain and key as one PEM text.
    pub fn certificate(&self, names: &[&str], validity: Validity) -> Result<String> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .context("cannot generate a key")?;
        let mut params = CertificateParams::default();
        let (from, until) = validity.bounds();
        (params.not_before, params.not_after) = (from.into(), until.into());
        params.distinguished_name = DistinguishedName::new();
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        params.subject_alt_names = names
            .iter()
            .map(|name| {
                Ok(match name.contains("://") {
                    true => SanType::URI((*name).try_into()?),
                    false => SanType::DnsName((*name).try_into()?),
                })
            })
            .collect::<Result<_, rcgen::Error>>()
            .context("invalid SAN")?;
        let certificate = params
            .signed_by(&key, &self.issuer)
            .context("cannot sign the certificate")?;
        Ok(certificate.pem() + &self.chain + &key.serialize_pem())
    }
}

fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}
