// SPDX-License-Identifier: Apache-2.0
//! Generates and rotates the files of a plugged-in CA, as an operator would.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

/// A root CA with its key, and an intermediate that signs workload certificates.
#[derive(Debug)]
pub struct Ca {
    name: String,
    root_key: String,
    pub root: String,
    intermediate: String,
    key: String,
}

pub(super) const DEFAULT_LIFETIME: Duration = Duration::from_secs(365 * 24 * 60 * 60);

pub(super) fn params(name: &str, lifetime: Duration) -> CertificateParams {
    let now = SystemTime::now();
    let mut params = CertificateParams::default();
    // Backdated for tests that set the clock back.
    params.not_before = (now - DEFAULT_LIFETIME).into();
    params.not_after = (now + lifetime).into();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

impl Ca {
    pub fn new(name: &str) -> Result<Self> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .context("cannot generate the root key")?;
        Self::from_key(name, &key, DEFAULT_LIFETIME)
    }

    /// Reissues the root with the same key and creates a new intermediate. Both expire after `lifetime`.
    pub fn with_lifetime(&self, lifetime: Duration) -> Result<Self> {
        let key = KeyPair::from_pem(&self.root_key).context("cannot parse the root key")?;
        Self::from_key(&self.name, &key, lifetime)
    }

    fn from_key(name: &str, root_key: &KeyPair, lifetime: Duration) -> Result<Self> {
        let root = params(name, lifetime);
        let issuer = Issuer::from_params(&root, root_key);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .context("cannot generate the intermediate key")?;
        let intermediate = params(&format!("{name}, intermediate"), lifetime);
        let signed = intermediate.signed_by(&key, &issuer);
        Ok(Self {
            name: name.into(),
            root_key: root_key.serialize_pem(),
            root: root
                .self_signed(root_key)
                .context("cannot sign the root")?
                .pem(),
            intermediate: signed.context("cannot sign the intermediate")?.pem(),
            key: key.serialize_pem(),
        })
    }

    /// The names and contents of the files that make the control plane sign with this CA and distribute `roots`.
    pub fn files(&self, roots: &[&str]) -> [(&'static str, String); 4] {
        [
            ("root-cert.pem", roots.concat()),
            ("cert-chain.pem", self.intermediate.clone()),
            ("ca-key.pem", self.key.clone()),
            ("ca-cert.pem", self.intermediate.clone()),
        ]
    }

    /// Writes those files to `dir`, replacing each one atomically.
    pub fn write_to(&self, dir: &Path, roots: &[&str]) -> Result<()> {
        for (name, text) in self.files(roots) {
            let temp_path = dir.join(format!("{name}.new"));
            std::fs::write(&temp_path, text).context("cannot write a CA file")?;
            std::fs::rename(&temp_path, dir.join(name)).context("cannot replace a CA file")?;
        }
        Ok(())
    }
}
