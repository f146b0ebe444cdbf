// SPDX-License-Identifier: Apache-2.0
//! An issuer's JSON Web Key Set (RFC 7517). A key's type, curve and `alg` decide which algorithms it verifies, so a token
//! cannot have a public key used as a shared secret.

use aws_lc_rs::hmac;
use aws_lc_rs::signature::{
    self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use proto::waypoint::TokenRule;
use serde::Deserialize;

use super::base64url;

/// Maximum number of keys used from one JWKS.
const MAX_KEYS: usize = 64;

#[derive(Debug)]
pub(super) struct Jwks {
    keys: Box<[Key]>,
    /// Why there is no usable key; empty if there is one.
    problem: Box<str>,
    /// One message for each key that was skipped.
    skipped: Box<[String]>,
}

/// A signature algorithm (RFC 7518 §3.1).
#[derive(Clone, Copy)]
pub(super) struct Algorithm<'n> {
    name: &'n str,
    scheme: Scheme,
}

#[derive(Clone, Copy)]
enum Scheme {
    Rsa(&'static RsaParameters),
    /// With the curve's name.
    Curve(&'static str, &'static dyn VerificationAlgorithm),
    Hmac(hmac::Algorithm),
}

impl<'n> Algorithm<'n> {
    pub(super) fn from_name(name: &'n str) -> Option<Self> {
        let scheme = match name {
            "RS256" => Scheme::Rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
            "RS384" => Scheme::Rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            "RS512" => Scheme::Rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
            "PS256" => Scheme::Rsa(&signature::RSA_PSS_2048_8192_SHA256),
            "PS384" => Scheme::Rsa(&signature::RSA_PSS_2048_8192_SHA384),
            "PS512" => Scheme::Rsa(&signature::RSA_PSS_2048_8192_SHA512),
            "ES256" => Scheme::Curve("P-256", &signature::ECDSA_P256_SHA256_FIXED),
            "ES384" => Scheme::Curve("P-384", &signature::ECDSA_P384_SHA384_FIXED),
            "ES512" => Scheme::Curve("P-521", &signature::ECDSA_P521_SHA512_FIXED),
            "EdDSA" => Scheme::Curve("Ed25519", &signature::ED25519),
            "HS256" => Scheme::Hmac(hmac::HMAC_SHA256),
            "HS384" => Scheme::Hmac(hmac::HMAC_SHA384),
            "HS512" => Scheme::Hmac(hmac::HMAC_SHA512),
            _ => return None,
        };
        Some(Self { name, scheme })
    }
}

/// A usable verification key.
pub(super) struct Key {
    id: Option<String>,
    /// `None`: any algorithm of its type.
    algorithm: Option<String>,
    material: Material,
}

enum Material {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    Curve { name: String, point: Vec<u8> },
    Secret(zeroize::Zeroizing<Vec<u8>>),
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Key")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl Key {
    fn supports(&self, algorithm: Algorithm<'_>) -> bool {
        let type_matches = match (&self.material, algorithm.scheme) {
            (Material::Rsa(_), Scheme::Rsa(_)) | (Material::Secret(_), Scheme::Hmac(_)) => true,
            (Material::Curve { name, .. }, Scheme::Curve(curve, _)) => name == curve,
            _ => false,
        };
        type_matches
            && self
                .algorithm
                .as_ref()
                .is_none_or(|alg| alg == algorithm.name)
    }

    pub(super) fn verifies(
        &self,
        algorithm: Algorithm<'_>,
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        let verified = match (&self.material, algorithm.scheme) {
            (Material::Rsa(key), Scheme::Rsa(scheme)) => key.verify(scheme, message, signature),
            (Material::Curve { point, .. }, Scheme::Curve(_, scheme)) => {
                UnparsedPublicKey::new(scheme, point).verify(message, signature)
            }
            (Material::Secret(secret), Scheme::Hmac(scheme)) => {
                hmac::verify(&hmac::Key::new(scheme, secret), message, signature)
            }
            _ => return false,
        };
        verified.is_ok()
    }
}

#[derive(Deserialize)]
struct RawJwks {
    keys: Vec<serde_json::Value>,
}

impl Jwks {
    /// Parses each key separately, so that one invalid key does not invalidate the JWKS.
    pub(super) fn parse(rule: &TokenRule) -> Self {
        let unusable = |problem: String| Self {
            keys: Box::default(),
            problem: problem.into(),
            skipped: Box::default(),
        };
        if !rule.no_keys.is_empty() {
            return unusable(rule.no_keys.clone());
        }
        let set: RawJwks = match serde_json::from_str(&rule.keys) {
            Ok(set) => set,
            Err(error) => return unusable(format!("invalid JWKS: {error}")),
        };
        let mut keys = Vec::new();
        let mut skipped = Vec::new();
        let total = set.keys.len();
        for (index, value) in set.keys.into_iter().take(MAX_KEYS).enumerate() {
            match parse_key(&value) {
                Ok(Key {
                    material: Material::Secret(_),
                    ..
                }) if !rule.inline_keys => {
                    skipped.push(format!(
                        "keys[{index}]: symmetric keys are allowed only in an inline JWKS"
                    ));
                }
                Ok(key) => keys.push(key),
                Err(reason) => skipped.push(format!("keys[{index}]: {reason}")),
            }
        }
        if keys.is_empty() {
            return unusable(format!("no key can be used ({})", skipped.join("; ")));
        }
        if total > MAX_KEYS {
            skipped.push(format!(
                "keys[{MAX_KEYS}] and later: only the first {MAX_KEYS} of {total} keys are used"
            ));
        }
        Self {
            keys: keys.into(),
            problem: Box::default(),
            skipped: skipped.into(),
        }
    }

    pub(super) fn problem(&self) -> Option<&str> {
        Some(&*self.problem).filter(|problem| !problem.is_empty())
    }

    /// Why the whole JWKS, or individual keys, are unusable.
    pub(super) fn problems(&self) -> impl Iterator<Item = &str> {
        let skipped = self.skipped.iter().map(|message| &**message);
        self.problem().into_iter().chain(skipped)
    }

    /// The keys that may have signed a JWT with this `alg` and `kid`. If the key or the JWT has no ID, the key is a
    /// candidate.
    pub(super) fn candidates<'k>(
        &'k self,
        algorithm: Algorithm<'k>,
        id: Option<&'k str>,
    ) -> impl Iterator<Item = &'k Key> {
        self.keys.iter().filter(move |key| {
            let id_matches = match (&key.id, id) {
                (Some(key_id), Some(jwt_kid)) => key_id == jwt_kid,
                _ => true,
            };
            id_matches && key.supports(algorithm)
        })
    }
}

fn parse_key(jwk: &serde_json::Value) -> Result<Key, String> {
    let text = |field: &str| match &jwk[field] {
        serde_json::Value::Null => Ok(None),
        serde_json::Value::String(text) => Ok(Some(text.as_str()).filter(|text| !text.is_empty())),
        _ => Err(format!("{field} is not a string")),
    };
    let bytes = |field: &str| {
        let bytes = text(field)?
            .and_then(base64url)
            .filter(|bytes| !bytes.is_empty());
        bytes.ok_or_else(|| format!("{field} is missing or not base64url"))
    };
    // Some issuers add a leading zero to a number, and some omit the leading zeros of a coordinate.
    let number = |field: &str, width: usize| {
        let digits: Vec<_> = bytes(field)?
            .into_iter()
            .skip_while(|byte| *byte == 0)
            .collect();
        Ok::<_, String>([vec![0; width.saturating_sub(digits.len())], digits].concat())
    };
    if text("use")?.is_some_and(|usage| usage != "sig") {
        return Err("is not meant for signatures".to_owned());
    }
    let (kind, curve) = (
        text("kty")?.unwrap_or_default(),
        text("crv")?.unwrap_or_default(),
    );
    let on_curve = |point| Material::Curve {
        name: curve.to_owned(),
        point,
    };
    let uncompressed =
        |width| Ok::<_, String>([vec![4], number("x", width)?, number("y", width)?].concat());
    let material = match (kind, curve) {
        ("RSA", _) => Material::Rsa(RsaPublicKeyComponents {
            n: number("n", 0)?,
            e: number("e", 0)?,
        }),
        ("EC", "P-256") => on_curve(uncompressed(32)?),
        ("EC", "P-384") => on_curve(uncompressed(48)?),
        ("EC", "P-521") => on_curve(uncompressed(66)?),
        ("OKP", "Ed25519") => on_curve(bytes("x")?),
        ("EC" | "OKP", _) => return Err(format!("curve {curve:?} is not supported")),
        ("oct", _) => Material::Secret(bytes("k")?.into()),
        _ => return Err(format!("key type {kind:?} is not supported")),
    };
    let key = Key {
        id: text("kid")?.map(str::to_owned),
        algorithm: text("alg")?.map(str::to_owned),
        material,
    };
    match &key.algorithm {
        Some(name) if !Algorithm::from_name(name).is_some_and(|stated| key.supports(stated)) => {
            Err(format!("algorithm {name:?} does not fit the key"))
        }
        _ => Ok(key),
    }
}
