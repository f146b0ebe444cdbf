// SPDX-License-Identifier: Apache-2.0
//! The share of the total budget that referenced Secrets, ConfigMaps and Wasm modules take.
//!
//! A namespace may hold as much as then remains for all others. So the sum stays within the share, small namespaces always
//! find room, and nothing that is in use has to be evicted.

use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Debug, Clone, Copy)]
pub(crate) enum Holder {
    References,
    Modules,
}

#[derive(Debug)]
pub(crate) struct HeldBytes {
    share: usize,
    by_holder: [AtomicUsize; 2],
}

impl HeldBytes {
    /// The other half of the total is kept for the proxies' configuration.
    pub(crate) fn new(total_budget: usize) -> Self {
        Self {
            share: total_budget / 2,
            by_holder: Default::default(),
        }
    }

    pub(crate) fn set(&self, holder: Holder, bytes: usize) {
        self.by_holder[holder as usize].store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn sum(&self) -> usize {
        let all = self.by_holder.iter();
        all.map(|bytes| bytes.load(Ordering::Relaxed)).sum()
    }

    /// How many more bytes a namespace may get that holds `own`.
    pub(crate) fn room(&self, own: usize) -> usize {
        self.share.saturating_sub(self.sum() + own) / 2
    }
}

/// Why something is refused that fits into its namespace's own limit.
pub(crate) const NO_ROOM: &str = "the Secrets, ConfigMaps and Wasm modules of all namespaces leave no room for it in the control plane's TOTAL_BUDGET_MIB";

#[cfg(test)]
impl Default for HeldBytes {
    fn default() -> Self {
        Self::new(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_that_take_all_they_can_leave_room_for_a_small_one() {
        let held = HeldBytes::new(2 << 30);
        for _ in 0..12 {
            held.set(Holder::Modules, held.sum() + held.room(0));
        }

        assert!(held.sum() < 1 << 30);
        assert_eq!(held.room(0), 128 << 10);
        assert_eq!(held.room(1 << 20), 0);
    }
}
