// SPDX-License-Identifier: Apache-2.0
//! A limit that namespaces share, and that none of them can use up.
//!
//! A namespace must leave a quarter of what it holds free, so the first gets at most 80 % of the limit, and the next 80 % of
//! the rest. What belongs to no namespace may take all that is free.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

const HELD_PER_FREE: usize = 4;

/// How much more a holder may take, so that it leaves enough of what is free.
pub fn fair_share(held: usize, free: usize) -> usize {
    // The largest amount with `(held + amount) / HELD_PER_FREE <= free - amount`.
    let reach = free
        .saturating_mul(HELD_PER_FREE)
        .saturating_add(HELD_PER_FREE - 1);
    reach.saturating_sub(held) / (HELD_PER_FREE + 1)
}

/// What is taken of a limit.
#[derive(Debug, Default)]
pub struct Quota {
    used: usize,
    /// By namespace. None is zero.
    held: HashMap<Arc<str>, usize>,
}

impl Quota {
    pub fn held(&self, namespace: &str) -> usize {
        self.held.get(namespace).copied().unwrap_or_default()
    }

    /// How much more the namespace may take.
    pub fn room(&self, namespace: Option<&str>, limit: usize) -> usize {
        let free = limit.saturating_sub(self.used);
        namespace.map_or(free, |namespace| fair_share(self.held(namespace), free))
    }

    pub fn take(&mut self, namespace: Option<&Arc<str>>, amount: usize) {
        self.used += amount;
        if let Some(namespace) = namespace.filter(|_| amount > 0) {
            *self.held.entry(Arc::clone(namespace)).or_default() += amount;
        }
    }

    pub fn release(&mut self, namespace: Option<&str>, amount: usize) {
        self.used -= amount;
        if let Some(namespace) = namespace
            && let Some(held) = self.held.get_mut(namespace)
        {
            *held -= amount;
            if *held == 0 {
                self.held.remove(namespace);
            }
        }
    }
}

/// A [`Quota`] for several threads, which hands out permits.
pub struct SharedQuota {
    limit: usize,
    own_namespace: String,
    quota: Arc<Mutex<Quota>>,
}

/// Returns its amount when it is dropped.
pub struct QuotaPermit {
    quota: Arc<Mutex<Quota>>,
    namespace: Option<Arc<str>>,
    amount: usize,
}

impl SharedQuota {
    /// `own_namespace` and the empty one may take all that is free.
    pub fn new(limit: usize, own_namespace: &str) -> Self {
        Self {
            limit,
            own_namespace: own_namespace.to_owned(),
            quota: Arc::default(),
        }
    }

    pub fn room(&self, namespace: &str) -> usize {
        self.quota.lock().room(self.foreign(namespace), self.limit)
    }

    /// `None` if the namespace may not have that much more.
    pub fn acquire(&self, namespace: &str, amount: usize) -> Option<QuotaPermit> {
        let namespace = self.foreign(namespace).map(Arc::from);
        let mut quota = self.quota.lock();
        if amount > quota.room(namespace.as_deref(), self.limit) {
            return None;
        }

        quota.take(namespace.as_ref(), amount);
        Some(QuotaPermit {
            quota: Arc::clone(&self.quota),
            namespace,
            amount,
        })
    }

    fn foreign<'n>(&self, namespace: &'n str) -> Option<&'n str> {
        (!namespace.is_empty() && namespace != self.own_namespace).then_some(namespace)
    }
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        self.quota
            .lock()
            .release(self.namespace.as_deref(), self.amount);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_foreign_namespace_leaves_room_for_others() {
        let quota = SharedQuota::new(1000, "shop");
        let take_all =
            |namespace| Vec::from_iter(std::iter::from_fn(|| quota.acquire(namespace, 1)));
        for _after_release in 0..2 {
            let permits = ["acme", "other", "shop"].map(take_all);
            assert_eq!(permits.each_ref().map(Vec::len), [800, 160, 40]);
        }
        assert!(quota.quota.lock().held.is_empty());
    }
}
