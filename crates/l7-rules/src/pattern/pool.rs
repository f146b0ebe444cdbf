// SPDX-License-Identifier: Apache-2.0
//! The limit on the regular expressions of a namespace, over all services of a waypoint.
//!
//! Services share a compiled expression, which is charged once. Routes for the services of other namespaces need no
//! consent, so they have a smaller account of their own.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::PatternError;
use super::budget::Compiled;

/// Bytes for the routes and telemetry of a namespace's own services: 8,192 ordinary expressions.
pub(super) const OWN_BYTES: usize = 128 << 20;
/// Bytes for its routes for the services of all other namespaces.
pub(super) const FOREIGN_BYTES: usize = 32 << 20;

/// The compiled expressions of a waypoint's services.
#[derive(Debug, Default)]
pub struct RegexPool {
    accounts: HashMap<AccountKey, Account>,
    /// By resource name.
    uses: HashMap<Box<str>, Uses>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum AccountKey {
    Own(Arc<str>),
    Foreign(Arc<str>),
}

#[derive(Debug, Default)]
struct Account {
    /// The cost of the entries that have users.
    spent: usize,
    entries: HashMap<Arc<str>, Entry>,
}

#[derive(Debug)]
struct Entry {
    compiled: Compiled,
    /// The number of resources. It is zero only while the last of them is compiled again.
    users: usize,
}

/// What one resource has asked of the pool.
#[derive(Debug, Default)]
struct Uses {
    held: HashSet<(AccountKey, Arc<str>)>,
    refused_by: HashSet<AccountKey>,
}

/// The pool, while one resource is compiled.
pub(super) struct Compilation {
    pool: RegexPool,
    service_namespace: Arc<str>,
    before: Uses,
    after: Uses,
}

impl RegexPool {
    /// Frees the expressions that only this resource has.
    pub fn remove(&mut self, resource: &str) {
        let uses = self.release(resource);
        self.drop_unused(&uses);
    }

    /// Whether any expression of a resource was refused.
    pub fn has_refused(&self, resource: &str) -> bool {
        self.uses
            .get(resource)
            .is_some_and(|uses| !uses.refused_by.is_empty())
    }

    /// Whether an account that refused an expression of a resource has room again.
    pub fn has_room_for(&self, resource: &str) -> bool {
        let uses = self.uses.get(resource);
        uses.is_some_and(|uses| uses.refused_by.iter().any(|key| self.has_room(key)))
    }

    /// The last expression may exceed the limit, because its cost is not known before it is compiled.
    fn has_room(&self, key: &AccountKey) -> bool {
        let limit = match key {
            AccountKey::Own(_) => OWN_BYTES,
            AccountKey::Foreign(_) => FOREIGN_BYTES,
        };
        self.accounts
            .get(key)
            .is_none_or(|account| account.spent < limit)
    }

    /// Stops charging a resource, but keeps its expressions for its next version.
    fn release(&mut self, resource: &str) -> Uses {
        let uses = self.uses.remove(resource).unwrap_or_default();
        for (key, expression) in &uses.held {
            if let Some(account) = self.accounts.get_mut(key)
                && let Some(entry) = account.entries.get_mut(expression)
            {
                entry.users -= 1;
                if entry.users == 0 {
                    account.spent -= entry.compiled.cost;
                }
            }
        }
        uses
    }

    fn drop_unused(&mut self, released: &Uses) {
        for (key, expression) in &released.held {
            if let Some(account) = self.accounts.get_mut(key)
                && account
                    .entries
                    .get(expression)
                    .is_some_and(|entry| entry.users == 0)
            {
                account.entries.remove(expression);
                if account.entries.is_empty() {
                    self.accounts.remove(key);
                }
            }
        }
    }
}

impl Compilation {
    pub(super) fn begin(mut pool: RegexPool, resource: &str, service_namespace: &str) -> Self {
        Self {
            before: pool.release(resource),
            after: Uses::default(),
            service_namespace: service_namespace.into(),
            pool,
        }
    }

    pub(super) fn finish(mut self, resource: &str) -> RegexPool {
        self.pool.drop_unused(&self.before);
        self.pool.uses.insert(resource.into(), self.after);
        self.pool
    }

    /// The expression, if it is compiled already.
    ///
    /// # Errors
    /// If it is not charged yet, and the namespace has no room.
    pub(super) fn find(
        &mut self,
        namespace: &str,
        expression: &str,
    ) -> Result<Option<Compiled>, PatternError> {
        let key = self.key(namespace);
        let account = self.pool.accounts.get(&key);
        let entry = account.and_then(|account| account.entries.get(expression));
        if entry.is_some_and(|entry| entry.users > 0) || self.pool.has_room(&key) {
            return Ok(entry.map(|entry| entry.compiled.clone()));
        }
        self.after.refused_by.insert(key);
        Err(PatternError::WaypointBudget)
    }

    /// Makes the resource a user of an expression.
    pub(super) fn hold(&mut self, namespace: &str, expression: &str, compiled: &Compiled) {
        let key = self.key(namespace);
        let account = self.pool.accounts.entry(key.clone()).or_default();
        let entry = account.entries.entry(expression.into());
        if self.after.held.insert((key, Arc::clone(entry.key()))) {
            let entry = entry.or_insert_with(|| Entry {
                compiled: compiled.clone(),
                users: 0,
            });
            if entry.users == 0 {
                account.spent += entry.compiled.cost;
            }
            entry.users += 1;
        }
    }

    /// An empty namespace stands for the service's.
    fn key(&self, namespace: &str) -> AccountKey {
        if namespace.is_empty() || *namespace == *self.service_namespace {
            AccountKey::Own(Arc::clone(&self.service_namespace))
        } else {
            AccountKey::Foreign(namespace.into())
        }
    }
}
