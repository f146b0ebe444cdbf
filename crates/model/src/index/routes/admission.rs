// SPDX-License-Identifier: Apache-2.0
//! Charges the copies of routes at a service or a gateway, and removes what is refused.
//!
//! A route's own rules are one item. What it takes from its delegates and backends is a [`Part`] for each namespace that
//! decides the size. So a delegate or a backend that is too large fails its own requests, and no others.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use kinds::Kind;
use prost::Message as _;

use super::backends::{BackendKey, find_backend, resolve_at_gateway};
use super::size::route_item;
use crate::index::budget::{self, Charges, Item, Part, PartKind};
use crate::index::state::State;
use crate::input::route::{Reference, ResolveError, Route, RouteId, Rules, TrafficKind};

/// A service, or the gateways of one namespace.
pub(crate) struct Place<'a> {
    /// Such as "to Service shop/web".
    pub(crate) description: String,
    /// The namespaces that decide how many copies of a route it needs.
    pub(crate) namespaces: Vec<&'a str>,
    /// The namespace of the gateways, whose DestinationRules apply to all backends.
    pub(crate) gateway_namespace: Option<&'a str>,
}

/// A route, and how often a place copies it.
pub(crate) struct RouteCopies<'a> {
    pub(crate) id: &'a RouteId,
    /// Without the parts that are refused.
    pub(crate) route: Cow<'a, Route>,
    /// The ports that clients connect to. A port may be listed more than once.
    pub(crate) ports: Cow<'a, [u16]>,
    pub(crate) per_port: usize,
    /// What the place adds to all copies together, such as the names of listeners.
    pub(crate) added_bytes: usize,
}

impl RouteCopies<'_> {
    fn count(&self) -> usize {
        self.ports.len().saturating_mul(self.per_port)
    }

    /// Replaces the rules of the delegates in these namespaces with errors.
    pub(super) fn refuse_delegates(&mut self, namespaces: &BTreeSet<Arc<str>>) {
        if let Rules::VirtualService(rules) = &self.route.rules
            && !namespaces.is_empty()
        {
            self.route = Cow::Owned(Route {
                created: self.route.created,
                parents: Vec::new(),
                hosts: self.route.hosts.clone(),
                rules: Rules::VirtualService(rules.without_delegates(namespaces)),
                rate_limit: self.route.rate_limit.clone(),
                errors: Vec::new(),
            });
        }
    }
}

/// Routes of one namespace that are admitted together.
pub(super) struct RouteGroup<'a> {
    /// It names the largest route.
    pub(super) item: Item,
    pub(super) routes: Vec<RouteCopies<'a>>,
}

/// The bytes of all copies of something.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Bytes {
    first_copy: usize,
    total: usize,
}

impl Bytes {
    pub(super) fn add(&mut self, one_copy: usize, copies: usize) {
        let total = one_copy.saturating_mul(copies);
        self.first_copy = self.first_copy.saturating_add(one_copy.min(total));
        self.total = self.total.saturating_add(total);
    }
}

/// Admits routes at one place.
pub(crate) struct Admission<'a> {
    state: &'a State,
    place: Place<'a>,
    /// Many rules share a backend, which is costly to resolve.
    backend_bytes: HashMap<BackendKey, usize>,
    admitted_bytes: usize,
}

impl<'a> Admission<'a> {
    pub(crate) fn new(state: &'a State, place: Place<'a>) -> Self {
        Self {
            state,
            place,
            backend_bytes: HashMap::new(),
            admitted_bytes: 0,
        }
    }

    pub(super) fn admitted_bytes(&self) -> usize {
        self.admitted_bytes
    }

    /// Charges one route, and returns it without the parts that are refused. `None` if its own rules are.
    pub(crate) fn admit_one<'r>(
        mut self,
        copies: RouteCopies<'r>,
        charges: &mut Charges,
    ) -> Option<Cow<'r, Route>> {
        Some(self.admit(vec![copies], charges)?.routes.pop()?.route)
    }

    /// Charges routes of one namespace together. `None` if their own rules are refused.
    pub(super) fn admit<'r>(
        &mut self,
        routes: Vec<RouteCopies<'r>>,
        charges: &mut Charges,
    ) -> Option<RouteGroup<'r>> {
        let sizes = &self.state.routes.sizes;
        let largest = routes.iter().max_by_key(|one| sizes.own_bytes(one.id))?;
        let item = route_item(largest.id, &largest.route, self.place.description.clone());

        let mut bytes = Bytes::default();
        for copies in &routes {
            bytes.add(sizes.own_bytes(copies.id), copies.count());
            bytes.total = bytes.total.saturating_add(copies.added_bytes);
        }
        if !self.charge(item.clone(), bytes, charges) {
            return None;
        }

        let mut group = RouteGroup { item, routes };
        self.admit_delegates(&mut group, charges);
        self.admit_backends(&mut group, charges);
        Some(group)
    }

    /// Charges the further copies to an account that is shared with the place's namespaces, which decide their number.
    pub(super) fn charge(&mut self, item: Item, bytes: Bytes, charges: &mut Charges) -> bool {
        let at_place = self
            .place
            .namespaces
            .iter()
            .fold(item.clone(), |item, namespace| item.used_by(namespace));

        // A route can name any parent without its consent, so the first copy must not get a new account from each. A
        // VirtualService applies only with consent, and to hosts and gateways that it may not name.
        let is_admitted = if at_place == item || item.kind() == Kind::VirtualService {
            charges.admit(self.state, at_place, bytes.total)
        } else {
            let further = bytes.total - bytes.first_copy;
            let has_first = charges.admit(self.state, item, bytes.first_copy);
            let has_further = further == 0 || charges.admit(self.state, at_place, further);
            has_first && has_further
        };

        if is_admitted {
            self.admitted_bytes = self.admitted_bytes.saturating_add(bytes.total);
        }
        is_admitted
    }

    fn admit_delegates(&mut self, group: &mut RouteGroup<'_>, charges: &mut Charges) {
        let mut by_namespace = BTreeMap::<_, Bytes>::new();
        for copies in &group.routes {
            for (namespace, bytes) in self.state.routes.sizes.delegated_bytes(copies.id) {
                let all = by_namespace.entry(namespace).or_default();
                all.add(*bytes, copies.count());
            }
        }

        let mut refused = BTreeSet::new();
        for (namespace, bytes) in by_namespace {
            let item = group.item.clone();
            let part = Part::new(PartKind::DelegatedRules, item.namespace(), [&**namespace]);
            if !self.charge(item.for_part(part), bytes, charges) {
                refused.insert(namespace.clone());
            }
        }
        for copies in &mut group.routes {
            copies.refuse_delegates(&refused);
        }
    }

    fn admit_backends(&mut self, group: &mut RouteGroup<'_>, charges: &mut Charges) {
        let mut parts = BTreeMap::new();
        for copies in &group.routes {
            self.measure_backends(copies, &mut parts);
        }

        let mut refused = BTreeSet::new();
        for (part, bytes) in parts {
            let item = group.item.clone().for_part(part.clone());
            if bytes.total > 0 && !self.charge(item, bytes, charges) {
                refused.insert(part);
            }
        }
        if refused.is_empty() {
            return;
        }

        let error = ResolveError::new(budget::REASON, "its traffic policy is over the budget");
        for RouteCopies { id, route, .. } in &mut group.routes {
            route.to_mut().change_targets(|delegate, reference| {
                let part = self.backend_part(id, delegate, reference);
                if part.is_some_and(|part| refused.contains(&part)) {
                    *reference = Reference::Invalid(error.clone());
                }
            });
        }
    }

    fn measure_backends(&mut self, copies: &RouteCopies<'_>, parts: &mut BTreeMap<Part, Bytes>) {
        let limit = self.state.settings.consent().namespace_budget;
        for (delegate, traffic, target) in copies.route.delegated_targets() {
            let reference = &target.reference;
            let Some(part) = self.backend_part(copies.id, delegate, reference) else {
                continue;
            };
            let bytes = parts.entry(part).or_default();

            // A destination without a port has the policy of the port that the client connected to.
            let by_port = matches!(reference, Reference::Destination { port: None, .. });
            let (ports, count) = if by_port {
                (&*copies.ports, copies.per_port)
            } else {
                (copies.ports.get(..1).unwrap_or_default(), copies.count())
            };
            for port in ports {
                if bytes.total > limit {
                    break;
                }
                let traffic = (by_port.then_some(*port), traffic);
                bytes.add(
                    self.traffic_policy_bytes(copies.id, reference, traffic),
                    count,
                );
            }
        }
    }

    /// `None` if the reference leads to no service.
    fn backend_part(
        &self,
        id: &RouteId,
        delegate: Option<&str>,
        reference: &Reference,
    ) -> Option<Part> {
        let client = self.place.gateway_namespace.unwrap_or(&id.name.namespace);
        let backend = find_backend(self.state, id, reference, client)?.ok()?;
        let namespaces = [
            delegate,
            self.place.gateway_namespace,
            Some(backend.namespace),
        ];
        Some(Part::new(
            PartKind::Backends,
            &id.name.namespace,
            namespaces.into_iter().flatten(),
        ))
    }

    fn traffic_policy_bytes(
        &mut self,
        id: &RouteId,
        reference: &Reference,
        traffic: (Option<u16>, TrafficKind),
    ) -> usize {
        let key = BackendKey {
            route_namespace: id.name.namespace.clone(),
            reference: reference.clone(),
            traffic,
        };
        let client = self.place.gateway_namespace.unwrap_or(&id.name.namespace);
        // A gateway resolves all that a waypoint does.
        let measure = || match resolve_at_gateway(self.state, client, id, reference, traffic) {
            Ok(to) => to.traffic_policy.map_or(0, |policy| policy.encoded_len()),
            Err(error) => error.message.len(),
        };
        *self.backend_bytes.entry(key).or_insert_with(measure)
    }
}
