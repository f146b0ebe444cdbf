// SPDX-License-Identifier: Apache-2.0
//! Splits a certificate into its DER fields and joins them again, for the edits that no X.509 library offers.

use rustls::pki_types::CertificateDer;
use yasna::Tag;

/// The position of `issuer` in a version 3 `TBSCertificate`.
const ISSUER_FIELD: usize = 3;

/// The three parts of a certificate (RFC 5280 §4.1), each in DER.
#[derive(Debug, Clone)]
pub struct CertificateParts {
    /// The fields of the `TBSCertificate`.
    pub fields: Vec<Vec<u8>>,
    pub signature_algorithm: Vec<u8>,
    signature: Vec<u8>,
}

impl CertificateParts {
    /// `None` if it does not have the outer structure of a certificate.
    pub fn split(certificate: &[u8]) -> Option<Self> {
        let [signed, signature_algorithm, signature] = elements(certificate)?.try_into().ok()?;
        Some(Self {
            fields: elements(&signed)?,
            signature_algorithm,
            signature,
        })
    }

    /// Replaces the issuer's name in a version 3 certificate, which must then be signed again.
    pub fn set_issuer(&mut self, name: &[u8]) {
        self.fields[ISSUER_FIELD] = name.to_vec();
    }

    /// The bytes that the signature covers.
    pub fn signed_bytes(&self) -> Vec<u8> {
        sequence(&self.fields)
    }

    pub fn set_signature(&mut self, signature: &[u8]) {
        self.signature = yasna::construct_der(|writer| {
            writer.write_bitvec_bytes(signature, signature.len() * 8)
        });
    }

    pub fn join(self) -> CertificateDer<'static> {
        sequence(&[
            self.signed_bytes(),
            self.signature_algorithm,
            self.signature,
        ])
        .into()
    }
}

/// The elements of a SEQUENCE.
pub(crate) fn elements(sequence: &[u8]) -> Option<Vec<Vec<u8>>> {
    yasna::parse_der(sequence, |reader| {
        reader.collect_sequence_of(|element| element.read_der())
    })
    .ok()
}

pub(crate) fn sequence(elements: &[Vec<u8>]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|writer| {
            for element in elements {
                writer.next().write_der(element);
            }
        });
    })
}

/// The value inside `[number] EXPLICIT`.
pub(crate) fn untagged(number: u64, field: &[u8]) -> Option<Vec<u8>> {
    yasna::parse_der(field, |reader| {
        reader.read_tagged(Tag::context(number), |value| value.read_der())
    })
    .ok()
}

pub(crate) fn tagged(number: u64, value: &[u8]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_tagged(Tag::context(number), |writer| writer.write_der(value))
    })
}
