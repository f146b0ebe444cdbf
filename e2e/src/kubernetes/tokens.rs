// SPDX-License-Identifier: Apache-2.0
//! Bound service account tokens (JWTs), as an API server issues them and kubelets renew them.
//!
//! Each lab has its own signing key. The control plane verifies tokens with the public key, from a JWKS file.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use jsonwebtoken::jwk::{Jwk, JwkSet};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde::Serialize;
use serde_json::{Value, json};

use crate::kubernetes::random_uid;

/// The issuer of the lab's tokens. The control plane is configured with the same value.
pub const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";
/// The audience of the mesh CA.
pub const AUDIENCE: &str = "istio-ca";
const KEY_ID: &str = "lab";
const KEY_FILE: &str = "token-key.pem";

/// The lab's signing key.
pub struct TokenIssuer {
    key: EncodingKey,
    pem: String,
}

/// The service account, pod and node that a token is bound to.
#[derive(Debug, Clone, Serialize)]
pub struct TokenSubject {
    pub namespace: String,
    pub service_account: ObjectRef,
    pub pod: ObjectRef,
    pub node: ObjectRef,
}

/// An object's name, and the UID that distinguishes it from an earlier object with that name.
#[derive(Debug, Clone, Serialize)]
pub struct ObjectRef {
    pub name: String,
    pub uid: String,
}

/// A token's audience and validity period.
#[derive(Debug, Clone)]
pub struct TokenOptions {
    pub audience: String,
    pub lifetime: Duration,
    pub issued_at: SystemTime,
}

impl TokenIssuer {
    /// Generates a new key.
    pub fn generate() -> Result<Self> {
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .context("cannot generate a signing key")?;
        Self::from_pem(&pair.serialize_pem())
    }

    fn from_pem(pem: &str) -> Result<Self> {
        Ok(Self {
            key: EncodingKey::from_ec_pem(pem.as_bytes()).context("cannot use the signing key")?,
            pem: pem.to_owned(),
        })
    }

    /// Stores the key in a lab's state directory, for [`Self::load`].
    pub(crate) fn save(&self, directory: &Path) -> Result<()> {
        let mut options = File::options();
        let options = options.write(true).create(true).truncate(true).mode(0o600);
        let written = options
            .open(directory.join(KEY_FILE))
            .and_then(|mut file| file.write_all(self.pem.as_bytes()));
        written.context("cannot store the signing key")
    }

    /// The issuer of the lab with this state directory.
    pub fn load(directory: &Path) -> Result<Self> {
        let pem = std::fs::read_to_string(directory.join(KEY_FILE));
        Self::from_pem(&pem.context("cannot read the signing key")?)
    }

    /// The public key, as the JWKS that an API server publishes.
    pub fn jwks(&self) -> Result<JwkSet> {
        let mut jwk = Jwk::from_encoding_key(&self.key, Algorithm::ES256)
            .context("cannot publish the signing key")?;
        jwk.common.key_id = Some(KEY_ID.into());
        Ok(JwkSet { keys: vec![jwk] })
    }

    /// Signs a token for a subject.
    pub(crate) fn issue(&self, subject: &TokenSubject, options: &TokenOptions) -> Result<String> {
        self.sign(&claims(subject, options))
    }

    /// Signs a token that is bound to no pod, as `kubectl create token` does.
    pub fn issue_unbound(
        &self,
        namespace: &str,
        account: &str,
        options: &TokenOptions,
    ) -> Result<String> {
        let account = ObjectRef {
            name: account.to_owned(),
            uid: random_uid(),
        };
        self.sign(&account_claims(namespace, &account, options))
    }

    fn sign(&self, claims: &Value) -> Result<String> {
        let mut header = Header::new(Algorithm::ES256);
        header.kid = Some(KEY_ID.into());
        jsonwebtoken::encode(&header, claims, &self.key).context("cannot sign a token")
    }
}

fn claims(subject: &TokenSubject, options: &TokenOptions) -> Value {
    let mut claims = account_claims(&subject.namespace, &subject.service_account, options);
    claims["kubernetes.io"]["pod"] = json!(subject.pod);
    claims["kubernetes.io"]["node"] = json!(subject.node);
    claims
}

fn account_claims(namespace: &str, account: &ObjectRef, options: &TokenOptions) -> Value {
    let issued = options
        .issued_at
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    json!({
        "iss": ISSUER,
        "aud": [options.audience],
        "sub": format!("system:serviceaccount:{namespace}:{}", account.name),
        "iat": issued.as_secs(),
        "nbf": issued.as_secs(),
        "exp": (issued + options.lifetime).as_secs(),
        "jti": random_uid(),
        "kubernetes.io": {"namespace": namespace, "serviceaccount": account},
    })
}

#[cfg(test)]
mod tests {
    use jsonwebtoken::{DecodingKey, Validation};

    use super::*;

    fn subject() -> TokenSubject {
        let object_ref = |name: &str| ObjectRef {
            name: name.into(),
            uid: format!("uid-of-{name}"),
        };
        TokenSubject {
            namespace: "istio-system".into(),
            service_account: object_ref("ztunnel"),
            pod: object_ref("ztunnel-a"),
            node: object_ref("node-a"),
        }
    }

    #[test]
    fn token_verifies_with_the_jwks_and_names_its_pod() {
        let issuer = TokenIssuer::generate().unwrap();
        let options = TokenOptions {
            audience: AUDIENCE.into(),
            lifetime: Duration::from_secs(600),
            issued_at: SystemTime::now(),
        };
        let token = issuer.issue(&subject(), &options).unwrap();
        let jwks = issuer.jwks().unwrap();
        let mut validation = Validation::new(Algorithm::ES256);
        validation.set_audience(&[AUDIENCE]);
        validation.set_issuer(&[ISSUER]);
        let key = DecodingKey::from_jwk(&jwks.keys[0]).unwrap();
        let claims = jsonwebtoken::decode::<Value>(&token, &key, &validation)
            .unwrap()
            .claims;
        assert_eq!(claims["sub"], "system:serviceaccount:istio-system:ztunnel");
        assert_eq!(claims["kubernetes.io"]["pod"]["uid"], "uid-of-ztunnel-a");
        assert_eq!(claims["kubernetes.io"]["node"]["name"], "node-a");
    }
}
