// SPDX-License-Identifier: Apache-2.0
//! The certificates that the revocation lists of a listener name.
//!
//! The lists come from the listener's owner together with its CA certificates, so their signatures and dates are not
//! checked: an outdated list still revokes, and a CA without a list has revoked nothing.

use std::collections::{HashMap, HashSet};

use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::prelude::{X509Certificate, X509Name};

/// Serial numbers, by [`issuer_key`].
#[derive(Debug, Default)]
pub(super) struct RevokedCertificates(HashMap<String, HashSet<Vec<u8>>>);

impl RevokedCertificates {
    /// Reads the lists of a PEM text, and skips its other blocks.
    pub(super) fn parse(pem: &str) -> Result<Self, String> {
        let mut revoked = Self::default();
        for der in CertificateRevocationListDer::pem_slice_iter(pem.as_bytes()) {
            let der = der.map_err(|error| error.to_string())?;
            let (_, list) = x509_parser::parse_x509_crl(&der).map_err(|error| error.to_string())?;
            let serials = list
                .iter_revoked_certificates()
                .map(|entry| entry.serial().to_bytes_be());
            revoked
                .0
                .entry(issuer_key(list.issuer()))
                .or_default()
                .extend(serials);
        }
        Ok(revoked)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, certificate: &X509Certificate<'_>) -> bool {
        let serials = self.0.get(&issuer_key(certificate.issuer()));
        serials.is_some_and(|serials| serials.contains(&certificate.serial.to_bytes_be()))
    }
}

/// A CA may encode its name with other string types in a list than in its certificates.
fn issuer_key(name: &X509Name<'_>) -> String {
    name.to_string().to_lowercase()
}
