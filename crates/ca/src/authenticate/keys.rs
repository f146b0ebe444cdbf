// SPDX-License-Identifier: Apache-2.0
//! JWT signature verification against a JWKS file (RFC 7517), which is reloaded when it changes.
//!
//! The key determines the algorithm. A token's `alg` header must match it and never selects it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyAlgorithm, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey, Validation, decode, decode_header};
use ops::file_watcher::FileState;
use parking_lot::Mutex;
use serde::Deserialize;

use super::claims::Claims;

/// A JWKS is typically a few kilobytes.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// Tokens are around one kilobyte.
const MAX_TOKEN_BYTES: usize = 16 << 10;

/// Why the JWKS failed to load, or why a token's signature was rejected.
#[derive(Debug, thiserror::Error)]
pub enum JwksError {
    #[error("JWKS {path}: {error}", path = path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error("JWKS {path}: {reason}", path = path.display())]
    File { path: PathBuf, reason: String },
    #[error("longer than {MAX_TOKEN_BYTES} bytes")]
    TooLong,
    #[error("not a signed JWT: {0}")]
    Malformed(jsonwebtoken::errors::Error),
    #[error("signed with key {0:?}, which is not in the JWKS")]
    UnknownKey(String),
    #[error("algorithm {found:?} does not match the key's, {expected:?}")]
    Algorithm {
        found: Algorithm,
        expected: Algorithm,
    },
    #[error("the signature does not match")]
    Signature,
    #[error("invalid claims: {0}")]
    Claims(jsonwebtoken::errors::Error),
}

/// A JWKS and the file that it is loaded from.
#[derive(Debug)]
pub(super) struct JwksFile {
    path: PathBuf,
    current: Mutex<LoadedKeys>,
}

#[derive(Clone, Debug)]
struct LoadedKeys {
    keys: Arc<Vec<VerificationKey>>,
    /// The file's state at the last load attempt, even a failed one.
    state: FileState,
}

/// One verification key.
#[derive(Clone, Debug)]
pub(super) struct VerificationKey {
    id: Option<String>,
    algorithm: Algorithm,
    key: DecodingKey,
}

impl JwksFile {
    pub(super) fn open(path: &Path) -> Result<Self, JwksError> {
        let io = |error| JwksError::Io {
            path: path.to_owned(),
            error,
        };
        let state = FileState::from_path(path).map_err(io)?;
        let keys = Arc::new(read(path)?);
        Ok(Self {
            path: path.to_owned(),
            current: Mutex::new(LoadedKeys { keys, state }),
        })
    }

    /// Verifies a token's signature and returns its claims.
    pub(super) fn verify(&self, token: &str) -> Result<Claims, JwksError> {
        verify(token, &self.current())
    }

    /// Reloads the file if it has changed. Keeps the previous keys if that fails.
    fn current(&self) -> Arc<Vec<VerificationKey>> {
        let mut current = self.current.lock();
        match FileState::from_path(&self.path) {
            Ok(state) if state == current.state => {}
            Ok(state) => {
                current.state = state;
                match read(&self.path) {
                    Ok(keys) => {
                        tracing::info!(path = %self.path.display(), keys = keys.len(), "reloaded the JWKS");
                        current.keys = Arc::new(keys);
                    }
                    Err(error) => {
                        tracing::error!(%error, "failed to reload the JWKS, keeping the previous keys")
                    }
                }
            }
            Err(error) => {
                let path = self.path.display();
                tracing::error!(%path, %error, "failed to read the JWKS, keeping the previous keys");
            }
        }
        Arc::clone(&current.keys)
    }
}

fn read(path: &Path) -> Result<Vec<VerificationKey>, JwksError> {
    let io = |error| JwksError::Io {
        path: path.to_owned(),
        error,
    };
    if fs::metadata(path).map_err(io)?.len() > MAX_FILE_BYTES {
        return Err(io(io::Error::other("larger than 1 MiB")));
    }
    let text = fs::read_to_string(path).map_err(io)?;
    parse(&text).map_err(|reason| JwksError::File {
        path: path.to_owned(),
        reason,
    })
}

#[derive(Deserialize)]
struct RawJwks {
    keys: Vec<serde_json::Value>,
}

/// Parses each key separately, so that one unusable key does not invalidate the set.
pub(super) fn parse(text: &str) -> Result<Vec<VerificationKey>, String> {
    let set: RawJwks =
        serde_json::from_str(text).map_err(|error| format!("not a JWKS: {error}"))?;
    let mut keys = Vec::new();
    let mut skipped = Vec::new();
    for (index, value) in set.keys.into_iter().enumerate() {
        match parse_key(value) {
            Ok(key) => keys.push(key),
            Err(reason) => skipped.push(format!("keys[{index}]: {reason}")),
        }
    }
    if keys.is_empty() {
        return Err(format!("contains no usable key ({})", skipped.join("; ")));
    }
    for reason in skipped {
        tracing::warn!(reason, "skipping an unusable key of the JWKS");
    }
    Ok(keys)
}

fn parse_key(value: serde_json::Value) -> Result<VerificationKey, String> {
    let jwk: Jwk = serde_json::from_value(value).map_err(|error| error.to_string())?;
    if jwk
        .common
        .public_key_use
        .as_ref()
        .is_some_and(|usage| *usage != PublicKeyUse::Signature)
    {
        return Err("is not meant for signatures".to_owned());
    }
    let algorithm = algorithm(&jwk)?;
    let key = DecodingKey::from_jwk(&jwk).map_err(|error| error.to_string())?;
    Ok(VerificationKey {
        id: jwk.common.key_id,
        algorithm,
        key,
    })
}

/// The only algorithm accepted for this key.
fn algorithm(jwk: &Jwk) -> Result<Algorithm, String> {
    let curve_algorithm = match &jwk.algorithm {
        AlgorithmParameters::EllipticCurve(key) => match key.curve {
            EllipticCurve::P256 => Algorithm::ES256,
            EllipticCurve::P384 => Algorithm::ES384,
            ref other => return Err(format!("curve {other:?} is not supported")),
        },
        AlgorithmParameters::OctetKeyPair(key) => match key.curve {
            EllipticCurve::Ed25519 => Algorithm::EdDSA,
            ref other => return Err(format!("curve {other:?} is not supported")),
        },
        // Kubernetes sets `alg` on its RSA keys, and has always used RS256.
        AlgorithmParameters::RSA(_) => match jwk.common.key_algorithm {
            None | Some(KeyAlgorithm::RS256) => return Ok(Algorithm::RS256),
            Some(KeyAlgorithm::RS384) => return Ok(Algorithm::RS384),
            Some(KeyAlgorithm::RS512) => return Ok(Algorithm::RS512),
            Some(KeyAlgorithm::PS256) => return Ok(Algorithm::PS256),
            Some(KeyAlgorithm::PS384) => return Ok(Algorithm::PS384),
            Some(KeyAlgorithm::PS512) => return Ok(Algorithm::PS512),
            Some(other) => return Err(format!("algorithm {other} does not belong to an RSA key")),
        },
        AlgorithmParameters::OctetKey(_) => {
            return Err("symmetric keys are not supported".to_owned());
        }
        _ => return Err("key type is not supported".to_owned()),
    };
    match jwk.common.key_algorithm {
        Some(declared) if declared.to_string() != format!("{curve_algorithm:?}") => {
            Err(format!("algorithm {declared} does not belong to its curve"))
        }
        _ => Ok(curve_algorithm),
    }
}

pub(super) fn verify(token: &str, keys: &[VerificationKey]) -> Result<Claims, JwksError> {
    if token.len() > MAX_TOKEN_BYTES {
        return Err(JwksError::TooLong);
    }
    let header = decode_header(token).map_err(JwksError::Malformed)?;
    // If the key or the token has no key id, only the signature can decide.
    let is_candidate = |key: &&VerificationKey| match (&key.id, &header.kid) {
        (Some(id), Some(kid)) => id == kid,
        _ => true,
    };
    let mut last_error = JwksError::UnknownKey(header.kid.clone().unwrap_or_default());
    for key in keys.iter().filter(is_candidate) {
        if header.alg != key.algorithm {
            last_error = JwksError::Algorithm {
                found: header.alg,
                expected: key.algorithm,
            };
            continue;
        }
        match decode::<Claims>(token, &key.key, &signature_only(key.algorithm)) {
            Ok(verified) => return Ok(verified.claims),
            Err(error) => {
                last_error = match error.kind() {
                    jsonwebtoken::errors::ErrorKind::InvalidSignature => JwksError::Signature,
                    _ => JwksError::Claims(error),
                };
            }
        }
    }
    Err(last_error)
}

/// The claims are validated separately, with an injected clock.
fn signature_only(algorithm: Algorithm) -> Validation {
    let mut validation = Validation::new(algorithm);
    validation.required_spec_claims.clear();
    validation.validate_exp = false;
    validation.validate_nbf = false;
    validation.validate_aud = false;
    validation
}
