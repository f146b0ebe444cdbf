// SPDX-License-Identifier: Apache-2.0
//! The addresses of generated Services.
//!
//! No object exists that could store them, so they follow from a hash of the name: they are the same in each replica
//! and after a restart. Of two names with the same hash, the newer takes the next free address, so a new
//! Service moves none of another namespace.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use proto::workload::IpFamilies;
use xxhash_rust::xxh64::xxh64;

use crate::object::NamespacedName;

/// Reserved (RFC 1112) and benchmarking (RFC 5180) addresses, apart from those that ServiceEntries get.
const FIRST_V4: Ipv4Addr = Ipv4Addr::new(241, 0, 0, 1);
const FIRST_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 2, 0, 0xffff, 0, 0, 0, 1);
const SIZE: u32 = (1 << 24) - 2;

/// The position of each name in the ranges. Each name comes with the creation time of its oldest member.
pub(super) fn offsets<'a>(
    names: impl Iterator<Item = (&'a NamespacedName, Option<i64>)>,
) -> BTreeMap<NamespacedName, u32> {
    let mut by_age = Vec::from_iter(names.map(|(name, created)| (created, name)));
    by_age.sort_unstable();

    let mut taken = HashSet::new();
    let mut groups = BTreeMap::<_, (BTreeSet<_>, Vec<_>)>::new();
    for (_, name) in by_age {
        let first = (xxh64(name.to_string().as_bytes(), 0) % u64::from(SIZE)) as u32;
        let (names, offsets) = groups.entry((&name.namespace, first)).or_default();
        names.insert(name);
        offsets.extend((first..SIZE).chain(0..first).find(|at| taken.insert(*at)));
    }

    // Within a namespace the sort order decides, as in all releases. Otherwise an upgrade would swap addresses.
    let groups = groups.into_values();
    groups
        .flat_map(|(names, offsets)| names.into_iter().cloned().zip(offsets))
        .collect()
}

pub(super) fn addresses(offset: u32, families: IpFamilies) -> Vec<IpAddr> {
    let v4 = Ipv4Addr::from_bits(FIRST_V4.to_bits() + offset).into();
    let v6 = Ipv6Addr::from_bits(FIRST_V6.to_bits() + u128::from(offset)).into();
    match families {
        IpFamilies::Ipv4Only => vec![v4],
        IpFamilies::Ipv6Only => vec![v6],
        IpFamilies::Automatic | IpFamilies::Dual => vec![v4, v6],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_with_the_same_hash_get_different_addresses() {
        let names = (0..20_000).map(|n| NamespacedName::new("shop", format!("s{n:05}")));
        let names: Vec<_> = names.collect();
        let all = offsets(names.iter().map(|name| (name, None)));
        assert_eq!(all.values().collect::<HashSet<_>>().len(), names.len());
        let is_moved =
            |name: &&NamespacedName| offsets([(*name, None)].into_iter())[name] != all[name];
        let moved = names.iter().filter(is_moved).count();
        assert!((1..40).contains(&moved), "{moved}");

        let newest_first = names.iter().zip((0..20_000).rev().map(Some));
        assert!(
            offsets(newest_first) == all,
            "age decides within a namespace"
        );
    }
}
