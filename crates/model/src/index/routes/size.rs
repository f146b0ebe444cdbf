// SPDX-License-Identifier: Apache-2.0
//! The size of one copy of each route with its backends resolved, from which its charges to a budget follow.

use prost::Message as _;

use super::route::find_route;
use crate::index::budget::Item;
use crate::index::derived::Derived;
use crate::index::engine::{Derivation, Priority, Table, Work};
use crate::index::state::{Component, State};
use crate::input::route::tables::Resolver as _;
use crate::input::route::{Filter, HttpRule, Route, RouteId, Rules};

/// What a message takes besides the fields that are counted.
const OVERHEAD_BYTES: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct RouteSizes {
    bytes: Table<RouteId, usize>,
}

impl RouteSizes {
    /// A route that has not been measured yet fits into no budget.
    pub(crate) fn get(&self, id: &RouteId) -> usize {
        self.bytes.get(id).copied().unwrap_or(usize::MAX)
    }
}

impl Component for RouteSizes {}

/// Whether a single copy of a route exceeds the budget. Resolving its backends again would only take time.
pub(crate) fn is_oversized(state: &State, id: &RouteId) -> bool {
    let bytes = state.routes.sizes.bytes.get(id);
    bytes.is_some_and(|bytes| *bytes > state.settings.consent().namespace_budget)
}

/// The use of a route at a place.
pub(crate) fn route_item(id: &RouteId, route: &Route, place: String) -> Item {
    Item::new(id.name.key(id.kind), route.created, place)
}

#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct RouteSize(pub(crate) RouteId);

impl Derivation for RouteSize {
    type Stored = Option<usize>;

    const PRIORITY: Priority = Priority::Early;

    fn derive(&self, state: &State) -> Option<Derived<Option<usize>>> {
        let id = &self.0;
        let route = find_route(state, id)?;
        let mut bytes =
            OVERHEAD_BYTES + id.name.namespace.len() + id.name.name.len() + own_bytes(route);

        // Each backend carries its traffic policy, with its CA certificates and the members of its subset.
        for (traffic, target) in route.targets() {
            if bytes > state.settings.consent().namespace_budget {
                break;
            }
            bytes += match state.resolve(id, &target.reference, (None, traffic)) {
                Ok(destination) => destination.encoded_len(),
                Err(error) => target.field.len() + error.message.len(),
            };
        }
        Some(Derived::from_stored(Some(bytes)))
    }

    fn store(&self, bytes: Option<usize>, state: &mut State, work: &mut Work) {
        state.routes.sizes.bytes.set(&self.0, bytes, work);
    }
}

/// The bytes of a route without its backends.
fn own_bytes(route: &Route) -> usize {
    let names = |names: &[String]| names.iter().map(String::len).sum::<usize>();
    match &route.rules {
        Rules::Http(rules) => rules.iter().map(rule_bytes).sum(),
        Rules::Tls { hostnames, .. } => names(hostnames),
        Rules::Tcp(_) => 0,
        Rules::VirtualService(rules) => {
            let mut bytes = 0;
            for entry in &rules.http {
                let matches = entry
                    .matches
                    .iter()
                    .map(|scoped| scoped.condition.encoded_len());
                bytes += rule_bytes(&entry.rule) + matches.sum::<usize>();
            }
            for rule in rules.tls.iter().chain(&rules.tcp) {
                let matches = rule.matches.iter().map(|scoped| names(&scoped.condition));
                bytes += OVERHEAD_BYTES + rule.invalid.len() + matches.sum::<usize>();
            }
            bytes
        }
    }
}

fn rule_bytes(rule: &HttpRule) -> usize {
    let of_backends = rule.backends.iter().flat_map(|backend| &backend.filters);
    let filters = rule
        .filters
        .iter()
        .chain(of_backends)
        .map(|filter| match filter {
            Filter::Resolved(filter) => filter.encoded_len(),
            Filter::RedirectToRequestPort(redirect) => redirect.encoded_len(),
            Filter::Extension { field, name } => field.len() + name.len(),
            Filter::Mirror { .. } => OVERHEAD_BYTES,
        });
    OVERHEAD_BYTES + rule.message.encoded_len() + filters.sum::<usize>()
}
