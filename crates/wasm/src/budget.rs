// SPDX-License-Identifier: Apache-2.0
//! Memory budgets that several plugins share. They count machine code, linear memory, tables, pending callouts and the data in streams.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;

/// A limit on the memory of a group of plugins. Clones share it.
#[derive(Debug, Clone)]
pub struct MemoryBudget(Arc<Account>);

#[derive(Debug)]
struct Account {
    name: Arc<str>,
    limit: usize,
    used: AtomicUsize,
    parent: Option<MemoryBudget>,
}

/// A budget has no room for more memory.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("exceeded the memory budget of {limit} bytes for {name}")]
pub struct BudgetExceeded {
    name: Arc<str>,
    limit: usize,
}

/// Memory that counts against a budget until this is dropped. Without a budget, it can always grow.
#[derive(Debug, Default)]
pub struct Reservation {
    budget: Option<MemoryBudget>,
    bytes: usize,
}

struct Reserved {
    data: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for Reserved {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl MemoryBudget {
    /// `name` describes the group in errors. What is used also counts against `parent`.
    pub fn new(name: &str, limit: usize, parent: Option<Self>) -> Self {
        Self(Arc::new(Account {
            name: name.into(),
            limit,
            used: AtomicUsize::new(0),
            parent,
        }))
    }

    /// Whether nothing else holds the budget: no plugin, VM or clone.
    pub fn is_unused(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }

    fn take(&self, bytes: usize) -> Result<(), BudgetExceeded> {
        let account = &*self.0;
        let add = |used: usize| used.checked_add(bytes).filter(|sum| *sum <= account.limit);
        let added = account
            .used
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add);
        added.map_err(|_| BudgetExceeded {
            name: Arc::clone(&account.name),
            limit: account.limit,
        })?;

        let mut parent = account.parent.iter();
        parent
            .try_for_each(|parent| parent.take(bytes))
            .inspect_err(|_| {
                account.used.fetch_sub(bytes, Ordering::Relaxed);
            })
    }

    fn release(&self, bytes: usize) {
        self.0.used.fetch_sub(bytes, Ordering::Relaxed);
        if let Some(parent) = &self.0.parent {
            parent.release(bytes);
        }
    }
}

impl Reservation {
    pub(crate) fn new(budget: MemoryBudget) -> Self {
        Self {
            budget: Some(budget),
            bytes: 0,
        }
    }

    /// An empty reservation in the same budget.
    pub fn sibling(&self) -> Self {
        self.budget.clone().map(Self::new).unwrap_or_default()
    }

    /// Moves up to `bytes` of this reservation to `data`, which keeps them until its last copy is dropped.
    pub fn attach(&mut self, bytes: usize, data: Bytes) -> Bytes {
        let bytes = bytes.min(self.bytes);
        if bytes == 0 {
            return data;
        }
        self.bytes -= bytes;
        Bytes::from_owner(Reserved {
            data,
            _reservation: Self {
                budget: self.budget.clone(),
                bytes,
            },
        })
    }

    pub fn has_budget(&self) -> bool {
        self.budget.is_some()
    }

    /// # Errors
    /// If the budget has no room.
    pub fn grow(&mut self, bytes: usize) -> Result<(), BudgetExceeded> {
        if let Some(budget) = &self.budget {
            budget.take(bytes)?;
            self.bytes += bytes;
        }
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(budget) = &self.budget {
            budget.release(self.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attached_data_counts_until_it_is_dropped() {
        let mut stream = Reservation::new(MemoryBudget::new("a", 4, None));
        let mut next = stream.sibling();
        stream.grow(4).unwrap();
        let data = stream.attach(4, Bytes::from_static(b"data"));
        drop(stream);
        assert!(next.grow(1).is_err());

        drop(data);
        next.grow(4).unwrap();
    }

    #[test]
    fn a_reservation_counts_against_its_budget_and_the_parent_until_it_is_dropped() {
        let all = MemoryBudget::new("all", 15, None);
        let [mut a, mut b] =
            ["a", "b"].map(|name| Reservation::new(MemoryBudget::new(name, 10, Some(all.clone()))));
        let full = |result: Result<(), BudgetExceeded>| result.unwrap_err().name.to_string();

        a.grow(10).unwrap();
        assert_eq!(full(a.sibling().grow(1)), "a");
        assert_eq!(full(b.grow(6)), "all");

        drop(a);
        b.grow(10).unwrap();
    }
}
