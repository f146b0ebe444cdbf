// SPDX-License-Identifier: Apache-2.0
//! Istio's certificate signing service (gRPC).
//!
//! An authenticated caller gets a certificate for its own identity or, as a node proxy, for a pod on
//! its node. The reason for a denial goes to the log and a counter, not to the caller.

use std::sync::Arc;
use std::time::SystemTime;

use ca::authenticate::{AUTH_FAILURE_MESSAGE, Caller, IdentityDenial, REVIEW_OUTAGE_MESSAGE};
use ca::signing::SignError;
use proto::ca::istio_certificate_service_server::IstioCertificateService;
use proto::ca::{IstioCertificateRequest, IstioCertificateResponse};
use spiffe::{SpiffeError, SpiffeId};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use super::authenticator::{Authenticator, CallerError};
use super::pods::IndexedPods;
use super::reconciler::CaContext;
use crate::serving::TlsPeer;

/// The key in a request's metadata that names the identity to impersonate.
const IMPERSONATED_IDENTITY: &str = "ImpersonatedIdentity";
/// The header that names the cluster that issued the token.
const CLUSTER_ID: &str = "clusterid";

/// The certificate service.
#[derive(Debug, Clone)]
pub(crate) struct CaService {
    /// Authenticates callers.
    pub callers: Arc<Authenticator>,
    /// The id of this cluster.
    pub cluster_id: Arc<str>,
}

/// Why a certificate request failed.
#[derive(Debug, thiserror::Error)]
enum CsrError {
    #[error(transparent)]
    Caller(#[from] CallerError),
    #[error("the request names cluster {0:?}")]
    Cluster(String),
    #[error("an impersonation request must name its cluster")]
    NoCluster,
    #[error("{caller} requested an invalid identity: {error}")]
    Identity {
        caller: Box<Caller>,
        error: SpiffeError,
    },
    #[error("{caller}: {denial}")]
    Denied {
        caller: Box<Caller>,
        denial: Box<IdentityDenial>,
    },
    #[error("{caller} requested {identity}: {error}")]
    Sign {
        caller: Box<Caller>,
        identity: SpiffeId,
        error: SignError,
    },
}

impl CsrError {
    /// The status for the client. It has details only on an invalid request or a CA outside its validity period.
    fn status(&self) -> Status {
        match self {
            Self::Sign { error, .. } if error.code() == tonic::Code::InvalidArgument => {
                Status::invalid_argument(error.to_string())
            }
            // The caller is authorized, so it may learn that the CA is at fault.
            Self::Sign { error, .. } if error.is_ca_outside_validity() => {
                Status::new(error.code(), error.to_string())
            }
            Self::Sign { error, .. } => {
                Status::new(error.code(), "the certificate can't be signed")
            }
            Self::Caller(error @ CallerError::ExternalSigner) => {
                Status::failed_precondition(error.to_string())
            }
            Self::Caller(error) if error.is_outage() => Status::unavailable(REVIEW_OUTAGE_MESSAGE),
            Self::Caller(_)
            | Self::Cluster(_)
            | Self::NoCluster
            | Self::Identity { .. }
            | Self::Denied { .. } => Status::unauthenticated(AUTH_FAILURE_MESSAGE),
        }
    }

    /// The `reason` label of the counter.
    fn label(&self) -> &'static str {
        match self {
            Self::Caller(error) => error.label(),
            Self::Cluster(_) | Self::NoCluster => "cluster",
            Self::Identity { .. } => "identity",
            Self::Denied { denial, .. } => denial.label(),
            Self::Sign { error, .. } => error.label(),
        }
    }
}

#[tonic::async_trait]
impl IstioCertificateService for CaService {
    async fn create_certificate(
        &self,
        request: Request<IstioCertificateRequest>,
    ) -> Result<Response<IstioCertificateResponse>, Status> {
        metrics::counter!("citadel_server_csr_count_total").increment(1);
        metrics::counter!("citadel_server_csr_count").increment(1);
        let (metadata, extensions, request) = request.into_parts();
        match self.issue(&metadata, extensions.get(), &request).await {
            Ok(cert_chain) => {
                metrics::counter!("citadel_server_success_cert_issuance_count_total").increment(1);
                metrics::counter!("citadel_server_success_cert_issuance_count").increment(1);
                Ok(Response::new(IstioCertificateResponse { cert_chain }))
            }
            Err(failure) => {
                let reason = failure.label();
                metrics::counter!("culvert_ca_refused_total", "reason" => reason).increment(1);
                tracing::warn!(reason, error = %failure, "certificate refused");
                Err(failure.status())
            }
        }
    }
}

impl CaService {
    async fn issue(
        &self,
        metadata: &MetadataMap,
        peer: Option<&TlsPeer>,
        request: &IstioCertificateRequest,
    ) -> Result<Vec<String>, CsrError> {
        let context = self.callers.own_ca()?;
        let now = SystemTime::now();
        let caller = self.callers.authenticate(metadata, peer).await?.caller;
        let cluster = self.check_cluster(metadata)?;
        let identity = match impersonated(request) {
            Some(text) => {
                // Impersonation is authorized against this cluster's pods, so the request must name it.
                cluster.ok_or(CsrError::NoCluster)?;
                self.impersonated_identity(&caller, text)?
            }
            None => self.own_identity(&caller)?,
        };
        let signed = context.ca.sign(
            &request.csr,
            &identity,
            &caller,
            request.validity_duration,
            now,
        );
        let mut chain = match signed {
            Ok(chain) => chain,
            Err(error) => {
                return Err(CsrError::Sign {
                    caller: Box::new(caller),
                    identity,
                    error,
                });
            }
        };
        if let Some(roots) = chain.last_mut() {
            roots.push_str(context.index.read().extra_roots());
        }
        tracing::debug!(%caller, %identity, "certificate issued");
        Ok(chain)
    }

    /// Checks that the request names this cluster or none.
    fn check_cluster(&self, metadata: &MetadataMap) -> Result<Option<LocalCluster>, CsrError> {
        let Some(value) = metadata.get(CLUSTER_ID) else {
            return Ok(None);
        };
        match value.to_str().unwrap_or("not text") {
            "" => Ok(None),
            id if *id == *self.cluster_id => Ok(Some(LocalCluster)),
            other => Err(CsrError::Cluster(other.to_owned())),
        }
    }

    fn own_identity(&self, caller: &Caller) -> Result<SpiffeId, CsrError> {
        let decision = self.callers.own_ca()?.own_identity(caller);
        decision.map_err(|denial| CsrError::Denied {
            caller: Box::new(caller.clone()),
            denial: Box::new(denial),
        })
    }

    fn impersonated_identity(&self, caller: &Caller, text: &str) -> Result<SpiffeId, CsrError> {
        let identity: SpiffeId = text.parse().map_err(|error| CsrError::Identity {
            caller: Box::new(caller.clone()),
            error,
        })?;
        let CaContext {
            authorizer, index, ..
        } = self.callers.own_ca()?;
        let decision = authorizer.may_impersonate(caller, &identity, &IndexedPods(&index.read()));
        decision.map_err(|denial| CsrError::Denied {
            caller: Box::new(caller.clone()),
            denial: Box::new(denial),
        })?;
        Ok(identity)
    }
}

/// Proof that the request names this cluster.
struct LocalCluster;

/// The identity to impersonate. A value that is not a string yields an empty, invalid identity.
fn impersonated(request: &IstioCertificateRequest) -> Option<&str> {
    let value = request
        .metadata
        .as_ref()?
        .fields
        .get(IMPERSONATED_IDENTITY)?;
    match &value.kind {
        Some(prost_types::value::Kind::StringValue(text)) => Some(text),
        _ => Some(""),
    }
}
