// SPDX-License-Identifier: Apache-2.0
//! A secret that all replicas of the control plane have, and no one else.

use aws_lc_rs::{aead, hkdf};
use zeroize::Zeroizing;

/// The input from which replicas derive the same keys.
#[derive(Clone, PartialEq, Eq)]
pub struct SharedSecret(Zeroizing<Vec<u8>>);

impl SharedSecret {
    pub fn new(bytes: &[u8]) -> Self {
        Self(Zeroizing::new(bytes.to_vec()))
    }

    /// The key for `purpose` (HKDF, RFC 5869).
    pub fn derive_key(&self, purpose: &str) -> aead::UnboundKey {
        let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, b"culvert").extract(&self.0);
        let info = [purpose.as_bytes()];
        let key = extracted.expand(&info, &aead::AES_256_GCM);
        key.expect("HKDF gives 32 bytes").into()
    }
}

impl std::fmt::Debug for SharedSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("[secret]")
    }
}
