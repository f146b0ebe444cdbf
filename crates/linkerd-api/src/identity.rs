// SPDX-License-Identifier: Apache-2.0
//! The Identity API: signs a sidecar's CSR for the service account of its token.
//!
//! The status codes are Linkerd's. Why a token or its pod was rejected goes to the log and a counter, not to the caller.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use ca::ReloadableCa;
use ca::authenticate::review::ReviewError;
use ca::authenticate::{
    AUTH_FAILURE_MESSAGE, AuthenticationError, Caller, IdentityDenial, REVIEW_OUTAGE_MESSAGE,
    TokenSource,
};
use ca::signing::{SidecarRequest, SignError};
use linkerd2_proxy_api::identity::identity_server::{Identity, IdentityServer};
use linkerd2_proxy_api::identity::{CertifyRequest, CertifyResponse};
use spiffe::SpiffeId;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

/// The audience of a sidecar's token.
pub const TOKEN_AUDIENCE: &str = "identity.l5d.io";
/// A CSR and a token are about one kilobyte each.
const MAX_REQUEST_BYTES: usize = 64 << 10;
const MAX_NAME_BYTES: usize = 253;
/// A new pod may call before its watch event arrives, and a refused sidecar retries only after 10 s.
const POD_LOOKUPS: usize = 20;
const POD_LOOKUP_INTERVAL: Duration = Duration::from_millis(100);

/// Returns a caller's identity, if its pod matches its token.
pub type Authorize = Box<dyn Fn(&Caller) -> Result<SpiffeId, IdentityDenial> + Send + Sync>;

/// The Identity service.
pub struct IdentityService {
    pub ca: Arc<ReloadableCa>,
    /// Verifies tokens for [`TOKEN_AUDIENCE`].
    pub tokens: TokenSource,
    pub authorize: Authorize,
}

/// Why a certificate was refused.
#[derive(Debug, thiserror::Error)]
enum CertifyError {
    #[error("{0}")]
    Request(&'static str),
    #[error(transparent)]
    Token(#[from] AuthenticationError),
    #[error(transparent)]
    Denied(#[from] Box<IdentityDenial>),
    #[error("requested identity did not match provided token, which is for {0}")]
    OtherIdentity(SpiffeId),
    #[error(transparent)]
    Sign(#[from] SignError),
}

impl CertifyError {
    fn status(&self) -> Status {
        match self {
            Self::Request(reason) => Status::invalid_argument(*reason),
            Self::Token(error) if error.is_outage() => Status::internal(REVIEW_OUTAGE_MESSAGE),
            Self::Token(AuthenticationError::Review(ReviewError::Rejected(reason)))
                if reason.is_empty() =>
            {
                Status::failed_precondition(AUTH_FAILURE_MESSAGE)
            }
            Self::Token(_) => Status::invalid_argument(AUTH_FAILURE_MESSAGE),
            Self::Denied(_) => Status::failed_precondition(AUTH_FAILURE_MESSAGE),
            Self::OtherIdentity(_) => Status::failed_precondition(self.to_string()),
            Self::Sign(error) => Status::new(error.code(), error.to_string()),
        }
    }

    /// The `result` label of the counter.
    fn label(&self) -> &'static str {
        match self {
            Self::Request(_) => "request",
            Self::Token(error) if error.is_outage() => "token_review",
            Self::Token(_) => "token",
            Self::Denied(denial) => denial.label(),
            Self::OtherIdentity(_) => "identity",
            Self::Sign(error) => error.label(),
        }
    }
}

impl IdentityService {
    /// The gRPC routes of the service.
    pub fn routes(self) -> Routes {
        Routes::new(IdentityServer::new(self).max_decoding_message_size(MAX_REQUEST_BYTES))
    }

    async fn issue(&self, request: &CertifyRequest) -> Result<CertifyResponse, CertifyError> {
        let name = request.identity.as_str();
        if name.is_empty() || name.len() > MAX_NAME_BYTES {
            return Err(CertifyError::Request("the identity is missing or too long"));
        }
        let token = str::from_utf8(&request.token).unwrap_or_default().trim();
        if token.is_empty() {
            return Err(CertifyError::Request("the token is missing or not text"));
        }
        let csr = SidecarRequest::parse(&request.certificate_signing_request, name)?;
        let caller = self.tokens.authenticate(token, SystemTime::now()).await?;
        let identity = self.identity(&caller).await.map_err(Box::new)?;
        let requested = self.ca.linkerd().and_then(|domain| domain.id(name));
        if requested.as_ref() != Some(&identity) {
            return Err(CertifyError::OtherIdentity(identity));
        }
        let certificate = self
            .ca
            .sign_sidecar(&csr, &identity, &caller, SystemTime::now())?;
        tracing::debug!(%caller, name, "sidecar certificate issued");
        let intermediates = certificate.intermediates.iter();
        Ok(CertifyResponse {
            leaf_certificate: certificate.leaf.to_vec(),
            intermediate_certificates: intermediates.map(|der| der.to_vec()).collect(),
            valid_until: Some(certificate.not_after.into()),
        })
    }

    async fn identity(&self, caller: &Caller) -> Result<SpiffeId, IdentityDenial> {
        for _ in 1..POD_LOOKUPS {
            match (self.authorize)(caller) {
                Err(IdentityDenial::NoPod { .. } | IdentityDenial::UidMismatch { .. }) => {}
                decision => return decision,
            }
            tokio::time::sleep(POD_LOOKUP_INTERVAL).await;
        }
        (self.authorize)(caller)
    }
}

#[tonic::async_trait]
impl Identity for IdentityService {
    async fn certify(
        &self,
        request: Request<CertifyRequest>,
    ) -> Result<Response<CertifyResponse>, Status> {
        let request = request.get_ref();
        let issued = self.issue(request).await;
        let result = issued
            .as_ref()
            .map_or_else(CertifyError::label, |_| "issued");
        metrics::counter!("culvert_linkerd_certify_total", "result" => result).increment(1);
        issued.map(Response::new).map_err(|error| {
            let requested: String = request.identity.chars().take(MAX_NAME_BYTES).collect();
            tracing::warn!(reason = result, ?requested, %error, "sidecar certificate refused");
            error.status()
        })
    }
}

impl fmt::Debug for IdentityService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdentityService").finish_non_exhaustive()
    }
}
