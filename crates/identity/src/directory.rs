// SPDX-License-Identifier: Apache-2.0
//! A certificate and its key on disk, with which a machine outside the cluster authenticates to the control plane, and
//! to its peers until the CA has answered.
//!
//! The file names are Istio's. `key.pem` also holds the chain, so that one rename replaces both, and a crash cannot
//! leave a key with another key's certificate.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::PathBuf;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use spiffe::SpiffeId;
use zeroize::Zeroizing;

use crate::certificate::{InvalidCertificate, to_pem};
use crate::{CertificateError, WorkloadCertificate, crypto};

const KEY: &str = "key.pem";
const CHAIN: &str = "cert-chain.pem";
const ROOTS: &str = "root-cert.pem";

/// A directory with `key.pem`, `cert-chain.pem` and `root-cert.pem`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateDirectory(pub PathBuf);

/// Why a stored certificate cannot be used for traffic.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RestoreError {
    #[error("{0}: {1}")]
    Read(&'static str, io::Error),
    #[error("{KEY}: {0}")]
    Pem(#[from] rustls::pki_types::pem::Error),
    #[error(transparent)]
    Certificate(#[from] Box<CertificateError>),
    #[error(transparent)]
    Invalid(#[from] Box<InvalidCertificate>),
}

impl CertificateDirectory {
    /// Reads the key and its chain. `None` if no key has been stored yet.
    pub(crate) fn load(&self) -> Result<Option<CertifiedKey>, String> {
        let path = self.0.join(KEY);
        let invalid = |error: &dyn std::error::Error| format!("{}: {error}", path.display());
        let text = match fs::read(&path) {
            Ok(text) => Zeroizing::new(text),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(invalid(&error)),
        };
        let key = PrivateKeyDer::from_pem_slice(&text).map_err(|error| invalid(&error))?;
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
        let mut chain = chain.map_err(|error| invalid(&error))?;
        if chain.is_empty() {
            let path = self.0.join(CHAIN);
            chain = CertificateDer::pem_file_iter(&path)
                .and_then(Iterator::collect)
                .map_err(|error| format!("{}: {error}", path.display()))?;
        }
        let key = CertifiedKey::from_der(chain, key, &crypto::provider());
        key.map(Some).map_err(|error| invalid(&error))
    }

    /// Reads what [`Self::store`] wrote, if it is a certificate of `identity`. `None` if no key has been stored yet.
    pub(crate) fn restore(
        &self,
        identity: &SpiffeId,
    ) -> Result<Option<WorkloadCertificate>, RestoreError> {
        let text = match fs::read(self.0.join(KEY)) {
            Ok(text) => Zeroizing::new(text),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(RestoreError::Read(KEY, error)),
        };
        let key = Zeroizing::new(PrivatePkcs8KeyDer::from_pem_slice(&text)?);

        let mut elements = Vec::new();
        for certificate in CertificateDer::pem_slice_iter(&text) {
            elements.push(to_pem(&certificate?));
        }
        let roots = fs::read_to_string(self.0.join(ROOTS));
        elements.push(roots.map_err(|error| RestoreError::Read(ROOTS, error))?);

        let certificate =
            WorkloadCertificate::from_parts(Some(identity), &elements, key.secret_pkcs8_der());
        Ok(Some(certificate.map_err(Box::new)?))
    }

    /// Replaces the files, each one atomically.
    pub(crate) fn store(&self, certificate: &WorkloadCertificate, key_pem: &str) -> io::Result<()> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0)?;
        let (chain, roots) = (certificate.chain_pem(), certificate.roots_pem());
        // Any write of the roots starts another renewal.
        if fs::read(self.0.join(ROOTS)).ok().as_deref() != Some(roots.as_bytes()) {
            self.replace(ROOTS, &[&roots], 0o644)?;
        }
        self.replace(KEY, &[key_pem, &chain], 0o600)?;
        self.replace(CHAIN, &[&chain], 0o644)?;
        File::open(&self.0)?.sync_all()
    }

    fn replace(&self, name: &str, parts: &[&str], mode: u32) -> io::Result<()> {
        let partial = self.0.join(format!(".{name}.new"));
        // A leftover could have another mode. If it cannot be removed, the next step reports that.
        let _ = fs::remove_file(&partial);
        let mut options = File::options();
        let options = options.write(true).create_new(true).mode(mode);
        let mut file = options.open(&partial)?;
        for part in parts {
            file.write_all(part.as_bytes())?;
        }
        file.sync_all()?;
        fs::rename(&partial, self.0.join(name))
    }
}

#[cfg(test)]
mod format_v2;
