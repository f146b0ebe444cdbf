// SPDX-License-Identifier: Apache-2.0
//! VIP auto-allocation for ServiceEntries without addresses: one IPv4 and one IPv6 address per host.
//!
//! Allocated addresses are written to the entry's status and take effect only when read back from there, so they
//! survive a restart. On a conflict the older entry wins, except that a user-specified address wins over an allocated one
//! of the same namespace. A host that loses its address gets a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::IpNet;

use crate::input::istio::service_entry::{ServiceEntry, addresses_of};
use crate::mesh::VipRanges;
use crate::object::NamespacedName;

/// A claim on an address. The claim that sorts first wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    created: Option<i64>,
    origin: Origin,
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
    pending_addresses: BTreeSet<IpAddr>,
}

/// The addresses of one entry's hosts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Allocated {
    pub(super) addresses: Vec<(Arc<str>, IpAddr)>,
    /// Hosts that got no address because a range is exhausted.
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
            pending_addresses: BTreeSet::new(),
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
            claims.insert(claim);
        }
        affected
    }

    /// Removes an entry's claims.
    pub(super) fn release(&mut self, name: &NamespacedName, entry: &ServiceEntry) {
        for (address, claim) in self.claims_of(name, entry) {
            if let Some(claims) = self.claims.get_mut(&address) {
                claims.remove(&claim);
                if claims.is_empty() {
                    self.claims.remove(&address);
                }
            }
        }
    }

    /// Frees the pending addresses of a deleted entry.
    pub(super) fn remove_pending(&mut self, name: &NamespacedName) {
        for (_, address) in self.pending.remove(name).unwrap_or_default() {
            self.pending_addresses.remove(&address);
        }
    }

    /// Returns the addresses of an entry's hosts. Keeps the existing ones that the entry still owns, and allocates the
    /// rest.
    pub(super) fn allocate(&mut self, name: &NamespacedName, entry: &ServiceEntry) -> Allocated {
        let mut pending = self.pending.remove(name).unwrap_or_default();
        pending.sort_unstable();
        for (_, address) in &pending {
            self.pending_addresses.remove(address);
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
                match current.or(pending).or_else(|| self.next_free(family)) {
                    Some(address) => {
                        if current.is_none() {
                            self.pending_addresses.insert(address);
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
        !self.claims.contains_key(&address) && !self.pending_addresses.contains(&address)
    }

    /// The next free address of a family, if there is any.
    fn next_free(&mut self, family: usize) -> Option<IpAddr> {
        // One of `taken + 1` consecutive addresses is free, unless the range is full.
        let taken = self.claims.len() + self.pending_addresses.len();
        for _ in 0..=taken {
            let candidate = self.cursors[family].advance()?;
            if self.is_free(candidate) {
                return Some(candidate);
            }
        }
        None
    }
}

/// An address range and its allocation cursor.
#[derive(Debug)]
struct RangeCursor {
    range: IpNet,
    last: Option<IpAddr>,
}

impl RangeCursor {
    fn new(range: IpNet) -> Self {
        Self {
            range: range.trunc(),
            last: None,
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
