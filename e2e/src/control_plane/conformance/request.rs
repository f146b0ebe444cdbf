// SPDX-License-Identifier: Apache-2.0
//! One `CreateCertificate` request to the CA, and its result.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use identity::{
    ControlPlane, ControlPlaneConfig, IMPERSONATED_IDENTITY, RootSource, Secret, TokenSource,
};
use prost_types::value::Kind;
use prost_types::{Struct, Value};
use proto::ca::IstioCertificateRequest;
use proto::ca::istio_certificate_service_client::IstioCertificateServiceClient;
use spiffe::SpiffeId;
use tonic::Code;

use super::CaUnderTest;
use crate::workloads::cert_probe;
use crate::workloads::cert_probe::signing_request;

/// The requested certificate validity, in seconds.
pub(super) const VALIDITY_SECS: i64 = 600;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A CSR with the caller's credentials.
#[derive(Debug, Clone)]
pub(super) struct CertRequest {
    token: Option<String>,
    cluster_id: String,
    /// The identity that a proxy impersonates. `None` requests the caller's own.
    identity: Option<String>,
    csr: String,
    key: String,
}

/// The CA's decision.
#[derive(Debug)]
pub(super) enum SignResult {
    /// The chain, leaf first and roots last.
    Issued(Vec<String>),
    /// The gRPC status message.
    Rejected(String),
}

impl CertRequest {
    /// A valid request: a proxy impersonates a service account on its node.
    pub(super) fn new(ca: &CaUnderTest, token: &str, identity: &SpiffeId) -> Result<Self> {
        let (csr, key) = signing_request(identity)?;
        Ok(Self {
            token: Some(token.to_owned()),
            cluster_id: ca.cluster_id.clone(),
            identity: Some(identity.to_string()),
            csr,
            key,
        })
    }

    /// Replaces or removes the token.
    pub(super) fn with_token(mut self, token: Option<String>) -> Self {
        self.token = token;
        self
    }

    /// Replaces the cluster ID. An empty ID means none.
    pub(super) fn with_cluster_id(mut self, id: &str) -> Self {
        id.clone_into(&mut self.cluster_id);
        self
    }

    /// Replaces the impersonated identity, without validating it.
    pub(super) fn impersonating(mut self, identity: Option<&str>) -> Self {
        self.identity = identity.map(str::to_owned);
        self
    }

    /// Replaces the CSR and its key.
    pub(super) fn with_csr(mut self, csr: String, key: String) -> Self {
        (self.csr, self.key) = (csr, key);
        self
    }

    /// Sends the request once.
    ///
    /// # Errors
    /// The CA is unreachable, or fails with a status that is not a rejection.
    pub(super) async fn send(&self, ca: &CaUnderTest) -> Result<SignResult> {
        let timeout = ca.patience;
        let result = tokio::time::timeout(timeout, self.send_without_timeout(ca)).await;
        result.with_context(|| format!("no response within {timeout:?}"))?
    }

    async fn send_without_timeout(&self, ca: &CaUnderTest) -> Result<SignResult> {
        let token = self.token.clone();
        let control_plane = ControlPlane::new(ControlPlaneConfig {
            address: format!("https://{}", ca.address),
            root: RootSource::File(ca.roots.clone()),
            token: token.map_or(TokenSource::None, |token| {
                TokenSource::Literal(Secret::from(token))
            }),
            cluster_id: self.cluster_id.clone(),
            alt_hostname: None,
            headers: Vec::new(),
        })?;
        let message = IstioCertificateRequest {
            csr: self.csr.clone(),
            validity_duration: VALIDITY_SECS,
            metadata: self.identity.as_deref().map(impersonation_metadata),
        };
        let mut client = IstioCertificateServiceClient::new(control_plane.channel().await?);
        match client.create_certificate(message).await {
            Ok(response) => Ok(SignResult::Issued(response.into_inner().cert_chain)),
            Err(status) => match status.code() {
                Code::Unauthenticated | Code::PermissionDenied | Code::InvalidArgument => {
                    Ok(SignResult::Rejected(status.message().to_owned()))
                }
                code => bail!("unexpected status {code:?}: {}", status.message()),
            },
        }
    }

    /// Retries until the certificate is issued, because the CA learns of new pods asynchronously.
    pub(super) async fn wait_issued(&self, ca: &CaUnderTest) -> Result<IssuedCert> {
        let deadline = tokio::time::Instant::now() + ca.patience;
        loop {
            match self.send(ca).await? {
                SignResult::Issued(chain) => {
                    return Ok(IssuedCert {
                        leaf: cert_probe::describe_leaf(&chain)?,
                        chain,
                        key: self.key.clone(),
                    });
                }
                SignResult::Rejected(message) if tokio::time::Instant::now() > deadline => {
                    bail!("rejected: {message}")
                }
                SignResult::Rejected(_) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Retries until the request is rejected, because the CA learns of removed pods asynchronously.
    pub(super) async fn wait_rejected(&self, ca: &CaUnderTest) -> Result<()> {
        let deadline = tokio::time::Instant::now() + ca.patience;
        while let SignResult::Issued(_) = self.send(ca).await? {
            if tokio::time::Instant::now() > deadline {
                bail!("certificate still issued after {:?}", ca.patience);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        Ok(())
    }

    /// Sends the request once and fails unless it is rejected.
    pub(super) async fn expect_rejected(&self, ca: &CaUnderTest) -> Result<()> {
        match self.send(ca).await? {
            SignResult::Issued(_) => bail!("a certificate was issued"),
            SignResult::Rejected(_) => Ok(()),
        }
    }
}

/// An issued certificate with its chain and key.
pub(super) struct IssuedCert {
    pub(super) leaf: cert_probe::CertReport,
    pub(super) chain: Vec<String>,
    pub(super) key: String,
}

fn impersonation_metadata(identity: &str) -> Struct {
    let value = Value {
        kind: Some(Kind::StringValue(identity.to_owned())),
    };
    Struct {
        fields: BTreeMap::from([(IMPERSONATED_IDENTITY.to_owned(), value)]),
    }
}
