// SPDX-License-Identifier: Apache-2.0
//! The budget of each namespace for the configuration that its objects expand to.
//!
//! A short object can become a large resource: a route is copied for each port, and a CA bundle for each listener. So a
//! derivation estimates what it would produce, and expands an object only if [`Charges::admit`] agrees. An account
//! admits its oldest items until the next one does not fit, which does not depend on the order of events.
//!
//! Whether an item is charged, and its size, may depend only on the admission of items before it. Otherwise it can
//! displace the item that it depends on, shrink, and make room for that item again, without end.
//!
//! [`total`] limits the sum of all accounts.

mod ledger;
mod part;
mod total;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kinds::{Kind, ObjectKey};

pub(crate) use self::ledger::Ledger;
pub(crate) use self::part::{Part, PartKind};
use self::total::Demands;
use super::derived::Derived;
use super::engine::{Derivation, Links, Tracker, Work};
use super::state::State;
use super::statuses::Origin;
use crate::consent::Consent;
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
    stage: Stage,
    created: i64,
    object: ObjectKey,
    extent: Extent,
    /// Where the object is used, such as "at Service shop/web". Two derivations never name the same place for an object.
    place: String,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Account {
    namespace: String,
    /// See [`Item::used_by`]. Sorted.
    users: Vec<String>,
    holder: Holder,
}

/// What the bytes of an account are for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Holder {
    Proxies,
    ControlPlane,
    /// See [`Item::for_claims`].
    Claims,
    /// See [`Item::for_policies`].
    Policies,
    /// See [`Item::for_gateway_policies`].
    GatewayPolicies,
    /// See [`Item::for_clusters`].
    Clusters,
}

/// What an item is of its object, in the order of admission.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Extent {
    Object,
    /// See [`Item::after_object`].
    Addition,
    Part(Part),
}

/// Items that come before others of any age.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Stage {
    /// Services, listeners and all else that routes attach to.
    Parents,
    Routes,
    /// See [`PartKind::ClientTables`], which copy the routes of any age.
    ClientTables,
}

impl Item {
    /// `created` is the object's creation time, in seconds.
    pub(crate) fn new(object: ObjectKey, created: i64, place: String) -> Self {
        let account = Account {
            namespace: object.namespace.clone().unwrap_or_default(),
            users: Vec::new(),
            holder: Holder::Proxies,
        };
        Self {
            account,
            stage: Stage::Parents,
            created,
            object,
            extent: Extent::Object,
            place,
        }
    }

    /// For a use whose size another namespace can change, such as by adding ports or by running more pods that a
    /// selector matches. Each set of such namespaces has an account of its own, so that none can use up the owner's, or
    /// what the owner shares with a third.
    #[must_use]
    pub(crate) fn used_by(mut self, namespace: &str) -> Self {
        let users = &mut self.account.users;
        if namespace != self.account.namespace
            && let Err(position) = users.binary_search_by(|user| (**user).cmp(namespace))
        {
            users.insert(position, namespace.to_owned());
        }
        self
    }

    /// For a use that is charged only while the object's other items are admitted.
    #[must_use]
    pub(crate) fn after_object(mut self) -> Self {
        self.extent = Extent::Addition;
        self
    }

    /// For a route or a policy that is charged only while its parent or its pod is admitted.
    #[must_use]
    pub(crate) fn after_parents(mut self) -> Self {
        self.stage = Stage::Routes;
        self
    }

    /// For what the control plane keeps even if no proxy gets it. That has accounts of its own.
    #[must_use]
    pub(crate) fn in_control_plane(mut self) -> Self {
        self.account.holder = Holder::ControlPlane;
        self
    }

    /// For what a refused object still needs to keep its hosts and addresses, so that their clients are refused and not
    /// served elsewhere. That has accounts of its own, because the other one is full.
    #[must_use]
    pub(crate) fn for_claims(mut self) -> Self {
        self.account.holder = Holder::Claims;
        self.place.push_str(", not even to refuse its clients");
        self
    }

    /// For an AuthorizationPolicy. These have accounts of their own, because the size of other items depends on them.
    #[must_use]
    pub(crate) fn for_policies(mut self) -> Self {
        self.account.holder = Holder::Policies;
        self
    }

    /// For a GatewayPolicy. These have accounts of their own, because their copies depend on the admission of routes of any age.
    #[must_use]
    pub(crate) fn for_gateway_policies(mut self) -> Self {
        self.account.holder = Holder::GatewayPolicies;
        self
    }

    /// For the clusters of a service. These have accounts of their own, because a plugin of any namespace makes them exist.
    #[must_use]
    pub(crate) fn for_clusters(mut self) -> Self {
        self.account.holder = Holder::Clusters;
        self
    }

    /// The item for a part of this route.
    #[must_use]
    pub(crate) fn for_part(self, part: Part) -> Self {
        let namespaces = part.namespaces.iter();
        let mut item = namespaces.fold(self, |item, namespace| item.used_by(namespace));
        if part.kind == PartKind::ClientTables {
            item.stage = Stage::ClientTables;
        }
        item.extent = Extent::Part(part);
        item
    }

    pub(crate) fn object(&self) -> &ObjectKey {
        &self.object
    }

    pub(crate) fn kind(&self) -> Kind {
        self.object.kind
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.account.namespace
    }

    pub(crate) fn part(&self) -> Option<&Part> {
        match &self.extent {
            Extent::Part(part) => Some(part),
            Extent::Object | Extent::Addition => None,
        }
    }

    pub(crate) fn place(&self) -> &str {
        &self.place
    }

    /// Why it is refused, if it is.
    pub(crate) fn exceeded(&self, state: &State) -> String {
        let message = exceeded(state, &self.account.namespace);
        match self.account.users.as_slice() {
            [] => message,
            users => format!(
                "{message} in the account that it shares with {}",
                users.join(" and ")
            ),
        }
    }

    /// Where it applies, and to what.
    fn scope(&self) -> String {
        match self.part() {
            Some(part) => format!("{} for {part}", self.place),
            None => self.place.clone(),
        }
    }

    /// Why it is refused, and where.
    pub(crate) fn refusal(&self, state: &State) -> String {
        format!(
            "{}; it is not applied {}",
            self.exceeded(state),
            self.scope()
        )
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
        let budget = state.budgets.current(state.settings.consent());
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
    demands: Demands,
    /// The budget of each account, while their sum requires a lower one than configured.
    lowered: Option<usize>,
    /// What the control plane has taken of the total for other things.
    held: usize,
}

/// What a derivation reads that mentions the budget.
const LOWERED: &str = "lowered";

impl Budgets {
    /// The refused items of an object.
    pub(crate) fn refused(&self, object: &ObjectKey) -> impl Iterator<Item = &Item> + use<'_> {
        self.refused.get(object).map(|item| &**item)
    }

    fn current(&self, consent: &Consent) -> usize {
        self.lowered.unwrap_or(consent.namespace_budget)
    }

    /// Replaces the items that a derivation has charged, which are sorted, with those of its latest run.
    pub(crate) fn replace(
        &mut self,
        charged: &mut Box<[Arc<Item>]>,
        mut charges: Charges,
        consent: &Consent,
        work: &mut Work,
    ) {
        if charged.is_empty() && charges.list.is_empty() {
            return;
        }

        let budget = self.current(consent);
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
        self.fit_into_total(consent, work);
    }

    /// Returns whether that changes the budget of the accounts.
    pub(crate) fn set_held(&mut self, bytes: usize, consent: &Consent, work: &mut Work) -> bool {
        let before = self.lowered;
        self.held = bytes;
        self.fit_into_total(consent, work);
        self.lowered != before
    }

    fn fit_into_total(&mut self, consent: &Consent, work: &mut Work) {
        let before = self.current(consent);
        let budget = self.demands.budget(
            consent.namespace_budget,
            consent.total_budget.saturating_sub(self.held),
        );
        if budget == before {
            return;
        }

        self.lowered = (budget < consent.namespace_budget).then_some(budget);
        self.tracker.write(LOWERED, work);
        for ledger in self
            .ledgers
            .values_mut()
            .filter(|ledger| ledger.demand() > budget.min(before))
        {
            for item in ledger.set_budget(budget) {
                self.tracker.write(&*item, work);
                report(&mut self.refused, ledger, &item, work);
            }
        }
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
        let demand = ledger.demand();
        let moved = ledger.set(item, bytes, budget);
        self.demands.replace(demand, ledger.demand());
        for other in moved.iter().filter(|other| *other != item) {
            self.tracker.write(&**other, work);
        }

        for changed in moved.iter().chain([item]) {
            report(&mut self.refused, ledger, changed, work);
        }

        let is_admitted = bytes.is_some() && !ledger.is_refused(item);
        if ledger.is_empty() {
            self.ledgers.remove(&item.account);
        }
        is_admitted
    }
}

/// Lists the item under its object if the ledger refuses it, and else removes it there.
fn report(
    refused: &mut Links<ObjectKey, Arc<Item>>,
    ledger: &Ledger<Arc<Item>>,
    item: &Arc<Item>,
    work: &mut Work,
) {
    let object = ledger.is_refused(item).then(|| item.object.clone());
    refused.set(item, object.clone(), work);
    if let Some(object) = object {
        work.ensure(BudgetStatus(object));
    }
}

/// Why something of this namespace is refused.
pub(crate) fn exceeded(state: &State, namespace: &str) -> String {
    state.budgets.tracker.read(LOWERED);
    if let Some(budget) = state.budgets.lowered {
        return format!(
            "all namespaces together have too much proxy configuration (TOTAL_BUDGET_MIB), and the objects of namespace {namespace} expand to more than its share of {} KiB",
            budget >> 10
        );
    }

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
        let first = items.first()?;
        let places = BTreeSet::from_iter(items.iter().map(|item| item.scope()));
        let message = format!(
            "{}; it is not applied {}",
            first.exceeded(state),
            summarize(&Vec::from_iter(places)).replace("; ", ", ")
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
