// SPDX-License-Identifier: Apache-2.0
//! A [`RegexPool`] for each namespace, for the policies that any worker compiles at their first use.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use super::{RegexPool, charge_to, with_budgets, with_pool};

/// Each has its own lock, so no worker waits while another namespace's expressions are compiled.
static POOLS: Mutex<BTreeMap<String, Weak<Mutex<RegexPool>>>> = Mutex::new(BTreeMap::new());
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// Keeps the expressions of one policy charged to its namespace, until it is dropped.
#[derive(Debug)]
pub(crate) struct Lease {
    pool: Arc<Mutex<RegexPool>>,
    id: String,
}

impl Lease {
    /// Charges the expressions that `build_policy` compiles.
    pub(crate) fn new(namespace: &str, build_policy: impl FnOnce()) -> Self {
        let pool = pool_of(namespace);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed).to_string();
        with_pool(&mut lock(&pool), &id, namespace, || {
            with_budgets(|| charge_to(namespace, build_policy));
        });
        Self { pool, id }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        lock(&self.pool).remove(&self.id);
    }
}

fn pool_of(namespace: &str) -> Arc<Mutex<RegexPool>> {
    let mut pools = lock(&POOLS);
    if let Some(pool) = pools.get(namespace).and_then(Weak::upgrade) {
        return pool;
    }
    pools.retain(|_, pool| pool.strong_count() > 0);
    let pool = Arc::default();
    pools.insert(namespace.to_owned(), Arc::downgrade(&pool));
    pool
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::super::{Pattern, PatternError};
    use super::*;

    #[test]
    fn the_policies_of_a_namespace_share_one_budget() {
        // An expression that is too large costs as much as the largest that is not.
        let fill = |policy: usize| {
            Lease::new("many", || {
                for number in 0..128 {
                    let error = Pattern::new(&format!("{policy}-{number}(a{{999}}){{999}}")).err();
                    assert_eq!(error, Some(PatternError::TooLarge));
                }
            })
        };
        let error_in = |namespace| {
            let mut error = None;
            Lease::new(namespace, || error = Pattern::new("a").err());
            error
        };

        let mut leases = Vec::from_iter((0..4).map(fill));
        assert_eq!(error_in("many"), Some(PatternError::WaypointBudget));
        assert_eq!(error_in("few"), None);

        leases.pop();
        assert_eq!(error_in("many"), None);
    }
}
