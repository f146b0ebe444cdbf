// SPDX-License-Identifier: Apache-2.0
//! Authorizes certificate requests. A caller may request its own identity; a node proxy may also impersonate the pods
//! on its node. No I/O.
//!
//! Stricter than Istio: a foreign trust domain, a terminated pod and a token that names another node than its pod's are
//! denied.

use std::collections::BTreeSet;
use std::str::FromStr;

use spiffe::{SpiffeError, SpiffeId, TrustDomain};

use super::{BoundPod, Caller, CallerWorkload};

/// A service account whose pods may impersonate the pods on their node (`CA_TRUSTED_NODE_ACCOUNTS`).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeAccount {
    pub namespace: String,
    pub service_account: String,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("node account {0:?}: expected <namespace>/<service account>")]
pub struct NodeAccountError(String);

impl FromStr for NodeAccount {
    type Err = NodeAccountError;

    fn from_str(text: &str) -> Result<Self, NodeAccountError> {
        match text.split_once('/') {
            Some((namespace, account))
                if !namespace.is_empty() && !account.is_empty() && !account.contains('/') =>
            {
                Ok(Self {
                    namespace: namespace.to_owned(),
                    service_account: account.to_owned(),
                })
            }
            _ => Err(NodeAccountError(text.to_owned())),
        }
    }
}

/// Read access to the cluster's pods and WorkloadEntries.
pub trait PodLookup {
    /// The pod of this name, in any phase.
    fn pod(&self, namespace: &str, name: &str) -> Option<PodInfo>;

    /// Whether the node has a pod with this service account that has not terminated.
    fn has_live_pod(&self, node: &str, namespace: &str, service_account: &str) -> bool;

    /// The service account of a WorkloadEntry, if ztunnel captures its traffic.
    fn machine_service_account(&self, namespace: &str, entry: &str) -> Option<&str>;
}

/// The fields of a pod that authorization uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodInfo {
    pub uid: String,
    pub service_account: String,
    /// None until it is scheduled.
    pub node: Option<String>,
    pub liveness: PodLiveness,
}

/// Whether a pod has terminated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodLiveness {
    Live,
    /// Its phase is Succeeded or Failed.
    Terminated,
}

/// Why an identity is denied. Its text is for the log; clients get [`super::AUTH_FAILURE_MESSAGE`] for every
/// denial, so that they cannot probe what runs where.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityDenial {
    #[error("{namespace}/{service_account} is not a trusted node account")]
    NotTrusted {
        namespace: String,
        service_account: String,
    },
    #[error("the caller's pod {namespace}/{name} does not exist")]
    NoPod { namespace: String, name: String },
    #[error("the caller's pod {namespace}/{name} has uid {found}, the token is for {expected}")]
    UidMismatch {
        namespace: String,
        name: String,
        found: String,
        expected: String,
    },
    #[error("the caller's pod {namespace}/{name} runs as {found}, the token is for {expected}")]
    ServiceAccountMismatch {
        namespace: String,
        name: String,
        found: String,
        expected: String,
    },
    #[error("the caller's pod {namespace}/{name} has terminated")]
    Terminated { namespace: String, name: String },
    #[error("the caller's pod {namespace}/{name} is not scheduled to a node")]
    NoNode { namespace: String, name: String },
    #[error(
        "the caller's pod {namespace}/{name} runs on node {found}, the token is for {expected}"
    )]
    NodeMismatch {
        namespace: String,
        name: String,
        found: String,
        expected: String,
    },
    #[error(
        "no WorkloadEntry {namespace}/{entry:?} has this service account and the annotation ambient.istio.io/redirection=enabled"
    )]
    NoEntry { namespace: String, entry: String },
    #[error("a machine may not impersonate")]
    Machine,
    #[error("identity {requested} is not in trust domain {expected}")]
    ForeignTrustDomain {
        requested: SpiffeId,
        expected: TrustDomain,
    },
    #[error("no live pod on node {node} runs as {requested}")]
    NotOnNode { requested: SpiffeId, node: String },
    #[error("the caller's service account is not a valid SPIFFE identity: {0}")]
    InvalidIdentity(SpiffeError),
}

impl IdentityDenial {
    /// The `reason` label of the counters of refusals.
    pub fn label(&self) -> &'static str {
        match self {
            Self::NotTrusted { .. } | Self::Machine => "not_trusted",
            Self::NoEntry { .. } => "no_entry",
            Self::NoPod { .. } => "no_pod",
            Self::UidMismatch { .. } => "other_uid",
            Self::ServiceAccountMismatch { .. } => "other_service_account",
            Self::Terminated { .. } => "ended",
            Self::NoNode { .. } => "no_node",
            Self::NodeMismatch { .. } => "other_node",
            Self::ForeignTrustDomain { .. } => "foreign_trust_domain",
            Self::NotOnNode { .. } => "not_on_node",
            Self::InvalidIdentity(_) => "no_identity",
        }
    }
}

/// Decides which identities a caller may request.
#[derive(Clone, Debug)]
pub struct NodeAuthorizer {
    trust_domain: TrustDomain,
    trusted: BTreeSet<NodeAccount>,
}

impl NodeAuthorizer {
    pub fn new(trust_domain: TrustDomain, trusted: impl IntoIterator<Item = NodeAccount>) -> Self {
        Self {
            trust_domain,
            trusted: trusted.into_iter().collect(),
        }
    }

    pub fn trust_domain(&self) -> &TrustDomain {
        &self.trust_domain
    }

    /// The caller's own identity, if its pod or WorkloadEntry matches its credentials.
    pub fn own_identity(
        &self,
        caller: &Caller,
        pods: &impl PodLookup,
    ) -> Result<SpiffeId, IdentityDenial> {
        match &caller.workload {
            CallerWorkload::Pod(bound) => drop(verified_pod(caller, bound, pods)?),
            CallerWorkload::Machine { entry } => {
                let account = pods.machine_service_account(&caller.namespace, entry);
                if account != Some(&caller.service_account) {
                    let (namespace, entry) = (caller.namespace.clone(), entry.clone());
                    return Err(IdentityDenial::NoEntry { namespace, entry });
                }
            }
        }
        SpiffeId::new(
            &self.trust_domain,
            &caller.namespace,
            &caller.service_account,
        )
        .map_err(IdentityDenial::InvalidIdentity)
    }

    /// Checks that the caller may request a certificate for a pod on its node.
    pub fn may_impersonate(
        &self,
        caller: &Caller,
        requested: &SpiffeId,
        pods: &impl PodLookup,
    ) -> Result<(), IdentityDenial> {
        let bound = caller.pod().ok_or(IdentityDenial::Machine)?;
        self.check_trusted(caller)?;
        let pod = verified_pod(caller, bound, pods)?;
        let Some(node) = pod.node else {
            return Err(IdentityDenial::NoNode {
                namespace: caller.namespace.clone(),
                name: bound.name.clone(),
            });
        };
        if requested.trust_domain() != self.trust_domain.as_str() {
            return Err(IdentityDenial::ForeignTrustDomain {
                requested: requested.clone(),
                expected: self.trust_domain.clone(),
            });
        }
        if !pods.has_live_pod(&node, requested.namespace(), requested.service_account()) {
            return Err(IdentityDenial::NotOnNode {
                requested: requested.clone(),
                node,
            });
        }
        Ok(())
    }

    fn check_trusted(&self, caller: &Caller) -> Result<(), IdentityDenial> {
        let account = NodeAccount {
            namespace: caller.namespace.clone(),
            service_account: caller.service_account.clone(),
        };
        if self.trusted.contains(&account) {
            return Ok(());
        }
        Err(IdentityDenial::NotTrusted {
            namespace: account.namespace,
            service_account: account.service_account,
        })
    }
}

/// The caller's pod, if it exists and is the one that the token was issued for.
fn verified_pod(
    caller: &Caller,
    bound: &BoundPod,
    pods: &impl PodLookup,
) -> Result<PodInfo, IdentityDenial> {
    let (namespace, name) = (caller.namespace.clone(), bound.name.clone());
    let Some(pod) = pods.pod(&namespace, &name) else {
        return Err(IdentityDenial::NoPod { namespace, name });
    };
    if pod.uid != bound.uid {
        return Err(IdentityDenial::UidMismatch {
            namespace,
            name,
            found: pod.uid,
            expected: bound.uid.clone(),
        });
    }
    if pod.service_account != caller.service_account {
        let (found, expected) = (pod.service_account, caller.service_account.clone());
        return Err(IdentityDenial::ServiceAccountMismatch {
            namespace,
            name,
            found,
            expected,
        });
    }
    if pod.liveness == PodLiveness::Terminated {
        return Err(IdentityDenial::Terminated { namespace, name });
    }
    match (&pod.node, &caller.node) {
        (Some(found), Some(expected)) if found != expected => {
            let (found, expected) = (found.clone(), expected.clone());
            Err(IdentityDenial::NodeMismatch {
                namespace,
                name,
                found,
                expected,
            })
        }
        _ => Ok(pod),
    }
}
