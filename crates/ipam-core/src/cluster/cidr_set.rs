// SPDX-License-Identifier: Apache-2.0
//! Divides one CIDR into blocks of one size, and finds free blocks in round-robin order.

use std::net::IpAddr;

use ipnet::IpNet;

use super::claims::Claims;
use crate::resource::ReservedRange;
use crate::{Family, from_number, overlap, to_number};

/// It has no bitmap: a block is free if no claim overlaps it, whichever pool that claim came from.
#[derive(Debug)]
pub(super) struct CidrSet {
    pub(super) cidr: IpNet,
    pub(super) mask: u8,
    reserved: Vec<ReservedRange>,
    /// The ranges of cluster IPs.
    skipped: Vec<IpNet>,
    /// The index of the next candidate, so that a released block is not reused at once.
    cursor: u128,
    /// Saves a search until [`CidrSet::on_release`].
    is_full: bool,
}

impl CidrSet {
    /// `mask` must be valid for `cidr`, as [`crate::resource::PoolFamily::validate`] checks.
    pub(super) fn new(cidr: IpNet, mask: u8, reserved: Vec<ReservedRange>) -> Self {
        Self {
            cidr: cidr.trunc(),
            mask,
            reserved,
            skipped: Vec::new(),
            cursor: 0,
            is_full: false,
        }
    }

    /// Continues where an earlier set for the same CIDR stopped.
    pub(super) fn resume(&mut self, earlier: &Self) {
        if (self.cidr, self.mask) == (earlier.cidr, earlier.mask) {
            self.cursor = earlier.cursor;
        }
    }

    pub(super) fn family(&self) -> Family {
        Family::of(self.cidr.addr())
    }

    pub(super) fn blocks(&self) -> u128 {
        1 << (self.mask - self.cidr.prefix_len())
    }

    pub(super) fn is_reserved(&self, ip: IpAddr) -> bool {
        self.reserved
            .iter()
            .any(|range| (range.start..=range.end).contains(&ip))
    }

    /// Gives no block that overlaps one of `ranges`.
    pub(super) fn skip(&mut self, ranges: &[IpNet]) {
        self.skipped = ranges.to_vec();
        self.is_full = false;
    }

    pub(super) fn on_release(&mut self) {
        self.is_full = false;
    }

    /// The next block that overlaps no claim and no reserved or skipped range. The caller must claim it.
    pub(super) fn next_free(&mut self, claims: &Claims) -> Option<IpNet> {
        if self.is_full {
            return None;
        }
        let found = self.find(self.cursor, self.blocks(), claims);
        let found = found.or_else(|| self.find(0, self.cursor, claims));
        self.is_full = found.is_none();
        let (index, block) = found?;
        self.cursor = index + 1;
        Some(block)
    }

    fn find(&self, mut index: u128, end: u128, claims: &Claims) -> Option<(u128, IpNet)> {
        let (first, host_bits) = (
            to_number(self.cidr.addr()),
            self.family().bits() - self.mask,
        );
        while index < end {
            let start = from_number(self.family(), first + (index << host_bits));
            let block = IpNet::new_assert(start, self.mask);
            let mut reserved = self.reserved.iter();
            let reserved =
                reserved.find(|range| range.start <= block.broadcast() && start <= range.end);
            let claimed = || {
                let skipped = self.skipped.iter().copied();
                claims
                    .overlapping(block)
                    .chain(skipped.filter(|range| overlap(*range, block)))
                    .next()
                    .map(|cidr| cidr.broadcast())
            };
            let Some(last_taken) = reserved.map(|range| range.end).or_else(claimed) else {
                return Some((index, block));
            };
            index = ((to_number(last_taken) - first) >> host_bits).saturating_add(1);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(set: &mut CidrSet, claims: &mut Claims) -> Vec<String> {
        std::iter::from_fn(|| {
            set.next_free(claims)
                .inspect(|&block| claims.add(block, "a"))
        })
        .map(|block| block.to_string())
        .collect()
    }

    #[test]
    fn blocks_that_touch_a_claim_or_a_reserved_range_are_skipped() {
        let reserved = ReservedRange {
            start: [10, 0, 4, 255].into(),
            end: [10, 0, 5, 0].into(),
        };
        let mut set = CidrSet::new("10.0.0.9/21".parse().unwrap(), 24, vec![reserved]);
        let mut claims = Claims::default();
        claims.add("10.0.0.0/23".parse().unwrap(), "b");
        claims.add("10.0.6.7/32".parse().unwrap(), "b");
        assert_eq!(
            take_all(&mut set, &mut claims),
            ["10.0.2.0/24", "10.0.3.0/24", "10.0.7.0/24"]
        );
    }

    #[test]
    fn a_released_block_is_reused_last() {
        let mut set = CidrSet::new(
            "ffff:ffff:ffff:ffff:ffff:ffff:ffff:fffc/126"
                .parse()
                .unwrap(),
            128,
            Vec::new(),
        );
        let mut claims = Claims::default();
        let released = set.next_free(&claims).unwrap().to_string();
        let blocks = take_all(&mut set, &mut claims);
        assert_eq!((blocks.len(), blocks.last()), (4, Some(&released)));
    }
}
