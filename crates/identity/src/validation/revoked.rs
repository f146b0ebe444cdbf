// SPDX-License-Identifier: Apache-2.0
//! The certificates that the revocation lists of a listener or a backend name.
//!
//! The lists come together with the CA certificates, so their signatures and dates are not
//! checked: an outdated list still revokes, and a CA without a list has revoked nothing.

use std::collections::{HashMap, HashSet};

use rustls::CertificateError;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::prelude::{X509Certificate, X509Name};

use super::path::{PeerChain, parse};

/// Serial numbers, by [`issuer_key`].
#[derive(Debug, Default)]
pub(super) struct RevokedCertificates(HashMap<String, HashSet<Vec<u8>>>);

impl RevokedCertificates {
    /// Reads the lists of a PEM text, and skips its other blocks. `None` if a list is invalid.
    pub(super) fn parse(pem: &[u8]) -> Option<Self> {
        let mut revoked = Self::default();
        for der in CertificateRevocationListDer::pem_slice_iter(pem) {
            let der = der.ok()?;
            let (_, list) = x509_parser::parse_x509_crl(&der).ok()?;
            let serials = list
                .iter_revoked_certificates()
                .map(|entry| entry.serial().to_bytes_be());
            revoked
                .0
                .entry(issuer_key(list.issuer()))
                .or_default()
                .extend(serials);
        }
        Some(revoked)
    }

    /// Whether a list names a presented certificate, or a configured CA that has issued one. A peer need not send that CA.
    pub(super) fn revokes(
        &self,
        chain: PeerChain<'_>,
        authorities: &[CertificateDer<'_>],
    ) -> Result<bool, CertificateError> {
        if self.0.is_empty() {
            return Ok(false);
        }

        let presented = std::iter::once(chain.leaf).chain(chain.intermediates);
        let presented = presented.map(parse).collect::<Result<Vec<_>, _>>()?;
        let mut issuers = authorities.iter().flat_map(parse).filter(|authority| {
            presented
                .iter()
                .any(|certificate| certificate.issuer().as_raw() == authority.subject().as_raw())
        });
        Ok(presented
            .iter()
            .any(|certificate| self.contains(certificate))
            || issuers.any(|authority| self.contains(&authority)))
    }

    fn contains(&self, certificate: &X509Certificate<'_>) -> bool {
        let serials = self.0.get(&issuer_key(certificate.issuer()));
        serials.is_some_and(|serials| serials.contains(&certificate.serial.to_bytes_be()))
    }
}

/// A CA may encode its name with other string types in a list than in its certificates.
fn issuer_key(name: &X509Name<'_>) -> String {
    name.to_string().to_lowercase()
}
