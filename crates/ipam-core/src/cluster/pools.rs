// SPDX-License-Identifier: Apache-2.0
//! The pools, the blocks that nodes hold, and the checks that suspend a pool's CIDR.
//!
//! The checks depend only on the current objects, so they give the same result after a restart. A suspended CIDR gives no
//! new blocks, and nodes keep those that they have.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use super::cidr_set::CidrSet;
use super::claims::Claims;
use super::observed::ObservedPool;
use super::refusal::{Reason, Refusal, Report, Subject};
use crate::resource::{CiliumPodIPPool, Metadata, PodPoolSpec};
use crate::{Family, overlap};

/// A block of a node, and the name of its pool.
pub(super) type HeldBlock = (IpNet, String);

#[derive(Debug, Default)]
pub(super) struct Pool {
    metadata: Metadata,
    /// The last valid form; empty if there was none.
    pub(super) spec: PodPoolSpec,
    /// What is wrong with the current form.
    errors: Vec<Refusal>,
    /// Each CIDR, and why it is suspended.
    sets: Vec<(CidrSet, Option<Refusal>)>,
    reported: Vec<Refusal>,
}

impl Pool {
    fn refusals(&self) -> impl Iterator<Item = &Refusal> {
        self.errors
            .iter()
            .chain(self.sets.iter().filter_map(|(_, refusal)| refusal.as_ref()))
    }

    /// What is wrong with a pool that has no valid form, so that its CIDRs are unknown.
    pub(super) fn unusable(&self) -> Option<&Refusal> {
        self.errors.last().filter(|_| self.sets.is_empty())
    }

    /// The size of the pool's blocks, if `block` lies within one of its CIDRs.
    pub(super) fn mask_for(&self, block: IpNet) -> Option<u8> {
        self.sets
            .iter()
            .find(|(set, _)| set.cidr.contains(&block))
            .map(|(set, _)| set.mask)
    }
}

/// The size and use of one family of a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolBlocks {
    /// The pool's name.
    pub pool: String,
    /// The family.
    pub family: Family,
    /// The number of blocks in its CIDRs.
    pub total: u128,
    /// How many of them nodes hold.
    pub allocated: usize,
}

#[derive(Debug, Default)]
pub(super) struct Pools {
    pools: BTreeMap<String, Pool>,
    /// The blocks of all nodes.
    claims: Claims,
    /// The same, by the name of their pool, which need not exist.
    claims_by_pool: BTreeMap<String, Claims>,
    /// Each address of a Node, with the Node's name.
    node_addresses: BTreeSet<(IpAddr, String)>,
    /// The ranges of cluster IPs.
    service_ranges: Vec<IpNet>,
    /// Whether an input of [`Pools::check`] has changed.
    is_stale: bool,
}

impl Pools {
    pub(super) fn get(&self, name: &str) -> Option<&Pool> {
        self.pools.get(name)
    }

    pub(super) fn claims(&self) -> &Claims {
        &self.claims
    }

    /// Adds, updates or deletes a pool. An invalid update keeps the last valid form.
    pub(super) fn set(&mut self, name: &str, observed: Option<&ObservedPool>) {
        self.is_stale = true;
        let earlier = self.pools.remove(name);
        let Some(observed) = observed else { return };
        let mut pool = earlier
            .filter(|pool| pool.metadata.uid == observed.metadata.uid)
            .unwrap_or_default();
        pool.metadata = observed.metadata.clone();
        let object = CiliumPodIPPool {
            spec: observed.spec.value.clone(),
            ..CiliumPodIPPool::default()
        };
        let mut errors = observed.spec.errors.clone();
        match object.validate() {
            Ok(()) if errors.is_empty() => {
                pool.sets = sets(&object.spec, &pool.sets, &self.service_ranges);
                pool.spec = object.spec;
            }
            Err(error) if errors.is_empty() || object.spec != PodPoolSpec::default() => {
                errors.push(error.to_string())
            }
            _ => {}
        }
        let refusal =
            |error| Reason::InvalidObject.because(format!("pool {name:?} is invalid: {error}"));
        pool.errors = errors.iter().map(refusal).collect();
        self.pools.insert(name.to_owned(), pool);
    }

    pub(super) fn set_service_ranges(&mut self, ranges: Vec<IpNet>) {
        self.is_stale = true;
        let sets = self.pools.values_mut().flat_map(|pool| &mut pool.sets);
        sets.for_each(|(set, _)| set.skip(&ranges));
        self.service_ranges = ranges;
    }

    /// The range of cluster IPs that a block overlaps.
    pub(super) fn service_range(&self, block: IpNet) -> Option<IpNet> {
        let mut ranges = self.service_ranges.iter().copied();
        ranges.find(|range| overlap(*range, block))
    }

    pub(super) fn set_node_addresses(&mut self, node: &str, before: &[IpAddr], after: &[IpAddr]) {
        self.is_stale = true;
        for &ip in before {
            self.node_addresses.remove(&(ip, node.to_owned()));
        }
        self.node_addresses
            .extend(after.iter().map(|&ip| (ip, node.to_owned())));
    }

    /// Changes the blocks that a node holds. Returns whether one was released.
    pub(super) fn set_held(
        &mut self,
        node: &str,
        held: &mut BTreeSet<HeldBlock>,
        after: BTreeSet<HeldBlock>,
    ) -> bool {
        let before = std::mem::replace(held, after);
        let cidrs = |blocks: &BTreeSet<HeldBlock>| {
            blocks.iter().map(|block| block.0).collect::<BTreeSet<_>>()
        };
        let (cidrs_before, cidrs_after) = (cidrs(&before), cidrs(held));
        self.is_stale |= before != *held;
        for &cidr in cidrs_after.difference(&cidrs_before) {
            // A block from `allocate` is claimed already.
            self.claims.remove(cidr, node);
            self.claims.add(cidr, node);
        }
        for (cidr, pool) in held.difference(&before) {
            self.claims_by_pool
                .entry(pool.clone())
                .or_default()
                .add(*cidr, node);
        }
        for (cidr, pool) in before.difference(held) {
            let Some(claims) = self.claims_by_pool.get_mut(pool) else {
                continue;
            };
            claims.remove(*cidr, node);
            if claims.len() == 0 {
                self.claims_by_pool.remove(pool);
            }
        }
        let released = cidrs_before.difference(&cidrs_after);
        let has_released = released.map(|&cidr| self.claims.remove(cidr, node)).count() > 0;
        if has_released {
            let sets = self.pools.values_mut().flat_map(|pool| &mut pool.sets);
            sets.for_each(|(set, _)| set.on_release());
        }
        has_released
    }

    /// Claims the next free block of the pool's first CIDR that has one. The caller must pass it to
    /// [`Pools::set_held`].
    pub(super) fn allocate(
        &mut self,
        name: &str,
        family: Family,
        node: &str,
    ) -> Result<IpNet, Refusal> {
        let block = self.next_free(name, family)?;
        self.claims.add(block, node);
        Ok(block)
    }

    /// Like [`Pools::allocate`], without the claim.
    pub(super) fn next_free(&mut self, name: &str, family: Family) -> Result<IpNet, Refusal> {
        let Some(pool) = self.pools.get_mut(name) else {
            let message = format!(
                "cannot allocate from non-existing pool: {name}; create that CiliumPodIPPool"
            );
            return Err(Reason::MissingPool.because(message));
        };
        let mut suspended = None;
        for (set, refusal) in pool
            .sets
            .iter_mut()
            .filter(|(set, _)| set.family() == family)
        {
            if refusal.is_some() {
                suspended = suspended.or_else(|| refusal.clone());
            } else if let Some(block) = set.next_free(&self.claims) {
                return Ok(block);
            }
        }
        Err(
            suspended.unwrap_or_else(|| match (pool.spec.family(family), pool.errors.last()) {
                (Some(_), _) => Reason::Exhausted.because(format!(
                    "pool empty; add a CIDR to spec.{}.cidrs",
                    family.as_str()
                )),
                (None, Some(error)) => error.clone(),
                (None, None) => Reason::MissingPool
                    .because(format!("pool empty; it has no spec.{}", family.as_str())),
            }),
        )
    }

    /// Suspends and resumes CIDRs, and reports new refusals. Returns whether the refusals have changed.
    pub(super) fn check(&mut self, reports: &mut Vec<Report>) -> bool {
        if !std::mem::take(&mut self.is_stale) {
            return false;
        }
        // Of two overlapping CIDRs, the one in use wins, then that of the older pool.
        let mut ranked = Vec::new();
        let no_claims = Claims::default();
        for (name, pool) in &self.pools {
            let claims = self.claims_by_pool.get(name).unwrap_or(&no_claims);
            for (index, (set, _)) in pool.sets.iter().enumerate() {
                let is_unused = claims.within(set.cidr).next().is_none();
                let refusal = changed_mask(name, pool, set, claims)
                    .or_else(|| self.node_overlap(name, set))
                    .or_else(|| self.service_overlap(name, set));
                ranked.push((
                    is_unused,
                    pool.metadata.creation_timestamp.clone(),
                    name.clone(),
                    index,
                    refusal,
                ));
            }
        }
        ranked.sort_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
        let mut accepted = Claims::default();
        for (_, _, name, index, refusal) in ranked {
            let Some((set, suspended)) =
                self.pools.get_mut(&name).map(|pool| &mut pool.sets[index])
            else {
                continue;
            };
            *suspended = match accepted.conflict(set.cidr, &name) {
                Some((cidr, other)) => Some(Reason::PoolOverlap.because(format!(
                    "CIDR {} of pool {name:?} overlaps {cidr} of pool {other:?}; give it a range of its own",
                    set.cidr
                ))),
                None => {
                    accepted.add(set.cidr, &name);
                    refusal
                }
            };
        }
        let mut has_changed = false;
        for (name, pool) in &mut self.pools {
            let mut refusals: Vec<Refusal> = pool.refusals().cloned().collect();
            refusals.dedup();
            for refusal in refusals
                .iter()
                .filter(|refusal| !pool.reported.contains(refusal))
            {
                let subject = match pool.metadata.uid.clone() {
                    uid if uid.is_empty() => Subject::Settings,
                    uid => Subject::Pool {
                        name: name.clone(),
                        uid,
                    },
                };
                reports.push(Report {
                    subject,
                    refusal: refusal.clone(),
                });
            }
            has_changed |= pool.reported != refusals;
            pool.reported = refusals;
        }
        has_changed
    }

    fn node_overlap(&self, name: &str, set: &CidrSet) -> Option<Refusal> {
        let addresses = self
            .node_addresses
            .range((set.cidr.network(), String::new())..);
        let mut addresses = addresses.take_while(|(ip, _)| set.cidr.contains(ip));
        let (ip, node) = addresses.find(|(ip, _)| !set.is_reserved(*ip))?;
        Some(Reason::NodeOverlap.because(format!(
            "CIDR {} of pool {name:?} overlaps the node network: it contains {ip}, the address of node {node:?}; \
             use a CIDR outside the node network",
            set.cidr
        )))
    }

    /// A CIDR that has blocks outside the Service range is not refused: Cilium's default, 10.0.0.0/8, contains the usual one.
    fn service_overlap(&self, name: &str, set: &CidrSet) -> Option<Refusal> {
        let range = self.service_range(set.cidr)?;
        (range.contains(&set.cidr) || set.blocks() == 1).then(|| {
            Reason::ServiceOverlap.because(format!(
                "CIDR {} of pool {name:?} overlaps the Service range {range}; use a CIDR outside it",
                set.cidr
            ))
        })
    }

    pub(super) fn refusals(&self) -> impl Iterator<Item = Reason> {
        self.pools
            .values()
            .flat_map(|pool| &pool.reported)
            .map(|refusal| refusal.reason)
    }

    pub(super) fn blocks(&self) -> Vec<PoolBlocks> {
        let families = self
            .pools
            .iter()
            .flat_map(|pool| Family::ALL.map(|family| (pool, family)));
        let families = families.filter(|((_, pool), family)| pool.spec.family(*family).is_some());
        families
            .map(|((name, pool), family)| {
                let sets = pool
                    .sets
                    .iter()
                    .map(|(set, _)| set)
                    .filter(|set| set.family() == family);
                PoolBlocks {
                    pool: name.clone(),
                    family,
                    total: sets.clone().map(CidrSet::blocks).sum(),
                    allocated: sets.map(|set| self.claims.within(set.cidr).count()).sum(),
                }
            })
            .collect()
    }
}

fn sets(
    spec: &PodPoolSpec,
    earlier: &[(CidrSet, Option<Refusal>)],
    service_ranges: &[IpNet],
) -> Vec<(CidrSet, Option<Refusal>)> {
    let mut sets = Vec::new();
    for ranges in spec.ipv4.iter().chain(&spec.ipv6) {
        for &cidr in &ranges.cidrs {
            let settings = ranges.pool.iter().filter(|entry| entry.cidr == cidr);
            let reserved = settings.flat_map(|entry| entry.reserved_ranges.iter().copied());
            let mut set = CidrSet::new(cidr, ranges.mask_size, reserved.collect());
            earlier.iter().for_each(|(earlier, _)| set.resume(earlier));
            set.skip(service_ranges);
            sets.push((set, None));
        }
    }
    sets
}

/// The mask has changed if blocks of the family are in use and none has its size. A single block of another size, among
/// correct ones, is an error of its node only.
fn changed_mask(name: &str, pool: &Pool, set: &CidrSet, claims: &Claims) -> Option<Refusal> {
    let family = set.family();
    let siblings = pool
        .sets
        .iter()
        .filter(|(other, _)| other.family() == family);
    let mut sizes = siblings
        .flat_map(|(other, _)| claims.within(other.cidr))
        .map(|block| block.prefix_len())
        .peekable();
    let in_use = *sizes.peek()?;
    sizes
        .all(|size| size != set.mask)
        .then(|| mask_refusal(name, family, in_use, set.mask))
}

pub(super) fn mask_refusal(pool: &str, family: Family, in_use: u8, mask: u8) -> Refusal {
    Reason::ChangedMask.because(format!(
        "cannot change {family} mask size in existing pool {pool:?} to {mask}: a /{in_use} block is in use; \
         set it back to {in_use} (for a CiliumPodIPPool, delete it and create it again)"
    ))
}
