// SPDX-License-Identifier: Apache-2.0
//! Validates the certificate and private key in a Secret. No error quotes the Secret's content.

use std::fmt;

use proto::waypoint as wire;
use rustls::crypto::aws_lc_rs;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

/// The maximum size of a chain and its key together.
const MAX_BYTES: usize = 256 << 10;

/// A certificate chain with the matching private key.
#[derive(Clone, PartialEq)]
pub(crate) struct KeyPair(pub wire::GatewaySecret);

impl fmt::Debug for KeyPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyPair")
    }
}

/// Reads `tls.crt` and `tls.key`, or else Istio's `cert` and `key`.
pub(crate) fn key_pair(secret: &kinds::Secret) -> Result<KeyPair, String> {
    let pair = |chain, key| secret.get(chain).zip(secret.get(key));
    let (chain, key) = pair("tls.crt", "tls.key")
        .or_else(|| pair("cert", "key"))
        .ok_or("it lacks tls.crt or tls.key")?;
    if chain.len() + key.len() > MAX_BYTES {
        return Err(format!("it is longer than {MAX_BYTES} bytes"));
    }
    let certificates = CertificateDer::pem_slice_iter(chain.as_bytes());
    let certificates = certificates.collect::<Result<Vec<_>, _>>().ok();
    let certificates = certificates
        .filter(|certificates| !certificates.is_empty())
        .ok_or("its certificate is not valid PEM")?;
    let private_key = PrivateKeyDer::from_pem_slice(key.as_bytes())
        .map_err(|_| "its private key is not valid PEM")?;
    match CertifiedKey::from_der(certificates, private_key, &aws_lc_rs::default_provider()) {
        Ok(_) => Ok(KeyPair(wire::GatewaySecret { chain, key })),
        Err(rustls::Error::InconsistentKeys(_)) => {
            Err("its private key does not belong to its certificate".to_owned())
        }
        Err(error) => Err(format!("its certificate or key cannot be used: {error}")),
    }
}
