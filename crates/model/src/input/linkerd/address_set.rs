// SPDX-License-Identifier: Apache-2.0
//! A set of addresses, from which ranges are subtracted in time that is proportional to the result.

use std::collections::BTreeSet;

use ipnet::IpNet;

/// Disjoint ranges.
#[derive(Debug, Default)]
pub(crate) struct AddressSet(BTreeSet<IpNet>);

impl AddressSet {
    pub(crate) fn insert(&mut self, range: IpNet) {
        let range = range.trunc();
        if self.covers(range) {
            return;
        }
        while let Some(inner) = self.first_within(range) {
            self.0.remove(&inner);
        }
        self.0.insert(range);
    }

    /// The largest parts of a range that have no address in the set, in order.
    pub(crate) fn gaps(&self, range: IpNet) -> Vec<IpNet> {
        let mut gaps = Vec::new();
        let mut parts = vec![range.trunc()];
        while let Some(part) = parts.pop() {
            if self.covers(part) {
                continue;
            }
            if self.first_within(part).is_none() {
                gaps.push(part);
            } else {
                let halves = part.subnets(part.prefix_len() + 1).into_iter().flatten();
                parts.extend(Vec::from_iter(halves).into_iter().rev());
            }
        }
        gaps
    }

    fn covers(&self, range: IpNet) -> bool {
        let before = self.0.range(..=range).next_back();
        before.is_some_and(|before| before.contains(&range))
    }

    fn first_within(&self, range: IpNet) -> Option<IpNet> {
        let after = self.0.range(range..).next();
        after.copied().filter(|after| range.contains(after))
    }
}

impl FromIterator<IpNet> for AddressSet {
    fn from_iter<T: IntoIterator<Item = IpNet>>(ranges: T) -> Self {
        let mut set = Self::default();
        for range in ranges {
            set.insert(range);
        }
        set
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use proptest::prelude::*;

    use super::*;

    fn range() -> impl Strategy<Value = IpNet> {
        (any::<u8>(), 24..=32_u8)
            .prop_map(|(last, length)| IpNet::new_assert([192, 0, 2, last].into(), length))
    }

    proptest! {
        #[test]
        fn the_gaps_have_each_address_outside_the_set_once(whole in range(), holes in prop::collection::vec(range(), 0..8)) {
            let gaps = AddressSet::from_iter(holes.clone()).gaps(whole);
            for last in 0..=u8::MAX {
                let ip = IpAddr::from([192, 0, 2, last]);
                let is_outside = whole.contains(&ip) && !holes.iter().any(|hole| hole.contains(&ip));
                prop_assert_eq!(gaps.iter().filter(|gap| gap.contains(&ip)).count(), usize::from(is_outside));
            }
        }
    }
}
