// SPDX-License-Identifier: Apache-2.0
//! The IP families of a cluster's pods and Services. No I/O.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::IpPair;

/// Which addresses pods and Services get. The hosts between the nodes always have both.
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
    /// The addresses of the pair that such a cluster uses, IPv4 first.
    pub(crate) fn select(self, pair: IpPair) -> Vec<IpAddr> {
        match self {
            Self::Dual => pair.both().to_vec(),
            Self::Ipv4 => vec![pair.v4.into()],
        }
    }
}
