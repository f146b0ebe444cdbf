// SPDX-License-Identifier: Apache-2.0
//! Authenticates callers by service account JWT, and authorizes the identities that they request.
//!
//! ```text
//!  bearer token ─► keys (JWKS): signature ─► claims: issuer, audience, time, pod ─► Caller
//!           or ─► review: TokenReview at the API server ───────────────────────────────┘
//!  Caller + requested identity + pods ─► node: authorization ─► allowed, or an IdentityDenial
//! ```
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

/// A pod authenticated by its service account token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    pub namespace: String,
    pub service_account: String,
    pub pod: BoundPod,
    /// The node named in the token. Tokens of older clusters have none.
    pub node: Option<String>,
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
        write!(
            f,
            "{}/{} (pod {})",
            self.namespace, self.service_account, self.pod.name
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
        // The binding is checked last, so these errors mean that all else is valid.
        match self.authenticate(token, now).await {
            Ok(Caller { namespace, .. })
            | Err(
                AuthenticationError::Claims(ClaimsError::NotBound { namespace, .. })
                | AuthenticationError::Review(ReviewError::NotBound { namespace, .. }),
            ) => Ok(namespace),
            Err(error) => Err(error),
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
