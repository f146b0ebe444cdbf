// SPDX-License-Identifier: Apache-2.0
//! gRPC client for Istio's CA (`IstioCertificateService`).
//!
//! Sends a CSR and returns the certificate chain, both as PEM text. It neither handles keys nor parses the chain.

use std::collections::BTreeMap;
use std::time::Duration;

use prost_types::value::Kind;
use prost_types::{Struct, Value};
use proto::ca::IstioCertificateRequest;
use proto::ca::istio_certificate_service_client::IstioCertificateServiceClient;
use spiffe::SpiffeId;
use tokio::sync::Mutex;

use crate::{
    AuthenticatedChannel, BoxFuture, CertificateDirectory, CertificateError, ControlPlane,
    error_chain,
};

/// The metadata key with which a node proxy names the workload that it impersonates.
pub const IMPERSONATED_IDENTITY: &str = "ImpersonatedIdentity";

/// A certificate signing request (CSR).
#[derive(Debug, Clone)]
pub struct CsrRequest {
    /// The CSR in PEM, signed with the new certificate's key.
    pub csr_pem: String,
    /// The identity to certify.
    pub identity: SpiffeId,
    /// The requested lifetime.
    pub ttl: Duration,
}

/// A CA that signs CSRs.
pub trait CaClient: Send + Sync {
    /// Returns the chain as PEM elements: leaf first, root bundle last.
    fn sign(&self, request: CsrRequest) -> BoxFuture<'_, Result<Vec<String>, CertificateError>>;

    /// For messages.
    fn name(&self) -> &str {
        "the CA"
    }

    /// Where each new certificate and its key are stored, if anywhere. A restarted process begins with that one.
    fn output(&self) -> Option<&CertificateDirectory> {
        None
    }
}

/// Client for Istio's certificate service.
pub struct IstioCa {
    control_plane: ControlPlane,
    mode: RequestMode,
    output: Option<CertificateDirectory>,
    /// Reused across requests; replaced after an `Unavailable` status or a change of roots.
    cached: Mutex<Option<CachedChannel>>,
}

/// A channel and the roots that its server was verified against.
struct CachedChannel {
    channel: AuthenticatedChannel,
    roots: Option<Vec<u8>>,
}

/// Which identity the client requests certificates for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestMode {
    /// The node's workloads, which the caller's service account may impersonate.
    Impersonate,
    /// The caller's own identity.
    OwnIdentity,
}

impl IstioCa {
    /// A client for a node proxy, which impersonates its workloads. Connects on the first request.
    pub fn new(control_plane: ControlPlane) -> Self {
        Self {
            control_plane,
            mode: RequestMode::Impersonate,
            output: None,
            cached: Mutex::new(None),
        }
    }

    /// A client that does not impersonate: the CA certifies only the identity of the client's token.
    pub fn for_own_identity(control_plane: ControlPlane) -> Self {
        Self {
            mode: RequestMode::OwnIdentity,
            ..Self::new(control_plane)
        }
    }

    /// Stores each new certificate and its key in `directory`.
    #[must_use]
    pub fn with_output(mut self, directory: Option<CertificateDirectory>) -> Self {
        self.output = directory;
        self
    }

    async fn channel(&self) -> Result<AuthenticatedChannel, String> {
        // An open connection would keep authenticating with the certificate of its handshake, which expires.
        if self.control_plane.has_client_certificate() {
            let channel = self.control_plane.channel().await;
            return channel.map_err(|error| error_chain(&error));
        }
        let mut cached = self.cached.lock().await;
        let roots = self.control_plane.root_file();
        if let Some(cached) = &*cached
            && cached.roots == roots
        {
            return Ok(cached.channel.clone());
        }
        match (self.control_plane.channel().await, &mut *cached) {
            (Ok(channel), cached) => {
                let fresh = CachedChannel { channel, roots };
                Ok(cached.insert(fresh).channel.clone())
            }
            // A partly updated root file must not cost us a working channel.
            (Err(error), Some(cached)) => {
                tracing::warn!(%error, "failed to connect to the CA with the new roots, keeping the existing channel");
                Ok(cached.channel.clone())
            }
            (Err(error), None) => Err(error_chain(&error)),
        }
    }

    async fn create(&self, request: CsrRequest) -> Result<Vec<String>, String> {
        let mut client = IstioCertificateServiceClient::new(self.channel().await?);
        let message = IstioCertificateRequest {
            csr: request.csr_pem,
            validity_duration: i64::try_from(request.ttl.as_secs()).unwrap_or(i64::MAX),
            metadata: match self.mode {
                RequestMode::Impersonate => Some(impersonate(&request.identity)),
                RequestMode::OwnIdentity => None,
            },
        };
        match client.create_certificate(message).await {
            Ok(response) => Ok(response.into_inner().cert_chain),
            Err(status) => {
                // The next request reconnects, with the current roots.
                if status.code() == tonic::Code::Unavailable {
                    *self.cached.lock().await = None;
                }
                Err(format!(
                    "{}: {}",
                    self.control_plane.address(),
                    describe(&status)
                ))
            }
        }
    }
}

impl CaClient for IstioCa {
    fn sign(&self, request: CsrRequest) -> BoxFuture<'_, Result<Vec<String>, CertificateError>> {
        Box::pin(async move {
            let identity = request.identity.clone();
            self.create(request)
                .await
                .map_err(|reason| CertificateError::Ca { identity, reason })
        })
    }

    fn name(&self) -> &str {
        self.control_plane.address()
    }

    fn output(&self) -> Option<&CertificateDirectory> {
        self.output.as_ref()
    }
}

fn impersonate(identity: &SpiffeId) -> Struct {
    let value = Value {
        kind: Some(Kind::StringValue(identity.to_string())),
    };
    Struct {
        fields: BTreeMap::from([(IMPERSONATED_IDENTITY.into(), value)]),
    }
}

fn describe(status: &tonic::Status) -> String {
    let mut text = format!("{:?}: {}", status.code(), status.message());
    if let Some(source) = std::error::Error::source(status) {
        text.push_str(": ");
        text.push_str(&error_chain(source));
    } else if matches!(
        status.code(),
        tonic::Code::Unauthenticated | tonic::Code::Internal
    ) {
        // A CA gives its caller no reason for these.
        text.push_str(" (see the CA's log)");
    }
    text
}
