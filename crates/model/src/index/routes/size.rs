// SPDX-License-Identifier: Apache-2.0
//! The size of one copy of each route, from which its charges to a budget follow.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use prost::Message as _;
use proto::waypoint as wire;

use super::route::find_route;
use crate::index::budget::Item;
use crate::index::derived::Derived;
use crate::index::engine::{Derivation, Priority, Table, Work};
use crate::index::state::{Component, State};
use crate::input::istio::virtual_service::{ScopedMatch, VirtualHttpRule, VirtualServiceRules};
use crate::input::route::tables::Resolver as _;
use crate::input::route::{
    Backend, BackendRef, Filter, HttpRule, Reference, Route, RouteId, Rules,
};
use crate::status::summarize;

/// What a message takes besides the fields that are counted.
const OVERHEAD_BYTES: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct RouteSizes {
    sizes: Table<RouteId, Size>,
}

/// The bytes of a route without the traffic policies of its backends, which differ from place to place.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Size {
    own: usize,
    /// The rules of its delegates in each other namespace.
    delegated: BTreeMap<Arc<str>, usize>,
    /// Whether a single copy with its backends resolved exceeds the budget.
    is_oversized: bool,
}

impl RouteSizes {
    /// A route that has not been measured yet fits into no budget.
    pub(super) fn own_bytes(&self, id: &RouteId) -> usize {
        self.sizes.get(id).map_or(usize::MAX, |size| size.own)
    }

    pub(super) fn delegated_bytes(
        &self,
        id: &RouteId,
    ) -> impl Iterator<Item = (&Arc<str>, &usize)> + use<'_> {
        self.sizes
            .get(id)
            .into_iter()
            .flat_map(|size| &size.delegated)
    }
}

impl Component for RouteSizes {}

/// Whether a single copy of a route exceeds the budget. Resolving its backends again would only take time.
pub(crate) fn is_oversized(state: &State, id: &RouteId) -> bool {
    let size = state.routes.sizes.sizes.get(id);
    size.is_some_and(|size| size.is_oversized)
}

/// The use of a route at a place.
pub(crate) fn route_item(id: &RouteId, route: &Route, place: String) -> Item {
    Item::new(id.name.key(id.kind), route.created, place).after_parents()
}

#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct RouteSize(pub(crate) RouteId);

impl Derivation for RouteSize {
    type Stored = Option<Size>;

    const PRIORITY: Priority = Priority::Early;

    fn derive(&self, state: &State) -> Option<Derived<Option<Size>>> {
        let id = &self.0;
        let route = find_route(state, id)?;
        let mut size = Size::of(id, route);

        let budget = state.settings.consent().namespace_budget;
        let mut bytes = size.own + size.delegated.values().sum::<usize>();
        let mut measured = HashMap::new();
        for (traffic, target) in route.targets() {
            if bytes > budget {
                break;
            }
            let measure = || match state.resolve(id, &target.reference, (None, traffic)) {
                Ok(to) => to.traffic_policy.map_or(0, |policy| policy.encoded_len()),
                Err(error) => error.message.len(),
            };
            bytes += *measured
                .entry((traffic, &target.reference))
                .or_insert_with(measure);
        }
        size.is_oversized = bytes > budget;
        Some(Derived::from_stored(Some(size)))
    }

    fn store(&self, size: Option<Size>, state: &mut State, work: &mut Work) {
        state.routes.sizes.sizes.set(&self.0, size, work);
    }
}

impl Size {
    fn of(id: &RouteId, route: &Route) -> Self {
        let header = OVERHEAD_BYTES + id.name.namespace.len() + id.name.name.len();
        let rate_limit = route.rate_limit.as_ref();
        let mut size = Self {
            own: header + rate_limit.map_or(0, |limit| limit.encoded_len()),
            ..Self::default()
        };

        let l4_bytes = |backends| summarize(&route.errors).len() + backends_bytes(backends);
        match &route.rules {
            Rules::Http(rules) => size.own += rules.iter().map(rule_bytes).sum::<usize>(),
            Rules::Tls {
                hostnames,
                backends,
            } => size.own += names_bytes(hostnames) + l4_bytes(backends),
            Rules::Tcp(backends) => size.own += l4_bytes(backends),
            Rules::VirtualService(rules) => size.add_virtual_service(rules, header),
        }
        size
    }

    fn add_virtual_service(&mut self, rules: &VirtualServiceRules, header: usize) {
        self.own += rules.own_http().map(virtual_rule_bytes).sum::<usize>();
        for entry in &rules.http {
            if let Some(delegation) = &entry.delegation {
                let bytes = self.delegated.entry(delegation.namespace.clone());
                *bytes.or_default() += virtual_rule_bytes(entry);
            }
        }

        // Each of these rules becomes a route.
        for rule in rules.tls.iter().chain(&rules.tcp) {
            self.own += header + rule.invalid.len() + backends_bytes(&rule.backends);
            self.own += matches_bytes(&rule.matches, |names| names_bytes(names));
        }
    }
}

fn names_bytes(names: &[String]) -> usize {
    names.iter().map(String::len).sum()
}

fn matches_bytes<T>(matches: &[ScopedMatch<T>], condition_bytes: impl Fn(&T) -> usize) -> usize {
    let bytes = matches.iter().map(|scoped| {
        condition_bytes(&scoped.condition) + scoped.client_namespace.as_ref().map_or(0, String::len)
    });
    bytes.sum()
}

fn virtual_rule_bytes(entry: &VirtualHttpRule) -> usize {
    rule_bytes(&entry.rule) + matches_bytes(&entry.matches, wire::HttpMatch::encoded_len)
}

fn rule_bytes(rule: &HttpRule) -> usize {
    OVERHEAD_BYTES
        + rule.message.encoded_len()
        + filters_bytes(&rule.filters)
        + backends_bytes(&rule.backends)
}

fn filters_bytes(filters: &[Filter]) -> usize {
    let bytes = filters.iter().map(|filter| match filter {
        Filter::Resolved(filter) => filter.encoded_len(),
        Filter::RedirectToRequestPort(redirect) => redirect.encoded_len(),
        Filter::Extension { field, name } => field.len() + name.len(),
        Filter::Mirror { target, .. } => target_bytes(target),
        Filter::ExternalAuth { target, authorizer } => {
            3 * target_bytes(target) + authorizer.encoded_len()
        }
    });
    bytes.sum()
}

fn backends_bytes(backends: &[Backend]) -> usize {
    let bytes = backends
        .iter()
        .map(|backend| target_bytes(&backend.target) + filters_bytes(&backend.filters));
    bytes.sum()
}

/// The name of a backend, or the error that replaces it.
fn target_bytes(target: &BackendRef) -> usize {
    let name = match &target.reference {
        Reference::Service { name, .. } | Reference::EgressNetwork { name, .. } => {
            name.namespace.len() + name.name.len()
        }
        Reference::Host { host, .. } | Reference::Destination { host, .. } => host.len(),
        Reference::Invalid(error) => error.message.len(),
    };
    OVERHEAD_BYTES + target.field.len() + name
}
