// SPDX-License-Identifier: Apache-2.0
//! Runs the CA: the signing `service`, the `authenticator` of its callers, the `reconciler` that reloads the CA, and
//! the exchange of records between replicas. With an `external` signer, the control plane only has a certificate of its own.

pub(crate) mod authenticator;
pub(crate) mod delayed;
pub(crate) mod external;
mod pods;
pub(crate) mod reconciler;
pub(crate) mod replica_sync;
pub(crate) mod service;

use std::sync::Arc;

use admin_api::istiod::ca::CaReport;
use ca::SharedSecret;

use self::external::ExternalCa;
use self::reconciler::CaContext;

/// What issues the mesh's certificates.
#[derive(Debug, Clone)]
pub(crate) enum MeshCa {
    Own(CaContext),
    External(Arc<ExternalCa>),
}

impl MeshCa {
    pub(crate) fn own(&self) -> Option<&CaContext> {
        match self {
            Self::Own(context) => Some(context),
            Self::External(_) => None,
        }
    }

    /// The state for `/debug/ca`.
    pub(crate) fn report(&self) -> CaReport {
        match self {
            Self::Own(context) => context.report(),
            Self::External(external) => external.report(),
        }
    }

    /// The roots to trust, as PEM. `None` while they are unknown.
    pub(crate) fn roots(&self) -> Option<String> {
        match self {
            Self::Own(context) => Some(context.ca.active().root_bundle_pem().to_owned()),
            Self::External(external) => Some(external.certificate()?.roots_pem()),
        }
    }

    /// The root that new certificates chain to, as PEM.
    pub(crate) fn signing_root(&self) -> Option<String> {
        match self {
            Self::Own(context) => Some(context.ca.active().signing_root_pem().to_owned()),
            Self::External(external) => external.certificate()?.signing_root_pem(),
        }
    }

    /// The secret that a new replica would have, and the one of a CA that is being replaced.
    pub(crate) fn shared_secrets(&self) -> [SharedSecret; 2] {
        match self {
            Self::Own(context) => {
                [context.ca.desired(), context.ca.active()].map(|ca| ca.shared_secret())
            }
            Self::External(external) => [external.secret.clone(), external.secret.clone()],
        }
    }
}
