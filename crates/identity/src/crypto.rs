// SPDX-License-Identifier: Apache-2.0
//! The rustls crypto provider of the process: cipher suites and key exchange groups.

use std::sync::{Arc, OnceLock};

use rustls::crypto::{CryptoProvider, SupportedKxGroup, aws_lc_rs};
use rustls::{NamedGroup, SupportedCipherSuite};

/// Which key exchange groups a process offers and accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum KeyExchange {
    /// The hybrid post-quantum group first, then X25519 and P-256.
    #[default]
    Any,
    /// X25519MLKEM768 only.
    PostQuantum,
    /// P-256 and P-384, in a build whose algorithms are those of the FIPS module.
    Fips,
}

impl KeyExchange {
    /// Parses the value of Istio's `COMPLIANCE_POLICY`.
    ///
    /// # Errors
    /// If the policy cannot be met.
    pub fn parse(policy: &str) -> Result<Self, String> {
        match policy {
            "" => Ok(Self::Any),
            "pqc" => Ok(Self::PostQuantum),
            "fips-140-3" if aws_lc_rs::default_provider().fips() => Ok(Self::Fips),
            "fips-140-3" => Err(
                "cannot be met: this build has no FIPS module; use one with the Cargo feature fips"
                    .to_owned(),
            ),
            _ => Err(
                "cannot be met: only pqc and, in a FIPS build, fips-140-3 are supported".to_owned(),
            ),
        }
    }

    fn groups(self) -> Vec<&'static dyn SupportedKxGroup> {
        use aws_lc_rs::kx_group::{SECP256R1, SECP384R1, X25519, X25519MLKEM768};
        match self {
            Self::Any => vec![X25519MLKEM768, X25519, SECP256R1],
            Self::PostQuantum => vec![X25519MLKEM768],
            Self::Fips => vec![SECP256R1, SECP384R1],
        }
    }
}

/// The cipher suites that a process offers and accepts, the preferred one first. The client's order decides.
#[derive(Debug, Clone, PartialEq)]
pub struct CipherSuites(Vec<SupportedCipherSuite>);

impl CipherSuites {
    /// The default, in Istio's order, as [`Self::parse`] reads it.
    pub const DEFAULT: &str = "TLS_AES_256_GCM_SHA384,TLS_AES_128_GCM_SHA256";

    /// Parses IANA names, separated by commas.
    ///
    /// # Errors
    /// A name is unsupported or repeated. The message continues a sentence that starts with `text`.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut suites = Vec::new();
        for name in text.split(',').map(str::trim) {
            let suite = match name {
                "TLS_AES_256_GCM_SHA384" => aws_lc_rs::cipher_suite::TLS13_AES_256_GCM_SHA384,
                "TLS_AES_128_GCM_SHA256" => aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256,
                _ => {
                    let supported = Self::DEFAULT;
                    return Err(format!("names {name:?}, which is not among {supported}"));
                }
            };
            if suites.contains(&suite) {
                return Err(format!("names {name} twice"));
            }
            suites.push(suite);
        }
        Ok(Self(suites))
    }
}

impl Default for CipherSuites {
    fn default() -> Self {
        Self::parse(Self::DEFAULT).expect("broken invariant: the default suites are supported")
    }
}

static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();

/// The crypto provider of the process was already in use.
#[derive(Debug, thiserror::Error)]
#[error("the TLS cipher suites and key exchange groups must be set before the first use of TLS")]
pub struct ProviderInUse;

/// Sets the algorithms of every configuration that [`provider`] is used for in this process.
///
/// # Errors
/// When [`provider`] was called before.
pub fn install_provider(
    suites: &CipherSuites,
    key_exchange: KeyExchange,
) -> Result<(), ProviderInUse> {
    let provider = build(suites, key_exchange);
    PROVIDER.set(provider).map_err(|_| ProviderInUse)
}

fn build(suites: &CipherSuites, key_exchange: KeyExchange) -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        cipher_suites: suites.0.clone(),
        kx_groups: key_exchange.groups(),
        ..aws_lc_rs::default_provider()
    })
}

/// The mesh's crypto provider: the one from [`install_provider`], or one with the default algorithms.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::clone(PROVIDER.get_or_init(|| build(&CipherSuites::default(), KeyExchange::default())))
}

/// The crypto provider for clients and backends outside the mesh. It has all of rustls's algorithms, unless a
/// compliance policy restricts the key exchange, as each does by leaving out X25519.
pub fn public_provider() -> Arc<CryptoProvider> {
    let mut public = aws_lc_rs::default_provider();
    let groups = &provider().kx_groups;
    if groups
        .iter()
        .all(|group| group.name() != NamedGroup::X25519)
    {
        public.kx_groups.clone_from(groups);
    }
    Arc::new(public)
}

/// Describes the TLS version, cipher suite and group that this process prefers.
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

#[cfg(test)]
mod tests {
    use rustls::CipherSuite::{TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384};

    use super::*;

    #[test]
    fn the_provider_has_the_named_suites_in_their_order() {
        let (aes_128, aes_256) = (TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384);
        for (text, expected) in [
            (CipherSuites::DEFAULT, vec![aes_256, aes_128]),
            (
                "TLS_AES_128_GCM_SHA256, TLS_AES_256_GCM_SHA384",
                vec![aes_128, aes_256],
            ),
            ("TLS_AES_128_GCM_SHA256", vec![aes_128]),
        ] {
            let provider = build(&CipherSuites::parse(text).unwrap(), KeyExchange::Any);
            let suites = provider.cipher_suites.iter().map(|suite| suite.suite());
            assert_eq!(suites.collect::<Vec<_>>(), expected, "{text}");
        }
    }

    #[test]
    fn the_fips_policy_needs_the_fips_module() {
        let has_module = ::aws_lc_rs::try_fips_mode().is_ok();
        assert_eq!(
            KeyExchange::parse("fips-140-3").ok(),
            has_module.then_some(KeyExchange::Fips)
        );
    }

    #[test]
    fn unsupported_empty_and_repeated_names_are_rejected() {
        for (text, reason) in [
            (
                "TLS_CHACHA20_POLY1305_SHA256",
                "\"TLS_CHACHA20_POLY1305_SHA256\", which is not among",
            ),
            ("TLS_AES_128_GCM_SHA256,", "\"\", which is not among"),
            ("TLS_AES_128_GCM_SHA256,TLS_AES_128_GCM_SHA256", "twice"),
        ] {
            let error = CipherSuites::parse(text).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }
}
