// SPDX-License-Identifier: Apache-2.0
//! The IP families of a cluster's pods and Services.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::IpPair;

/// Which addresses pods and Services get. The hosts between the nodes have all that the kernel has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum IpFamily {
    /// IPv4 and IPv6.
    #[default]
    Dual,
    /// Only IPv4; implies --api-server.
    Ipv4,
}

impl IpFamily {
    /// A kernel that has booted with `ipv6.disable=1` has only IPv4.
    pub(crate) fn of_kernel() -> Self {
        if Path::new("/proc/net/if_inet6").exists() {
            Self::Dual
        } else {
            Self::Ipv4
        }
    }

    /// The address with which a server listens on all addresses.
    pub(crate) fn unspecified(self) -> IpAddr {
        match self {
            Self::Dual => Ipv6Addr::UNSPECIFIED.into(),
            Self::Ipv4 => Ipv4Addr::UNSPECIFIED.into(),
        }
    }

    /// The addresses of the pair that such a cluster uses, IPv4 first.
    pub(crate) fn select(self, pair: IpPair) -> Vec<IpAddr> {
        match self {
            Self::Dual => pair.both().to_vec(),
            Self::Ipv4 => vec![pair.v4.into()],
        }
    }
}
