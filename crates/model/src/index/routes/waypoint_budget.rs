// SPDX-License-Identifier: Apache-2.0
//! Charges the configuration of a service at its waypoints to the namespaces that it comes from.
//!
//! Each host of a service has a resource for each waypoint, and in it each port has a copy of the routes.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use kinds::{Kind, ObjectKey};
use prost::Message as _;
use proto::waypoint as wire;

use super::admission::{Admission, Bytes, Place, RouteCopies, RouteGroup};
use super::backend_policies::{BackendPolicies, newer_claimants, policy_bytes};
use super::destination_rule::DestinationPort;
use super::waypoint::WaypointService;
use crate::index::budget::{Charges, Item, Part, PartKind};
use crate::index::linkerd::routes::linkerd_profile;
use crate::index::plugins::chain::plugins_at_waypoint;
use crate::index::policy::telemetry::telemetry_for;
use crate::index::state::State;
use crate::input::route::tables::AttachedRoute;
use crate::input::route::{ParentKey, Route, RouteId, Rules, tcp_ports, weighted};
use crate::object::NamespacedName;

const PORT_BYTES: usize = 16;
/// Resolving a port costs more time than its size shows, and a small entry can multiply many hosts by many ports. Each
/// host but the first is charged this much for each port after its `USUAL_PORTS`.
const FURTHER_PORT_BYTES: usize = 4096;
const USUAL_PORTS: usize = 4;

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
///
/// If it is admitted, returns the size of the traffic policies of all its hosts and ports at all its waypoints.
pub(super) fn admit_service(
    state: &State,
    service: &WaypointService<'_>,
    waypoint: &NamespacedName,
    charges: &mut Charges,
) -> Option<usize> {
    let further_ports =
        service.hosts.len().saturating_sub(1) * service.ports.len().saturating_sub(USUAL_PORTS);
    let mut bytes = further_ports * FURTHER_PORT_BYTES;
    let mut port_bytes = 0;
    'hosts: for host in service.hosts {
        for (port, _) in tcp_ports(service.ports) {
            if bytes + port_bytes > state.settings.consent().namespace_budget {
                break 'hosts;
            }
            let destination = DestinationPort {
                client: &waypoint.namespace,
                waypoint: Some(&waypoint.namespace),
                is_served: true,
                namespace: &service.parent.name().namespace,
                host,
                port: port.port,
            };
            port_bytes += PORT_BYTES;
            port_bytes += match destination.traffic_policy(state) {
                Ok(policy) => policy.map_or(0, |policy| policy.encoded_len()),
                Err(error) => error.message.len(),
            };
        }
    }

    let place = "at its waypoint, which refuses its traffic".to_owned();
    let mut item = Item::new(object_of(service.parent), service.created, place).after_object();
    let target = service.parent.target();
    let policies = policy_bytes(state, &target);
    let hosts = service.hosts.iter();
    let claimants = hosts.flat_map(|host| newer_claimants(state, service.parent, host));
    let claimant_policies: usize = claimants.map(|other| policy_bytes(state, &other)).sum();
    for waypoint in service.binding.gateways() {
        let settings = wire::Service {
            telemetry: telemetry_for(state, waypoint, Some(&target)),
            plugins: plugins_at_waypoint(state, Some(&target), waypoint).references,
            ..wire::Service::default()
        };
        bytes += (policies + settings.encoded_len()) * service.hosts.len()
            + claimant_policies
            + port_bytes;

        // The waypoint's namespace has DestinationRules, telemetry and plugins for the service.
        item = item.used_by(&waypoint.namespace);
    }
    let waypoints = service.binding.gateways().count();
    charges
        .admit(state, item, bytes)
        .then_some(port_bytes * waypoints)
}

/// The routes of all kinds for one service.
pub(super) struct ServiceRoutes<'r, 's> {
    pub(super) routes: &'r [AttachedRoute<'s>],
    /// Whether the table of a client's namespace has copies of the service's own routes.
    pub(super) merges_routes: bool,
    pub(super) profiles: &'r [AttachedRoute<'s>],
    pub(super) virtual_services: MatchedVirtualServices<'s>,
    /// The result of [`admit_service`].
    pub(super) traffic_policy_bytes: usize,
}

/// What is admitted of the routes of one service.
pub(super) struct AdmittedRoutes<'s> {
    by_id: BTreeMap<&'s RouteId, RouteCopies<'s>>,
    pub(super) backend_policies: BackendPolicies<'s>,
}

impl<'s> AdmittedRoutes<'s> {
    /// Charges the routes.
    pub(super) fn new(
        state: &'s State,
        service: &'s WaypointService<'s>,
        all: ServiceRoutes<'_, 's>,
        charges: &mut Charges,
    ) -> Self {
        let mut admission = Admission::new(state, place(service));
        let mut groups = Vec::new();
        let is_merged = |attached: &&AttachedRoute<'_>| {
            all.merges_routes && attached.id.name.namespace != service.parent.name().namespace
        };
        let (merged, others): (Vec<_>, Vec<_>) = all.routes.iter().partition(is_merged);
        let mut admit = |attached: &AttachedRoute<'s>, copied_bytes: usize| {
            let mut copies = attached_copies(state, service, attached, all.traffic_policy_bytes);
            copies.added_bytes += copied_bytes;
            let group = admission.admit(vec![copies], charges);
            groups.extend(group.map(|group| (group, service.hosts.len())));
            admission.admitted_bytes()
        };

        let mut shared_bytes = 0;
        for attached in others {
            shared_bytes = admit(attached, 0);
        }
        for attached in merged {
            admit(attached, shared_bytes);
        }
        for attached in all.profiles {
            admit(attached, 0);
        }
        let of_attached = admission.admitted_bytes();

        let matched = &all.virtual_services;
        let clients = matched.client_namespaces();
        let tables = clients.len() + 1;
        groups.extend(matched.admit(service, tables, &mut admission, charges));
        let table_bytes = (admission.admitted_bytes() - of_attached) / tables;

        groups.sort_unstable_by(|(a, _), (b, _)| a.item.cmp(&b.item));
        let mut backend_policies = BackendPolicies::new(state, service);
        let mut by_id = BTreeMap::new();
        for (mut group, hosts) in groups {
            backend_policies.admit(&group, hosts, &mut admission, charges);
            admit_client_tables(&mut group, &clients, table_bytes, &mut admission, charges);
            by_id.extend(group.routes.into_iter().map(|copies| (copies.id, copies)));
        }
        Self {
            by_id,
            backend_policies,
        }
    }

    /// Removes the routes and the parts that are refused.
    pub(super) fn filter<'r>(&'r self, routes: Vec<AttachedRoute<'r>>) -> Vec<AttachedRoute<'r>> {
        let admitted = routes.into_iter().filter_map(|attached| {
            Some(AttachedRoute {
                route: &self.by_id.get(attached.id)?.route,
                ..attached
            })
        });
        admitted.collect()
    }
}

fn place<'s>(service: &WaypointService<'s>) -> Place<'s> {
    let owners = service.binding.gateways().chain([service.parent.name()]);
    Place {
        description: place_of(service.parent),
        namespaces: owners.map(|name| &*name.namespace).collect(),
        gateway_namespace: None,
    }
}

/// The copies of a Gateway API route or a ServiceProfile.
fn attached_copies<'s>(
    state: &State,
    service: &WaypointService<'_>,
    attached: &AttachedRoute<'s>,
    traffic_policy_bytes: usize,
) -> RouteCopies<'s> {
    let AttachedRoute { id, route, .. } = *attached;
    let is_profile = id.kind == Kind::ServiceProfile;
    let ports = tcp_ports(service.ports)
        .filter(|(port, protocol)| is_profile || attached.applies_to(port, *protocol));
    let resources = service.hosts.len() * service.binding.gateways().count();
    let mut copies = RouteCopies {
        id,
        route: Cow::Borrowed(route),
        ports: ports.map(|(port, _)| port.port).collect(),
        per_port: resources,
        added_bytes: 0,
    };

    // Each route of a profile has a copy of its default rule.
    let mut repeats = 1;
    if is_profile
        && let Some((_, profile)) =
            linkerd_profile(state, service.parent.name(), &id.name.namespace)
    {
        let rules = profile.rules(&wire::HttpRule::default());
        let bytes: usize = rules.iter().map(wire::HttpRule::encoded_len).sum();
        repeats += rules.len();
        copies.per_port *= repeats;
        copies.added_bytes = bytes * resources * copies.ports.len();
    }

    // In Linkerd, a rule without backends has the service itself as its backend.
    if state.linkerd().is_some() {
        let rules = route.http_rules();
        let to_service = rules.filter(|rule| weighted(&rule.backends).next().is_none());
        copies.added_bytes += to_service.count() * repeats * traffic_policy_bytes;
    }
    copies
}

/// Charges each delegate of another namespace for the route tables that only it needs, or else removes its rules.
fn admit_client_tables(
    group: &mut RouteGroup<'_>,
    clients: &BTreeSet<&str>,
    table_bytes: usize,
    admission: &mut Admission<'_>,
    charges: &mut Charges,
) {
    let mut by_delegate = BTreeMap::<_, BTreeSet<_>>::new();
    for copies in &group.routes {
        if let Rules::VirtualService(rules) = &copies.route.rules {
            for (delegate, client) in rules.delegated_client_namespaces() {
                if !clients.contains(client) {
                    by_delegate.entry(delegate).or_default().insert(client);
                }
            }
        }
    }

    let mut refused = BTreeSet::new();
    for (delegate, added) in by_delegate {
        let part = Part::new(
            PartKind::ClientTables,
            group.item.namespace(),
            [&**delegate],
        );
        let mut bytes = Bytes::default();
        bytes.add(table_bytes, added.len());
        if !admission.charge(group.item.clone().for_part(part), bytes, charges) {
            refused.insert(delegate.clone());
        }
    }
    for copies in &mut group.routes {
        copies.refuse_delegates(&refused);
    }
}

/// The VirtualServices that match any host of a service.
pub(super) struct MatchedVirtualServices<'s> {
    /// The service's.
    ports: &'s [u16],
    by_id: BTreeMap<&'s RouteId, Matched<'s>>,
}

struct Matched<'s> {
    route: &'s Route,
    hosts: usize,
    /// Whether it names any of these hosts, and not just a wildcard.
    is_exact: bool,
}

impl<'s> MatchedVirtualServices<'s> {
    pub(super) fn new(ports: &'s [u16]) -> Self {
        Self {
            ports,
            by_id: BTreeMap::new(),
        }
    }

    pub(super) fn add(&mut self, host: &str, attached: &AttachedRoute<'s>) {
        let matched = self.by_id.entry(attached.id).or_insert(Matched {
            route: attached.route,
            hosts: 0,
            is_exact: false,
        });
        matched.hosts += 1;
        matched.is_exact |= attached.route.hosts.iter().any(|own| **own == *host);
    }

    /// Charges them for this many tables at each port. Returns those that are admitted, and at most how many hosts each
    /// group applies to.
    fn admit(
        &self,
        service: &WaypointService<'_>,
        tables: usize,
        admission: &mut Admission<'_>,
        charges: &mut Charges,
    ) -> Vec<(RouteGroup<'s>, usize)> {
        // Wildcards can match thousands of services, so those of a namespace share one item for each service.
        let mut groups = BTreeMap::<_, (Vec<_>, usize)>::new();
        for (&id, matched) in &self.by_id {
            let name = matched.is_exact.then_some(&id.name.name);
            let (routes, hosts) = groups.entry((&id.name.namespace, name)).or_default();
            *hosts += matched.hosts;
            routes.push(RouteCopies {
                id,
                route: Cow::Borrowed(matched.route),
                ports: Cow::Borrowed(self.ports),
                per_port: matched.hosts * tables * service.binding.gateways().count(),
                added_bytes: 0,
            });
        }

        let admitted = groups
            .into_values()
            .filter_map(|(routes, hosts)| Some((admission.admit(routes, charges)?, hosts)));
        admitted.collect()
    }

    /// A port has a route table for each namespace that any match names as its source, and one for all others. These are
    /// without the namespaces that only delegates of other namespaces name.
    fn client_namespaces(&self) -> BTreeSet<&'s str> {
        let mut namespaces = BTreeSet::new();
        for matched in self.by_id.values() {
            if let Rules::VirtualService(rules) = &matched.route.rules {
                namespaces.extend(rules.own_client_namespaces());
            }
        }
        namespaces
    }
}
