// SPDX-License-Identifier: Apache-2.0
//! Pairs a client certificate for TLS origination with its private key.

use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use zeroize::Zeroize as _;

/// Unlike rustls's own check, this accepts X.509 version 1. No error quotes the key.
pub(crate) fn certified_key(
    chain: Vec<CertificateDer<'static>>,
    mut key: PrivateKeyDer<'static>,
) -> Result<CertifiedKey, &'static str> {
    let signing = any_supported_type(&key);
    key.zeroize();
    let signing = signing.map_err(|_| "unsupported private key")?;
    let leaf = chain
        .first()
        .and_then(|leaf| x509_parser::parse_x509_certificate(leaf).ok());
    let (_, leaf) = leaf.ok_or("the certificate is not valid X.509")?;
    if signing
        .public_key()
        .is_none_or(|public_key| *public_key != *leaf.public_key().raw)
    {
        return Err("the key does not belong to the certificate");
    }
    Ok(CertifiedKey::new(chain, signing))
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::pem::PemObject as _;

    use super::*;

    #[test]
    fn a_version_1_certificate_is_accepted_only_with_its_own_key() {
        let pair = |certificate: &[u8]| {
            let key = include_bytes!("../../model/tests/support/version1.key");
            let chain = vec![CertificateDer::from_pem_slice(certificate).unwrap()];
            certified_key(chain, PrivateKeyDer::from_pem_slice(key).unwrap()).map(drop)
        };
        assert_eq!(
            pair(include_bytes!("../../model/tests/support/version1.crt")),
            Ok(())
        );
        assert_eq!(
            pair(include_bytes!("../../model/tests/support/authority.pem")),
            Err("the key does not belong to the certificate")
        );
    }
}
