// SPDX-License-Identifier: Apache-2.0
//! Incremental computation with recorded reads, after Istio's `krt` and salsa.
//!
//! ```text
//!  write ─► the derivations that read that part ─► derive ─┬─► resources and status
//!    ▲                                                     │
//!    └─────────────── store, for other derivations ◄───────┘
//! ```
//!
//! All state that a [`Derivation`] reads is in the collections of this module, which record each read. The engine runs
//! derivations until none is affected by a write. The result is the same in any order, and equals a full rebuild.
//! Only a bug makes derivations affect each other without end. The engine then keeps their last results, and reports them.

mod addresses;
mod labels;
mod links;
mod readers;
mod scopes;
mod sorted_map;
mod table;
mod tracking;

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::fmt::Debug;
use std::hash::{Hash, Hasher};
use std::mem;
use std::sync::Arc;

use kinds::ObjectKey;
use slab::Slab;

use self::readers::Readers;
use self::tracking::Token;
use super::budget::{Charges, Item};
use super::changes::ChangeCollector;
use super::derived::{Derived, Resource};
use super::state::State;
use super::statuses::{Origin, Status, Statuses};
use crate::output::xds::{ResourceChange, ResourceKey, ResourceVersion};

pub(crate) use self::addresses::{AddressIndex, MAX_READ_OWNERS};
pub(crate) use self::labels::{LabelIndex, SelectorIndex};
pub(crate) use self::links::Links;
pub(crate) use self::scopes::{ScopeIndex, ScopeKey};
pub(crate) use self::table::{Table, Value};
pub(crate) use self::tracking::Tracker;

/// How often one derivation may run for one batch.
const MAX_RUNS: u32 = 1000;

/// A pure function of the state for one subject, such as the Workload of one pod. The value names the subject.
pub(crate) trait Derivation: Debug + Eq + Hash + Send + Sync + 'static {
    /// What it stores for other derivations to read. The default value stands for nothing.
    type Stored: Default;

    const PRIORITY: Priority = Priority::Normal;
    /// Two derivations for one object need different origins.
    const ORIGIN: Origin = Origin::References;

    /// The object that gets its conditions and problems.
    fn object(&self) -> Option<ObjectKey> {
        None
    }

    /// `None` only if the subject does not exist. The engine then drops the derivation until [`Work::ensure`] names it
    /// again.
    fn derive(&self, state: &State) -> Option<Derived<Self::Stored>>;

    /// Replaces what the previous run stored.
    fn store(&self, _stored: Self::Stored, _state: &mut State, _work: &mut Work) {}
}

/// Which of the pending derivations run first. This saves repeated runs, and has no effect on the result.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Priority {
    /// For a derivation that many others read, and that itself reads no normal derivation.
    Early,
    Normal,
}

/// The writes and the new derivations that the engine has yet to act on.
#[derive(Debug, Default)]
pub(crate) struct Work {
    written: Vec<Token>,
    requested: Vec<Key>,
}

impl Work {
    /// Starts a derivation unless the engine has it already. It then runs whenever something that it read changes.
    pub(crate) fn ensure(&mut self, derivation: impl Derivation) {
        self.requested.push(Key(Arc::new(derivation)));
    }

    /// Runs `write`, and ignores the derivations that it asks for.
    pub(crate) fn without_requests(&mut self, write: impl FnOnce(&mut Self)) {
        let count = self.requested.len();
        write(self);
        self.requested.truncate(count);
    }
}

/// The derivations, what each of them read, and which of them must run again.
#[derive(Debug, Default)]
pub(crate) struct Engine {
    nodes: Slab<Node>,
    ids: HashMap<Key, NodeId>,
    readers: Readers,
    early: VecDeque<NodeId>,
    normal: VecDeque<NodeId>,
    /// The derivations that reached [`MAX_RUNS`] when they last ran.
    unsettled: BTreeSet<NodeId>,
    #[cfg(test)]
    runs: usize,
}

/// A position in `Engine::nodes`. It has 32 bits because each recorded read holds one.
type NodeId = u32;

#[derive(Debug)]
struct Node {
    key: Key,
    /// Sorted.
    reads: Box<[Token]>,
    /// Its resources at the end of the last batch.
    published: Vec<(ResourceKey, ResourceVersion)>,
    /// What its last run charged to the budgets of namespaces.
    charged: Box<[Arc<Item>]>,
    is_queued: bool,
    has_subject: bool,
}

impl Engine {
    /// Runs all derivations that the work affects, and returns the resources that differ afterwards.
    pub(crate) fn run(
        &mut self,
        state: &mut State,
        work: &mut Work,
        statuses: &mut Statuses,
    ) -> Vec<ResourceChange> {
        // A derivation may run more than once, and only its last result may reach a proxy.
        let mut latest = BTreeMap::<NodeId, (u32, Vec<Resource>)>::new();
        while let Some(id) = self.next(work) {
            let node = &mut self.nodes[id as usize];
            node.is_queued = false;
            let (runs, resources) = latest.entry(id).or_default();
            if *runs == MAX_RUNS {
                self.unsettled.insert(id);
                continue;
            }
            self.unsettled.remove(&id);

            let outcome = node.key.0.run(state, work, statuses);
            #[cfg(test)]
            {
                self.runs += 1;
            }
            node.has_subject = outcome.has_subject;
            *runs += 1;
            *resources = outcome.resources;

            state.budgets.replace(
                &mut node.charged,
                outcome.charges,
                state.settings.consent(),
                work,
            );
            self.replace_reads(id, outcome.reads);
        }

        let mut changes = ChangeCollector::default();
        for (id, (_, resources)) in latest {
            let node = &mut self.nodes[id as usize];
            changes.replace(&mut node.published, resources);
            if !node.has_subject {
                self.unsettled.remove(&id);
                self.replace_reads(id, Box::default());
                self.ids.remove(&self.nodes.remove(id as usize).key);
            }
        }
        changes.finish()
    }

    /// What the derivations that have not settled are about: their objects, those that they charge for, or else their subjects.
    pub(crate) fn unsettled(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for id in &self.unsettled {
            let Node { key, charged, .. } = &self.nodes[*id as usize];
            let object = key
                .0
                .object()
                .or_else(|| Some(charged.first()?.object().clone()));
            names
                .insert(object.map_or_else(|| format!("{:?}", key.0), |object| object.to_string()));
        }
        names
    }

    /// Queues the derivations that the work names or affects, and takes the first in the queue.
    fn next(&mut self, work: &mut Work) -> Option<NodeId> {
        for key in mem::take(&mut work.requested) {
            let id = self.node_of(key);
            if !self.nodes[id as usize].has_subject {
                self.enqueue(id);
            }
        }

        // A large batch writes the same parts many times.
        let mut written = mem::take(&mut work.written);
        written.sort_unstable();
        written.dedup();
        let mut affected = BTreeSet::new();
        for token in written {
            affected.extend(self.readers.of(token));
        }
        for id in affected {
            self.enqueue(id);
        }

        self.early.pop_front().or_else(|| self.normal.pop_front())
    }

    fn node_of(&mut self, key: Key) -> NodeId {
        *self.ids.entry(key).or_insert_with_key(|key| {
            let position = self.nodes.insert(Node {
                key: key.clone(),
                reads: Box::default(),
                published: Vec::new(),
                charged: Box::default(),
                is_queued: false,
                has_subject: false,
            });
            NodeId::try_from(position)
                .expect("broken invariant: there are fewer than 2^32 derivations")
        })
    }

    fn enqueue(&mut self, id: NodeId) {
        let node = &mut self.nodes[id as usize];
        if mem::replace(&mut node.is_queued, true) {
            return;
        }
        match node.key.0.priority() {
            Priority::Early => self.early.push_back(id),
            Priority::Normal => self.normal.push_back(id),
        }
    }

    fn replace_reads(&mut self, id: NodeId, after: Box<[Token]>) {
        let before = &mut self.nodes[id as usize].reads;
        for token in before
            .iter()
            .filter(|token| after.binary_search(token).is_err())
        {
            self.readers.remove(*token, id);
        }
        for token in after
            .iter()
            .filter(|token| before.binary_search(token).is_err())
        {
            self.readers.insert(*token, id);
        }
        *before = after;
    }
}

/// The result of one run, apart from what was stored.
struct Outcome {
    has_subject: bool,
    reads: Box<[Token]>,
    resources: Vec<Resource>,
    charges: Charges,
}

/// A derivation of any type.
#[derive(Debug, Clone)]
struct Key(Arc<dyn AnyDerivation>);

/// The form of [`Derivation`] that can be a trait object.
trait AnyDerivation: Any + Debug + Send + Sync {
    fn priority(&self) -> Priority;
    fn object(&self) -> Option<ObjectKey>;
    fn run(&self, state: &mut State, work: &mut Work, statuses: &mut Statuses) -> Outcome;
    fn equals(&self, other: &dyn Any) -> bool;
    fn hash_into(&self, hasher: &mut dyn Hasher);
}

impl<D: Derivation> AnyDerivation for D {
    fn priority(&self) -> Priority {
        D::PRIORITY
    }

    fn object(&self) -> Option<ObjectKey> {
        Derivation::object(self)
    }

    fn run(&self, state: &mut State, work: &mut Work, statuses: &mut Statuses) -> Outcome {
        let (derived, reads) = tracking::record(|| self.derive(state));
        let has_subject = derived.is_some();
        let derived = derived.unwrap_or_default();

        self.store(derived.stored, state, work);
        if let Some(object) = Derivation::object(self) {
            let status = Status {
                conditions: derived.conditions,
                parents: derived.parents,
                load_balancer: derived.load_balancer,
                problems: derived.problems,
            };
            statuses.set(&object, D::ORIGIN, status);
        }
        Outcome {
            has_subject,
            reads,
            resources: derived.resources,
            charges: derived.charges,
        }
    }

    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref() == Some(self)
    }

    fn hash_into(&self, mut hasher: &mut dyn Hasher) {
        self.type_id().hash(&mut hasher);
        self.hash(&mut hasher);
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.0.equals(&*other.0)
    }
}

impl Eq for Key {}

impl Hash for Key {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.0.hash_into(hasher);
    }
}

#[cfg(test)]
mod isolation_tests;
#[cfg(test)]
mod tests;
