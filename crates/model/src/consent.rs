// SPDX-License-Identifier: Apache-2.0
//! What the operator lets the objects of one namespace do to other namespaces, and take of the control plane.
//!
//! These are the settings. The index applies them, together with the consent that namespaces give each other.

use std::collections::BTreeSet;

/// In a list of namespaces, stands for all of them.
pub const ALL_NAMESPACES: &str = "*";

/// The operator's consent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Consent {
    /// The control plane's namespace and the mesh's root namespace. Their objects are the operator's own.
    pub operator_namespaces: BTreeSet<String>,
    /// The other namespaces whose network and east-west Gateways count.
    pub network_gateways: BTreeSet<String>,
    /// The other namespaces whose Gateways may get pods with access to their node.
    pub privileged_gateways: BTreeSet<String>,
    /// The other namespaces whose Ingresses may answer ACME challenges for any host.
    pub acme_solvers: BTreeSet<String>,
    pub istio_gateways: IstioGatewayScope,
    /// The bytes of proxy configuration that the objects of one namespace may expand to.
    pub namespace_budget: usize,
    /// The same for all namespaces together.
    pub total_budget: usize,
}

impl Default for Consent {
    fn default() -> Self {
        Self {
            operator_namespaces: BTreeSet::new(),
            network_gateways: BTreeSet::new(),
            privileged_gateways: BTreeSet::new(),
            acme_solvers: BTreeSet::new(),
            istio_gateways: IstioGatewayScope::default(),
            namespace_budget: 32 << 20,
            total_budget: 1 << 30,
        }
    }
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

    /// # Errors
    /// Why the network and east-west Gateways of this namespace do not count.
    pub fn check_network_gateway(&self, namespace: &str) -> Result<(), String> {
        if self.is_operator(namespace) || is_listed(&self.network_gateways, namespace) {
            return Ok(());
        }
        Err(format!(
            "namespace {namespace} may not have gateways between networks: move it to the root namespace, or add {namespace} to the control plane's NETWORK_GATEWAY_NAMESPACES"
        ))
    }

    pub(crate) fn allows_acme_solvers(&self, namespace: &str) -> bool {
        is_listed(&self.acme_solvers, namespace)
    }

    pub fn allows_privileged_gateways(&self, namespace: &str) -> bool {
        self.is_operator(namespace) || is_listed(&self.privileged_gateways, namespace)
    }
}

fn is_listed(list: &BTreeSet<String>, namespace: &str) -> bool {
    list.contains(namespace) || list.contains(ALL_NAMESPACES)
}
