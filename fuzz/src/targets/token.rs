// SPDX-License-Identifier: Apache-2.0
//! Fuzzes service account JWTs and JWKS, and the claims of a JWT as if its signature were valid.

use std::time::{Duration, SystemTime};

use ca::authenticate::claims::ExpectedClaims;
use ca::authenticate::fuzzing::{claims, token};

const KEYS: &str = include_str!("../../fixtures/jwks.json");

pub(crate) fn run(data: &[u8]) {
    let Some((mode, data)) = data.split_first() else {
        return;
    };
    let expected = ExpectedClaims {
        issuer: "lab".into(),
        audiences: vec!["istio-ca".into()],
        leeway: ExpectedClaims::DEFAULT_LEEWAY,
    };
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
    match (mode, std::str::from_utf8(data)) {
        (0, _) => claims(data, &expected, now),
        (1, Ok(text)) => _ = token(text, KEYS),
        (_, Ok(text)) => {
            let (jwt, keys) = text.split_once('\n').unwrap_or((text, ""));
            let _ = token(jwt, keys);
        }
        (_, Err(_)) => {}
    }
}
