// SPDX-License-Identifier: Apache-2.0
//! The budget of each namespace for the configuration that its objects expand to.
//!
//! A short object can become a large resource: a route is copied for each port, and a CA bundle for each listener. So a
//! derivation estimates what it would produce, and expands an object only if [`Charges::admit`] agrees. An account
//! admits its oldest items until the next one does not fit, which does not depend on the order of events.

mod ledger;

use std::collections::BTreeMap;
use std::sync::Arc;

use kinds::ObjectKey;

use self::ledger::Ledger;
use super::derived::Derived;
use super::engine::{Derivation, Links, Tracker, Work};
use super::state::State;
use super::statuses::Origin;
use crate::object::Problem;
use crate::status::{OVER_BUDGET, Verdict, condition, summarize};

/// The reason of the conditions that report a refusal.
pub(crate) const REASON: &str = "OverBudget";

/// Charges are rounded up to this, which covers their own bookkeeping and hides small changes.
const UNIT_BYTES: usize = 256;

/// One use of an object that is admitted or refused as a whole. Within an account, the first in order is admitted first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Item {
    account: Account,
    created: i64,
    object: ObjectKey,
    /// Where the object is used, such as "at Service shop/web". Two derivations never name the same place for an object.
    place: String,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Account {
    namespace: String,
    /// See [`Item::used_by`].
    user: Option<String>,
    /// See [`Item::for_claims`].
    is_for_claims: bool,
}

impl Item {
    /// `created` is the object's creation time, in seconds.
    pub(crate) fn new(object: ObjectKey, created: i64, place: String) -> Self {
        let account = Account {
            namespace: object.namespace.clone().unwrap_or_default(),
            user: None,
            is_for_claims: false,
        };
        Self {
            account,
            created,
            object,
            place,
        }
    }

    /// For a use that another namespace can multiply without being named by the object, such as by running more pods
    /// that its selector matches. That gets an account of its own, so that it cannot use up the owner's.
    #[must_use]
    pub(crate) fn used_by(mut self, namespace: &str) -> Self {
        self.account.user = (namespace != self.account.namespace).then(|| namespace.to_owned());
        self
    }

    /// For what a refused object still needs to keep its hosts and addresses, so that their clients are refused and not
    /// served elsewhere. That has an account of its own, because the other one is full.
    #[must_use]
    pub(crate) fn for_claims(mut self) -> Self {
        self.account.is_for_claims = true;
        self.place.push_str(", not even to refuse its clients");
        self
    }
}

/// The charges of one run of a derivation.
#[derive(Debug, Default)]
pub(crate) struct Charges {
    list: Vec<Charge>,
    /// The admitted bytes that the ledgers do not have yet.
    pending_bytes: usize,
}

#[derive(Debug)]
struct Charge {
    item: Item,
    bytes: usize,
    /// What the derivation was told.
    is_admitted: bool,
}

impl Charges {
    /// Charges an item, and returns whether it may be expanded.
    ///
    /// For a new or changed item the answer is a guess, which saves a second run while the account has room. After a
    /// wrong guess the derivation runs again, before any proxy sees its result.
    pub(crate) fn admit(&mut self, state: &State, item: Item, bytes: usize) -> bool {
        let budget = state.settings.consent().namespace_budget;
        let bytes = bytes.div_ceil(UNIT_BYTES).saturating_mul(UNIT_BYTES);
        state.budgets.tracker.read(&item);

        let empty = Ledger::default();
        let ledger = state.budgets.ledgers.get(&item.account).unwrap_or(&empty);
        let is_admitted = ledger.decision(&item, bytes).unwrap_or_else(|| {
            let pending = self.pending_bytes.saturating_add(bytes);
            let fits = ledger.has_room(&item, pending, budget);
            if fits {
                self.pending_bytes = pending;
            }
            fits
        });

        self.list.push(Charge {
            item,
            bytes,
            is_admitted,
        });
        is_admitted
    }
}

/// The accounts of all namespaces.
#[derive(Debug, Default)]
pub(crate) struct Budgets {
    ledgers: BTreeMap<Account, Ledger<Arc<Item>>>,
    refused: Links<ObjectKey, Arc<Item>>,
    /// Connects the decision on an item with the derivation that charges it.
    tracker: Tracker,
}

impl Budgets {
    pub(crate) fn is_refused(&self, object: &ObjectKey, place: &str) -> bool {
        self.refused.get(object).any(|item| item.place == place)
    }

    /// Replaces the items that a derivation has charged, which are sorted, with those of its latest run.
    pub(crate) fn replace(
        &mut self,
        charged: &mut Box<[Arc<Item>]>,
        mut charges: Charges,
        budget: usize,
        work: &mut Work,
    ) {
        charges.list.sort_unstable_by(|a, b| a.item.cmp(&b.item));
        for item in charged.iter() {
            let position = charges
                .list
                .binary_search_by(|charge| charge.item.cmp(item));
            if position.is_err() {
                self.set(item, None, budget, work);
            }
        }

        let mut items = Vec::with_capacity(charges.list.len());
        for charge in charges.list {
            let item = match charged.binary_search_by(|known| (**known).cmp(&charge.item)) {
                Ok(position) => charged[position].clone(),
                Err(_) => Arc::new(charge.item),
            };
            if self.set(&item, Some(charge.bytes), budget, work) != charge.is_admitted {
                self.tracker.write(&*item, work);
            }
            items.push(item);
        }
        *charged = items.into();
    }

    /// Sets or removes the bytes of an item, and returns whether it is admitted.
    fn set(
        &mut self,
        item: &Arc<Item>,
        bytes: Option<usize>,
        budget: usize,
        work: &mut Work,
    ) -> bool {
        if let Some(bytes) = bytes
            && let Some(ledger) = self.ledgers.get(&item.account)
            && let Some(is_admitted) = ledger.decision(item, bytes)
        {
            return is_admitted;
        }

        let ledger = self.ledgers.entry(item.account.clone()).or_default();
        let moved = ledger.set(item, bytes, budget);
        for other in moved.iter().filter(|other| *other != item) {
            self.tracker.write(&**other, work);
        }

        for changed in moved.iter().chain([item]) {
            let is_refused = ledger.is_refused(changed);
            let object = is_refused.then(|| changed.object.clone());
            self.refused.set(changed, object, work);
            if is_refused {
                work.ensure(BudgetStatus(changed.object.clone()));
            }
        }

        let is_admitted = bytes.is_some() && !ledger.is_refused(item);
        if ledger.is_empty() {
            self.ledgers.remove(&item.account);
        }
        is_admitted
    }
}

/// Why something of this namespace is refused.
pub(crate) fn exceeded(state: &State, namespace: &str) -> String {
    let mebibytes = state.settings.consent().namespace_budget >> 20;
    format!(
        "the objects of namespace {namespace} expand to more than its budget of {mebibytes} MiB of proxy configuration (NAMESPACE_BUDGET_MIB)"
    )
}

/// The problem and the condition of an object that is refused anywhere.
#[derive(Debug, PartialEq, Eq, Hash)]
struct BudgetStatus(ObjectKey);

impl Derivation for BudgetStatus {
    type Stored = ();

    const ORIGIN: Origin = Origin::Budget;

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.clone())
    }

    fn derive(&self, state: &State) -> Option<Derived> {
        let items: Vec<_> = state.budgets.refused.get(&self.0).collect();
        let namespace = &items.first()?.account.namespace;
        let places: Vec<_> = items.iter().map(|item| &item.place).collect();
        let message = format!(
            "{}; it is not applied {}",
            exceeded(state, namespace),
            summarize(&places).replace("; ", ", ")
        );

        // The Gateway API's kinds have the refusal in their standard conditions.
        let kind = self.0.kind;
        let has_conditions = kind.has_shared_status() && kind.controller_status_list().is_none();
        let conditions =
            has_conditions.then(|| condition(OVER_BUDGET, Verdict::True, REASON, &message));
        Some(Derived {
            problems: vec![Problem::new("spec", message)],
            ..Derived::from_conditions(conditions)
        })
    }
}
