// SPDX-License-Identifier: Apache-2.0
//! Authenticates the callers of the CA and of the xDS server.
//!
//! A pod sends a token that is bound to it. A machine names its WorkloadEntry in a header, and proves that entry's
//! identity with its client certificate or, if it has no valid one, with a token that is bound to no pod. A revoked
//! certificate is not valid.

use std::sync::Arc;
use std::time::SystemTime;

use ca::authenticate::{
    AuthenticationError, Caller, CallerWorkload, IdentityDenial, TokenSource,
    WORKLOAD_ENTRY_HEADER, verify_client,
};
use identity::PeerValidity;
use rustls::CertificateError;
use tonic::metadata::MetadataMap;

use super::reconciler::CaContext;
use crate::bearer;
use crate::serving::TlsPeer;

/// Why a caller is not authenticated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallerError {
    #[error("missing bearer token")]
    NoToken,
    #[error(transparent)]
    Token(#[from] AuthenticationError),
    #[error("client certificate: {0}")]
    Certificate(String),
    #[error("client certificate: WorkloadEntry {0:?}: it is revoked")]
    Revoked(String),
    #[error(
        "the mesh has an external signer, so the control plane issues no certificate and serves no machine"
    )]
    ExternalSigner,
    /// The caller has proved its account, but the WorkloadEntry that it names is not its own.
    #[error("{caller}: {denial}")]
    Entry {
        caller: Box<Caller>,
        denial: Box<IdentityDenial>,
    },
}

impl CallerError {
    /// Whether the API server is at fault, so that a retry may succeed.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(self, Self::Token(error) if error.is_outage())
    }

    /// The `reason` label of the counters of refusals.
    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::NoToken => "no_token",
            Self::Token(_) if self.is_outage() => "token_review",
            Self::Token(_) => "token",
            Self::Certificate(_) => "certificate",
            Self::Revoked(_) => "revoked",
            Self::ExternalSigner => "external_signer",
            Self::Entry { .. } => "no_entry",
        }
    }
}

/// A caller that has proved its identity.
#[derive(Debug)]
pub(crate) struct Authenticated {
    pub caller: Caller,
    /// Reports the revocation of its certificate, if it has authenticated with one.
    pub validity: PeerValidity,
}

#[derive(Debug)]
pub(crate) struct Authenticator {
    pub tokens: TokenSource,
    /// `None` with an external signer.
    context: Option<CaContext>,
}

impl Authenticator {
    pub(crate) fn new(tokens: TokenSource, context: Option<CaContext>) -> Arc<Self> {
        Arc::new(Self { tokens, context })
    }

    pub(super) fn own_ca(&self) -> Result<&CaContext, CallerError> {
        self.context.as_ref().ok_or(CallerError::ExternalSigner)
    }

    pub(crate) async fn authenticate(
        &self,
        metadata: &MetadataMap,
        peer: Option<&TlsPeer>,
    ) -> Result<Authenticated, CallerError> {
        let entry = metadata.get(WORKLOAD_ENTRY_HEADER);
        let entry = entry.and_then(|name| name.to_str().ok());
        let peer = peer.filter(|peer| !peer.certificates.is_empty());
        let Some((entry, peer)) = entry.zip(peer) else {
            return self.by_token(metadata, entry).await;
        };
        let refusal = match self.by_certificate(peer, entry) {
            Ok(caller) => return Ok(caller),
            Err(refusal) => refusal,
        };
        // The token has usually expired long ago, so the certificate's error is the useful one.
        let by_token = self.by_token(metadata, Some(entry)).await;
        by_token.map_err(|error| match error {
            CallerError::Entry { .. } => error,
            _ if error.is_outage() => error,
            _ => refusal,
        })
    }

    /// Whether a machine's WorkloadEntry was deleted, or has changed its identity, since it was authenticated.
    pub(crate) fn is_removed_machine(&self, caller: &Caller) -> bool {
        caller.pod().is_none()
            && !self
                .own_ca()
                .is_ok_and(|ca| ca.own_identity(caller).is_ok())
    }

    async fn by_token(
        &self,
        metadata: &MetadataMap,
        entry: Option<&str>,
    ) -> Result<Authenticated, CallerError> {
        let token = bearer::token(metadata).ok_or(CallerError::NoToken)?;
        let caller = match self.tokens.authenticate(token, SystemTime::now()).await {
            Ok(pod) => pod,
            Err(error) => match error.unbound_account().zip(entry) {
                Some((account, entry)) => self.machine(account, entry)?,
                None => return Err(error.into()),
            },
        };
        let validity = PeerValidity::unconditional();
        Ok(Authenticated { caller, validity })
    }

    fn by_certificate(&self, peer: &TlsPeer, entry: &str) -> Result<Authenticated, CallerError> {
        let context = self.own_ca()?;
        let ca = context.ca.active();
        let revocation = context.ca.revocations().checker();
        let verified = verify_client(
            &peer.certificates,
            ca.root_bundle_pem(),
            revocation,
            SystemTime::now(),
        );
        let (presented, validity) = verified.map_err(|error| match error {
            rustls::Error::InvalidCertificate(CertificateError::Revoked) => {
                CallerError::Revoked(entry.to_owned())
            }
            _ => CallerError::Certificate(format!("WorkloadEntry {entry:?}: {error}")),
        })?;

        // Another trust domain may have the same root.
        let own = context.authorizer.trust_domain();
        if presented.trust_domain() != own.as_str() {
            let reason = format!("is for {presented}, not for the trust domain {own}");
            return Err(CallerError::Certificate(reason));
        }
        let account = (presented.namespace(), presented.service_account());
        let caller = self.machine(account, entry)?;
        Ok(Authenticated { caller, validity })
    }

    fn machine(
        &self,
        (namespace, service_account): (&str, &str),
        entry: &str,
    ) -> Result<Caller, CallerError> {
        let caller = Caller {
            namespace: namespace.to_owned(),
            service_account: service_account.to_owned(),
            workload: CallerWorkload::Machine {
                entry: entry.to_owned(),
            },
            node: None,
        };
        match self.own_ca()?.own_identity(&caller) {
            Ok(_) => Ok(caller),
            Err(denial) => Err(CallerError::Entry {
                caller: Box::new(caller),
                denial: Box::new(denial),
            }),
        }
    }
}
