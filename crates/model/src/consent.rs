// SPDX-License-Identifier: Apache-2.0
//! What the operator lets the objects of one namespace do to other namespaces.
//!
//! These are the settings. The index applies them, together with the consent that namespaces give each other.

use std::collections::BTreeSet;

/// In a list of namespaces, stands for all of them.
pub const ALL_NAMESPACES: &str = "*";

/// The operator's consent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Consent {
    /// The control plane's namespace and the mesh's root namespace. Their objects are the operator's own.
    pub operator_namespaces: BTreeSet<String>,
    /// The other namespaces whose network and east-west Gateways count.
    pub network_gateways: BTreeSet<String>,
    /// The other namespaces whose Gateways may get pods with access to their node.
    pub privileged_gateways: BTreeSet<String>,
    pub istio_gateways: IstioGatewayScope,
}

/// The gateways in other namespaces that an Istio Gateway may configure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum IstioGatewayScope {
    /// None: `PILOT_SCOPE_GATEWAY_TO_NAMESPACE`.
    OwnNamespace,
    /// Those that the control plane does not deploy: `PILOT_ENABLE_STRICT_GATEWAY_MERGING`.
    #[default]
    Unmanaged,
    /// All that its selector matches.
    All,
}

impl Consent {
    pub fn is_operator(&self, namespace: &str) -> bool {
        self.operator_namespaces.contains(namespace)
    }

    pub fn allows_network_gateways(&self, namespace: &str) -> bool {
        self.is_operator(namespace) || is_listed(&self.network_gateways, namespace)
    }

    pub fn allows_privileged_gateways(&self, namespace: &str) -> bool {
        self.is_operator(namespace) || is_listed(&self.privileged_gateways, namespace)
    }
}

fn is_listed(list: &BTreeSet<String>, namespace: &str) -> bool {
    list.contains(namespace) || list.contains(ALL_NAMESPACES)
}
