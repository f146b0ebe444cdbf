// SPDX-License-Identifier: Apache-2.0
//! The control plane's namespace and revision, and the object names derived from them.

pub use proto::workload::egress::Mode as EgressMode;

use crate::consent::Consent;
use crate::wellknown;

/// The revision used when none is set.
pub(crate) const DEFAULT_REVISION: &str = "default";
/// The name of the control plane's Service in the default revision.
pub const SERVICE: &str = "istiod";
/// The namespace and revision of this control plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Installation {
    /// Holds the CA's Secrets, the Leases and the mesh configuration.
    pub namespace: String,
    /// Has the gateway that serves Kubernetes' Ingresses, and its Service.
    pub ingress_namespace: String,
    /// None for the default revision.
    pub revision: Option<String>,
    /// None unless Linkerd support is enabled.
    pub linkerd: Option<linkerd_policy::Settings>,
    /// Whether AuthorizationPolicies may refer to CiliumCIDRGroups.
    pub cidr_groups: bool,
    /// Whether proxies get the NetworkPolicies, and the labels of pods.
    pub enforces_network_policy: bool,
    /// Whether they get the CiliumNetworkPolicies too.
    pub enforces_cilium_policy: bool,
    /// The namespaces whose pods may exempt traffic from capture.
    pub exclusion_namespaces: Vec<String>,
    pub egress: EgressSettings,
    pub consent: Consent,
    /// Whether a request to another cluster passes one waypoint. If not, across networks it passes that of each cluster.
    pub single_waypoint: bool,
    pub remote_trust_domains: spiffe::RemoteTrustDomains,
}

/// What the operator lets pods reach outside the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EgressSettings {
    pub mode: EgressMode,
    /// The namespaces whose ServiceEntries count for all pods, besides the root namespace.
    pub entry_namespaces: Vec<String>,
}

/// Reads a mode as a setting or a label spells it.
pub fn egress_mode(text: &str) -> Option<EgressMode> {
    match text {
        "allow" => Some(EgressMode::Allow),
        "audit" => Some(EgressMode::Audit),
        "deny" => Some(EgressMode::Deny),
        _ => None,
    }
}

impl Installation {
    /// `revisions` is the control plane's revision, followed by its tags.
    pub fn new(namespace: String, revisions: &[String]) -> Self {
        let revision = revisions.first().filter(|name| *name != DEFAULT_REVISION);
        Self {
            consent: Consent {
                operator_namespaces: [namespace.clone()].into(),
                ..Consent::default()
            },
            ingress_namespace: namespace.clone(),
            namespace,
            revision: revision.cloned(),
            linkerd: None,
            cidr_groups: false,
            enforces_network_policy: false,
            enforces_cilium_policy: false,
            exclusion_namespaces: Vec::new(),
            egress: EgressSettings::default(),
            single_waypoint: true,
            remote_trust_domains: spiffe::RemoteTrustDomains::default(),
        }
    }

    /// `base`, with the revision as suffix unless it is the default one.
    pub fn name(&self, base: &str) -> String {
        match &self.revision {
            Some(revision) => format!("{base}-{revision}"),
            None => base.to_owned(),
        }
    }

    /// The revision's name for `base`, then `base` itself if that differs.
    pub fn names(&self, base: &str) -> Vec<String> {
        let mut names = vec![self.name(base), base.to_owned()];
        names.dedup();
        names
    }

    /// The host names of the control plane's Service, the revision's own first.
    pub fn hosts(&self) -> Vec<String> {
        let host = |name| format!("{name}.{}.svc", self.namespace);
        self.names(SERVICE).into_iter().map(host).collect()
    }

    /// The ConfigMaps that may hold the mesh configuration; the first that exists is used.
    pub fn mesh_config_maps(&self) -> Vec<String> {
        self.names(wellknown::MESH_CONFIG)
    }
}
