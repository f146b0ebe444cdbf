// SPDX-License-Identifier: Apache-2.0

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};

use super::*;

const ORIGINS: [Origin; 3] = [Origin::Inline, Origin::Remote, Origin::ServiceAccounts];

fn parse(keys: &[Value], origin: Origin) -> Result<Jwks, JwksError> {
    Jwks::parse(&json!({"keys": keys}).to_string(), origin)
}

fn algorithm(name: &str) -> Algorithm<'_> {
    Algorithm::from_name(name).unwrap()
}

fn rsa() -> Value {
    json!({"kty": "RSA", "kid": "a", "n": "AQAB", "e": "AQAB"})
}

#[test]
fn a_key_verifies_only_its_own_signatures_and_algorithm() {
    let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
    let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
    // A leading zero and padding are tolerated.
    let (x, y) = (
        URL_SAFE_NO_PAD.encode([&[0], x].concat()),
        URL_SAFE.encode(y),
    );
    let jwk = [json!({"kty": "EC", "crv": "P-256", "x": x, "y": y})];
    let signature = pair.sign(&SystemRandom::new(), b"token").unwrap();
    for origin in ORIGINS {
        let jwks = parse(&jwk, origin).unwrap();
        let key = jwks.with_id(Some("any")).next().unwrap();
        assert!(key.verifies(algorithm("ES256"), b"token", signature.as_ref()));
        assert!(!key.verifies(algorithm("ES256"), b"other", signature.as_ref()));
        for other in ["ES384", "HS256", "RS256"] {
            assert!(!key.verifies(algorithm(other), b"token", signature.as_ref()));
        }
    }
    assert!(Algorithm::from_name("none").is_none());
}

#[test]
fn the_origin_decides_which_keys_are_accepted() {
    let secret = json!({"kty": "oct", "k": "AQAB"});
    let p521 = json!({"kty": "EC", "crv": "P-521", "x": "AQAB", "y": "AQAB"});
    for (key, accepted) in [(secret, [true, false, false]), (p521, [true, true, false])] {
        let keys = [key];
        assert_eq!(ORIGINS.map(|origin| parse(&keys, origin).is_ok()), accepted);
    }
    let many = vec![rsa(); MAX_KEYS + 1];
    let used = ORIGINS.map(|origin| parse(&many, origin).unwrap().with_id(None).count());
    assert_eq!(used, [MAX_KEYS, MAX_KEYS, MAX_KEYS + 1]);
}

#[test]
fn candidates_match_the_key_id_and_the_algorithm() {
    let count = |origin, name, id| {
        let jwks = parse(&[rsa()], origin).unwrap();
        jwks.candidates(algorithm(name), id).count()
    };
    assert_eq!(count(Origin::Remote, "PS512", Some("a")), 1);
    assert_eq!(count(Origin::Remote, "PS512", Some("b")), 0);
    assert_eq!(count(Origin::Remote, "HS256", None), 0);
    assert_eq!(count(Origin::ServiceAccounts, "RS256", None), 1);
    assert_eq!(count(Origin::ServiceAccounts, "PS512", None), 0);
}

#[test]
fn an_unusable_key_is_skipped_with_its_reason() {
    for (field, value, reason) in [
        ("use", json!("enc"), "is not meant for signatures"),
        (
            "alg",
            json!("HS256"),
            "algorithm \"HS256\" does not fit the key",
        ),
        ("kty", json!("other"), "key type \"other\" is not supported"),
        ("n", json!("+"), "n is missing or not base64url"),
        ("kid", json!(1), "kid is not a string"),
    ] {
        let mut key = rsa();
        key[field] = value;
        let jwks = parse(&[key.clone(), rsa()], Origin::Remote).unwrap();
        assert_eq!(jwks.skipped(), [format!("keys[0]: {reason}")]);
        let error = parse(&[key], Origin::Remote).unwrap_err().to_string();
        assert_eq!(error, format!("no key can be used (keys[0]: {reason})"));
    }
    assert!(matches!(
        Jwks::parse("{}", Origin::Inline),
        Err(JwksError::Malformed(_))
    ));
}
