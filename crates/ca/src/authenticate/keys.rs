// SPDX-License-Identifier: Apache-2.0
//! JWT signature verification against a JWKS file (RFC 7517), which is reloaded when it changes.
//!
//! The key determines the algorithm. A token's `alg` header must match it and never selects it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use identity::jwks::{self, Algorithm, Jwks, Origin, base64url};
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
    Malformed(&'static str),
    #[error("signed with key {0:?}, which is not in the JWKS")]
    UnknownKey(String),
    #[error("algorithm {found} does not match the key's, {expected}")]
    Algorithm { found: String, expected: String },
    #[error("the signature does not match")]
    Signature,
    #[error("invalid claims: {0}")]
    Claims(serde_json::Error),
}

/// A JWKS and the file that it is loaded from.
#[derive(Debug)]
pub(super) struct JwksFile {
    path: PathBuf,
    current: Mutex<LoadedKeys>,
}

#[derive(Clone, Debug)]
struct LoadedKeys {
    keys: Arc<Jwks>,
    /// The file's state at the last load attempt, even a failed one.
    state: FileState,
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
    fn current(&self) -> Arc<Jwks> {
        let mut current = self.current.lock();
        match FileState::from_path(&self.path) {
            Ok(state) if state == current.state => {}
            Ok(state) => {
                current.state = state;
                match read(&self.path) {
                    Ok(keys) => {
                        tracing::info!(path = %self.path.display(), "reloaded the JWKS");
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

fn read(path: &Path) -> Result<Jwks, JwksError> {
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

pub(super) fn parse(text: &str) -> Result<Jwks, String> {
    let keys = Jwks::parse(text, Origin::ServiceAccounts).map_err(|error| match error {
        jwks::JwksError::Malformed(error) => format!("not a JWKS: {error}"),
        jwks::JwksError::NoUsableKey(reasons) => format!("contains no usable key ({reasons})"),
    })?;
    for reason in keys.skipped() {
        tracing::warn!(reason, "skipping an unusable key of the JWKS");
    }
    Ok(keys)
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
}

/// Checks only the signature. The claims are validated separately, with an injected clock.
pub(super) fn verify(token: &str, keys: &Jwks) -> Result<Claims, JwksError> {
    if token.len() > MAX_TOKEN_BYTES {
        return Err(JwksError::TooLong);
    }
    let parts: Option<Vec<_>> = token.split('.').map(base64url).collect();
    let (Some([header, payload, signature]), Some((message, _))) =
        (parts.as_deref(), token.rsplit_once('.'))
    else {
        return Err(JwksError::Malformed("expected three base64url parts"));
    };
    let header: Header =
        serde_json::from_slice(header).map_err(|_| JwksError::Malformed("invalid header"))?;
    let algorithm =
        Algorithm::from_name(&header.alg).ok_or(JwksError::Malformed("unknown algorithm"))?;
    let mut last_error = JwksError::UnknownKey(header.kid.clone().unwrap_or_default());
    for key in keys.with_id(header.kid.as_deref()) {
        if key.verifies(algorithm, message.as_bytes(), signature) {
            return serde_json::from_slice(payload).map_err(JwksError::Claims);
        }
        last_error = match key.algorithm() {
            Some(expected) if expected != header.alg => JwksError::Algorithm {
                found: header.alg.clone(),
                expected: expected.to_owned(),
            },
            _ => JwksError::Signature,
        };
    }
    Err(last_error)
}
