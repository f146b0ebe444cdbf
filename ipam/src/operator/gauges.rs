// SPDX-License-Identifier: Apache-2.0
//! The metrics of the modes `cluster-pool` and `multi-pool`. None has a series per node.

use ipam_core::Mode;
use ipam_core::cluster::{PoolBlocks, Reason, Statistics};
use ops::metrics::Metrics;

const NODES: &str = "cilium_operator_ipam_nodes";
const MULTI_POOL_BLOCKS: &str = "cilium_operator_ipam_multipool_total_blocks";
const BLOCKS: &str = "culvert_ipam_pool_blocks";
const REFUSALS: &str = "culvert_ipam_operator_refusals";

pub(super) struct Gauges {
    metrics: Metrics,
    mode: Mode,
    /// The pools of the last update.
    pools: Vec<PoolBlocks>,
}

impl Gauges {
    pub(super) fn new(metrics: Metrics, mode: Mode) -> Self {
        metrics.describe(
            NODES,
            "Nodes that the operator manages, and those that wait for addresses.",
        );
        metrics.describe(MULTI_POOL_BLOCKS, "Blocks in a CiliumPodIPPool.");
        metrics.describe(BLOCKS, "Blocks of a pool that nodes hold, and the others.");
        metrics.describe(REFUSALS, "Current refusals for nodes and pools.");
        metrics.describe(
            "culvert_ipam_node_writes_total",
            "The operator's patches of CiliumNodes.",
        );
        Self {
            metrics,
            mode,
            pools: Vec::new(),
        }
    }

    pub(super) fn set(&mut self, statistics: Statistics) {
        let set = |name, labels: &[(&str, &str)], value: usize| {
            self.metrics.gauge(name, labels).set(value as f64)
        };
        set(NODES, &[("category", "total")], statistics.nodes);
        set(
            NODES,
            &[("category", "in-deficit")],
            statistics.nodes_in_deficit,
        );
        for reason in Reason::ALL {
            let count = statistics
                .refusals
                .get(&reason)
                .copied()
                .unwrap_or_default();
            set(REFUSALS, &[("reason", &reason.name())], count);
        }
        // The registry cannot remove a gauge, so a deleted pool has zero blocks.
        let exists = |old: &PoolBlocks| {
            statistics
                .pools
                .iter()
                .any(|new| (&new.pool, new.family) == (&old.pool, old.family))
        };
        let deleted = self
            .pools
            .iter()
            .filter(|old| !exists(old))
            .map(|old| (old, 0, 0));
        let current = statistics
            .pools
            .iter()
            .map(|pool| (pool, pool.total as usize, pool.allocated));
        for (blocks, total, allocated) in deleted.chain(current) {
            let (pool, family) = (("pool", &*blocks.pool), ("family", blocks.family.as_str()));
            set(BLOCKS, &[pool, family, ("state", "allocated")], allocated);
            set(
                BLOCKS,
                &[pool, family, ("state", "unallocated")],
                total.saturating_sub(allocated),
            );
            if self.mode == Mode::MultiPool {
                set(MULTI_POOL_BLOCKS, &[pool, family], total);
            }
        }
        self.pools = statistics.pools;
    }
}
