// SPDX-License-Identifier: Apache-2.0
//! The client certificate that an ingress gateway presents to backends.

use std::sync::Arc;

use rustls::client::ResolvesClientCert;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::SingleCertAndKey;
use zeroize::Zeroizing;

use crate::client_key::certified_key;

/// A certificate chain and its private key, in PEM.
pub struct BackendCertificate {
    pub chain: String,
    pub key: String,
}

impl BackendCertificate {
    /// The parsers' errors are discarded, because they may quote the key.
    pub(super) fn parse(self) -> Result<Arc<dyn ResolvesClientCert>, &'static str> {
        let key = Zeroizing::new(self.key);
        let chain: Result<Vec<_>, _> =
            CertificateDer::pem_slice_iter(self.chain.as_bytes()).collect();
        let chain = chain.ok().filter(|chain| !chain.is_empty());
        let chain = chain.ok_or("no PEM certificate found")?;
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
            .map_err(|_| "no PEM private key found")?;
        let certified = certified_key(chain, key)?;
        Ok(Arc::new(SingleCertAndKey::from(Arc::new(certified))))
    }
}
