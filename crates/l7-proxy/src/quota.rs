// SPDX-License-Identifier: Apache-2.0
//! A limit that the namespaces of a shared proxy draw on, and that no foreign one can use up.
//!
//! The proxy's own namespace may take all that is free. Another must leave a quarter of what it holds free, so the first
//! gets at most 80 % of the limit, and the next 80 % of the rest.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

const HELD_PER_FREE: usize = 4;

pub struct Quota {
    own_namespace: String,
    usage: Arc<Mutex<Usage>>,
}

struct Usage {
    free: usize,
    /// By foreign namespace. None is zero.
    held: HashMap<Arc<str>, usize>,
}

/// Returns its amount when it is dropped.
pub struct QuotaPermit {
    usage: Arc<Mutex<Usage>>,
    foreign_namespace: Option<Arc<str>>,
    amount: usize,
}

impl Quota {
    pub(crate) fn new(limit: usize, own_namespace: &str) -> Self {
        let usage = Usage {
            free: limit,
            held: HashMap::new(),
        };
        Self {
            own_namespace: own_namespace.to_owned(),
            usage: Arc::new(Mutex::new(usage)),
        }
    }

    /// `None` if the namespace may not have that much more. A client outside the mesh has none, and counts for the proxy's.
    pub fn acquire(&self, namespace: &str, amount: usize) -> Option<QuotaPermit> {
        let is_foreign = !namespace.is_empty() && namespace != self.own_namespace;
        let foreign_namespace = is_foreign.then(|| Arc::from(namespace));

        let mut usage = self.usage.lock();
        let free = usage.free.checked_sub(amount)?;
        if let Some(namespace) = &foreign_namespace {
            let held = usage.held.get(namespace).unwrap_or(&0) + amount;
            if held / HELD_PER_FREE > free {
                return None;
            }
            usage.held.insert(Arc::clone(namespace), held);
        }
        usage.free = free;

        Some(QuotaPermit {
            usage: Arc::clone(&self.usage),
            foreign_namespace,
            amount,
        })
    }
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        let mut usage = self.usage.lock();
        usage.free += self.amount;
        if let Some(namespace) = &self.foreign_namespace
            && let Some(held) = usage.held.get_mut(namespace)
        {
            *held -= self.amount;
            if *held == 0 {
                usage.held.remove(namespace);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_foreign_namespace_leaves_room_for_others() {
        let quota = Quota::new(1000, "shop");
        let take_all =
            |namespace| Vec::from_iter(std::iter::from_fn(|| quota.acquire(namespace, 1)));

        for _after_release in 0..2 {
            let permits = ["acme", "other", "shop"].map(take_all);
            assert_eq!(permits.each_ref().map(Vec::len), [800, 160, 40]);
        }
        assert!(quota.usage.lock().held.is_empty());
    }
}
