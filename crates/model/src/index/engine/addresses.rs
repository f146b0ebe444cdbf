// SPDX-License-Identifier: Apache-2.0
//! An index from IP addresses to the objects that have them, whose reads are recorded.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::LazyLock;

use ipnet::IpNet;

use super::Work;
use super::tracking::Tracker;

/// A reader of an empty range depends on the longest of these prefixes that contains it.
const PREFIX_LENGTHS: [u8; 3] = [0, 8, 16];

/// Only this many owners of an address are read, and so a further one affects no reader. Otherwise each new owner would make all the
/// others be derived again.
pub(crate) const MAX_READ_OWNERS: usize = 64;

/// Tracks single addresses for all indexes. A reader usually looks an address up in each of them, and then costs one
/// recorded read instead of five.
static ADDRESSES: LazyLock<Tracker> = LazyLock::new(Tracker::default);

/// The owners of each address.
#[derive(Debug)]
pub(crate) struct AddressIndex<V> {
    /// Each list is sorted.
    owners: BTreeMap<IpAddr, Vec<V>>,
    prefixes: Tracker,
}

impl<V> Default for AddressIndex<V> {
    fn default() -> Self {
        Self {
            owners: BTreeMap::new(),
            prefixes: Tracker::default(),
        }
    }
}

impl<V: Ord + Clone> AddressIndex<V> {
    /// The first [`MAX_READ_OWNERS`] owners of an address, in order.
    pub(crate) fn get(&self, ip: IpAddr) -> &[V] {
        ADDRESSES.read(ip);
        let owners = self.owners.get(&ip).map_or(&[][..], Vec::as_slice);
        &owners[..owners.len().min(MAX_READ_OWNERS)]
    }

    /// Whether any address of a range has an owner.
    pub(crate) fn has_any_in(&self, range: IpNet) -> bool {
        if let Some((ip, _)) = self
            .owners
            .range(range.network()..=range.broadcast())
            .next()
        {
            // The answer holds for as long as this address has an owner.
            ADDRESSES.read(ip);
            return true;
        }

        let length = PREFIX_LENGTHS
            .into_iter()
            .rfind(|length| *length <= range.prefix_len());
        self.prefixes
            .read(prefix(range.addr(), length.unwrap_or_default()));
        false
    }

    /// Moves an owner from the addresses `before` to `after`.
    pub(crate) fn replace(
        &mut self,
        owner: &V,
        before: &[IpAddr],
        after: &[IpAddr],
        work: &mut Work,
    ) {
        if before == after {
            return;
        }

        for ip in before {
            let owners = self.owners.entry(*ip).or_default();
            if let Ok(position) = owners.binary_search(owner) {
                owners.remove(position);
                if position < MAX_READ_OWNERS {
                    ADDRESSES.write(ip, work);
                }
            }
            if owners.is_empty() {
                self.owners.remove(ip);
            }
        }

        for ip in after {
            let owners = self
                .owners
                .entry(*ip)
                .or_insert_with(|| Vec::with_capacity(1));
            if let Err(position) = owners.binary_search(owner) {
                owners.insert(position, owner.clone());
                if position < MAX_READ_OWNERS {
                    ADDRESSES.write(ip, work);
                }
            }
            for length in PREFIX_LENGTHS {
                self.prefixes.write(prefix(*ip, length), work);
            }
        }
    }
}

fn prefix(ip: IpAddr, length: u8) -> IpNet {
    IpNet::new_assert(ip, length).trunc()
}
