// SPDX-License-Identifier: Apache-2.0
//! The state that the journal's records build: allocations, blocks and their indexes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use super::blocks::{Blocks, Slot};
use super::free_set::FreeSet;
use super::record::{Allocation, Attachment, Record};
use crate::{PerFamily, to_number};

/// Only [`State::apply`] and [`State::exclude`] change the fields.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) allocations: BTreeMap<IpAddr, Allocation>,
    pub(super) attachments: BTreeMap<Attachment, PerFamily<Option<IpAddr>>>,
    pub(super) deadlines: BTreeSet<(Duration, IpAddr)>,
    /// The number of allocations of each pool that has any.
    pub(super) used: BTreeMap<String, PerFamily<u64>>,
    pub(super) blocks: Blocks,
    /// Addresses that are never assigned, with their owners. They are not journaled.
    pub(super) excluded: BTreeMap<IpAddr, String>,
}

impl State {
    pub(super) fn apply(&mut self, record: Record, random: &mut Random) {
        match record {
            Record::Allocated(allocations) => allocations
                .into_iter()
                .for_each(|allocation| self.insert(allocation)),
            Record::Released(ips) => ips.into_iter().for_each(|ip| self.release(ip)),
            Record::Blocks(entries) => self.blocks.replace(entries, |entry| {
                let addresses = entry.block.cidr.network()..=entry.block.cidr.broadcast();
                let allocated = self.allocations.range(addresses.clone()).map(|(&ip, _)| ip);
                let used = allocated.clone().count() as u64;
                let taken = allocated.chain(self.excluded.range(addresses).map(|(&ip, _)| ip));
                Slot {
                    free: FreeSet::new(entry.block.range(), taken.map(to_number), random.next()),
                    used,
                    entry,
                }
            }),
        }
    }

    pub(super) fn exclude(&mut self, ip: IpAddr, owner: &str) {
        self.excluded.insert(ip, owner.into());
        self.blocks
            .update(ip, |slot, number| slot.free.take(number));
    }

    fn insert(&mut self, allocation: Allocation) {
        let (ip, family) = (allocation.ip, allocation.family());
        if !self.forget(ip) {
            self.blocks.update(ip, |slot, number| {
                slot.used += 1;
                slot.free.take(number);
            });
        }
        if let Some(attachment) = &allocation.attachment {
            self.attachments.entry(attachment.clone()).or_default()[family] = Some(ip);
        }
        if let Some(expiry) = &allocation.expiry {
            self.deadlines.insert((expiry.deadline, ip));
        }
        self.used.entry(allocation.pool.clone()).or_default()[family] += 1;
        self.allocations.insert(ip, allocation);
    }

    fn release(&mut self, ip: IpAddr) {
        if self.forget(ip) {
            self.blocks.update(ip, |slot, number| {
                slot.used -= 1;
                if !self.excluded.contains_key(&ip) {
                    slot.free.release(number);
                }
            });
        }
    }

    /// Removes an allocation from everything but its block. Returns whether there was one.
    fn forget(&mut self, ip: IpAddr) -> bool {
        let Some(allocation) = self.allocations.remove(&ip) else {
            return false;
        };
        let family = allocation.family();
        if let Some(attachment) = &allocation.attachment
            && let Some(ips) = self.attachments.get_mut(attachment)
        {
            ips[family] = None;
            if *ips == PerFamily::default() {
                self.attachments.remove(attachment);
            }
        }
        if let Some(expiry) = &allocation.expiry {
            self.deadlines.remove(&(expiry.deadline, ip));
        }
        if let Some(used) = self.used.get_mut(&allocation.pool) {
            used[family] -= 1;
            if *used == PerFamily::default() {
                self.used.remove(&allocation.pool);
            }
        }
        true
    }
}

/// SplitMix64. Its output is not secret: it only spreads first addresses and identifies timers.
#[derive(Debug)]
pub(super) struct Random(pub(super) u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A version 4 UUID (RFC 9562, section 5.4).
    pub(super) fn uuid(&mut self) -> String {
        let hex = format!(
            "{:016x}{:016x}",
            self.next() & !0xf000 | 0x4000,
            self.next() >> 2 | 1 << 63
        );
        [
            &hex[..8],
            &hex[8..12],
            &hex[12..16],
            &hex[16..20],
            &hex[20..],
        ]
        .join("-")
    }
}
