// SPDX-License-Identifier: Apache-2.0
//! Charges the configuration of a service at its waypoints to the namespaces that it comes from.
//!
//! Each host of a service has a resource for each waypoint, and in it each port has a copy of the routes.

use std::collections::{BTreeMap, BTreeSet};

use kinds::{Kind, ObjectKey};
use prost::Message as _;

use super::destination_rule::DestinationPort;
use super::size::route_item;
use super::waypoint::WaypointService;
use crate::index::budget::{Charges, Item};
use crate::index::policy::authorization::policies_for;
use crate::index::policy::request_authentication::jwt_rules_for;
use crate::index::policy::telemetry::telemetry_for;
use crate::index::state::State;
use crate::input::route::tables::AttachedRoute;
use crate::input::route::{ParentKey, Route, RouteId, Rules, tcp_ports};
use crate::object::NamespacedName;

const PORT_BYTES: usize = 16;

fn object_of(parent: &ParentKey) -> ObjectKey {
    parent.name().key(match parent {
        ParentKey::Service(_) => Kind::Service,
        ParentKey::ServiceEntry(_) => Kind::ServiceEntry,
        ParentKey::EgressNetwork(_) => Kind::EgressNetwork,
    })
}

/// The place of the routes of a service.
pub(crate) fn place_of(parent: &ParentKey) -> String {
    format!("to {}", object_of(parent))
}

/// Charges the policies and ports of a service. Without its resource, a waypoint refuses a service's traffic.
pub(super) fn admit_service(
    state: &State,
    service: &WaypointService<'_>,
    waypoint: &NamespacedName,
    charges: &mut Charges,
) -> bool {
    let target = service.parent.target();
    let policies = policies_for(state, &target);
    let token_rules = jwt_rules_for(state, &target);
    let telemetry = telemetry_for(state, waypoint, Some(&target));
    let shared_bytes = policies
        .iter()
        .map(|policy| policy.encoded_len())
        .sum::<usize>()
        + token_rules
            .iter()
            .map(|rule| rule.encoded_len())
            .sum::<usize>()
        + telemetry.map_or(0, |telemetry| telemetry.encoded_len());

    let mut bytes = shared_bytes.saturating_mul(service.hosts.len());
    'hosts: for host in service.hosts {
        for (port, _) in tcp_ports(service.ports) {
            if bytes > state.settings.consent().namespace_budget {
                break 'hosts;
            }
            let destination = DestinationPort {
                client: &waypoint.namespace,
                namespace: &service.parent.name().namespace,
                host,
                port: port.port,
            };
            bytes += PORT_BYTES;
            bytes += match destination.traffic_policy(state) {
                Ok(policy) => policy.map_or(0, |policy| policy.encoded_len()),
                Err(error) => error.message.len(),
            };
        }
    }

    let place = "at its waypoint, which refuses its traffic".to_owned();
    let item = Item::new(object_of(service.parent), service.created, place);
    charges.admit(
        state,
        item,
        bytes.saturating_mul(service.binding.gateways().count()),
    )
}

/// Charges the Gateway API routes of a service, and removes those that are refused.
pub(super) fn retain_admitted_routes(
    state: &State,
    service: &WaypointService<'_>,
    routes: &mut Vec<AttachedRoute<'_>>,
    charges: &mut Charges,
) {
    let resources = service.hosts.len() * service.binding.gateways().count();
    let place = place_of(service.parent);
    routes.retain(|attached| {
        let ports = tcp_ports(service.ports)
            .filter(|(port, protocol)| attached.applies_to(port, *protocol));
        let bytes = state
            .routes
            .sizes
            .get(attached.id)
            .saturating_mul(resources * ports.count());
        charges.admit(
            state,
            route_item(attached.id, attached.route, place.clone()),
            bytes,
        )
    });
}

/// The VirtualServices that match any host of a service.
#[derive(Default)]
pub(super) struct MatchedVirtualServices<'s> {
    by_id: BTreeMap<&'s RouteId, Matched<'s>>,
}

struct Matched<'s> {
    route: &'s Route,
    hosts: usize,
    /// Whether it names any of these hosts, and not just a wildcard.
    is_exact: bool,
}

impl<'s> MatchedVirtualServices<'s> {
    pub(super) fn add(&mut self, host: &str, attached: &AttachedRoute<'s>) {
        let matched = self.by_id.entry(attached.id).or_insert(Matched {
            route: attached.route,
            hosts: 0,
            is_exact: false,
        });
        matched.hosts += 1;
        matched.is_exact |= attached.route.hosts.iter().any(|own| **own == *host);
    }

    /// Charges them, and returns those that are admitted.
    pub(super) fn admit(
        self,
        state: &State,
        service: &WaypointService<'_>,
        charges: &mut Charges,
    ) -> BTreeSet<&'s RouteId> {
        let copies =
            self.tables() * tcp_ports(service.ports).count() * service.binding.gateways().count();

        // Wildcards can match thousands of services, so those of a namespace share one item for each service.
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (id, matched) in self.by_id {
            let bytes = state
                .routes
                .sizes
                .get(id)
                .saturating_mul(matched.hosts * copies);
            let name = matched.is_exact.then_some(&id.name.name);
            let group = groups.entry((&id.name.namespace, name)).or_default();
            group.push((bytes, id, matched.route));
        }

        let mut admitted = BTreeSet::new();
        for group in groups.into_values() {
            let total = group
                .iter()
                .map(|(bytes, ..)| *bytes)
                .fold(0, usize::saturating_add);
            let Some((_, largest, route)) = group.iter().max_by_key(|(bytes, ..)| *bytes) else {
                continue;
            };
            let item = route_item(largest, route, place_of(service.parent));
            if charges.admit(state, item.used_by(&service.parent.name().namespace), total) {
                admitted.extend(group.iter().map(|(_, id, _)| *id));
            }
        }
        admitted
    }

    /// A port has a route table for each namespace that any match names as its source, and one for all others.
    fn tables(&self) -> usize {
        let mut namespaces = BTreeSet::new();
        for matched in self.by_id.values() {
            if let Rules::VirtualService(rules) = &matched.route.rules {
                namespaces.extend(rules.client_namespaces());
            }
        }
        namespaces.len() + 1
    }
}
