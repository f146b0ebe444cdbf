// SPDX-License-Identifier: Apache-2.0
//! Fuzzing entry points for JWTs, claims and JWKS. Only the fuzz targets call this.

use std::time::SystemTime;

use super::claims::{Claims, ExpectedClaims};
use super::{claims, keys};

/// Whether a token's signature verifies against a JWKS.
pub fn token(token: &str, jwks: &str) -> bool {
    keys::parse(jwks).is_ok_and(|keys| keys::verify(token, &keys).is_ok())
}

/// Validates claims without a signature, and asserts that an accepted caller has no empty field.
pub fn claims(json: &[u8], expected: &ExpectedClaims, now: SystemTime) {
    let Ok(claims) = serde_json::from_slice::<Claims>(json) else {
        return;
    };
    if let Ok(caller) = claims::validate(claims, expected, now) {
        assert!(!caller.namespace.is_empty() && !caller.service_account.is_empty());
        assert!(
            caller
                .pod()
                .is_some_and(|pod| !pod.name.is_empty() && !pod.uid.is_empty())
        );
        assert_ne!(caller.node.as_deref(), Some(""));
    }
}
