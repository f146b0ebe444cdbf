// SPDX-License-Identifier: Apache-2.0
//! The usable addresses of a node's block.

use std::ops::RangeInclusive;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::{Family, to_number};

/// A CIDR that one node owns. Its first and last address are not usable, unless allowed or it has at most two.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    /// The addresses.
    pub cidr: IpNet,
    /// Whether the first address is usable.
    pub allow_first_ip: bool,
    /// Whether the last address is usable.
    pub allow_last_ip: bool,
}

impl Block {
    /// A block without its first and last address.
    pub fn new(cidr: IpNet) -> Self {
        Self {
            cidr,
            allow_first_ip: false,
            allow_last_ip: false,
        }
    }

    /// The block's family.
    pub fn family(&self) -> Family {
        Family::of(self.cidr.addr())
    }

    /// The usable addresses, as numbers. The range is never empty.
    pub fn range(&self) -> RangeInclusive<u128> {
        let (first, last) = (
            to_number(self.cidr.network()),
            to_number(self.cidr.broadcast()),
        );
        if last - first < 2 {
            return first..=last;
        }
        first + u128::from(!self.allow_first_ip)..=last - u128::from(!self.allow_last_ip)
    }

    /// The number of usable addresses.
    pub fn usable(&self) -> u128 {
        let range = self.range();
        (range.end() - range.start()).saturating_add(1)
    }
}
