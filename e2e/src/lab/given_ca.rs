// SPDX-License-Identifier: Apache-2.0
//! A plugged-in CA from the user's files, installed before the control plane starts.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use serde_json::json;

use crate::host::environment::private_directory;
use crate::lab::objects::ObjectStore;
use crate::state::{StateDir, write_atomically};
use crate::topology::SYSTEM_NAMESPACE;

const REQUIRED_FILES: [&str; 4] = [
    "ca-cert.pem",
    "ca-key.pem",
    "root-cert.pem",
    "cert-chain.pem",
];
const CRL_FILE: &str = "ca-crl.pem";

/// The contents of a CA's files, by name.
pub(crate) struct GivenCa(BTreeMap<&'static str, String>);

impl GivenCa {
    /// Reads the files. The control plane checks the chain.
    pub(crate) fn read(dir: &Path) -> Result<Self> {
        let read = |name: &str| {
            let path = dir.join(name);
            std::fs::read_to_string(&path)
                .with_context(|| format!("--ca: cannot read {}", path.display()))
        };

        let mut files = BTreeMap::new();
        for name in REQUIRED_FILES {
            let text = read(name)?;
            ensure!(
                text.contains("-----BEGIN "),
                "--ca: {} is not in PEM format",
                dir.join(name).display()
            );
            files.insert(name, text);
        }

        let certificate = CertificateDer::from_pem_slice(files["ca-cert.pem"].as_bytes())
            .context("--ca: ca-cert.pem has no certificate")?;
        let key = PrivateKeyDer::from_pem_slice(files["ca-key.pem"].as_bytes())
            .context("--ca: ca-key.pem has no private key")?;
        let pair = CertifiedKey::from_der(vec![certificate], key, &identity::tls::provider());
        ensure!(
            !matches!(pair, Err(rustls::Error::InconsistentKeys(_))),
            "--ca: ca-key.pem is not the key of ca-cert.pem"
        );

        if dir.join(CRL_FILE).exists() {
            files.insert(CRL_FILE, read(CRL_FILE)?);
        }
        Ok(Self(files))
    }

    /// Stores the CA where the control plane looks for it: in the Secret `cacerts` of an API server, or else in its
    /// state directory.
    pub(super) async fn install(&self, state: &StateDir, objects: &ObjectStore) -> Result<()> {
        if objects.has_api_server() {
            let secret = json!({
                "apiVersion": "v1", "kind": "Secret",
                "metadata": {"name": "cacerts", "namespace": SYSTEM_NAMESPACE}, "stringData": self.0,
            });
            return objects.apply("--ca", &secret.to_string()).await.map(drop);
        }

        private_directory(&state.ca())?;
        for (name, text) in &self.0 {
            write_atomically(&state.ca().join(name), text.as_bytes())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::ca::Ca;

    #[test]
    fn the_key_of_another_certificate_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let ca = Ca::new("given").unwrap();
        ca.write_to(dir.path(), &[&ca.root]).unwrap();
        let other = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        std::fs::write(dir.path().join("ca-key.pem"), other.serialize_pem()).unwrap();

        let error = GivenCa::read(dir.path()).err().unwrap().to_string();
        assert!(error.ends_with("is not the key of ca-cert.pem"), "{error}");
    }

    #[test]
    fn a_missing_or_malformed_file_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let ca = Ca::new("given").unwrap();
        let error = || GivenCa::read(dir.path()).err().unwrap().to_string();
        for name in REQUIRED_FILES {
            ca.write_to(dir.path(), &[&ca.root]).unwrap();
            assert!(GivenCa::read(dir.path()).is_ok());

            std::fs::write(dir.path().join(name), "text").unwrap();
            assert!(error().ends_with(&format!("{name} is not in PEM format")));
            std::fs::remove_file(dir.path().join(name)).unwrap();
            assert!(error().ends_with(name));
        }
    }
}
