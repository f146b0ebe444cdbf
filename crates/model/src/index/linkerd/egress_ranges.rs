// SPDX-License-Identifier: Apache-2.0
//! Divides the addresses of a namespace's EgressNetworks among them, within the namespace's budget.
//!
//! The exact ranges of a refused network are what the budget has no room for. So one range of each family that covers
//! all refused networks is denied, before any other network applies.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use kinds::Kind;

use crate::index::budget::{Charges, Item};
use crate::index::state::State;
use crate::input::linkerd::address_set::AddressSet;
use crate::input::linkerd::egress::{Block, EgressNetwork};
use crate::object::NamespacedName;

/// What one range costs to compute, to store and to send.
const RANGE_BYTES: usize = 128;

const PLACE: &str = "as written, and a range that covers its networks is denied";

/// The addresses that one EgressNetwork applies to.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Ranges {
    /// No other network of the namespace has any of these addresses.
    pub(super) own: BTreeSet<IpNet>,
    /// The single addresses of the global networks within `own`. Proxies prefer a single address to any range.
    pub(super) repeated: Vec<IpNet>,
    /// The global ranges that no network of the namespace has. A namespace with networks of its own is exempt from the
    /// global ones, so one of its networks lists these.
    pub(super) exempt: Vec<IpNet>,
    pub(super) is_refused: bool,
}

impl Ranges {
    pub(super) fn contains(&self, ip: IpAddr) -> bool {
        let before = self.own.range(..=IpNet::from(ip)).next_back();
        before.is_some_and(|range| range.contains(&ip))
    }
}

/// The ranges of each network of one namespace.
pub(super) type Division = BTreeMap<NamespacedName, Ranges>;

/// Charges the networks of a namespace, and gives each address to the smallest block, then the oldest, then by name.
pub(super) fn divide<'s>(
    state: &State,
    networks: impl Iterator<Item = (&'s NamespacedName, &'s EgressNetwork)>,
    global: Option<&Division>,
    charges: &mut Charges,
) -> Division {
    let mut networks = Vec::from_iter(networks);
    networks.sort_by_key(|(_, network)| network.created);

    let mut division = Division::new();
    let mut blocks = Vec::new();
    let mut denied = Vec::new();
    for (name, network) in networks {
        let created = network.created.unwrap_or_default();
        let item = Item::new(name.key(Kind::EgressNetwork), created, PLACE.to_owned());
        let count: usize = network.blocks.iter().map(Block::max_ranges).sum();
        let is_refused = !charges.admit(state, item, count * RANGE_BYTES);
        for block in &network.blocks {
            if is_refused {
                widen(&mut denied, name, block.range);
            } else {
                blocks.push((name, block));
            }
        }
        division.entry(name.clone()).or_default().is_refused = is_refused;
    }
    blocks.sort_by_key(|(_, block)| block.size);

    let cluster = state
        .linkerd()
        .into_iter()
        .flat_map(|settings| &settings.cluster_networks);
    let cluster = AddressSet::from_iter(cluster.copied());
    let denied = denied
        .into_iter()
        .map(|(name, range)| (name, cluster.gaps(range)));
    let admitted = blocks
        .into_iter()
        .map(|(name, block)| (name, block.ranges()));

    let mut first = None;
    let mut taken = AddressSet::default();
    let mut owners = BTreeMap::new();
    for (name, ranges) in denied.chain(admitted) {
        first.get_or_insert(name);
        for range in ranges {
            owners.extend(taken.gaps(range).into_iter().map(|gap| (gap, name)));
            taken.insert(range);
        }
    }

    let global = global.into_iter().flat_map(Division::values);
    for &range in global.flat_map(|ranges| &ranges.own) {
        if let Some(first) = first.and_then(|first| division.get_mut(first)) {
            first.exempt.extend(taken.gaps(range));
        }
        if range.prefix_len() == range.max_prefix_len()
            && let Some((own, name)) = owners.range(..=range).next_back()
            && own.contains(&range)
            && let Some(ranges) = division.get_mut(*name)
        {
            ranges.repeated.push(range);
        }
    }
    for (range, name) in owners {
        if let Some(ranges) = division.get_mut(name) {
            ranges.own.insert(range);
        }
    }
    division
}

/// Widens the denied range of this family until it covers `range`. It belongs to the first network that has the family.
fn widen<'s>(
    denied: &mut Vec<(&'s NamespacedName, IpNet)>,
    name: &'s NamespacedName,
    range: IpNet,
) {
    let mut all = denied.iter_mut().map(|(_, cover)| cover);
    let Some(cover) = all.find(|cover| cover.max_prefix_len() == range.max_prefix_len()) else {
        return denied.push((name, range));
    };
    while !cover.contains(&range)
        && let Some(wider) = cover.supernet()
    {
        *cover = wider;
    }
}
