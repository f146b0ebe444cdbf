// SPDX-License-Identifier: Apache-2.0
//! JSON Web Key Sets (JWKS, RFC 7517) and JWT signature verification.
//!
//! A key's type, curve and `alg` decide which algorithms it verifies, so a token cannot
//! have a public key used as a shared secret.

use aws_lc_rs::hmac;
use aws_lc_rs::signature::{
    self, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
};
use base64::Engine as _;
use base64::engine::general_purpose::{URL_SAFE, URL_SAFE_NO_PAD};
use serde::Deserialize;

/// Maximum number of keys used from the JWKS of a RequestAuthentication.
const MAX_KEYS: usize = 64;

/// Where a JWKS comes from, which decides the keys that are accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The `jwks` field of a RequestAuthentication: the first 64 keys, of any type.
    Inline,
    /// The `jwksUri` of a RequestAuthentication: as [`Self::Inline`], without symmetric keys.
    Remote,
    /// The issuer of service account tokens: no symmetric or P-521 keys, and exactly one algorithm per key.
    ServiceAccounts,
}

/// Why a whole JWKS is unusable.
#[derive(Debug, thiserror::Error)]
pub enum JwksError {
    /// It is not a JSON object with a list of keys.
    #[error("invalid JWKS: {0}")]
    Malformed(serde_json::Error),
    /// Every key was skipped, for these reasons.
    #[error("no key can be used ({0})")]
    NoUsableKey(String),
}

/// A JWKS with at least one usable key.
#[derive(Debug)]
pub struct Jwks {
    keys: Box<[Key]>,
    skipped: Box<[String]>,
}

/// A signature algorithm (RFC 7518 §3.1).
#[derive(Clone, Copy)]
pub struct Algorithm<'n> {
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
    /// The algorithm with this `alg` value, if it is supported.
    pub fn from_name(name: &'n str) -> Option<Self> {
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
pub struct Key {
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
    /// The only algorithm that this key verifies; `None` if it verifies any of its type.
    pub fn algorithm(&self) -> Option<&str> {
        self.algorithm.as_deref()
    }

    /// Applies the rules of the key's origin.
    fn restrict(mut self, origin: Origin) -> Result<Self, String> {
        match (origin, &self.material) {
            (Origin::Remote, Material::Secret(_)) => {
                return Err("symmetric keys are allowed only in an inline JWKS".to_owned());
            }
            (Origin::Inline | Origin::Remote, _) => {}
            (Origin::ServiceAccounts, material) => {
                let default = match material {
                    // Kubernetes sets `alg` on its RSA keys, and has always used RS256.
                    Material::Rsa(_) => "RS256",
                    Material::Curve { name, .. } => match name.as_str() {
                        "P-256" => "ES256",
                        "P-384" => "ES384",
                        "Ed25519" => "EdDSA",
                        _ => return Err(format!("curve {name:?} is not supported")),
                    },
                    Material::Secret(_) => {
                        return Err("symmetric keys are not supported".to_owned());
                    }
                };
                self.algorithm.get_or_insert_with(|| default.to_owned());
            }
        }
        Ok(self)
    }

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

    /// Whether this key supports the algorithm and made the signature.
    pub fn verifies(&self, algorithm: Algorithm<'_>, message: &[u8], signature: &[u8]) -> bool {
        if !self.supports(algorithm) {
            return false;
        }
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
    ///
    /// # Errors
    /// The text is not a JWKS, or has no usable key.
    pub fn parse(text: &str, origin: Origin) -> Result<Self, JwksError> {
        let set: RawJwks = serde_json::from_str(text).map_err(JwksError::Malformed)?;
        let total = set.keys.len();
        let limit = match origin {
            Origin::Inline | Origin::Remote => MAX_KEYS,
            Origin::ServiceAccounts => total,
        };
        let (mut keys, mut skipped) = (Vec::new(), Vec::new());
        for (index, value) in set.keys.iter().take(limit).enumerate() {
            match parse_key(value).and_then(|key| key.restrict(origin)) {
                Ok(key) => keys.push(key),
                Err(reason) => skipped.push(format!("keys[{index}]: {reason}")),
            }
        }
        if keys.is_empty() {
            return Err(JwksError::NoUsableKey(skipped.join("; ")));
        }
        if total > limit {
            skipped.push(format!(
                "keys[{limit}] and later: only the first {limit} of {total} keys are used"
            ));
        }
        Ok(Self {
            keys: keys.into(),
            skipped: skipped.into(),
        })
    }

    /// One message for each key that was skipped.
    pub fn skipped(&self) -> &[String] {
        &self.skipped
    }

    /// The keys that a JWT with this `kid` may refer to. If the key or the JWT has no ID, only the signature can decide.
    pub fn with_id<'k>(&'k self, id: Option<&'k str>) -> impl Iterator<Item = &'k Key> {
        self.keys.iter().filter(move |key| match (&key.id, id) {
            (Some(key_id), Some(jwt_kid)) => key_id == jwt_kid,
            _ => true,
        })
    }

    /// The keys that may have signed a JWT with this `alg` and `kid`.
    pub fn candidates<'k>(
        &'k self,
        algorithm: Algorithm<'k>,
        id: Option<&'k str>,
    ) -> impl Iterator<Item = &'k Key> {
        self.with_id(id).filter(move |key| key.supports(algorithm))
    }
}

/// Decodes base64url (RFC 4648 §5), with or without padding.
pub fn base64url(text: &str) -> Option<Vec<u8>> {
    let engine = if text.ends_with('=') {
        &URL_SAFE
    } else {
        &URL_SAFE_NO_PAD
    };
    engine.decode(text).ok()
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

#[cfg(test)]
mod tests;
