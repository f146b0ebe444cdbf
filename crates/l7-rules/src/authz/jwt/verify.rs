// SPDX-License-Identifier: Apache-2.0
//! Verifies one JWT against one rule.

use identity::jwks::{Algorithm, base64url};
use serde_json::{Map, Value};

use super::{JwtRule, any_string};

/// Maximum length of a JWT, in bytes.
const MAX_JWT_LEN: usize = 16 << 10;

/// Allowed clock skew, in seconds.
const CLOCK_SKEW_SECS: i64 = 60;

/// Why a JWT is rejected. The messages are sent to clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JwtError {
    #[error("Jwt is missing")]
    Missing,
    #[error("Jwt is not in the form of Header.Payload.Signature with two dots and 3 sections")]
    Format,
    #[error("Jwt header is an invalid Base64url input or an invalid JSON")]
    Header,
    #[error("Jwt header [alg] field value is invalid")]
    Algorithm,
    #[error("Jwt payload is an invalid Base64")]
    PayloadEncoding,
    #[error("Jwt payload is an invalid JSON")]
    Payload,
    #[error("Jwt signature is an invalid Base64url input")]
    SignatureEncoding,
    #[error("Jwt issuer is not configured")]
    Issuer,
    #[error("Jwt not yet valid")]
    NotYetValid,
    #[error("Jwt is expired")]
    Expired,
    #[error("Audiences in Jwt are not allowed")]
    Audience,
    #[error("Jwks remote fetch is failed")]
    JwksUnavailable,
    #[error("Jwks doesn't have key to match kid or alg from Jwt")]
    NoMatchingKey,
    #[error("Jwt verification fails")]
    Signature,
    #[error("Jwt is given too many times")]
    TooMany,
    #[error("Jwt matches too many rules or keys")]
    TooCostly,
}

/// What one request may still cost. Rules, locations, tokens and keys multiply, and a worker serves other namespaces too.
pub(super) struct Budget {
    bytes: usize,
    signatures: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            bytes: 4 << 20,
            signatures: 128,
        }
    }
}

impl Budget {
    /// Charges text that is searched, decoded or written.
    pub(super) fn charge(&mut self, bytes: usize) -> Result<(), JwtError> {
        self.bytes = self.bytes.checked_sub(bytes).ok_or(JwtError::TooCostly)?;
        Ok(())
    }

    fn check_signature(&mut self) -> Result<(), JwtError> {
        self.signatures = self.signatures.checked_sub(1).ok_or(JwtError::TooCostly)?;
        Ok(())
    }
}

/// Returns the claims of a JWT that is valid at `now`, in seconds since the epoch.
pub(super) fn verify(
    token: &str,
    rule: &JwtRule,
    now: i64,
    budget: &mut Budget,
) -> Result<Map<String, Value>, JwtError> {
    if token.len() > MAX_JWT_LEN {
        return Err(JwtError::Format);
    }
    let mut parts = token.split('.');
    let (Some(header), Some(payload), Some(signature), None) =
        (parts.next(), parts.next(), parts.next(), parts.next())
    else {
        return Err(JwtError::Format);
    };
    let signed = &token.as_bytes()[..header.len() + 1 + payload.len()];
    let header = base64url(header).and_then(|bytes| json_object(&bytes));
    let header = header.ok_or(JwtError::Header)?;
    let algorithm = header.get("alg").and_then(Value::as_str);
    let algorithm = algorithm.and_then(Algorithm::from_name);
    let algorithm = algorithm.ok_or(JwtError::Algorithm)?;
    let payload = base64url(payload).ok_or(JwtError::PayloadEncoding)?;
    let claims = json_object(&payload).ok_or(JwtError::Payload)?;
    let signature = base64url(signature).ok_or(JwtError::SignatureEncoding)?;

    let issuer = claims.get("iss").and_then(Value::as_str);
    if !rule.issuer.is_empty() && issuer != Some(&*rule.issuer) {
        return Err(JwtError::Issuer);
    }
    // A non-numeric `nbf` or `exp` is an error, not an absent claim.
    let time = |name: &str| match claims.get(name) {
        None => Ok(None),
        Some(value) => value.as_f64().map(Some).ok_or(JwtError::Payload),
    };
    if time("nbf")?.is_some_and(|from| from > (now + CLOCK_SKEW_SECS) as f64) {
        return Err(JwtError::NotYetValid);
    }
    if time("exp")?.is_some_and(|until| until < (now - CLOCK_SKEW_SECS) as f64) {
        return Err(JwtError::Expired);
    }
    let is_allowed = |text: &str| rule.audiences.contains(bare_audience(text));
    if !rule.audiences.is_empty() && !any_string(claims.get("aud"), is_allowed) {
        return Err(JwtError::Audience);
    }
    let keys = rule.keys.as_ref().map_err(|_| JwtError::JwksUnavailable)?;
    let id = header.get("kid").and_then(Value::as_str);
    let mut error = JwtError::NoMatchingKey;
    for key in keys.jwks.candidates(algorithm, id) {
        budget.check_signature()?;
        if keys.has_signed(token, || key.verifies(algorithm, signed, &signature)) {
            return Ok(claims);
        }
        error = JwtError::Signature;
    }
    Err(error)
}

fn json_object(bytes: &[u8]) -> Option<Map<String, Value>> {
    match serde_json::from_slice(bytes) {
        Ok(Value::Object(object)) => Some(object),
        _ => None,
    }
}

/// An audience without `http://` or `https://` and without a last slash, which is how Envoy compares them.
pub(super) fn bare_audience(audience: &str) -> &str {
    let rest = audience
        .strip_prefix("http://")
        .or_else(|| audience.strip_prefix("https://"));
    let rest = rest.unwrap_or(audience);
    rest.strip_suffix('/').unwrap_or(rest)
}
