// SPDX-License-Identifier: Apache-2.0
//! An index of who claims which CIDR. Claims may overlap; the earlier one is valid.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;

#[derive(Debug)]
struct Claim {
    owner: String,
    /// Increases with each new claim.
    order: u64,
}

/// All CIDRs must be without host bits.
#[derive(Debug, Default)]
pub(super) struct Claims {
    by_cidr: BTreeMap<IpNet, Vec<Claim>>,
    /// Every prefix length that has been claimed, to find the CIDRs that contain another.
    lengths: BTreeSet<u8>,
    next_order: u64,
}

impl Claims {
    pub(super) fn add(&mut self, cidr: IpNet, owner: &str) {
        self.lengths.insert(cidr.prefix_len());
        self.next_order += 1;
        let claim = Claim {
            owner: owner.to_owned(),
            order: self.next_order,
        };
        self.by_cidr.entry(cidr).or_default().push(claim);
    }

    pub(super) fn remove(&mut self, cidr: IpNet, owner: &str) {
        let Some(claims) = self.by_cidr.get_mut(&cidr) else {
            return;
        };
        claims.retain(|claim| claim.owner != owner);
        if claims.is_empty() {
            self.by_cidr.remove(&cidr);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.by_cidr.len()
    }

    /// The claimed CIDRs that lie within `cidr`.
    pub(super) fn within(&self, cidr: IpNet) -> impl Iterator<Item = IpNet> {
        self.by_cidr
            .range(cidr..=cidr.broadcast().into())
            .map(|(&cidr, _)| cidr)
    }

    /// The claimed CIDRs that overlap `cidr`, starting with those that contain it.
    pub(super) fn overlapping(&self, cidr: IpNet) -> impl Iterator<Item = IpNet> {
        let shorter = self.lengths.range(..cidr.prefix_len());
        let larger =
            shorter.filter_map(move |&length| Some(IpNet::new(cidr.addr(), length).ok()?.trunc()));
        larger
            .filter(|larger| self.by_cidr.contains_key(larger))
            .chain(self.within(cidr))
    }

    /// Another owner's valid claim that overlaps `cidr` and is earlier than that of `owner`, if it has one.
    pub(super) fn conflict(&self, cidr: IpNet, owner: &str) -> Option<(IpNet, &str)> {
        let own = self
            .by_cidr
            .get(&cidr)
            .into_iter()
            .flatten()
            .find(|claim| claim.owner == owner);
        let before = own.map_or(u64::MAX, |claim| claim.order);
        let mut earlier: Vec<(IpNet, &Claim)> = self
            .overlapping(cidr)
            .flat_map(|other| self.by_cidr[&other].iter().map(move |claim| (other, claim)))
            .filter(|(_, claim)| claim.order < before && claim.owner != owner)
            .collect();
        earlier.sort_by_key(|(_, claim)| claim.order);
        let valid = earlier
            .into_iter()
            .find(|(other, claim)| self.conflict(*other, &claim.owner).is_none());
        valid.map(|(other, claim)| (other, &*claim.owner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_conflicts_only_with_earlier_valid_claims_of_any_size() {
        let cidr = |text: &str| text.parse::<IpNet>().unwrap();
        let mut claims = Claims::default();
        let [a, wide, c] = ["10.0.1.0/24", "10.0.0.0/16", "10.0.2.0/24"].map(cidr);
        claims.add(a, "a");
        claims.add(wide, "b");
        claims.add(c, "c");
        assert_eq!(claims.conflict(a, "a"), None);
        assert_eq!(claims.conflict(wide, "b"), Some((a, "a")));
        assert_eq!(claims.conflict(c, "c"), None);
        assert_eq!(claims.conflict(cidr("10.0.1.255/32"), "d"), Some((a, "a")));
        assert_eq!(claims.conflict(cidr("::/0"), "d"), None);
        claims.remove(a, "a");
        assert_eq!(claims.conflict(c, "c"), Some((wide, "b")));
    }
}
