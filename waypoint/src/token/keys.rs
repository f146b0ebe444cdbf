// SPDX-License-Identifier: Apache-2.0
//! An issuer's JSON Web Key Set (RFC 7517). A key's type, curve and `alg` decide which algorithms it verifies, so a token
//! cannot have a public key used as a shared secret.

use aws_lc_rs::signature::{self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey};
use aws_lc_rs::{hmac, signature::VerificationAlgorithm};
use proto::waypoint::TokenRule;
use serde::Deserialize;

use super::base64url;

/// Keys of one set that are kept.
const MOST: usize = 64;

#[derive(Debug)]
pub(super) struct Keys {
    keys: Box<[Key]>,
    /// Why there are none.
    problem: Box<str>,
    /// Those of the set that are not used, and why.
    left_out: Box<[String]>,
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
    pub(super) fn named(name: &'n str) -> Option<Self> {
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

/// One key that we can verify with.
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
    fn is_for(&self, algorithm: Algorithm<'_>) -> bool {
        let is_of_type = match (&self.material, algorithm.scheme) {
            (Material::Rsa(_), Scheme::Rsa(_)) | (Material::Secret(_), Scheme::Hmac(_)) => true,
            (Material::Curve { name, .. }, Scheme::Curve(curve, _)) => name == curve,
            _ => false,
        };
        is_of_type
            && self
                .algorithm
                .as_ref()
                .is_none_or(|own| own == algorithm.name)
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
struct KeySet {
    keys: Vec<serde_json::Value>,
}

impl Keys {
    /// Reads each key on its own, so that one that is odd doesn't void the set.
    pub(super) fn read(rule: &TokenRule) -> Self {
        let none = |problem: String| Self {
            keys: Box::default(),
            problem: problem.into(),
            left_out: Box::default(),
        };
        if !rule.no_keys.is_empty() {
            return none(rule.no_keys.clone());
        }
        let set: KeySet = match serde_json::from_str(&rule.keys) {
            Ok(set) => set,
            Err(error) => return none(format!("not a key set: {error}")),
        };
        let mut keys = Vec::new();
        let mut odd = Vec::new();
        let held = set.keys.len();
        for (index, value) in set.keys.into_iter().take(MOST).enumerate() {
            match key(&value) {
                Ok(Key {
                    material: Material::Secret(_),
                    ..
                }) if !rule.inline_keys => {
                    odd.push(format!(
                        "keys[{index}]: a shared secret that can be fetched proves nothing"
                    ));
                }
                Ok(key) => keys.push(key),
                Err(reason) => odd.push(format!("keys[{index}]: {reason}")),
            }
        }
        if keys.is_empty() {
            return none(format!("no key can be used ({})", odd.join("; ")));
        }
        if held > MOST {
            odd.push(format!(
                "keys[{MOST}] and those behind it: of the {held} keys of a set the first {MOST} are used"
            ));
        }
        Self {
            keys: keys.into(),
            problem: Box::default(),
            left_out: odd.into(),
        }
    }

    pub(super) fn problem(&self) -> Option<&str> {
        Some(&*self.problem).filter(|problem| !problem.is_empty())
    }

    /// Why keys of the set are not used, or the whole set.
    pub(super) fn problems(&self) -> impl Iterator<Item = &str> {
        let left_out = self.left_out.iter().map(|why| &**why);
        self.problem().into_iter().chain(left_out)
    }

    /// Those that may have signed what says this of itself. A key without id, or a token without, fits until its signature
    /// says otherwise.
    pub(super) fn fitting<'k>(
        &'k self,
        algorithm: Algorithm<'k>,
        id: Option<&'k str>,
    ) -> impl Iterator<Item = &'k Key> {
        self.keys.iter().filter(move |key| {
            let named = match (&key.id, id) {
                (Some(known), Some(asked)) => known == asked,
                _ => true,
            };
            named && key.is_for(algorithm)
        })
    }
}

fn key(jwk: &serde_json::Value) -> Result<Key, String> {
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
    // Some issuers write a number with a leading zero, and some leave out those of a coordinate.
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
        Some(name) if !Algorithm::named(name).is_some_and(|stated| key.is_for(stated)) => {
            Err(format!("algorithm {name:?} does not fit the key"))
        }
        _ => Ok(key),
    }
}
