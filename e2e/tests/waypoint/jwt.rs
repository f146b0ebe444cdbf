// SPDX-License-Identifier: Apache-2.0
//! JWT authentication: a valid token is routed by its claims, and an invalid one is rejected.

use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually, every_attempt};
use e2e::workloads::traffic::{Outcome, Report};
use jsonwebtoken::jwk::{Jwk, JwkSet};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::json;

use crate::waypoint::fixture::{lab, wait_for_sync, waypoint_entry};
use crate::waypoint::routes::{http_get, responding_pod, setup_routes};

const ISSUER: &str = "https://issuer.example";
const KEY_ID: &str = "first";
const JWT_SERVICE: &str = "10.96.0.89:80";

fn manifest(keys: &str) -> String {
    format!(
        r#"
apiVersion: v1
kind: Service
metadata: {{name: claimed, namespace: guarded, labels: {{istio.io/use-waypoint: wp}}}}
spec:
  selector: {{app: old}}
  clusterIP: 10.96.0.89
  clusterIPs: [10.96.0.89]
  ports: [{{name: http, port: 80, targetPort: 8080}}]
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {{name: claimed, namespace: guarded}}
spec:
  targetRefs: [{{group: "", kind: Service, name: claimed}}]
  jwtRules: [{{issuer: "{ISSUER}", jwks: '{keys}'}}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {{name: claimed, namespace: guarded}}
spec:
  hosts: [claimed]
  http:
  - match: [{{headers: {{"@request.auth.claims.role": {{exact: editor}}}}}}]
    route: [{{destination: {{host: new}}}}]
  - route: [{{destination: {{host: old}}}}]
"#
    )
}

fn generate_key() -> EncodingKey {
    let pem = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .unwrap()
        .serialize_pem();
    EncodingKey::from_ec_pem(pem.as_bytes()).unwrap()
}

/// Applies the manifest once and returns the issuer's signing key.
fn setup_jwt() -> &'static EncodingKey {
    static APPLIED: OnceLock<EncodingKey> = OnceLock::new();
    setup_routes();
    APPLIED.get_or_init(|| {
        let key = generate_key();
        let mut public = Jwk::from_encoding_key(&key, Algorithm::ES256).unwrap();
        public.common.key_id = Some(KEY_ID.into());
        let keys = JwkSet { keys: vec![public] };
        let keys = serde_json::to_string(&keys).unwrap();
        lab().apply(&manifest(&keys)).unwrap();
        wait_for_sync();
        eventually("the waypoint routes by claims", HANG_TIMEOUT, || {
            let report = get("/", &token(&key, "editor", 600))?;
            ensure!(
                report.is_done() && responding_pod(&report) == "new",
                "{report:?}"
            );
            Ok(())
        })
        .unwrap();
        key
    })
}

/// A JWT with this role that expires in `expires_in` seconds.
fn token(key: &EncodingKey, role: &str, expires_in: i64) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let now = i64::try_from(Duration::as_secs(&now)).unwrap();
    let mut header = Header::new(Algorithm::ES256);
    header.kid = Some(KEY_ID.into());
    let claims = json!({
        "iss": ISSUER, "sub": "someone", "iat": now - 1000, "exp": now + expires_in, "role": role,
    });
    jsonwebtoken::encode(&header, &claims, key).unwrap()
}

fn get(path: &str, token: &str) -> anyhow::Result<Report> {
    http_get(
        JWT_SERVICE,
        path,
        Some(&format!("authorization: Bearer {token}")),
    )
}

#[test]
fn a_valid_token_is_routed_by_its_claims() {
    let key = setup_jwt();
    for (role, expected) in [("editor", "new"), ("reader", "old"), ("Editor", "old")] {
        let report = get("/claimed", &token(key, role, 600)).unwrap();
        assert_eq!(responding_pod(&report), expected, "{role}: {report:?}");
    }
    let no_token = http_get(JWT_SERVICE, "/claimed/by-nobody", None).unwrap();
    assert_eq!(responding_pod(&no_token), "old", "{no_token:?}");
    // A header named like the claim must not match it.
    let forged = Some("@request.auth.claims.role: editor");
    let forged = http_get(JWT_SERVICE, "/claimed/by-hand", forged).unwrap();
    assert_ne!(responding_pod(&forged), "new", "{forged:?}");
}

#[test]
fn an_invalid_token_is_rejected() {
    let issuer_key = setup_jwt();
    for (path, token) in [
        ("/claimed/forged", token(&generate_key(), "editor", 600)),
        ("/claimed/over", token(issuer_key, "editor", -600)),
    ] {
        let expected = Outcome::Failed("status 401".to_owned());
        for report in every_attempt(|| get(path, &token)).unwrap() {
            assert_eq!(report.outcome, expected, "{path}: {report:?}");
        }
        let entry = waypoint_entry("the rejection", |entry| entry.is("path", path));
        assert!(entry.is("response_code", "401"), "{entry}");
        assert!(entry.error().is_some(), "{entry}");
    }
}
