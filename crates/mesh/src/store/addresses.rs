// SPDX-License-Identifier: Apache-2.0
//! The workloads of one network by IP address.
//!
//! There is an entry for each pod of the mesh, so IPv4 keys have their own table, and only an address with several
//! workloads has a list.

use std::hash::Hash;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use foldhash::HashMap;

use super::sorted;
use crate::workload::Workload;

#[derive(Debug, Default)]
pub(super) struct AddressIndex {
    v4: Table<Ipv4Addr>,
    v6: Table<Ipv6Addr>,
}

impl AddressIndex {
    /// The workloads with this address, sorted by UID.
    pub(super) fn get(&self, address: IpAddr) -> &[Arc<Workload>] {
        match address {
            IpAddr::V4(address) => self.v4.get(address),
            IpAddr::V6(address) => self.v6.get(address),
        }
    }

    pub(super) fn insert(&mut self, workload: &Arc<Workload>) {
        for address in &workload.addresses {
            match *address {
                IpAddr::V4(address) => self.v4.insert(address, workload),
                IpAddr::V6(address) => self.v6.insert(address, workload),
            }
        }
    }

    pub(super) fn remove(&mut self, workload: &Workload) {
        for address in &workload.addresses {
            match *address {
                IpAddr::V4(address) => self.v4.remove(address, &workload.uid),
                IpAddr::V6(address) => self.v6.remove(address, &workload.uid),
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.v4.is_empty() && self.v6.is_empty()
    }
}

/// An address is in at most one of the two maps.
#[derive(Debug)]
struct Table<A> {
    single: HashMap<A, Arc<Workload>>,
    /// Addresses that have had several workloads at once.
    lists: HashMap<A, Vec<Arc<Workload>>>,
}

impl<A> Default for Table<A> {
    fn default() -> Self {
        Self {
            single: HashMap::default(),
            lists: HashMap::default(),
        }
    }
}

impl<A: Copy + Eq + Hash> Table<A> {
    fn get(&self, address: A) -> &[Arc<Workload>] {
        match self.single.get(&address) {
            Some(only) => std::slice::from_ref(only),
            None => self.lists.get(&address).map_or(&[], Vec::as_slice),
        }
    }

    fn insert(&mut self, address: A, workload: &Arc<Workload>) {
        if let Some(list) = self.lists.get_mut(&address) {
            sorted::insert(list, workload);
        } else if let Some(other) = self.single.insert(address, Arc::clone(workload)) {
            self.single.remove(&address);
            sorted::insert(self.lists.entry(address).or_insert(vec![other]), workload);
        }
    }

    fn remove(&mut self, address: A, uid: &str) {
        match self.single.get(&address) {
            Some(only) if *only.uid == *uid => _ = self.single.remove(&address),
            _ => sorted::remove_from(&mut self.lists, &address, uid),
        }
    }

    fn is_empty(&self) -> bool {
        self.single.is_empty() && self.lists.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workloads_of_an_address_stay_sorted_as_they_come_and_go() {
        for address in ["10.0.0.1", "fd00::1"] {
            let address: IpAddr = address.parse().unwrap();
            let workload = |uid: &str, count| {
                let identity = "spiffe://td/ns/shop/sa/cart".parse().unwrap();
                Arc::new(Workload {
                    addresses: std::iter::repeat_n(address, count).collect(),
                    ..Workload::new(uid, "shop", identity)
                })
            };
            let uids = |index: &AddressIndex| -> String {
                index.get(address).iter().map(|w| &*w.uid).collect()
            };
            let mut index = AddressIndex::default();
            for (uid, count, expected) in [("b", 1, "b"), ("c", 2, "bc"), ("a", 1, "abc")] {
                index.insert(&workload(uid, count));
                index.remove(&workload("x", 1));
                assert_eq!(uids(&index), expected);
            }
            for (uid, count, expected) in [("b", 1, "ac"), ("c", 2, "a"), ("a", 1, "")] {
                assert!(!index.is_empty());
                index.remove(&workload(uid, count));
                assert_eq!(uids(&index), expected);
            }
            assert!(index.is_empty());
        }
    }
}
