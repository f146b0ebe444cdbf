// SPDX-License-Identifier: Apache-2.0
//! Authenticates callers by service account JWT, and authorizes the identities that they request.
//!
//! ```text
//!  bearer token ─► keys (JWKS): signature ─► claims: issuer, audience, time, pod ─► Caller
//!           or ─► review: TokenReview at the API server ───────────────────────────────┘
//!  Caller + requested identity + pods ─► node: authorization ─► allowed, or an IdentityDenial
//! ```
//!
//! A machine has no pod. It proves its service account with a token or a certificate, and names its WorkloadEntry.
//!
//! A denied caller gets a generic error; only the log has the reason.

pub mod claims;
#[doc(hidden)]
pub mod fuzzing;
mod keys;
mod node;
pub mod review;

use std::path::Path;
use std::time::SystemTime;

pub use identity::WORKLOAD_ENTRY_HEADER;
pub use identity::tls::{optional_client_auth, verify_client};

use self::claims::{ClaimsError, ExpectedClaims};
use self::keys::{JwksError, JwksFile};
pub use self::node::{
    IdentityDenial, NodeAccount, NodeAccountError, NodeAuthorizer, PodInfo, PodLiveness, PodLookup,
};
use self::review::{ReviewError, TokenReviewer};

/// The error for clients whose token is rejected or whose requested identity is denied.
pub const AUTH_FAILURE_MESSAGE: &str = "authentication failure";
/// The error for clients while the TokenReview API is unavailable.
pub const REVIEW_OUTAGE_MESSAGE: &str = "tokens can't be reviewed now";

/// An authenticated pod or machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    pub namespace: String,
    pub service_account: String,
    pub workload: CallerWorkload,
    /// The node named in the token. Tokens of older clusters have none.
    pub node: Option<String>,
}

/// What runs as a caller's service account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallerWorkload {
    Pod(BoundPod),
    /// A machine outside the cluster. Its credentials prove only the service account, so the name is its own claim.
    Machine {
        entry: String,
    },
}

impl Caller {
    /// The caller's pod; `None` for a machine.
    pub fn pod(&self) -> Option<&BoundPod> {
        match &self.workload {
            CallerWorkload::Pod(pod) => Some(pod),
            CallerWorkload::Machine { .. } => None,
        }
    }

    /// Distinguishes the caller from all other pods and machines.
    pub fn key(&self) -> String {
        match &self.workload {
            CallerWorkload::Pod(pod) => pod.uid.clone(),
            CallerWorkload::Machine { entry } => format!("machine/{}/{entry}", self.namespace),
        }
    }
}

/// The pod that a token was issued for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BoundPod {
    pub name: String,
    pub uid: String,
}

/// Prints `namespace/service-account (pod web)`.
impl std::fmt::Display for Caller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (kind, name) = match &self.workload {
            CallerWorkload::Pod(pod) => ("pod", &pod.name),
            CallerWorkload::Machine { entry } => ("WorkloadEntry", entry),
        };
        write!(
            f,
            "{}/{} ({kind} {name})",
            self.namespace, self.service_account
        )
    }
}

/// Why a token was rejected. For the log; clients get [`AUTH_FAILURE_MESSAGE`].
#[derive(Debug, thiserror::Error)]
pub enum AuthenticationError {
    #[error("token: {0}")]
    Keys(#[from] JwksError),
    #[error("token: {0}")]
    Claims(#[from] ClaimsError),
    #[error("token: {0}")]
    Review(#[from] ReviewError),
}

impl AuthenticationError {
    /// Whether the API server is at fault rather than the token, so that a retry may succeed.
    pub fn is_outage(&self) -> bool {
        matches!(self, Self::Review(ReviewError::Request(_)))
    }

    /// The namespace and service account of a token that is valid except that it names no pod. The binding is checked
    /// last.
    pub fn unbound_account(&self) -> Option<(&str, &str)> {
        match self {
            Self::Claims(ClaimsError::NotBound {
                namespace,
                service_account,
            })
            | Self::Review(ReviewError::NotBound {
                namespace,
                service_account,
            }) => Some((namespace, service_account)),
            _ => None,
        }
    }
}

/// How service account tokens are verified.
#[derive(Debug)]
pub enum TokenSource {
    /// Locally, against a JWKS file.
    Jwks(JwksAuthenticator),
    /// By the API server.
    TokenReview(TokenReviewer),
}

impl TokenSource {
    /// Authenticates the bearer of a token.
    pub async fn authenticate(
        &self,
        token: &str,
        now: SystemTime,
    ) -> Result<Caller, AuthenticationError> {
        match self {
            Self::Jwks(keys) => keys.authenticate(token, now),
            Self::TokenReview(reviewer) => Ok(reviewer.authenticate(token).await?),
        }
    }

    /// The namespace of the token's service account. The token need not be bound to a pod, as istioctl's is not.
    pub async fn namespace(
        &self,
        token: &str,
        now: SystemTime,
    ) -> Result<String, AuthenticationError> {
        match self.authenticate(token, now).await {
            Ok(caller) => Ok(caller.namespace),
            Err(error) => match error.unbound_account() {
                Some((namespace, _)) => Ok(namespace.to_owned()),
                None => Err(error),
            },
        }
    }
}

/// Verifies service account tokens against a JWKS.
#[derive(Debug)]
pub struct JwksAuthenticator {
    keys: JwksFile,
    expected: ExpectedClaims,
}

impl JwksAuthenticator {
    /// Loads `jwks` now, and reloads it whenever it changes.
    pub fn open(jwks: &Path, expected: ExpectedClaims) -> Result<Self, JwksError> {
        Ok(Self {
            keys: JwksFile::open(jwks)?,
            expected,
        })
    }

    /// Authenticates the bearer of a token.
    pub fn authenticate(
        &self,
        token: &str,
        now: SystemTime,
    ) -> Result<Caller, AuthenticationError> {
        let claims = self.keys.verify(token)?;
        Ok(claims::validate(claims, &self.expected, now)?)
    }
}

#[cfg(test)]
mod tests;
