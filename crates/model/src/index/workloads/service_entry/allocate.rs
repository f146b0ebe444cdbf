// SPDX-License-Identifier: Apache-2.0
//! VIP auto-allocation for ServiceEntries without addresses: one IPv4 and one IPv6 address per host.
//!
//! Allocated addresses are written to the entry's status and take effect only when read back from there, so they
//! survive a restart. A listed address is never allocated, so an entry that lists an allocated one has added it later, whatever
//! its age. It wins only in the same namespace. Of two allocations, the older entry's wins. A host that loses its address gets a new one.
//!
//! Any namespace may use a range until nine tenths of it are taken. From then on, it gets an address only while it has
//! fewer than are free. No host loses an address for this.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::IpNet;

use crate::input::istio::service_entry::{ServiceEntry, addresses_of};
use crate::mesh::VipRanges;
use crate::object::NamespacedName;

/// A claim on an address. The claim that sorts first wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    origin: Origin,
    created: Option<i64>,
    entry: NamespacedName,
    host: Arc<str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    Allocator,
    User,
}

/// Tracks the addresses in use and allocates free ones.
#[derive(Debug)]
pub(super) struct Allocator {
    cursors: [RangeCursor; 2],
    claims: BTreeMap<IpAddr, BTreeSet<Claim>>,
    /// Addresses that are allocated but not yet read back from the status.
    pending: BTreeMap<NamespacedName, Vec<(Arc<str>, IpAddr)>>,
}

/// The addresses of one entry's hosts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Allocated {
    pub(super) addresses: Vec<(Arc<str>, IpAddr)>,
    /// Hosts that got no address because a range, or their namespace's share of it, is exhausted.
    pub(super) exhausted: Vec<(Arc<str>, IpNet)>,
}

impl Allocator {
    pub(super) fn new(ranges: VipRanges) -> Self {
        Self {
            cursors: [
                RangeCursor::new(IpNet::V4(ranges.v4)),
                RangeCursor::new(IpNet::V6(ranges.v6)),
            ],
            claims: BTreeMap::new(),
            pending: BTreeMap::new(),
        }
    }

    /// Records an entry's claims. Returns the other claimants of those addresses, which must be checked again.
    pub(super) fn claim(
        &mut self,
        name: &NamespacedName,
        entry: &ServiceEntry,
    ) -> BTreeSet<NamespacedName> {
        let mut affected = BTreeSet::new();
        for (address, claim) in self.claims_of(name, entry) {
            let claims = self.claims.entry(address).or_default();
            affected.extend(claims.iter().map(|other| other.entry.clone()));
            if claims.insert(claim) {
                self.take(name, address);
            }
        }
        affected
    }

    /// Removes an entry's claims.
    pub(super) fn release(&mut self, name: &NamespacedName, entry: &ServiceEntry) {
        for (address, claim) in self.claims_of(name, entry) {
            if let Some(claims) = self.claims.get_mut(&address)
                && claims.remove(&claim)
            {
                if claims.is_empty() {
                    self.claims.remove(&address);
                }
                self.give_back(name, address);
            }
        }
    }

    /// Frees the pending addresses of a deleted entry.
    pub(super) fn remove_pending(&mut self, name: &NamespacedName) {
        for (_, address) in self.pending.remove(name).unwrap_or_default() {
            self.give_back(name, address);
        }
    }

    /// Returns the addresses of an entry's hosts. Keeps the existing ones that the entry still owns, and allocates the
    /// rest.
    pub(super) fn allocate(&mut self, name: &NamespacedName, entry: &ServiceEntry) -> Allocated {
        let mut pending = self.pending.remove(name).unwrap_or_default();
        pending.sort_unstable();
        for (_, address) in &pending {
            self.give_back(name, *address);
        }
        let mut outcome = Allocated::default();
        for host in entry.hosts_needing_vips() {
            for family in 0..self.cursors.len() {
                let range = self.cursors[family].range;
                let in_range = |address: &IpAddr| range.contains(address);
                let current = addresses_of(&entry.allocated, host).find(in_range);
                let current = current.filter(|address| self.owns(*address, name, host));
                let pending = addresses_of(&pending, host).find(in_range);
                let pending = pending.filter(|address| self.is_free(*address));
                match current
                    .or(pending)
                    .or_else(|| self.cursors[family].next_free(&name.namespace))
                {
                    Some(address) => {
                        if current.is_none() {
                            self.take(name, address);
                            let list = self.pending.entry(name.clone()).or_default();
                            list.push((host.clone(), address));
                        }
                        outcome.addresses.push((host.clone(), address));
                    }
                    None => outcome.exhausted.push((host.clone(), range)),
                }
            }
        }
        outcome
    }

    fn claims_of(&self, name: &NamespacedName, entry: &ServiceEntry) -> Vec<(IpAddr, Claim)> {
        let claim = |origin, host: &Arc<str>| Claim {
            origin,
            created: entry.created,
            entry: name.clone(),
            host: host.clone(),
        };
        let ranges = self.cursors.each_ref().map(|cursor| cursor.range);
        let single = entry
            .vips
            .iter()
            .filter(|vip| vip.prefix_len() == vip.max_prefix_len());
        let explicit = single.map(|vip| (vip.addr(), claim(Origin::User, &Arc::from(""))));
        let allocated = entry.hosts_needing_vips().flat_map(|host| {
            addresses_of(&entry.allocated, host)
                .map(move |address| (address, claim(Origin::Allocator, host)))
        });
        explicit
            .chain(allocated)
            .filter(|(address, _)| ranges.iter().any(|range| range.contains(address)))
            .collect()
    }

    fn owns(&self, address: IpAddr, name: &NamespacedName, host: &Arc<str>) -> bool {
        let mut claims = self.claims.get(&address).into_iter().flatten();
        let is_first = claims
            .next()
            .is_some_and(|claim| claim.entry == *name && claim.host == *host);
        is_first
            && !claims.any(|claim| {
                claim.origin == Origin::User && claim.entry.namespace == name.namespace
            })
    }

    fn is_free(&self, address: IpAddr) -> bool {
        self.cursors
            .iter()
            .all(|cursor| !cursor.taken.contains(address))
    }

    /// Counts a claim or a pending address of an entry.
    fn take(&mut self, name: &NamespacedName, address: IpAddr) {
        if let Some(cursor) = self.cursor_of(address) {
            cursor.taken.insert(address);
            let own = cursor.by_namespace.entry(name.namespace.clone());
            own.or_default().insert(address);
        }
    }

    fn give_back(&mut self, name: &NamespacedName, address: IpAddr) {
        if let Some(cursor) = self.cursor_of(address)
            && let Some(own) = cursor.by_namespace.get_mut(&name.namespace)
        {
            cursor.taken.remove(address);
            own.remove(address);
            if own.len() == 0 {
                cursor.by_namespace.remove(&name.namespace);
            }
        }
    }

    /// The cursor that could return this address.
    fn cursor_of(&mut self, address: IpAddr) -> Option<&mut RangeCursor> {
        let mut cursors = self.cursors.iter_mut();
        cursors.find(|cursor| cursor.range.contains(&address) && cursor.range.addr() != address)
    }
}

/// Addresses, each with the number of its uses.
#[derive(Debug, Default)]
struct Uses(HashMap<IpAddr, usize>);

impl Uses {
    fn len(&self) -> usize {
        self.0.len()
    }

    fn contains(&self, address: IpAddr) -> bool {
        self.0.contains_key(&address)
    }

    fn insert(&mut self, address: IpAddr) {
        *self.0.entry(address).or_default() += 1;
    }

    fn remove(&mut self, address: IpAddr) {
        if let Some(count @ 2..) = self.0.remove(&address) {
            self.0.insert(address, count - 1);
        }
    }
}

/// The number of addresses in a range, up to `usize::MAX`.
pub(super) fn size_of_range(range: IpNet) -> usize {
    2_usize.saturating_pow((range.max_prefix_len() - range.prefix_len()).into())
}

/// An address range, its claimed and pending addresses, and its allocation cursor.
#[derive(Debug)]
struct RangeCursor {
    range: IpNet,
    last: Option<IpAddr>,
    taken: Uses,
    by_namespace: HashMap<Arc<str>, Uses>,
}

impl RangeCursor {
    fn new(range: IpNet) -> Self {
        Self {
            range: range.trunc(),
            last: None,
            taken: Uses::default(),
            by_namespace: HashMap::new(),
        }
    }

    /// The next free address, unless the namespace has its share.
    fn next_free(&mut self, namespace: &str) -> Option<IpAddr> {
        let size = size_of_range(self.range) - 1;
        let free = size - self.taken.len();
        let own = self.by_namespace.get(namespace).map_or(0, Uses::len);
        if free <= size / 10 && own >= free {
            return None;
        }
        loop {
            let candidate = self.advance()?;
            if !self.taken.contains(candidate) {
                return Some(candidate);
            }
        }
    }

    /// Advances to the next address, wrapping around at the end of the range. Skips the network address.
    fn advance(&mut self) -> Option<IpAddr> {
        let successor = |address: IpAddr| match address {
            IpAddr::V4(ip) => ip
                .to_bits()
                .checked_add(1)
                .map(|next| Ipv4Addr::from_bits(next).into()),
            IpAddr::V6(ip) => ip
                .to_bits()
                .checked_add(1)
                .map(|next| Ipv6Addr::from_bits(next).into()),
        };
        let in_range = |address: &IpAddr| self.range.contains(address);
        let first = || successor(self.range.addr()).filter(in_range);
        let next = self
            .last
            .and_then(successor)
            .filter(in_range)
            .or_else(first);
        self.last = next;
        next
    }
}

#[cfg(test)]
mod tests;
