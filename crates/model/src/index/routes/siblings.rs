// SPDX-License-Identifier: Apache-2.0
//! Conflicts between the routes of one service: which exceed the limit, and which route kind wins on each port.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use super::route::{find_route, ports_and_binding};
use crate::index::derived::Derived;
use crate::index::engine::{Derivation, Priority, Table, Work};
use crate::index::state::{Component, State};
use crate::input::route::tables::AttachedRoute;
use crate::input::route::{ParentKey, RouteId, tcp_ports};

/// The maximum number of routes that one namespace may attach to one service. The oldest are kept.
pub(crate) const MAX_ROUTES: usize = 5000;

/// A summary for each service that has routes, so that a route's status does not read all other routes.
#[derive(Debug, Default)]
pub(crate) struct SiblingSummaries {
    by_parent: Table<ParentKey, SiblingSummary>,
}

impl SiblingSummaries {
    pub(crate) fn get(&self, parent: &ParentKey) -> Option<&SiblingSummary> {
        self.by_parent.get(parent)
    }
}

impl Component for SiblingSummaries {}

#[derive(Debug, Default, PartialEq)]
pub(crate) struct SiblingSummary {
    excess: BTreeSet<RouteId>,
    first: HashMap<Arc<str>, BTreeSet<RouteId>>,
}

impl SiblingSummary {
    /// Whether a route exceeds [`MAX_ROUTES`].
    pub(crate) fn is_excess(&self, id: &RouteId) -> bool {
        self.excess.contains(id)
    }

    /// A namespace's first route of each kind at each port.
    pub(crate) fn first_of(&self, namespace: &str) -> impl Iterator<Item = &RouteId> {
        self.first.get(namespace).into_iter().flatten()
    }
}

/// The summary of one service.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct Siblings(pub(crate) ParentKey);

impl Derivation for Siblings {
    type Stored = Option<SiblingSummary>;

    const PRIORITY: Priority = Priority::Early;

    fn derive(&self, state: &State) -> Option<Derived<Self::Stored>> {
        let parent = &self.0;
        let mut excess: BTreeSet<_> = state.routes.gateway_api.of_parent(parent).collect();
        if excess.is_empty() {
            return None;
        }
        let ports = ports_and_binding(state, parent)
            .map(|(ports, _)| ports)
            .unwrap_or_default();

        let mut summary = SiblingSummary::default();
        let mut seen = BTreeSet::new();
        for attached in routes_for(state, parent) {
            let id = attached.id;
            excess.remove(id);
            for (port, protocol) in tcp_ports(&ports) {
                if attached.applies_to(port, protocol)
                    && seen.insert((&id.name.namespace, id.kind, port.port))
                {
                    summary
                        .first
                        .entry(id.name.namespace.clone())
                        .or_default()
                        .insert(id.clone());
                }
            }
        }
        summary.excess = excess.into_iter().cloned().collect();
        Some(Derived::from_stored(Some(summary)))
    }

    fn store(&self, summary: Self::Stored, state: &mut State, work: &mut Work) {
        state.routes.siblings.by_parent.set(&self.0, summary, work);
    }
}

/// The routes that are attached to a service and within the limit.
pub(crate) fn routes_for<'s>(state: &'s State, parent: &ParentKey) -> Vec<AttachedRoute<'s>> {
    let ids = state.routes.gateway_api.of_parent(parent);
    let mut routes = attached_routes(state, ids, parent);
    if routes.len() > MAX_ROUTES {
        routes.sort_by_key(|attached| (attached.route.created, attached.id));
        let mut counts = BTreeMap::<&str, usize>::new();
        routes.retain(|attached| {
            let count = counts.entry(&attached.id.name.namespace).or_default();
            *count += 1;
            *count <= MAX_ROUTES
        });
    }
    routes
}

/// Pairs each route with its parent references to a service.
pub(crate) fn attached_routes<'a>(
    state: &'a State,
    ids: impl Iterator<Item = &'a RouteId>,
    parent: &ParentKey,
) -> Vec<AttachedRoute<'a>> {
    let attached = ids.filter_map(|id| {
        let route = find_route(state, id)?;
        let parents = route.parents.iter();
        let parents = parents
            .filter(|reference| reference.object == *parent)
            .collect();
        Some(AttachedRoute { id, route, parents })
    });
    attached.collect()
}
