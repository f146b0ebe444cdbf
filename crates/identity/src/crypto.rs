// SPDX-License-Identifier: Apache-2.0
//! The rustls crypto provider of the process: cipher suites and key exchange groups.

use std::sync::{Arc, OnceLock};

use rustls::crypto::{CryptoProvider, aws_lc_rs};

/// Which key exchange groups a process offers and accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum KeyExchange {
    /// The hybrid post-quantum group first, then X25519 and P-256.
    #[default]
    Any,
    /// X25519MLKEM768 only.
    PostQuantum,
}

static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();

/// The key exchange groups of the process were already in use.
#[derive(Debug, thiserror::Error)]
#[error("the TLS key exchange groups must be set before the first use of TLS")]
pub struct ProviderInUse;

impl KeyExchange {
    /// Applies to every configuration that [`provider`] is used for in this process.
    ///
    /// # Errors
    /// When [`provider`] was called before.
    pub fn install(self) -> Result<(), ProviderInUse> {
        PROVIDER.set(self.provider()).map_err(|_| ProviderInUse)
    }

    fn provider(self) -> Arc<CryptoProvider> {
        let mut kx_groups = vec![aws_lc_rs::kx_group::X25519MLKEM768];
        if self == Self::Any {
            kx_groups.extend([aws_lc_rs::kx_group::X25519, aws_lc_rs::kx_group::SECP256R1]);
        }
        Arc::new(CryptoProvider {
            cipher_suites: vec![
                aws_lc_rs::cipher_suite::TLS13_AES_256_GCM_SHA384,
                aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256,
            ],
            kx_groups,
            ..aws_lc_rs::default_provider()
        })
    }
}

/// The mesh's crypto provider: AES-GCM, the 256-bit suite first, and the groups of the installed [`KeyExchange`].
pub fn provider() -> Arc<CryptoProvider> {
    Arc::clone(PROVIDER.get_or_init(|| KeyExchange::default().provider()))
}

/// Describes the TLS version, cipher suite and group that two mesh peers negotiate by default.
pub fn describe_preferred() -> String {
    let provider = provider();
    let suite = provider.cipher_suites.first();
    let group = provider.kx_groups.first();
    let suite = suite.map(|suite| format!("{:?}", suite.suite()));
    let group = group.map(|group| format!("{:?}", group.name()));
    format!(
        "TLS 1.3, {}, {}",
        suite.unwrap_or_default(),
        group.unwrap_or_default()
    )
}
