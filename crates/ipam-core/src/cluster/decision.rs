// SPDX-License-Identifier: Apache-2.0
//! Decides which blocks one CiliumNode should list, and which errors its status should show.

use std::collections::BTreeSet;

use ipnet::IpNet;

use super::config::{Config, Source};
use super::observed::ObservedNode;
use super::pools::{Pool, Pools, mask_refusal};
use super::refusal::{Reason, Refusal};
use crate::resource::{Block, MODE_ANNOTATION, PoolAllocation, PoolRequest};
use crate::{Family, Mode, PerFamily};

/// Keeps a CiliumNode far below the API server's size limit, whatever it requests.
pub(super) const MAX_BLOCKS_PER_NODE: usize = 4096;

/// What the operator has seen of a CiliumNode, beyond its current version.
#[derive(Debug, Default)]
pub(super) struct History {
    /// In the mode `cluster-pool`: the node's first valid blocks, which its agent uses until it is deleted.
    pub(super) assigned: PerFamily<Option<IpNet>>,
    /// In the mode `multi-pool`: blocks of other nodes that have been removed from this one. Its agent lists such a block
    /// again while pods use it, without allocating from it, so it is removed only once.
    pub(super) removed: BTreeSet<IpNet>,
}

/// The outcome for one node.
pub(super) struct Decision {
    /// The node with the blocks that it should list.
    pub(super) node: ObservedNode,
    /// Errors that remain after that change.
    pub(super) errors: Vec<Refusal>,
    /// Errors that the change corrects.
    pub(super) corrected: Vec<Refusal>,
    /// The blocks from which the agent must assign no new addresses. `None` if the blocks were not checked.
    pub(super) draining: Option<Vec<IpNet>>,
}

/// Whether an operator with any pools could add a block to this version of the node.
pub(super) fn may_get_blocks(config: &Config, pools: &Pools, node: &ObservedNode) -> bool {
    let name = &node.metadata.name;
    let has_conflict = || {
        node.blocks("")
            .any(|(cidr, _)| pools.claims().conflict(cidr, name).is_some())
    };
    let mut families = Family::ALL
        .into_iter()
        .filter(|&family| config.families[family]);
    let lacks_blocks = families.any(|family| match config.source {
        Source::ClusterPool(_) => pod_cidr(node, family).is_none(),
        // The earlier operator ran in the mode `cluster-pool`.
        Source::MultiPool { migrates: true, .. } if node.pools.allocated.is_empty() => {
            pod_cidr(node, family).is_none()
        }
        Source::MultiPool { .. } => node
            .pools
            .requested
            .iter()
            .any(|request| deficit(node, request, family, pools) > 0),
    });
    !node.is_ignored() && (lacks_blocks || has_conflict())
}

/// New blocks are claimed in `pools`, and the caller must hold them.
pub(super) fn decide(
    config: &Config,
    pools: &mut Pools,
    node: &ObservedNode,
    history: &mut History,
) -> Decision {
    let mut decision = Decision {
        node: node.clone(),
        errors: Vec::new(),
        corrected: Vec::new(),
        draining: None,
    };
    if let Some(invalid) = &node.invalid {
        decision
            .errors
            .push(Reason::InvalidObject.because(invalid.clone()));
    } else if let Some(refusal) = mode_switch(&config.source, node) {
        decision.errors.push(refusal);
    } else if let Source::ClusterPool(_) = config.source {
        decision.cluster_pool(config, pools, history);
    } else if !node.pod_cidrs.is_empty() {
        let migrated = decision.migrate(config.source.default_pool(), pools);
        decision.errors.extend(
            migrated
                .err()
                .map(|error| error.prefixed("migration to multi-pool IPAM failed")),
        );
    } else {
        decision.multi_pool(config, pools, history);
        if let Some(first) = decision.errors.first_mut() {
            *first = first
                .clone()
                .prefixed("ipam-multi-pool-sync allocation failed");
        }
    }
    decision
}

fn mode_switch(source: &Source, node: &ObservedNode) -> Option<Refusal> {
    let has_pools = node
        .pools
        .allocated
        .iter()
        .any(|entry| !entry.cidrs.is_empty());
    let has_pod_cidrs = !node.pod_cidrs.is_empty();
    let declared = node
        .metadata
        .annotation(MODE_ANNOTATION)
        .and_then(|mode| mode.parse().ok());
    let used = match declared {
        None | Some(Mode::ClusterPool | Mode::MultiPool)
            if has_pools && source.mode() == Mode::ClusterPool =>
        {
            Mode::MultiPool
        }
        None | Some(Mode::ClusterPool | Mode::MultiPool) if has_pod_cidrs => Mode::ClusterPool,
        // Migrated, and its agent has not restarted yet.
        Some(Mode::ClusterPool) if has_pools => Mode::MultiPool,
        declared => declared?,
    };
    let fix = match (source, used) {
        _ if used == source.mode() => return None,
        (Source::MultiPool { migrates: true, .. }, Mode::ClusterPool) if has_pod_cidrs => {
            return None;
        }
        (Source::MultiPool { .. }, Mode::ClusterPool) if has_pod_cidrs => {
            "start the operator with --enable-cluster-pool-to-multi-pool-migration=true"
        }
        _ if has_pools || has_pod_cidrs => {
            "set --ipam back, or drain the node and delete its CiliumNode"
        }
        _ => "give the agent and the operator the same --ipam",
    };
    let mode = source.mode();
    Some(Reason::ModeSwitch.because(format!(
        "cannot switch a node from IPAM mode {used} to {mode}: {fix}"
    )))
}

impl Decision {
    fn cluster_pool(&mut self, config: &Config, pools: &mut Pools, history: &History) {
        let (name, pool) = (
            self.node.metadata.name.clone(),
            config.source.default_pool(),
        );
        self.node.pod_cidrs.retain(|&cidr| {
            let Some((_, owner)) = pools.claims().conflict(cidr.trunc(), &name) else {
                return true;
            };
            let message = format!(
                "requested CIDR ({cidr}) is already allocated to node {owner:?} and was removed"
            );
            self.corrected.push(Reason::BlockConflict.because(message));
            false
        });
        for assigned in Family::ALL
            .into_iter()
            .filter_map(|family| history.assigned[family])
        {
            match pod_cidr(&self.node, Family::of(assigned.addr())) {
                Some(listed) if listed == assigned => {}
                Some(listed) => self.errors.push(Reason::BlockConflict.because(format!(
                    "node has CIDRs allocated ({assigned}) that conflict with requested CIDRs {listed}; \
                     set spec.ipam.podCIDRs back, or drain the node and delete its CiliumNode"
                ))),
                None => {
                    self.node.pod_cidrs.push(assigned);
                    self.corrected.push(Reason::RemovedCidr.because(format!(
                        "{assigned} is in use and was restored; to release it, drain the node and delete its CiliumNode"
                    )));
                }
            }
        }
        for cidr in self.node.pod_cidrs.iter().map(IpNet::trunc) {
            let family = Family::of(cidr.addr());
            let flag = family.as_str();
            self.errors.extend(pools.service_range(cidr).map(|range| {
                Reason::ServiceOverlap.because(format!(
                    "block {cidr} overlaps the Service range {range}; drain the node and delete its CiliumNode"
                ))
            }));
            self.errors.push(match pools.get(pool).and_then(|pool| pool.mask_for(cidr)) {
                Some(mask) if mask == cidr.prefix_len() => continue,
                Some(mask) => mask_refusal(pool, family, cidr.prefix_len(), mask),
                None if config.families[family] => Reason::RemovedCidr.because(format!(
                    "allocator not configured for the requested CIDR {cidr}; the node keeps it, \
                     so --cluster-pool-{flag}-cidr must cover it"
                )),
                None => Reason::RemovedCidr.because(format!(
                    "unable to allocate CIDR {cidr} since allocator for {family} addresses does not exist; \
                     set --enable-{flag}=true"
                )),
            });
        }
        // A node gets all missing families or none.
        let missing = Family::ALL
            .into_iter()
            .filter(|&family| config.families[family] && pod_cidr(&self.node, family).is_none());
        let blocks = missing.map(|family| {
            pools.next_free(pool, family).map_err(|refusal| match refusal.reason {
                Reason::Exhausted => refusal.reason.because(format!(
                    "allocator full: no {family} block is free; add a CIDR to --cluster-pool-{}-cidr",
                    family.as_str()
                )),
                _ => refusal,
            })
        });
        match blocks.collect::<Result<Vec<_>, _>>() {
            Ok(blocks) => self.node.pod_cidrs.extend(blocks),
            Err(refusal) => self.errors.push(refusal),
        }
    }

    /// Moves the blocks of `podCIDRs` to the default pool, unchanged.
    fn migrate(&mut self, name: &str, pools: &Pools) -> Result<(), Refusal> {
        let refuse = |message| Err(Reason::Migration.because(message));
        let Some(pool) = pools.get(name) else {
            return refuse(format!(
                "the default pool {name:?} does not exist; create that CiliumPodIPPool"
            ));
        };
        for cidr in &self.node.pod_cidrs {
            match pool.mask_for(cidr.trunc()) {
                Some(mask) if mask == cidr.prefix_len() => {}
                Some(mask) => {
                    return refuse(format!(
                        "pool {name:?} has mask size {mask}, which must be that of {cidr}"
                    ));
                }
                None => {
                    return refuse(format!(
                        "no CIDR of pool {name:?} covers {cidr}; add the cluster pool's CIDRs"
                    ));
                }
            }
        }
        for cidr in std::mem::take(&mut self.node.pod_cidrs) {
            self.add_block(name, cidr, pools);
        }
        Ok(())
    }

    fn multi_pool(&mut self, config: &Config, pools: &mut Pools, history: &mut History) {
        let name = self.node.metadata.name.clone();
        history
            .removed
            .retain(|&cidr| pools.claims().overlapping(cidr).next().is_some());
        let draining = self.draining.insert(Vec::new());
        for entry in &mut self.node.pools.allocated {
            entry.cidrs.retain(|&listed| {
                let cidr = listed.trunc();
                let Some((_, owner)) = pools.claims().conflict(cidr, &name) else {
                    if let Some(refusal) = check_block(cidr, &entry.pool, pools) {
                        if matches!(refusal.reason, Reason::RemovedCidr | Reason::ServiceOverlap) {
                            draining.push(cidr);
                        }
                        self.errors.push(refusal);
                    }
                    return true;
                };
                let refusal = Reason::BlockConflict.because(format!(
                    "cidr {cidr} has already been allocated to node {owner:?}; delete this node's pods that use it"
                ));
                let is_kept = history.removed.contains(&cidr);
                if is_kept { &mut self.errors } else { &mut self.corrected }.push(refusal);
                is_kept
            });
        }
        for request in self.node.pools.requested.clone() {
            for family in Family::ALL {
                if let Err(refusal) = self.satisfy(&request, family, config, pools) {
                    let (family, pool) = (family.as_str(), &request.pool);
                    let context = format!(
                        "failed to allocate {family} address for node {name:?} from pool {pool:?}"
                    );
                    // Before the errors of blocks that the node has, because only the first errors are shown.
                    self.errors.insert(0, refusal.prefixed(&context));
                }
            }
        }
    }

    fn satisfy(
        &mut self,
        request: &PoolRequest,
        family: Family,
        config: &Config,
        pools: &mut Pools,
    ) -> Result<(), Refusal> {
        let mut deficit = deficit(&self.node, request, family, pools);
        while deficit > 0 {
            if !config.families[family] {
                let message = format!(
                    "{family} is disabled; start the operator with --enable-{}=true",
                    family.as_str()
                );
                return Err(Reason::MissingPool.because(message));
            }
            if self
                .node
                .pools
                .allocated
                .iter()
                .map(|entry| entry.cidrs.len())
                .sum::<usize>()
                >= MAX_BLOCKS_PER_NODE
            {
                let message = format!(
                    "a node has at most {MAX_BLOCKS_PER_NODE} blocks; use a pool with larger blocks"
                );
                return Err(Reason::Exhausted.because(message));
            }
            let cidr = pools.allocate(&request.pool, family, &self.node.metadata.name)?;
            deficit = deficit.saturating_sub(self.add_block(&request.pool, cidr, pools));
        }
        Ok(())
    }

    /// Returns the number of usable addresses in the block.
    fn add_block(&mut self, pool: &str, cidr: IpNet, pools: &Pools) -> u128 {
        let allocated = &mut self.node.pools.allocated;
        let index = allocated
            .iter()
            .position(|entry| entry.pool == pool)
            .unwrap_or_else(|| {
                let index = allocated.partition_point(|entry| *entry.pool < *pool);
                allocated.insert(
                    index,
                    PoolAllocation {
                        pool: pool.to_owned(),
                        ..PoolAllocation::default()
                    },
                );
                index
            });
        let entry = &mut allocated[index];
        if let Some(pool) = pools.get(pool).filter(|_| entry.cidrs.is_empty()) {
            (entry.allow_first_ip, entry.allow_last_ip) =
                (pool.spec.allow_first_ip, pool.spec.allow_last_ip);
        }
        if !entry.cidrs.contains(&cidr) {
            entry.cidrs.push(cidr);
        }
        Block {
            cidr,
            allow_first_ip: entry.allow_first_ip,
            allow_last_ip: entry.allow_last_ip,
        }
        .usable()
    }
}

/// What is wrong with a block that the node keeps in any case.
fn check_block(cidr: IpNet, name: &str, pools: &Pools) -> Option<Refusal> {
    if let Some(range) = pools.service_range(cidr) {
        return Some(Reason::ServiceOverlap.because(format!(
            "block {cidr} of pool {name:?} overlaps the Service range {range}; delete this node's pods that use it"
        )));
    }
    if let Some(refusal) = pools.get(name).and_then(Pool::unusable) {
        return Some(refusal.clone());
    }
    let cause = match pools.get(name).map(|pool| pool.mask_for(cidr)) {
        Some(Some(mask)) if mask == cidr.prefix_len() => return None,
        Some(Some(mask)) => {
            return Some(mask_refusal(
                name,
                Family::of(cidr.addr()),
                cidr.prefix_len(),
                mask,
            ));
        }
        Some(None) => format!(
            "CIDR from pool still in use by node: cidr {cidr} is not part of the requested pool {name:?}"
        ),
        None => format!("pool still in use by node: {cidr} is from the deleted pool {name:?}"),
    };
    Some(Reason::RemovedCidr.because(format!(
        "{cause}; restore it, or delete this node's pods that use it"
    )))
}

/// How many addresses the node's blocks lack. Blocks of other nodes do not count.
fn deficit(node: &ObservedNode, request: &PoolRequest, family: Family, pools: &Pools) -> u128 {
    let entries = node
        .pools
        .allocated
        .iter()
        .filter(|entry| entry.pool == request.pool);
    let blocks = entries
        .flat_map(PoolAllocation::blocks)
        .filter(|block| block.family() == family);
    let own = blocks.filter(|block| {
        pools
            .claims()
            .conflict(block.cidr.trunc(), &node.metadata.name)
            .is_none()
    });
    own.fold(request.needed.of(family).into(), |deficit: u128, block| {
        deficit.saturating_sub(block.usable())
    })
}

pub(super) fn pod_cidr(node: &ObservedNode, family: Family) -> Option<IpNet> {
    node.pod_cidrs
        .iter()
        .find(|cidr| Family::of(cidr.addr()) == family)
        .map(IpNet::trunc)
}
