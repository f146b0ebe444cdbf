// SPDX-License-Identifier: Apache-2.0
//! Authenticates a token with the API server's TokenReview API.
//!
//! Unlike a JWKS check, this detects that the token's pod or service account has been deleted.

use std::collections::BTreeMap;

use cluster::{Client, RequestError};
use http::{Request, header};
use serde::Deserialize;
use serde_json::json;

use super::{BoundPod, Caller, CallerWorkload};

const TOKEN_REVIEW_PATH: &str = "/apis/authentication.k8s.io/v1/tokenreviews";
/// The group that contains all service accounts.
const SERVICE_ACCOUNTS_GROUP: &str = "system:serviceaccounts";

/// Why a token is not accepted.
#[derive(Debug, thiserror::Error)]
pub enum ReviewError {
    #[error("TokenReview request failed: {0}")]
    Request(#[from] RequestError),
    #[error("invalid TokenReview response: {0}")]
    InvalidResponse(#[from] serde_json::Error),
    #[error("the API server does not accept it: {0}")]
    Rejected(String),
    #[error("audiences are {found:?}, expected one of {expected:?}")]
    Audience {
        found: Vec<String>,
        expected: Vec<String>,
    },
    #[error("user {0:?} is not a service account")]
    NoServiceAccount(String),
    #[error(
        "for system:serviceaccount:{namespace}:{service_account} is not bound to a pod by name and uid"
    )]
    NotBound {
        namespace: String,
        service_account: String,
    },
}

/// A TokenReview client.
#[derive(Clone, Debug)]
pub struct TokenReviewer {
    client: Client,
    /// The token must have at least one of these.
    audiences: Vec<String>,
}

impl TokenReviewer {
    /// Tokens must be for one of these audiences.
    pub fn new(client: Client, audiences: Vec<String>) -> Self {
        Self { client, audiences }
    }

    /// Authenticates the bearer of a token.
    ///
    /// # Errors
    /// The token is rejected, or the request to the API server fails.
    pub async fn authenticate(&self, token: &str) -> Result<Caller, ReviewError> {
        let review = json!({
            "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview",
            "spec": {"token": token, "audiences": self.audiences},
        });
        let request = Request::post(TOKEN_REVIEW_PATH)
            .header(header::CONTENT_TYPE, "application/json")
            .body(review.to_string().into_bytes())
            .expect("broken invariant: the path is constant");
        let review: TokenReview = serde_json::from_value(self.client.call(request).await?)?;
        parse_status(review.status, &self.audiences)
    }
}

#[derive(Debug, Deserialize)]
struct TokenReview {
    #[serde(default)]
    status: ReviewStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ReviewStatus {
    authenticated: bool,
    audiences: Vec<String>,
    error: String,
    user: User,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct User {
    username: String,
    groups: Vec<String>,
    extra: BTreeMap<String, Vec<String>>,
}

/// Validates a TokenReview's status and extracts the caller. No I/O.
fn parse_status(status: ReviewStatus, expected: &[String]) -> Result<Caller, ReviewError> {
    if !status.authenticated {
        return Err(ReviewError::Rejected(status.error));
    }
    // A server that returns no audiences has not checked them.
    if !status
        .audiences
        .iter()
        .any(|audience| expected.contains(audience))
    {
        return Err(ReviewError::Audience {
            found: status.audiences,
            expected: expected.to_vec(),
        });
    }
    let User {
        username,
        groups,
        extra,
    } = status.user;
    let parts: Vec<&str> = username.split(':').collect();
    let ["system", "serviceaccount", namespace, account] = parts[..] else {
        return Err(ReviewError::NoServiceAccount(username));
    };
    if namespace.is_empty()
        || account.is_empty()
        || !groups.iter().any(|g| g == SERVICE_ACCOUNTS_GROUP)
    {
        return Err(ReviewError::NoServiceAccount(username));
    }
    let extra_value = |key: &str| {
        let values = extra.get(&format!("authentication.kubernetes.io/{key}"))?;
        values.first().filter(|value| !value.is_empty()).cloned()
    };
    let (Some(name), Some(uid)) = (extra_value("pod-name"), extra_value("pod-uid")) else {
        return Err(ReviewError::NotBound {
            namespace: namespace.to_owned(),
            service_account: account.to_owned(),
        });
    };
    Ok(Caller {
        namespace: namespace.to_owned(),
        service_account: account.to_owned(),
        workload: CallerWorkload::Pod(BoundPod { name, uid }),
        node: extra_value("node-name"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn valid_status() -> serde_json::Value {
        json!({
            "authenticated": true, "audiences": ["istio-ca"],
            "user": {
                "username": "system:serviceaccount:istio-system:ztunnel",
                "groups": ["system:serviceaccounts", "system:authenticated"],
                "extra": {
                    "authentication.kubernetes.io/pod-name": ["ztunnel-a"],
                    "authentication.kubernetes.io/pod-uid": ["u"],
                    "authentication.kubernetes.io/node-name": ["node-a"],
                },
            },
        })
    }

    fn parse(status: serde_json::Value) -> Result<Caller, String> {
        let status = serde_json::from_value(status).expect("a status");
        parse_status(status, &["istio-ca".to_owned()]).map_err(|error| error.to_string())
    }

    #[test]
    fn a_bound_token_names_its_pod_and_node() {
        let caller = parse(valid_status()).expect("accepted");
        assert_eq!(caller.to_string(), "istio-system/ztunnel (pod ztunnel-a)");
        assert_eq!(
            (caller.key().as_str(), caller.node.as_deref()),
            ("u", Some("node-a"))
        );
    }

    #[test]
    fn errors_name_the_invalid_field() {
        let check = |pointer: &str, value: serde_json::Value, reason: &str| {
            let mut status = valid_status();
            *status.pointer_mut(pointer).expect("a field") = value;
            let error = parse(status).expect_err(pointer);
            assert!(error.contains(reason), "{pointer}: {error}");
        };
        let extra = "/user/extra/authentication.kubernetes.io~1";
        check("/authenticated", json!(false), "does not accept");
        check("/audiences", json!([]), "audiences are []");
        check(
            "/audiences",
            json!(["https://kubernetes.default.svc"]),
            "audiences are",
        );
        check(
            "/user/username",
            json!("system:serviceaccount:a"),
            "not a service account",
        );
        check(
            "/user/username",
            json!("system:serviceaccount:a:b:c"),
            "not a service account",
        );
        check(
            "/user/username",
            json!("system:serviceaccount::b"),
            "not a service account",
        );
        check("/user/username", json!("admin"), "not a service account");
        check(
            "/user/groups",
            json!(["system:authenticated"]),
            "not a service account",
        );
        check(&format!("{extra}pod-name"), json!([]), "not bound");
        check(&format!("{extra}pod-uid"), json!([""]), "not bound");
    }
}
