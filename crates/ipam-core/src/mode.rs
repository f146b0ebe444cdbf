// SPDX-License-Identifier: Apache-2.0
//! The IPAM modes, by Cilium's names.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Where a node's pod addresses come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// The Node's `spec.podCIDRs`.
    Kubernetes,
    /// One block per family, which the operator assigns.
    #[default]
    ClusterPool,
    /// Blocks of CiliumPodIPPools, which the operator assigns on demand.
    MultiPool,
    /// Single addresses, which another controller lists in the CiliumNode.
    Crd,
    /// The addresses of the node's AWS network interfaces.
    Eni,
    /// Another CNI IPAM plugin.
    DelegatedPlugin,
    /// No pod addresses are managed, only those of Services.
    None,
}

/// Why a mode's name is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ModeError {
    /// One of Cilium's modes for a cloud that is not supported.
    #[error(
        "IPAM mode {0:?} is not supported: use `crd` with a controller that lists the addresses in each CiliumNode, \
         or `delegated-plugin` with the cloud's own IPAM plugin"
    )]
    Unsupported(String),
    /// Any other name.
    #[error(
        "unknown IPAM mode {0:?}: use kubernetes, cluster-pool, multi-pool, crd, eni, delegated-plugin or none"
    )]
    Unknown(String),
}

impl Mode {
    const ALL: [Self; 7] = [
        Self::Kubernetes,
        Self::ClusterPool,
        Self::MultiPool,
        Self::Crd,
        Self::Eni,
        Self::DelegatedPlugin,
        Self::None,
    ];

    /// The value of `--ipam`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Kubernetes => "kubernetes",
            Self::ClusterPool => "cluster-pool",
            Self::MultiPool => "multi-pool",
            Self::Crd => "crd",
            Self::Eni => "eni",
            Self::DelegatedPlugin => "delegated-plugin",
            Self::None => "none",
        }
    }

    /// Whether the node requests and releases blocks through `spec.ipam.pools`.
    pub fn has_demand(self) -> bool {
        matches!(self, Self::MultiPool | Self::Eni)
    }
}

impl FromStr for Mode {
    type Err = ModeError;

    fn from_str(name: &str) -> Result<Self, ModeError> {
        Self::ALL
            .into_iter()
            .find(|mode| mode.as_str() == name)
            .ok_or_else(|| match name {
                "azure" | "alibabacloud" => ModeError::Unsupported(name.into()),
                _ => ModeError::Unknown(name.into()),
            })
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_clouds_are_refused_with_the_alternatives() {
        for mode in Mode::ALL {
            assert_eq!(
                serde_json::to_value(mode)
                    .unwrap()
                    .as_str()
                    .unwrap()
                    .parse(),
                Ok(mode)
            );
        }
        for name in ["azure", "alibabacloud"] {
            let error = name.parse::<Mode>().unwrap_err().to_string();
            assert!(
                error.contains("`crd`") && error.contains("`delegated-plugin`"),
                "{error}"
            );
        }
        assert_eq!("gke".parse::<Mode>(), Err(ModeError::Unknown("gke".into())));
    }
}
