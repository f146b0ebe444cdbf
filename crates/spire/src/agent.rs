// SPDX-License-Identifier: Apache-2.0
//! What both APIs share: the agent's socket, the choice among its SVIDs, and the errors.

use std::path::{Path, PathBuf};

use identity::{CertificateError, WorkloadCertificate};
use spiffe::SpiffeId;
use tonic::transport::{Channel, Endpoint};
use zeroize::Zeroizing;

/// Why the agent gives no certificate. Each message follows the agent's name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AgentError {
    #[error("is unreachable: {0}")]
    Unreachable(String),
    #[error("returned {:?}: {}", .0.code(), .0.message())]
    Status(#[from] tonic::Status),
    #[error("closed the stream")]
    Closed,
    #[error("has no registration entry for {0} that matches this node and pod")]
    NoEntry(SpiffeId),
    #[error("serves {found}, but the mesh's trust domain is {expected}")]
    OtherTrustDomain { found: String, expected: String },
    #[error("has nothing to attest: HOST_PROC {} cannot be read: {error}", path.display())]
    Processes {
        path: PathBuf,
        error: std::io::Error,
    },
    #[error("sent an unusable certificate: {0}")]
    Certificate(#[from] CertificateError),
}

#[derive(Debug)]
pub(crate) struct Agent {
    address: String,
    pub(crate) name: String,
}

impl Agent {
    pub(crate) fn new(socket: &Path) -> Self {
        Self {
            address: format!("unix:{}", socket.display()),
            name: format!("the SPIRE agent at {}", socket.display()),
        }
    }

    pub(crate) async fn connect(&self) -> Result<Channel, AgentError> {
        let connecting = async { Endpoint::from_shared(self.address.clone())?.connect().await };
        connecting.await.map_err(|error| {
            // tonic's own message is only "transport error".
            let cause = std::error::Error::source(&error).unwrap_or(&error);
            AgentError::Unreachable(cause.to_string())
        })
    }

    pub(crate) fn failure(&self, error: &AgentError) -> CertificateError {
        CertificateError::Feed(format!("{} {error}", self.name))
    }
}

/// A chain, as concatenated DER, and its key.
pub(crate) struct Svid {
    pub(crate) chain: Vec<u8>,
    pub(crate) key: Zeroizing<Vec<u8>>,
}

/// The first SVID of this identity. Others may have SPIFFE IDs that are not in the mesh's form.
pub(crate) fn select(
    svids: &[Svid],
    identity: &SpiffeId,
    roots: &[u8],
) -> Result<WorkloadCertificate, AgentError> {
    for svid in svids {
        match WorkloadCertificate::from_der(&svid.chain, roots, &svid.key) {
            Ok(certificate) if certificate.identity() == identity => return Ok(certificate),
            Ok(other) if other.identity().trust_domain() != identity.trust_domain() => {
                return Err(AgentError::OtherTrustDomain {
                    found: other.identity().to_string(),
                    expected: identity.trust_domain().to_owned(),
                });
            }
            Ok(_) | Err(CertificateError::NoIdentity) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(AgentError::NoEntry(identity.clone()))
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, SanType};

    use super::*;

    const WEB: &str = "spiffe://cluster.local/ns/shop/sa/web";

    fn svid(id: &str) -> Svid {
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::URI(id.try_into().unwrap())];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        Svid {
            chain: params.self_signed(&key).unwrap().der().to_vec(),
            key: key.serialize_der().into(),
        }
    }

    fn select_web(ids: &[&str]) -> Result<WorkloadCertificate, AgentError> {
        let roots = [(); 2]
            .map(|()| svid("spiffe://cluster.local").chain)
            .concat();
        select(
            &Vec::from_iter(ids.iter().map(|id| svid(id))),
            &WEB.parse().unwrap(),
            &roots,
        )
    }

    #[test]
    fn the_mesh_identity_is_found_behind_other_entries() {
        let found = select_web(&[
            "spiffe://cluster.local/database",
            "spiffe://cluster.local/ns/shop/sa/other",
            WEB,
        ])
        .unwrap();
        assert_eq!(found.identity().as_str(), WEB);
        assert_eq!(found.root_chain().len(), 2);
    }

    #[test]
    fn another_identity_is_never_used() {
        assert!(matches!(
            select_web(&["spiffe://cluster.local/ns/shop/sa/other"]),
            Err(AgentError::NoEntry(_))
        ));
        assert!(matches!(
            select_web(&["spiffe://example.org/ns/shop/sa/web"]),
            Err(AgentError::OtherTrustDomain { .. })
        ));
    }
}
