// SPDX-License-Identifier: Apache-2.0
//! Shares the process's file descriptors between pods.
//!
//! A pod may use what is free, up to a headroom. Within the headroom, a pod gets a connection only while it has fewer
//! than are free, so it leaves as many to the next pod. Open connections are never closed to make room.
//!
//! Everything is counted in connections of two descriptors, the most that one needs.

use std::sync::atomic::{AtomicUsize, Ordering};

/// One in this many descriptors is left to xDS, certificates, the admin API, DNS and pipes.
const PROCESS_RESERVE_DIVISOR: u64 = 16;
/// One in this many connections is headroom.
const HEADROOM_DIVISOR: usize = 10;
/// What a pod's network namespace and listeners count as.
pub(super) const POD_OVERHEAD: usize = 8;

/// The connections of all pods.
#[derive(Debug)]
pub(super) struct DescriptorBudget {
    capacity: usize,
    used: AtomicUsize,
}

impl DescriptorBudget {
    pub(super) fn new(descriptors: u64) -> Self {
        let connections = (descriptors - descriptors / PROCESS_RESERVE_DIVISOR) / 2;
        Self {
            capacity: usize::try_from(connections).unwrap_or(usize::MAX),
            used: AtomicUsize::new(0),
        }
    }

    /// The current limit of a pod that has `open` connections. Threads that race may each exceed it by one.
    pub(super) fn limit(&self, open: usize) -> usize {
        let others = self.used.load(Ordering::Relaxed).saturating_sub(open);
        let available = self.capacity.saturating_sub(others);
        let without_headroom = available.saturating_sub(self.capacity / HEADROOM_DIVISOR);
        without_headroom.max(available.div_ceil(2))
    }

    pub(super) fn take(&self, connections: usize) {
        self.used.fetch_add(connections, Ordering::Relaxed);
    }

    pub(super) fn release(&self, connections: usize) {
        self.used.fetch_sub(connections, Ordering::Relaxed);
    }
}
