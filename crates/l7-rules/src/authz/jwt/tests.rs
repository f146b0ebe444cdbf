// SPDX-License-Identifier: Apache-2.0

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{self, KeyPair as _};
use aws_lc_rs::{hmac, rsa};
use base64::engine::general_purpose::URL_SAFE;
use http::Request;
use identity::jwks::base64url;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use serde_json::json;

use super::*;

const NOW: i64 = 1_800_000_000;

/// A test issuer with its signing key.
struct Issuer {
    name: &'static str,
    key: EncodingKey,
}

impl Issuer {
    fn new(name: &'static str) -> Self {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let key = EncodingKey::from_ec_pem(key.serialize_pem().as_bytes()).unwrap();
        Self { name, key }
    }

    fn keys(&self) -> String {
        let mut jwk = Jwk::from_encoding_key(&self.key, Algorithm::ES256).unwrap();
        jwk.common.key_id = Some(self.name.to_owned());
        // Unusable keys in the JWKS do not affect the valid one.
        json!({"keys": [{"kty": "odd"}, jwk, {"kty": "oct", "k": "c2VjcmV0"}]}).to_string()
    }

    fn token(&self, extra: Value) -> String {
        let mut claims = json!({"iss": self.name, "sub": "me", "exp": NOW + 10});
        for (name, value) in extra.as_object().unwrap() {
            claims[name] = value.clone();
        }
        let mut header = Header::new(Algorithm::ES256);
        header.kid = Some(self.name.to_owned());
        encode(&header, &claims, &self.key).unwrap()
    }

    fn rule(&self) -> wire::TokenRule {
        wire::TokenRule {
            of: "shop/jwt".into(),
            issuer: self.name.into(),
            keys: self.keys(),
            ..wire::TokenRule::default()
        }
    }
}

fn head(uri: &str, headers: &[(&str, &str)]) -> request::Parts {
    let mut request = Request::get(uri);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request.body(()).unwrap().into_parts().0
}

fn run_rules(
    rules: &[wire::TokenRule],
    head: &mut request::Parts,
) -> Result<Option<VerifiedJwt>, JwtError> {
    let rules: Vec<JwtRule> = rules
        .iter()
        .map(|rule| JwtRule::compile(rule).unwrap())
        .collect();
    authenticate(rules.iter(), head, NOW, |_| {})
}

fn with_bearer(token: &str) -> request::Parts {
    head("/", &[("authorization", &format!("Bearer {token}"))])
}

fn rejection(rules: &[wire::TokenRule], token: &str) -> Option<JwtError> {
    run_rules(rules, &mut with_bearer(token)).err()
}

#[test]
fn a_required_rule_needs_its_own_valid_token() {
    let (login, scope) = (Issuer::new("https://login"), Issuer::new("https://scope"));
    let required = wire::TokenRule {
        required: true,
        ..login.rule()
    };
    let in_header = wire::TokenRule {
        headers: vec![wire::TokenHeader {
            name: "x-scope".into(),
            prefix: String::new(),
        }],
        ..scope.rule()
    };
    let both_required = wire::TokenRule {
        required: true,
        ..in_header.clone()
    };
    let (of_login, of_scope) = (login.token(json!({})), scope.token(json!({})));
    let expired = scope.token(json!({"exp": 1}));

    for (other, bearer, header, expected) in [
        (&in_header, "", "", Some(JwtError::Missing)),
        (&in_header, "", &*of_scope, Some(JwtError::Missing)),
        (&in_header, &*of_login, "", None),
        (&in_header, &of_login, &of_scope, None),
        (&in_header, &of_login, &expired, Some(JwtError::Expired)),
        (&both_required, &of_login, "", Some(JwtError::Missing)),
        (&both_required, &of_login, &of_scope, None),
        (&scope.rule(), &of_login, "", None),
        (&scope.rule(), &of_scope, "", Some(JwtError::Issuer)),
    ] {
        let mut head = head(
            "/",
            &[
                ("authorization", &format!("Bearer {bearer}")),
                ("x-scope", header),
            ],
        );
        let rules = [required.clone(), other.clone()];
        assert_eq!(
            run_rules(&rules, &mut head).err(),
            expected,
            "{bearer:?} {header:?}"
        );
    }
}

#[test]
fn only_a_rejected_token_that_lacks_its_key_asks_for_a_fetch() {
    let (old, new) = (Issuer::new("https://a"), Issuer::new("https://a"));
    let fetched = |issuer: &Issuer, source: &str| {
        let rule = wire::TokenRule {
            keys_source: source.into(),
            ..issuer.rule()
        };
        JwtRule::compile(&rule).unwrap()
    };
    let asked = |rules: &[JwtRule], token: &str| {
        let mut sources = Vec::new();
        let _ = authenticate(rules.iter(), &mut with_bearer(token), NOW, |source| {
            sources.push(source.to_owned())
        });
        sources
    };
    let mut header = Header::new(Algorithm::ES256);
    header.kid = Some("new".to_owned());
    let unknown_id = encode(&header, &json!({"iss": "https://a"}), &new.key).unwrap();
    let known_id = new.token(json!({}));

    let rules = [fetched(&old, "a"), fetched(&Issuer::new("https://b"), "b")];
    assert_eq!(asked(&rules, &unknown_id), ["a"]);
    assert_eq!(asked(&rules, &known_id), ["a"]);
    assert!(asked(&rules, &new.token(json!({"exp": 1}))).is_empty());
    assert!(asked(&[fetched(&old, "")], &unknown_id).is_empty());
    assert!(asked(&[fetched(&old, "a"), fetched(&new, "b")], &known_id).is_empty());
}

#[test]
fn valid_jwt_yields_claims_and_is_removed_unless_forwarded() {
    let issuer = Issuer::new("https://a");
    let token =
        issuer.token(json!({"scope": "read write", "realm": {"level": 3}, "groups": ["a", "b"]}));
    let mut head = with_bearer(&token);
    let verified = run_rules(&[issuer.rule()], &mut head).unwrap().unwrap();
    assert_eq!(verified.claims["sub"], "me");
    assert_eq!(verified.claims["scope"], json!(["read", "write"]));
    assert!(!head.headers.contains_key("authorization"));
    let rule = wire::TokenRule {
        forward: true,
        payload_header: "x-payload".into(),
        claim_headers: [
            ("x-level", "realm.level"),
            ("x-sub", "sub"),
            ("x-none", "absent"),
            ("x-groups", "groups"),
        ]
        .map(|(header, claim)| wire::ClaimHeader {
            header: header.into(),
            claim: claim.into(),
        })
        .into(),
        ..issuer.rule()
    };
    let mut head = with_bearer(&token);
    head.headers.insert("x-none", "made up".parse().unwrap());
    run_rules(std::slice::from_ref(&rule), &mut head).unwrap();
    let header_value = |name: &str| head.headers.get(name).map(|value| value.to_str().unwrap());
    assert_eq!(
        header_value("authorization"),
        Some(&*format!("Bearer {token}"))
    );
    assert_eq!(header_value("x-payload"), token.split('.').nth(1));
    assert_eq!(
        (
            header_value("x-level"),
            header_value("x-sub"),
            header_value("x-none")
        ),
        (Some("3"), Some("me"), None)
    );
    assert_eq!(
        header_value("x-groups"),
        Some(&*STANDARD.encode(r#"["a","b"]"#))
    );
    // A client cannot spoof the claim headers.
    let mut without = head_with_claims();
    assert!(run_rules(&[rule], &mut without).unwrap().is_none());
    assert!(without.headers.is_empty());
}

fn head_with_claims() -> request::Parts {
    head("/", &[("x-level", "9"), ("x-payload", "e30")])
}

#[test]
fn each_jwt_defect_has_its_own_error() {
    let (issuer, other) = (Issuer::new("https://a"), Issuer::new("https://b"));
    let rule = wire::TokenRule {
        audiences: vec!["app".into()],
        ..issuer.rule()
    };
    let valid = issuer.token(json!({"aud": ["x", "app"]}));
    let [header, payload, signature] = *valid.split('.').collect::<Vec<_>>() else {
        panic!()
    };
    let forged = Issuer::new("https://a").token(json!({"aud": "app"}));
    let with_header = |header: &str| format!("{header}.{payload}.{signature}");
    for (token, expected) in [
        (valid.clone(), None),
        (issuer.token(json!({"aud": "app", "exp": NOW - 59})), None),
        (issuer.token(json!({"aud": "app", "nbf": NOW + 59})), None),
        ("a.b".to_owned(), Some(JwtError::Format)),
        (format!("{valid}.x"), Some(JwtError::Format)),
        ("a".repeat(20_000), Some(JwtError::Format)),
        (with_header("!"), Some(JwtError::Header)),
        (with_header("e30"), Some(JwtError::Algorithm)),
        // {"alg":"none"}
        (
            with_header("eyJhbGciOiJub25lIn0"),
            Some(JwtError::Algorithm),
        ),
        // {"alg":"HS256"}: no key in the JWKS supports this algorithm.
        (
            with_header("eyJhbGciOiJIUzI1NiJ9"),
            Some(JwtError::NoMatchingKey),
        ),
        (
            format!("{header}.!.{signature}"),
            Some(JwtError::PayloadEncoding),
        ),
        (
            format!("{header}.Zm9v.{signature}"),
            Some(JwtError::Payload),
        ),
        (
            format!("{header}.{payload}.!"),
            Some(JwtError::SignatureEncoding),
        ),
        (other.token(json!({"aud": "app"})), Some(JwtError::Issuer)),
        (
            issuer.token(json!({"aud": "app", "exp": NOW - 61})),
            Some(JwtError::Expired),
        ),
        (
            issuer.token(json!({"aud": "app", "nbf": NOW + 61})),
            Some(JwtError::NotYetValid),
        ),
        (
            issuer.token(json!({"aud": "app", "exp": "soon"})),
            Some(JwtError::Payload),
        ),
        (
            issuer.token(json!({"aud": "other"})),
            Some(JwtError::Audience),
        ),
        (issuer.token(json!({})), Some(JwtError::Audience)),
        (forged, Some(JwtError::Signature)),
    ] {
        assert_eq!(
            rejection(std::slice::from_ref(&rule), &token),
            expected,
            "{token}"
        );
    }
    let without = wire::TokenRule {
        no_keys: "not fetched".into(),
        ..rule
    };
    assert_eq!(
        rejection(&[without], &valid),
        Some(JwtError::JwksUnavailable)
    );
}

#[test]
fn skipped_keys_are_reported_with_their_index() {
    let issuer = Issuer::new("https://a");
    let problems = |rule: &wire::TokenRule| -> Vec<String> {
        JwtRule::compile(rule).unwrap().problems().collect()
    };
    let messages = problems(&issuer.rule());
    assert_eq!(messages.len(), 2, "{messages:?}");
    let start = "RequestAuthentication shop/jwt, issuer \"https://a\", jwks: ";
    assert!(
        messages[0].starts_with(&format!("{start}keys[0]: ")),
        "{messages:?}"
    );
    assert!(
        messages[1].starts_with(&format!("{start}keys[2]: ")),
        "{messages:?}"
    );
    let jwk = Jwk::from_encoding_key(&issuer.key, Algorithm::ES256).unwrap();
    let with_keys = |count: usize| wire::TokenRule {
        keys: json!({"keys": vec![jwk.clone(); count]}).to_string(),
        ..issuer.rule()
    };
    assert_eq!(problems(&with_keys(64)), Vec::<String>::new());
    assert_eq!(
        problems(&with_keys(66)),
        [format!(
            "{start}keys[64] and later: only the first 64 of 66 keys are used"
        )]
    );
    let none = wire::TokenRule {
        no_keys: "not fetched".into(),
        ..issuer.rule()
    };
    assert_eq!(problems(&none), [format!("{start}not fetched")]);
}

#[test]
fn jwts_are_extracted_only_from_configured_locations() {
    let issuer = Issuer::new("https://a");
    let token = issuer.token(json!({}));
    let rule = wire::TokenRule {
        headers: vec![wire::TokenHeader {
            name: "x-token".into(),
            prefix: "T ".into(),
        }],
        params: vec!["t".into()],
        cookies: vec!["c".into()],
        ..issuer.rule()
    };
    let requests = |token: &str| {
        [
            head("/", &[("x-token", &format!("T {token}"))]),
            head(&format!("/?a=b&t={token}"), &[]),
            head("/", &[("cookie", &format!("x=y; c={token}"))]),
        ]
    };
    for mut head in requests(&token) {
        assert!(
            run_rules(std::slice::from_ref(&rule), &mut head)
                .unwrap()
                .is_some(),
            "{head:?}"
        );
    }
    let elsewhere = [with_bearer(&token), head("/", &[("x-token", &token)])];
    for mut head in elsewhere.into_iter().chain([head_with_claims()]) {
        assert!(
            run_rules(std::slice::from_ref(&rule), &mut head)
                .unwrap()
                .is_none(),
            "{head:?}"
        );
    }
    let mut by_default = head(&format!("/?access_token={token}"), &[]);
    assert!(
        run_rules(&[issuer.rule()], &mut by_default)
            .unwrap()
            .is_some()
    );
}

#[test]
fn too_many_jwts_are_rejected() {
    let issuer = Issuer::new("https://a");
    let token = format!("Bearer {}", issuer.token(json!({})));
    let rules = [issuer.rule()];
    let with_forged = |forged: usize| {
        let mut tokens = vec![("authorization", token.as_str()); locations::MAX_TOKENS];
        tokens.extend(vec![("authorization", "Bearer forged"); forged]);
        run_rules(&rules, &mut head("/", &tokens)).err()
    };
    assert_eq!(with_forged(0), None);
    assert_eq!(with_forged(1), Some(JwtError::TooMany));
}

#[test]
fn one_accepting_rule_suffices_and_an_invalid_jwt_is_rejected() {
    let (a, b) = (Issuer::new("https://a"), Issuer::new("https://b"));
    let rules = [a.rule(), b.rule()];
    for issuer in [&a, &b] {
        let mut head = with_bearer(&issuer.token(json!({})));
        let verified = run_rules(&rules, &mut head).unwrap().unwrap();
        assert_eq!(verified.claims["iss"], issuer.name);
    }
    assert_eq!(
        rejection(&rules, &b.token(json!({"exp": 1}))),
        Some(JwtError::Expired)
    );
    assert_eq!(rejection(&rules, "x"), Some(JwtError::Format));
    assert!(run_rules(&rules, &mut head("/", &[])).unwrap().is_none());
    let mut preflight = with_bearer("x");
    preflight.method = Method::OPTIONS;
    for name in ["origin", "access-control-request-method"] {
        preflight
            .headers
            .insert(HeaderName::from_static(name), HeaderValue::from_static("x"));
    }
    assert!(run_rules(&rules, &mut preflight).unwrap().is_none());
}

/// Verifies a JWT with this algorithm against one inline key. Header and payload are padded.
fn rejection_with_key(
    jwk: &Value,
    algorithm: &str,
    sign: impl Fn(&[u8]) -> Vec<u8>,
) -> Option<JwtError> {
    let header = URL_SAFE.encode(json!({"alg": algorithm}).to_string());
    let signed = format!("{header}.{}", URL_SAFE.encode(r#"{"iss":"a"}"#));
    let rule = wire::TokenRule {
        keys: json!({"keys": [jwk]}).to_string(),
        inline_keys: true,
        ..wire::TokenRule::default()
    };
    let signature = URL_SAFE.encode(sign(signed.as_bytes()));
    rejection(&[rule], &format!("{signed}.{signature}"))
}

#[test]
fn an_rsa_key_verifies_every_rsa_algorithm_unless_it_names_one() {
    let key = rsa::KeyPair::generate(rsa::KeySize::Rsa2048).unwrap();
    let modulus = key.public_key().modulus();
    let modulus = [&[0], modulus.big_endian_without_leading_zero()].concat();
    let mut jwk = json!({"kty": "RSA", "n": URL_SAFE.encode(modulus), "e": "AQAB"});
    let with = |scheme: &'static dyn signature::RsaEncoding| {
        let key = &key;
        move |message: &[u8]| {
            let mut signature = vec![0; 256];
            key.sign(scheme, &SystemRandom::new(), message, &mut signature)
                .unwrap();
            signature
        }
    };
    let (rs512, ps256) = (
        with(&signature::RSA_PKCS1_SHA512),
        with(&signature::RSA_PSS_SHA256),
    );
    assert_eq!(rejection_with_key(&jwk, "RS512", rs512), None);
    assert_eq!(rejection_with_key(&jwk, "PS256", ps256), None);
    assert_eq!(
        rejection_with_key(&jwk, "RS256", ps256),
        Some(JwtError::Signature)
    );
    assert_eq!(
        rejection_with_key(&jwk, "HS256", ps256),
        Some(JwtError::NoMatchingKey)
    );
    jwk["alg"] = "RS256".into();
    assert_eq!(
        rejection_with_key(&jwk, "RS512", rs512),
        Some(JwtError::NoMatchingKey)
    );
}

#[test]
fn es512_eddsa_and_inline_secrets_are_verified() {
    let key =
        signature::EcdsaKeyPair::generate(&signature::ECDSA_P521_SHA512_FIXED_SIGNING).unwrap();
    let (x, y) = key.public_key().as_ref()[1..].split_at(66);
    let jwk =
        json!({"kty": "EC", "crv": "P-521", "x": URL_SAFE.encode(x), "y": URL_SAFE.encode(y)});
    let sign = |message: &[u8]| {
        key.sign(&SystemRandom::new(), message)
            .unwrap()
            .as_ref()
            .to_vec()
    };
    assert_eq!(rejection_with_key(&jwk, "ES512", sign), None);
    assert_eq!(
        rejection_with_key(&jwk, "ES256", sign),
        Some(JwtError::NoMatchingKey)
    );

    let key = signature::Ed25519KeyPair::generate().unwrap();
    let jwk = json!({"kty": "OKP", "crv": "Ed25519", "x": URL_SAFE.encode(key.public_key())});
    assert_eq!(
        rejection_with_key(&jwk, "EdDSA", |message| key.sign(message).as_ref().to_vec()),
        None
    );

    let jwk = json!({"kty": "oct", "k": URL_SAFE.encode("secret")});
    for (secret, expected) in [("secret", None), ("other", Some(JwtError::Signature))] {
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
        let sign = |message: &[u8]| hmac::sign(&key, message).as_ref().to_vec();
        assert_eq!(rejection_with_key(&jwk, "HS256", sign), expected);
    }
}

#[test]
fn base64url_decoding_is_strict() {
    for (text, bytes) in [
        ("", Some(&b""[..])),
        ("Zg", Some(b"f")),
        ("Zg==", Some(b"f")),
        ("Zm9v", Some(b"foo")),
        ("-_8", Some(b"\xfb\xff")),
        ("Z", None),
        ("Zh", None),
        ("Zg=", None),
        ("+/8", None),
    ] {
        assert_eq!(base64url(text).as_deref(), bytes, "{text}");
    }
}

#[test]
fn keys_are_kept_only_if_they_are_the_newer_ones_of_their_source() {
    let fetched = |keys_read_at| wire::TokenRule {
        keys_source: "https://a/keys".into(),
        keys_read_at,
        ..Issuer::new("https://a").rule()
    };
    let withdrawn = |keys_source: &str, keys_read_at| wire::TokenRule {
        keys: r#"{"keys": []}"#.into(),
        keys_source: keys_source.into(),
        ..fetched(keys_read_at)
    };
    let unknown = |keys_source| wire::TokenRule {
        no_keys: "not fetched yet".into(),
        ..withdrawn(keys_source, 0)
    };
    let inline = Issuer::new("https://a").rule();

    for (previous, next, has_keys) in [
        (fetched(2), unknown("https://a/keys"), true),
        (fetched(2), unknown("https://b/keys"), false),
        (fetched(2), unknown(""), false),
        (inline, unknown(""), false),
        (fetched(2), withdrawn("https://a/keys", 3), false),
        (fetched(2), withdrawn("https://a/keys", 1), true),
        (withdrawn("https://a/keys", 2), fetched(1), false),
        (
            fetched(u64::MAX),
            withdrawn("https://a/keys", u64::MAX - 1),
            false,
        ),
    ] {
        let previous = [JwtRule::compile(&previous).unwrap()];
        let mut rules = [JwtRule::compile(&next).unwrap()];
        keep_keys(&mut rules, &previous);

        assert_eq!(!rules[0].is_keyless(), has_keys, "{next:?}");
    }
}

#[test]
fn an_audience_matches_with_or_without_its_scheme_and_last_slash() {
    let issuer = Issuer::new("https://a");
    let rules = [wire::TokenRule {
        audiences: vec!["https://api.example/".into()],
        ..issuer.rule()
    }];

    for (audience, expected) in [
        ("https://api.example", None),
        ("http://api.example/", None),
        ("api.example", None),
        ("api.example//", Some(JwtError::Audience)),
        ("api.example/v1", Some(JwtError::Audience)),
        ("ftp://api.example", Some(JwtError::Audience)),
    ] {
        let token = issuer.token(json!({"aud": audience}));
        assert_eq!(rejection(&rules, &token), expected, "{audience}");
    }
}

#[test]
fn the_work_for_one_request_is_limited() {
    let (issuer, other) = (Issuer::new("a"), Issuer::new("b"));
    let error = |mut rules: Vec<wire::TokenRule>, claims: Value| {
        rules.push(issuer.rule());
        let bearer = format!("Bearer {}", issuer.token(claims));
        run_rules(&rules, &mut head("/", &[("authorization", &bearer)])).err()
    };
    let large = json!({"padding": "a".repeat(10_000)});

    assert_eq!(error(vec![issuer.rule(); 127], json!({})), None);
    assert_eq!(
        error(vec![issuer.rule(); 128], json!({})),
        Some(JwtError::TooCostly)
    );
    assert_eq!(error(vec![other.rule(); 400], json!({})), None);
    assert_eq!(
        error(vec![other.rule(); 400], large),
        Some(JwtError::TooCostly)
    );
}

#[test]
fn the_headers_that_are_written_for_one_request_are_limited() {
    let issuer = Issuer::new("a");
    let bearer = format!("Bearer {}", issuer.token(json!({})));
    for (count, expected) in [(1000, None), (1100, Some(JwtError::TooCostly))] {
        let mut rule = issuer.rule();
        rule.claim_headers.resize_with(count, Default::default);
        for (index, output) in rule.claim_headers.iter_mut().enumerate() {
            output.header = format!("x-{index}");
            output.claim = "sub".to_owned();
        }
        assert_eq!(
            run_rules(&[rule], &mut head("/", &[("authorization", &bearer)])).err(),
            expected
        );
    }
}

#[test]
fn a_remembered_signature_makes_no_other_request_valid() {
    let issuer = Issuer::new("login");
    let token = issuer.token(json!({}));
    let rule = JwtRule::compile(&issuer.rule()).unwrap();
    let check = |rule: &JwtRule, token: &str, now| {
        let mut head = head("/", &[("authorization", &format!("Bearer {token}"))]);
        authenticate([rule].into_iter(), &mut head, now, |_| {}).map(|jwt| jwt.is_some())
    };
    assert_eq!(check(&rule, &token, NOW), Ok(true));
    assert_eq!(check(&rule, &token, NOW), Ok(true));

    assert_eq!(check(&rule, &token, NOW + 3600), Err(JwtError::Expired));

    let rotated = JwtRule::compile(&Issuer::new("login").rule()).unwrap();
    let signature = token.rsplit_once('.').unwrap().1;
    let other = issuer.token(json!({"sub": "admin"}));
    let forged = format!("{}.{signature}", other.rsplit_once('.').unwrap().0);
    for _ in 0..2 {
        assert_eq!(check(&rotated, &token, NOW), Err(JwtError::Signature));
        assert_eq!(check(&rule, &forged, NOW), Err(JwtError::Signature));
    }
}
