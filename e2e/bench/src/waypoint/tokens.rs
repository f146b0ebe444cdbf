// SPDX-License-Identifier: Apache-2.0
//! An issuer of RS256 tokens, as most identity providers sign them.

use anyhow::Result;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::{KeyPair, KeySize};
use aws_lc_rs::signature::{KeyPair as _, RSA_PKCS1_SHA256};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::json;

pub(crate) const ISSUER: &str = "https://login.bench.example";

pub(crate) struct Issuer(KeyPair);

impl Issuer {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self(KeyPair::generate(KeySize::Rsa2048)?))
    }

    pub(crate) fn jwks(&self) -> String {
        let modulus = self.0.public_key().modulus();
        let modulus = URL_SAFE_NO_PAD.encode(modulus.big_endian_without_leading_zero());
        json!({"keys": [{"kty": "RSA", "alg": "RS256", "kid": "bench", "e": "AQAB", "n": modulus}]})
            .to_string()
    }

    pub(crate) fn token(&self) -> Result<String> {
        let now = time::OffsetDateTime::now_utc().unix_timestamp();
        let header = json!({"alg": "RS256", "typ": "JWT", "kid": "bench"});
        let claims = json!({
            "iss": ISSUER, "sub": "248289761001", "aud": "bench", "iat": now, "exp": now + 86_400,
            "email": "user@bench.example", "scope": "openid profile orders", "groups": ["customers", "members"],
        });
        let signed = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        let signed = signed.join(".");

        let mut signature = vec![0; self.0.public_modulus_len()];
        let random = SystemRandom::new();
        self.0.sign(
            &RSA_PKCS1_SHA256,
            &random,
            signed.as_bytes(),
            &mut signature,
        )?;
        Ok(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)))
    }
}
