// SPDX-License-Identifier: Apache-2.0
//! The node's blocks, and how they follow the capacity that the cluster lists for the node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::free_set::FreeSet;
use crate::resource::{Block, PoolAllocation};
use crate::{Family, Mode, PerFamily, from_number, to_number};

/// The blocks that the cluster lists for a node, in the order in which they are used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Capacity(Vec<NodeBlock>);

impl Capacity {
    /// Blocks of one pool, without their first and last addresses.
    pub fn from_cidrs(pool: &str, cidrs: &[IpNet]) -> Self {
        Self(
            cidrs
                .iter()
                .map(|&cidr| NodeBlock::open(pool, Block::new(cidr)))
                .collect(),
        )
    }

    /// The blocks in `spec.ipam.pools.allocated`.
    pub fn from_pools(pools: &[PoolAllocation]) -> Self {
        Self(
            pools
                .iter()
                .flat_map(|entry| {
                    entry
                        .blocks()
                        .map(|block| NodeBlock::open(&entry.pool, block))
                })
                .collect(),
        )
    }

    /// Single addresses of one pool.
    pub fn from_addresses(pool: &str, ips: impl IntoIterator<Item = IpAddr>) -> Self {
        Self(
            ips.into_iter()
                .map(|ip| NodeBlock::open(pool, Block::new(ip.into())))
                .collect(),
        )
    }

    /// The same blocks, of which those in `cidrs` are [`BlockState::Draining`].
    #[must_use]
    pub fn draining(mut self, cidrs: &BTreeSet<IpNet>) -> Self {
        for entry in self
            .0
            .iter_mut()
            .filter(|entry| cidrs.contains(&entry.block.cidr))
        {
            entry.state = BlockState::Draining;
        }
        self
    }
}

/// Whether a block's addresses may be assigned.
///
/// ```text
/// Open ---- offered back ----> Closed ---- no longer listed, unused ----> forgotten
///   |                           |  ^
///   | no longer listed, in use  v  | listed again (multi-pool; in other modes it is Open again)
///   +-----------------------> Removed
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BlockState {
    /// Listed, and used for new addresses.
    Open,
    /// Like `Open`, but without new addresses, for as long as the operator says so. It is offered back once it is unused.
    Draining,
    /// Listed, but another node may get it or have it. It is given up once it is unused.
    Closed,
    /// No longer listed. Its addresses stay with their owners.
    Removed,
}

/// A block of the node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeBlock {
    /// The pool that it is from.
    pub pool: String,
    /// Its addresses.
    #[serde(flatten)]
    pub block: Block,
    /// Whether they may be assigned.
    pub state: BlockState,
}

impl NodeBlock {
    fn open(pool: &str, block: Block) -> Self {
        Self {
            pool: pool.into(),
            block: Block {
                cidr: block.cidr.trunc(),
                ..block
            },
            state: BlockState::Open,
        }
    }
}

/// A block with its use.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) entry: NodeBlock,
    pub(super) free: FreeSet,
    /// The number of allocations in the block.
    pub(super) used: u64,
}

impl Slot {
    pub(super) fn is_open(&self) -> bool {
        self.entry.state == BlockState::Open
    }

    /// Whether the block is certainly the node's.
    pub(super) fn is_owned(&self) -> bool {
        matches!(self.entry.state, BlockState::Open | BlockState::Draining)
    }

    /// Whether the node wants to keep the block.
    pub(super) fn is_kept(&self) -> bool {
        self.is_owned() || self.used > 0
    }
}

/// Disjoint blocks, indexed so that finding an address does not depend on how many are full.
#[derive(Debug, Default)]
pub(super) struct Blocks {
    slots: Vec<Slot>,
    by_network: BTreeMap<IpAddr, usize>,
    /// By pool: the open slots that have a free address.
    with_room: BTreeMap<String, PerFamily<BTreeSet<usize>>>,
}

impl Blocks {
    pub(super) fn slots(&self) -> &[Slot] {
        &self.slots
    }

    pub(super) fn entries(&self) -> Vec<NodeBlock> {
        self.slots.iter().map(|slot| slot.entry.clone()).collect()
    }

    fn index_of(&self, ip: IpAddr) -> Option<usize> {
        let (_, &index) = self.by_network.range(..=ip).next_back()?;
        self.slots[index]
            .entry
            .block
            .cidr
            .contains(&ip)
            .then_some(index)
    }

    pub(super) fn containing(&self, ip: IpAddr) -> Option<&Slot> {
        self.index_of(ip).map(|index| &self.slots[index])
    }

    /// The address to assign next, and its block.
    pub(super) fn next(&self, pool: &str, family: Family) -> Option<(IpAddr, IpNet)> {
        let slot = &self.slots[*self.with_room.get(pool)?[family].first()?];
        Some((
            from_number(family, slot.free.next()?),
            slot.entry.block.cidr,
        ))
    }

    pub(super) fn of_pool(&self, pool: &str, family: Family) -> impl Iterator<Item = &Slot> {
        let slots = self.slots.iter();
        slots.filter(move |slot| slot.entry.pool == pool && slot.entry.block.family() == family)
    }

    /// Changes the slot that contains an address, if there is one.
    pub(super) fn update(&mut self, ip: IpAddr, change: impl FnOnce(&mut Slot, u128)) {
        if let Some(index) = self.index_of(ip) {
            change(&mut self.slots[index], to_number(ip));
            self.reindex(index);
        }
    }

    fn reindex(&mut self, index: usize) {
        let slot = &self.slots[index];
        let with_room = &mut self.with_room.entry(slot.entry.pool.clone()).or_default()
            [slot.entry.block.family()];
        if slot.is_open() && slot.free.len() > 0 {
            with_room.insert(index);
        } else {
            with_room.remove(&index);
        }
    }

    /// Replaces the blocks. `new_slot` is called for those whose addresses are new.
    pub(super) fn replace(
        &mut self,
        entries: Vec<NodeBlock>,
        mut new_slot: impl FnMut(NodeBlock) -> Slot,
    ) {
        let previous = std::mem::take(self)
            .slots
            .into_iter()
            .map(|slot| (slot.entry.block.cidr, slot));
        let mut previous: BTreeMap<_, _> = previous.collect();
        for (index, entry) in entries.into_iter().enumerate() {
            self.by_network.insert(entry.block.cidr.network(), index);
            self.slots.push(match previous.remove(&entry.block.cidr) {
                Some(slot) if slot.entry.block == entry.block => Slot { entry, ..slot },
                _ => new_slot(entry),
            });
            self.reindex(index);
        }
    }

    /// The blocks after a new capacity, or `None` if it lists the same ones.
    pub(super) fn follow(
        &self,
        capacity: Capacity,
        mode: Mode,
        warnings: &mut Vec<String>,
    ) -> Option<Vec<NodeBlock>> {
        let mut claimed = DisjointCidrs::default();
        let mut entries = Vec::new();
        for mut entry in capacity.0 {
            let cidr = entry.block.cidr;
            if let Err(other) = claimed.insert(cidr) {
                warnings.push(format!(
                    "ignoring pod CIDR {cidr} of pool {:?}: it overlaps {other}",
                    entry.pool
                ));
                continue;
            }
            let previous = self
                .containing(cidr.network())
                .filter(|slot| slot.entry.block.cidr == cidr);
            entry.state = match previous.map(|slot| slot.entry.state) {
                Some(BlockState::Closed) if mode.has_demand() => BlockState::Closed,
                // The agent itself lists it again, so the operator may have assigned it to another node meanwhile.
                Some(BlockState::Removed) if mode == Mode::MultiPool => BlockState::Closed,
                _ => entry.state,
            };
            entries.push(entry);
        }
        if self
            .slots
            .iter()
            .map(|slot| &slot.entry)
            .filter(|entry| entry.state != BlockState::Removed)
            .eq(&entries)
        {
            return None;
        }
        for slot in self.slots.iter().filter(|slot| slot.used > 0) {
            let NodeBlock { pool, block, state } = &slot.entry;
            if claimed.insert(block.cidr).is_ok() {
                if *state != BlockState::Removed {
                    warnings.push(format!(
                        "in-use pod CIDR was removed from spec: {} of pool {pool:?}",
                        block.cidr
                    ));
                }
                entries.push(NodeBlock {
                    state: BlockState::Removed,
                    ..slot.entry.clone()
                });
            }
        }
        Some(entries)
    }
}

#[derive(Default)]
struct DisjointCidrs(BTreeMap<IpAddr, IpNet>);

impl DisjointCidrs {
    /// Adds a CIDR, or returns the one that it overlaps.
    fn insert(&mut self, cidr: IpNet) -> Result<(), IpNet> {
        match self.0.range(..=cidr.broadcast()).next_back() {
            Some((_, &other)) if other.broadcast() >= cidr.network() => Err(other),
            _ => {
                self.0.insert(cidr.network(), cidr);
                Ok(())
            }
        }
    }
}
