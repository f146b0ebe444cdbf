// SPDX-License-Identifier: Apache-2.0
//! Validates the claims of a JWT whose signature is verified: issuer, audience, validity period and pod binding.
//! No I/O.
//!
//! The format is that of Kubernetes' bound service account tokens (page "Managing Service Accounts").

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::Deserialize;

use super::{BoundPod, Caller, CallerWorkload};

/// The claims that a token must have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedClaims {
    pub issuer: String,
    /// The token must have at least one of these.
    pub audiences: Vec<String>,
    /// The tolerated clock skew.
    pub leeway: Duration,
}

impl ExpectedClaims {
    pub const DEFAULT_LEEWAY: Duration = Duration::from_secs(60);
}

/// The claims as deserialized, before validation.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Claims {
    iss: Option<String>,
    #[serde(default)]
    aud: Audience,
    sub: Option<String>,
    exp: Option<f64>,
    nbf: Option<f64>,
    #[serde(rename = "kubernetes.io")]
    kubernetes: Option<KubernetesClaim>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(untagged)]
enum Audience {
    Single(String),
    Many(Vec<String>),
}

impl Default for Audience {
    fn default() -> Self {
        Self::Many(Vec::new())
    }
}

impl Audience {
    fn names(&self) -> &[String] {
        match self {
            Self::Single(name) => std::slice::from_ref(name),
            Self::Many(names) => names,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
struct KubernetesClaim {
    namespace: Option<String>,
    serviceaccount: Option<ObjectRef>,
    pod: Option<ObjectRef>,
    node: Option<ObjectRef>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
struct ObjectRef {
    #[serde(default)]
    name: String,
    #[serde(default)]
    uid: String,
}

/// Why the claims are invalid.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum ClaimsError {
    #[error("issuer is {found:?}, expected {expected:?}")]
    Issuer {
        found: Option<String>,
        expected: String,
    },
    #[error("audiences are {found:?}, expected one of {expected:?}")]
    Audience {
        found: Vec<String>,
        expected: Vec<String>,
    },
    #[error("has no expiry")]
    NoExpiry,
    #[error("expired at {0} (seconds since 1970)")]
    Expired(f64),
    #[error("is not valid before {0} (seconds since 1970)")]
    NotYetValid(f64),
    #[error("subject is {0:?}, expected system:serviceaccount:<namespace>:<name>")]
    Subject(Option<String>),
    #[error(
        "subject {subject:?} and the claim kubernetes.io ({namespace:?}, {service_account:?}) contradict each other"
    )]
    Contradiction {
        subject: String,
        namespace: Option<String>,
        service_account: Option<String>,
    },
    #[error("for {namespace}/{service_account} is not bound to a pod by name and uid")]
    NotBound {
        namespace: String,
        service_account: String,
    },
}

/// Validates the claims and returns the caller that they identify.
pub(super) fn validate(
    claims: Claims,
    expected: &ExpectedClaims,
    now: SystemTime,
) -> Result<Caller, ClaimsError> {
    if claims.iss.as_ref() != Some(&expected.issuer) {
        return Err(ClaimsError::Issuer {
            found: claims.iss,
            expected: expected.issuer.clone(),
        });
    }
    if !claims
        .aud
        .names()
        .iter()
        .any(|name| expected.audiences.contains(name))
    {
        return Err(ClaimsError::Audience {
            found: claims.aud.names().to_vec(),
            expected: expected.audiences.clone(),
        });
    }
    check_time(&claims, expected.leeway, now)?;
    let Some((namespace, service_account)) = claims.sub.as_deref().and_then(split_subject) else {
        return Err(ClaimsError::Subject(claims.sub));
    };
    let (namespace, service_account) = (namespace.to_owned(), service_account.to_owned());
    let Some(kubernetes) = claims.kubernetes else {
        return Err(ClaimsError::NotBound {
            namespace,
            service_account,
        });
    };
    let claimed_account = kubernetes.serviceaccount.map(|account| account.name);
    if kubernetes.namespace.as_ref() != Some(&namespace)
        || claimed_account.as_ref() != Some(&service_account)
    {
        return Err(ClaimsError::Contradiction {
            subject: claims.sub.unwrap_or_default(),
            namespace: kubernetes.namespace,
            service_account: claimed_account,
        });
    }
    match kubernetes.pod {
        Some(ObjectRef { name, uid }) if !name.is_empty() && !uid.is_empty() => Ok(Caller {
            namespace,
            service_account,
            workload: CallerWorkload::Pod(BoundPod { name, uid }),
            node: kubernetes
                .node
                .map(|node| node.name)
                .filter(|name| !name.is_empty()),
        }),
        _ => Err(ClaimsError::NotBound {
            namespace,
            service_account,
        }),
    }
}

fn check_time(claims: &Claims, leeway: Duration, now: SystemTime) -> Result<(), ClaimsError> {
    let now = now
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs_f64();
    let leeway = leeway.as_secs_f64();
    match claims.exp {
        None => return Err(ClaimsError::NoExpiry),
        Some(expiry) if expiry + leeway <= now => return Err(ClaimsError::Expired(expiry)),
        Some(_) => {}
    }
    match claims.nbf {
        Some(not_before) if not_before - leeway > now => Err(ClaimsError::NotYetValid(not_before)),
        _ => Ok(()),
    }
}

fn split_subject(subject: &str) -> Option<(&str, &str)> {
    let mut parts = subject.strip_prefix("system:serviceaccount:")?.split(':');
    let (namespace, name) = (parts.next()?, parts.next()?);
    (parts.next().is_none() && !namespace.is_empty() && !name.is_empty())
        .then_some((namespace, name))
}
