// SPDX-License-Identifier: Apache-2.0
//! Validates the chains of peers outside the mesh: the clients of a gateway, and TLS backends.

use std::sync::Arc;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, DistinguishedName, Error, RootCertStore};

use super::legacy::{self, Position, ReadableCopy};
use super::path::{self, PeerChain, VerifyOptions};
use super::revoked::RevokedCertificates;
use crate::crypto;
use crate::revocation::PeerRole;

/// Why configured CA certificates are unusable. No message quotes the input, which may have a key.
#[derive(Debug, thiserror::Error)]
pub enum InvalidTrust {
    #[error("invalid PEM")]
    Pem,
    #[error("no certificate found")]
    Empty,
    #[error(transparent)]
    Certificate(Error),
    #[error("a revocation list is invalid")]
    RevocationList,
}

/// The CA certificates and revocation lists that a peer outside the mesh is verified against.
#[derive(Debug)]
pub struct ExternalTrust {
    roots: Arc<RootCertStore>,
    /// The certificates of `roots`, if the user has configured them.
    authorities: Vec<CertificateDer<'static>>,
    revoked: RevokedCertificates,
}

impl ExternalTrust {
    /// Reads the certificates and the revocation lists of a PEM text.
    pub fn from_pem(pem: &[u8]) -> Result<Self, InvalidTrust> {
        let authorities: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
        let authorities = authorities.map_err(|_| InvalidTrust::Pem)?;
        if authorities.is_empty() {
            return Err(InvalidTrust::Empty);
        }

        let mut roots = RootCertStore::empty();
        for authority in &authorities {
            roots
                .add(authority.clone())
                .map_err(InvalidTrust::Certificate)?;
        }
        Ok(Self {
            roots: Arc::new(roots),
            authorities,
            revoked: RevokedCertificates::parse(pem).ok_or(InvalidTrust::RevocationList)?,
        })
    }

    /// Trusts public CAs. They issue no legacy forms, so none is accepted.
    pub fn public(roots: Arc<RootCertStore>) -> Self {
        Self {
            roots,
            authorities: Vec::new(),
            revoked: RevokedCertificates::default(),
        }
    }

    /// The names of the CAs, from which a client chooses its certificate.
    pub fn subjects(&self) -> Vec<DistinguishedName> {
        self.roots.subjects()
    }

    /// Verifies a chain, but not its names.
    ///
    /// # Errors
    /// What the handshake fails with.
    pub fn verify(
        &self,
        role: PeerRole,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let chain = PeerChain {
            leaf,
            intermediates,
        };
        let options = VerifyOptions {
            roots: &self.roots,
            role,
            algorithms: crypto::provider().signature_verification_algorithms.all,
            crls: None,
        };
        if let Err(refusal) = path::verify(chain, &options, now) {
            legacy::verify(chain, &options, &self.authorities, now).ok_or(refusal)??;
        }

        if self.revoked.revokes(chain, &self.authorities)? {
            return Err(CertificateError::Revoked.into());
        }
        Ok(())
    }
}

/// A leaf in a form that rustls can read, to verify its names or a handshake's signature.
pub fn readable_leaf<'a>(leaf: &'a CertificateDer<'_>) -> CertificateDer<'a> {
    ReadableCopy::of(leaf, Position::Leaf).map_or_else(|| leaf.as_ref().into(), |copy| copy.der)
}
