// SPDX-License-Identifier: Apache-2.0
//! TLS 1.3 traffic secrets (RFC 8446 §7): capture from the handshake, key derivation and key update.
//!
//! They are plain values, so that a connection can be handed over to another process. Each is zeroized on drop and never
//! printed.

use aws_lc_rs::{aead, hkdf};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio_rustls::rustls::{CipherSuite, KeyLog};
use zeroize::Zeroizing;

/// The output length of SHA-384.
const MAX_SECRET_LEN: usize = 48;

/// Length of the static part of a nonce.
pub(super) const IV_LEN: usize = 12;

/// The cipher suites of the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Suite {
    Aes128GcmSha256,
    Aes256GcmSha384,
}

impl Suite {
    pub(crate) fn from_rustls(suite: CipherSuite) -> Option<Self> {
        match suite {
            CipherSuite::TLS13_AES_128_GCM_SHA256 => Some(Self::Aes128GcmSha256),
            CipherSuite::TLS13_AES_256_GCM_SHA384 => Some(Self::Aes256GcmSha384),
            _ => None,
        }
    }

    /// The TLS cipher suite identifier.
    pub(super) fn id(self) -> u16 {
        u16::from(match self {
            Self::Aes128GcmSha256 => CipherSuite::TLS13_AES_128_GCM_SHA256,
            Self::Aes256GcmSha384 => CipherSuite::TLS13_AES_256_GCM_SHA384,
        })
    }

    pub(super) fn aead(self) -> &'static aead::Algorithm {
        match self {
            Self::Aes128GcmSha256 => &aead::AES_128_GCM,
            Self::Aes256GcmSha384 => &aead::AES_256_GCM,
        }
    }

    fn hkdf(self) -> hkdf::Algorithm {
        match self {
            Self::Aes128GcmSha256 => hkdf::HKDF_SHA256,
            Self::Aes256GcmSha384 => hkdf::HKDF_SHA384,
        }
    }

    fn secret_len(self) -> usize {
        match self {
            Self::Aes128GcmSha256 => 32,
            Self::Aes256GcmSha384 => 48,
        }
    }
}

/// The secret of one direction and generation. Not `Clone`: two owners could use one nonce twice.
pub(crate) struct TrafficSecret {
    suite: Suite,
    bytes: Zeroizing<[u8; MAX_SECRET_LEN]>,
}

impl TrafficSecret {
    /// `None` if the length is not that of the suite's hash.
    pub(crate) fn new(suite: Suite, secret: &[u8]) -> Option<Self> {
        if secret.len() != suite.secret_len() {
            return None;
        }
        let mut bytes = Zeroizing::new([0; MAX_SECRET_LEN]);
        bytes[..secret.len()].copy_from_slice(secret);
        Some(Self { suite, bytes })
    }

    pub(super) fn suite(&self) -> Suite {
        self.suite
    }

    /// Moves the secret into bytes that are zeroized on drop, and leaves zeros behind.
    pub(super) fn export(&mut self) -> Bytes {
        let secret = Zeroizing::new(self.bytes[..self.suite.secret_len()].to_vec());
        self.bytes.fill(0);
        Bytes::from_owner(secret)
    }

    /// Derives the write key and IV (RFC 8446 §7.3).
    pub(super) fn key_and_iv(&self) -> (Zeroizing<Vec<u8>>, [u8; IV_LEN]) {
        let mut key = Zeroizing::new(vec![0; self.suite.aead().key_len()]);
        self.expand(b"key", &mut key);
        let mut iv = [0; IV_LEN];
        self.expand(b"iv", &mut iv);
        (key, iv)
    }

    /// The next generation (RFC 8446 §7.2).
    pub(super) fn next(&self) -> Self {
        let mut bytes = Zeroizing::new([0; MAX_SECRET_LEN]);
        self.expand(b"traffic upd", &mut bytes[..self.suite.secret_len()]);
        Self {
            suite: self.suite,
            bytes,
        }
    }

    /// HKDF-Expand-Label with an empty context (RFC 8446 §7.1).
    fn expand(&self, label: &[u8], out: &mut [u8]) {
        struct Length(usize);
        impl hkdf::KeyType for Length {
            fn len(&self) -> usize {
                self.0
            }
        }
        let secret = &self.bytes[..self.suite.secret_len()];
        let prk = hkdf::Prk::new_less_safe(self.suite.hkdf(), secret);
        let length = (out.len() as u16).to_be_bytes();
        let label_len = [(b"tls13 ".len() + label.len()) as u8];
        let info = [&length[..], &label_len, b"tls13 ", label, &[0]];
        prk.expand(&info, Length(out.len()))
            .and_then(|okm| okm.fill(out))
            .expect("broken invariant: HKDF expands to far more than a key");
    }
}

impl std::fmt::Debug for TrafficSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TrafficSecret")
            .field("suite", &self.suite)
            .finish_non_exhaustive()
    }
}

/// The secrets of both directions.
#[derive(Debug)]
pub(crate) struct Secrets {
    pub(crate) client: TrafficSecret,
    pub(crate) server: TrafficSecret,
}

/// A rustls key log that captures the initial application traffic secrets of one connection.
#[derive(Default)]
pub(crate) struct SecretCapture(Mutex<CapturedSecrets>);

#[derive(Default)]
struct CapturedSecrets {
    client: Option<Zeroizing<Vec<u8>>>,
    server: Option<Zeroizing<Vec<u8>>>,
}

impl SecretCapture {
    /// Takes the secrets, or returns `None` if the handshake has not produced them yet.
    pub(crate) fn take(&self, suite: Suite) -> Option<Secrets> {
        let CapturedSecrets { client, server } = std::mem::take(&mut *self.0.lock());
        Some(Secrets {
            client: TrafficSecret::new(suite, &client?)?,
            server: TrafficSecret::new(suite, &server?)?,
        })
    }
}

impl KeyLog for SecretCapture {
    fn log(&self, label: &str, _client_random: &[u8], secret: &[u8]) {
        let mut captured = self.0.lock();
        let slot = match label {
            "CLIENT_TRAFFIC_SECRET_0" => &mut captured.client,
            "SERVER_TRAFFIC_SECRET_0" => &mut captured.server,
            _ => return,
        };
        *slot = Some(Zeroizing::new(secret.to_vec()));
    }

    fn will_log(&self, label: &str) -> bool {
        matches!(label, "CLIENT_TRAFFIC_SECRET_0" | "SERVER_TRAFFIC_SECRET_0")
    }
}

impl std::fmt::Debug for SecretCapture {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SecretCapture").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(text: &str) -> Vec<u8> {
        (0..text.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap())
            .collect()
    }

    /// RFC 8448 §3: the server's application traffic secret and what is derived from it.
    #[test]
    fn derived_keys_match_rfc_8448() {
        let secret = TrafficSecret::new(
            Suite::Aes128GcmSha256,
            &hex("a11af9f05531f856ad47116b45a950328204b4f44bfb6b3a4b4f1f3fcb631643"),
        )
        .unwrap();
        let (key, iv) = secret.key_and_iv();
        assert_eq!(*key, hex("9f02283b6c9c07efc26bb9f2ac92e356"));
        assert_eq!(iv[..], hex("cf782b88dd83549aadf1e984"));
    }

    #[test]
    fn secret_of_the_wrong_length_is_rejected() {
        assert!(TrafficSecret::new(Suite::Aes256GcmSha384, &[0; 32]).is_none());
        assert!(TrafficSecret::new(Suite::Aes128GcmSha256, &[0; 48]).is_none());
    }

    #[test]
    fn nothing_secret_is_printed() {
        let secret = TrafficSecret::new(Suite::Aes128GcmSha256, &[0xab; 32]).unwrap();
        let capture = SecretCapture::default();
        capture.log("CLIENT_TRAFFIC_SECRET_0", &[], &[0xab; 32]);
        let printed = format!("{secret:?} {capture:?}");
        assert!(!printed.contains("171") && !printed.contains("ab, "));
    }
}
