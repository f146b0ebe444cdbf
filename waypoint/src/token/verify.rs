// SPDX-License-Identifier: Apache-2.0
//! Whether one token is good for one rule.

use serde_json::{Map, Value};

use super::keys::Algorithm;
use super::{TokenRule, base64url};

/// The longest token that is looked at.
const LONGEST: usize = 16 << 10;

/// How far clocks may differ, in seconds.
const LEEWAY: i64 = 60;

/// Why a token is refused, in the words that clients get.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadToken {
    #[error("Jwt is not in the form of Header.Payload.Signature with two dots and 3 sections")]
    Form,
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
    NotYet,
    #[error("Jwt is expired")]
    Expired,
    #[error("Audiences in Jwt are not allowed")]
    Audience,
    #[error("Jwks remote fetch is failed")]
    NoKeys,
    #[error("Jwks doesn't have key to match kid or alg from Jwt")]
    NoKey,
    #[error("Jwt verification fails")]
    Signature,
    #[error("Jwt is given too many times")]
    TooMany,
}

/// The claims of a token that is good at `now`, in seconds since the epoch.
pub(super) fn verify(
    token: &str,
    rule: &TokenRule,
    now: i64,
) -> Result<Map<String, Value>, BadToken> {
    if token.len() > LONGEST {
        return Err(BadToken::Form);
    }
    let mut parts = token.split('.');
    let (Some(header), Some(payload), Some(signature), None) =
        (parts.next(), parts.next(), parts.next(), parts.next())
    else {
        return Err(BadToken::Form);
    };
    let signed = &token.as_bytes()[..header.len() + 1 + payload.len()];
    let header = base64url(header).and_then(|bytes| object(&bytes));
    let header = header.ok_or(BadToken::Header)?;
    let algorithm = header.get("alg").and_then(Value::as_str);
    let algorithm = algorithm.and_then(Algorithm::named);
    let algorithm = algorithm.ok_or(BadToken::Algorithm)?;
    let payload = base64url(payload).ok_or(BadToken::PayloadEncoding)?;
    let claims = object(&payload).ok_or(BadToken::Payload)?;
    let signature = base64url(signature).ok_or(BadToken::SignatureEncoding)?;

    let issuer = claims.get("iss").and_then(Value::as_str);
    if !rule.issuer.is_empty() && issuer != Some(&*rule.issuer) {
        return Err(BadToken::Issuer);
    }
    // A time that is none proves nothing.
    let time = |name: &str| match claims.get(name) {
        None => Ok(None),
        Some(value) => value.as_f64().map(Some).ok_or(BadToken::Payload),
    };
    if time("nbf")?.is_some_and(|from| from > (now + LEEWAY) as f64) {
        return Err(BadToken::NotYet);
    }
    if time("exp")?.is_some_and(|until| until < (now - LEEWAY) as f64) {
        return Err(BadToken::Expired);
    }
    if !rule.audiences.is_empty() && !is_for(&claims, &rule.audiences) {
        return Err(BadToken::Audience);
    }
    if rule.keys.problem().is_some() {
        return Err(BadToken::NoKeys);
    }
    let id = header.get("kid").and_then(Value::as_str);
    let mut why = BadToken::NoKey;
    for key in rule.keys.fitting(algorithm, id) {
        if key.verifies(algorithm, signed, &signature) {
            return Ok(claims);
        }
        why = BadToken::Signature;
    }
    Err(why)
}

fn is_for(claims: &Map<String, Value>, audiences: &[Box<str>]) -> bool {
    let ours = |text: &str| audiences.iter().any(|own| **own == *text);
    match claims.get("aud") {
        Some(Value::String(text)) => ours(text),
        Some(Value::Array(list)) => list.iter().filter_map(Value::as_str).any(ours),
        _ => false,
    }
}

fn object(bytes: &[u8]) -> Option<Map<String, Value>> {
    match serde_json::from_slice(bytes) {
        Ok(Value::Object(object)) => Some(object),
        _ => None,
    }
}
