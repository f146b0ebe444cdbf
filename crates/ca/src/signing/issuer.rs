// SPDX-License-Identifier: Apache-2.0
//! Signs with the CA's key, under the exact name of its certificate.
//!
//! Verifiers compare an issuer's name as bytes (RFC 5280 §4.1.2.4). rcgen encodes a name again and keeps one value for each
//! attribute, which changes `DC=com,DC=example`. So rcgen only encodes the other fields.

use identity::der::CertificateParts;
use rcgen::{
    CertificateParams, KeyIdMethod, KeyPair, PublicKeyData, SignatureAlgorithm, SigningKey,
};
use rustls_pki_types::CertificateDer;
use x509_parser::prelude::{ParsedExtension, X509Certificate};
use zeroize::Zeroizing;

pub(crate) struct Issuer {
    key: Zeroizing<KeyPair>,
    /// The subject of the CA's certificate, in DER.
    name: Vec<u8>,
    key_identifier: KeyIdMethod,
}

impl Issuer {
    pub(super) fn new(certificate: &X509Certificate<'_>, key: KeyPair) -> Self {
        let key_identifier = certificate
            .extensions()
            .iter()
            .find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
                _ => None,
            });
        Self {
            key: Zeroizing::new(key),
            name: certificate.subject().as_raw().to_vec(),
            key_identifier: key_identifier.map_or(KeyIdMethod::Sha256, KeyIdMethod::PreSpecified),
        }
    }

    pub(super) fn key(&self) -> &KeyPair {
        &self.key
    }

    pub(super) fn sign(
        &self,
        params: &CertificateParams,
        subject_key: &impl PublicKeyData,
    ) -> Result<CertificateDer<'static>, rcgen::Error> {
        let mut placeholder = CertificateParams::default();
        placeholder.key_identifier_method = self.key_identifier.clone();
        let placeholder = rcgen::Issuer::new(placeholder, EmptySignature(&self.key));
        let draft = params.signed_by(subject_key, &placeholder)?;

        let mut parts =
            CertificateParts::split(draft.der()).ok_or(rcgen::Error::CouldNotParseCertificate)?;
        parts.set_issuer(&self.name);
        parts.set_signature(&self.key.sign(&parts.signed_bytes())?);
        Ok(parts.join())
    }
}

/// Gives rcgen the key's algorithm, and does not sign the draft.
struct EmptySignature<'a>(&'a KeyPair);

impl PublicKeyData for EmptySignature<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.0.algorithm()
    }
}

impl SigningKey for EmptySignature<'_> {
    fn sign(&self, _: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(Vec::new())
    }
}
