// SPDX-License-Identifier: Apache-2.0
//! EgressNetworks. Each becomes a service with address ranges, like a ServiceEntry with `resolution: NONE`.
//!
//! | policy | with a waypoint | without |
//! |---|---|---|
//! | `Allow` | routes apply, and other traffic passes | all traffic passes |
//! | `Deny` | routes apply, and other traffic is rejected | the service has no endpoint, so ztunnel rejects all traffic |
//!
//! The ranges that are sent for one namespace are disjoint, so proxies need not know Linkerd's precedence.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use kinds::{Kind, ObjectKey};
use proto::waypoint as wire;
use proto::workload::AppProtocol;

use super::egress_ranges::{Division, Ranges, divide};
use super::route_tables::ParentPort;
use super::routes::NEEDS_WAYPOINT;
use super::workload::service_opaque_ports;
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{Derivation, Priority, Table, Work};
use crate::index::routes::siblings::routes_for;
use crate::index::routes::waypoint::{WaypointService, waypoint_resources};
use crate::index::state::{Change, Component, State};
use crate::index::workloads::binding::bind_service;
use crate::input::istio::mesh_config::Visibility;
use crate::input::kubernetes::namespace::Namespace;
use crate::input::kubernetes::service::{ServicePort, TargetPort, port_number};
use crate::input::linkerd::egress::{EgressNetwork, Refusal, TrafficPolicy, hostname, parse};
use crate::input::route::{ParentKey, status};
use crate::input::waypoint::binding::{Binding, DestinationKind};
use crate::input::waypoint::status::waypoint_bound;
use crate::object::NamespacedName;
use crate::output::xds::service::{self, ServiceInput, Unrouted};
use crate::output::xds::workload::host_key;
use crate::status::{Condition, Verdict, WAYPOINT_MISSING, condition};

/// The EgressNetworks.
#[derive(Debug, Default)]
pub(crate) struct EgressNetworks {
    objects: Table<NamespacedName, EgressNetwork>,
    /// By namespace.
    divisions: Table<Arc<str>, Division>,
}

impl EgressNetworks {
    fn get(&self, name: &NamespacedName) -> Option<&EgressNetwork> {
        self.objects.get(name)
    }

    fn ranges(&self, name: &NamespacedName) -> Option<&Ranges> {
        self.divisions.get(&name.namespace)?.get(name)
    }

    /// Whether a network is over the budget. It then denies its ranges, and its routes do not apply.
    pub(super) fn is_refused(&self, name: &NamespacedName) -> bool {
        self.ranges(name).is_some_and(|ranges| ranges.is_refused)
    }
}

impl Component for EgressNetworks {
    const KINDS: &[Kind] = &[Kind::EgressNetwork];

    fn apply(&mut self, change: &mut Change<'_>) {
        let object = change
            .object::<kinds::linkerd::EgressNetwork>()
            .zip(change.settings.linkerd());
        let after = object.map(|(object, settings)| {
            parse(object, &settings.cluster_networks, &mut change.problems)
        });

        self.objects.set(change.name, after, change.work);
        change
            .work
            .ensure(EgressRanges(change.name.namespace.clone()));
        change.work.ensure(EgressResources(change.name.clone()));
    }
}

/// The address ranges of the EgressNetworks of a namespace.
#[derive(Debug, PartialEq, Eq, Hash)]
struct EgressRanges(Arc<str>);

impl Derivation for EgressRanges {
    type Stored = Option<Division>;

    const PRIORITY: Priority = Priority::Early;

    fn derive(&self, state: &State) -> Option<Derived<Self::Stored>> {
        let egress = &state.linkerd.egress;
        let mut networks = egress.objects.in_namespace(&self.0).peekable();
        networks.peek()?;

        let global =
            Some(state.linkerd()?.egress_namespace.as_str()).filter(|global| **global != *self.0);
        let global = global.and_then(|global| egress.divisions.get(global));
        let mut derived = Derived::default();
        derived.stored = Some(divide(state, networks, global, &mut derived.charges));
        Some(derived)
    }

    fn store(&self, division: Self::Stored, state: &mut State, work: &mut Work) {
        state.linkerd.egress.divisions.set(&self.0, division, work);
    }
}

/// The services, routes and conditions of an EgressNetwork.
#[derive(Debug, PartialEq, Eq, Hash)]
struct EgressResources(NamespacedName);

impl Derivation for EgressResources {
    type Stored = ();

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.key(Kind::EgressNetwork))
    }

    fn derive(&self, state: &State) -> Option<Derived> {
        derive_egress_network(state, &self.0)
    }
}

fn egress_denies(state: &State, name: &NamespacedName) -> bool {
    let egress = &state.linkerd.egress;
    egress.is_refused(name)
        || egress
            .get(name)
            .is_some_and(|network| network.policy == TrafficPolicy::Deny)
}

/// The EgressNetwork that applies to a client's connections to an address, and whether its policy is `Deny`.
pub(crate) fn linkerd_egress(
    state: &State,
    ip: IpAddr,
    client_ns: &str,
) -> Option<(ObjectKey, bool)> {
    let divisions = &state.linkerd.egress.divisions;
    let division = divisions
        .get(client_ns)
        .or_else(|| divisions.get(state.linkerd()?.egress_namespace.as_str()))?;
    let (name, _) = division.iter().find(|(_, ranges)| ranges.contains(ip))?;
    Some((name.key(Kind::EgressNetwork), egress_denies(state, name)))
}

/// Whether a sidecar relays a connection to this port without protocol detection.
pub(crate) fn is_opaque(state: &State, name: &NamespacedName, port: u16) -> bool {
    state.linkerd.egress.get(name).is_some_and(|network| {
        service_opaque_ports(state, &network.annotations, &Namespace::default(), &|_| {
            None
        })
        .contains(port)
    })
}

/// The ports that its routes name.
pub(crate) fn egress_ports(state: &State, name: &NamespacedName) -> Vec<ServicePort> {
    let routes = routes_for(state, &ParentKey::EgressNetwork(name.clone()));
    let parents = routes.iter().flat_map(|route| &route.parents);
    let numbers: BTreeSet<u16> = parents
        .filter_map(|parent| port_number(parent.reference.port?))
        .collect();
    let port = |port| ServicePort {
        name: String::new(),
        port,
        target: TargetPort::Number(port),
        protocol: AppProtocol::Unknown,
        waypoint_protocol: Some(wire::Protocol::Detect),
    };
    numbers.into_iter().map(port).collect()
}

pub(crate) fn egress_binding(state: &State, name: &NamespacedName) -> Option<Binding> {
    let waypoint = &state.linkerd.egress.get(name)?.waypoint;
    Some(bind_service(state, waypoint, name, Visibility::Public))
}

fn derive_egress_network(state: &State, name: &NamespacedName) -> Option<Derived> {
    let network = state.linkerd.egress.get(name)?;
    let mut derived = Derived::default();
    let Some(ranges) = state.linkerd.egress.ranges(name) else {
        return Some(derived);
    };
    let binding = if ranges.is_refused {
        Binding::Unbound
    } else {
        egress_binding(state, name)?
    };
    let is_bound = matches!(binding, Binding::Bound { .. });

    let is_global = *name.namespace == *state.linkerd()?.egress_namespace;
    let mut add = |host: &str, ranges: BTreeSet<IpNet>, waypoint: &Binding, unrouted| {
        let ranges = Vec::from_iter(ranges);
        let input = ServiceInput {
            name,
            namespace: &Namespace::default(),
            network: state.network(),
            waypoint,
        };

        let visibility = if is_global {
            Visibility::Public
        } else {
            Visibility::Namespace
        };
        let message = service::external_ranges(
            (host, &ranges),
            (visibility, unrouted),
            network.created,
            input,
        );
        derived
            .resources
            .push(Resource::service(&host_key(&name.namespace, host), message));
    };

    let host = hostname(name);
    let unrouted = if egress_denies(state, name) && !is_bound {
        Unrouted::Rejected
    } else {
        Unrouted::Passed
    };
    let own = ranges.own.iter().chain(&ranges.repeated);
    add(&host, own.copied().collect(), &binding, unrouted);
    if !ranges.exempt.is_empty() {
        let host = format!("{}.{}.exempt.linkerd.invalid", name.name, name.namespace);
        let exempt = ranges.exempt.iter().copied().collect();
        add(&host, exempt, &Binding::Unbound, Unrouted::Passed);
    }
    if ranges.is_refused {
        return Some(derived);
    }

    let parent = ParentKey::EgressNetwork(name.clone());
    let at_waypoints = WaypointService {
        parent: &parent,
        created: network.created.unwrap_or_default(),
        hosts: &[&host],
        ports: &egress_ports(state, name),
        binding: &binding,
    };
    let resources = waypoint_resources(state, &at_waypoints, &mut derived.charges);
    derived.resources.extend(resources);

    derived.conditions.push(accepted(network.refusal));
    derived
        .conditions
        .extend(waypoint_bound(&binding, None, DestinationKind::Service));
    let is_annotated = state
        .linkerd
        .outbound
        .annotations(&name.key(Kind::EgressNetwork))
        .is_some();
    let effect = match network.policy {
        TrafficPolicy::Deny if !routes_for(state, &parent).is_empty() => {
            Some("ztunnel rejects all connections to its ranges, also those that its routes allow")
        }
        TrafficPolicy::Allow if is_annotated => Some("its annotations have no effect"),
        TrafficPolicy::Allow | TrafficPolicy::Deny => None,
    };

    derived
        .conditions
        .extend(effect.filter(|_| !is_bound).map(|effect| {
            let message = format!("{NEEDS_WAYPOINT}: {effect}");
            condition(
                WAYPOINT_MISSING,
                Verdict::True,
                "NoWaypointForEgressNetwork",
                message,
            )
        }));
    Some(derived)
}

/// Makes the traffic policy apply to the traffic on a port that none of its routes matches.
pub(crate) fn add_traffic_policy(state: &State, own: &ParentPort<'_>, port: &mut wire::Port) {
    let denies = egress_denies(state, own.name);
    for table in &mut port.tables {
        if !table.http.is_empty() {
            table.http.push(if denies {
                own.last_route(forbidden(own.name))
            } else {
                own.default_route()
            });
        } else if !table.tls.is_empty() && !denies {
            table.tls.push(wire::TlsRoute {
                namespace: own.name.namespace.to_string(),
                name: own.name.name.to_string(),
                created: i64::MAX,
                hostnames: vec!["*".to_owned()],
                backends: own.tcp_backends(),
            });
        }
    }

    let other = other_egress_ports(state, own.name);
    if denies {
        // With protocol detection, a connection that is not HTTP would pass the HTTP routes.
        port.set_protocol(wire::Protocol::Tcp);
    }
    if port
        .tables
        .iter()
        .all(|table| !table.client_namespace.is_empty())
    {
        port.tables.extend(other.tables);
    }
}

/// The configuration of the ports that no route names.
pub(crate) fn other_egress_ports(state: &State, name: &NamespacedName) -> wire::Port {
    let denial = wire::RouteTable {
        tcp: vec![wire::TcpRoute {
            namespace: name.namespace.to_string(),
            name: name.name.to_string(),
            created: 0,
            backends: vec![wire::TcpBackend {
                weight: 1,
                target: Some(wire::tcp_backend::Target::Invalid(denial(name))),
            }],
        }],
        ..wire::RouteTable::default()
    };
    wire::Port {
        protocol: wire::Protocol::Tcp.into(),
        tables: Vec::from_iter(egress_denies(state, name).then_some(denial)),
        ..wire::Port::default()
    }
}

fn denial(name: &NamespacedName) -> String {
    format!("EgressNetwork {name} denies traffic that matches none of its routes")
}

fn forbidden(name: &NamespacedName) -> wire::HttpRule {
    wire::HttpRule {
        name: "deny".to_owned(),
        direct_response: Some(wire::DirectResponse {
            status: 403,
            body: denial(name).into(),
        }),
        ..wire::HttpRule::default()
    }
}

/// The `Accepted` condition, with Linkerd's reasons where it has one.
fn accepted(refusal: Option<Refusal>) -> Condition {
    let (verdict, reason, message) = match refusal {
        None => (Verdict::True, "Accepted", ""),
        Some(Refusal::Overlap) => (
            Verdict::False,
            "EgressReasonNetworkOverlap",
            "spec.networks: overlaps the cluster's networks, and applies only outside them",
        ),
        Some(Refusal::Invalid) => (
            Verdict::False,
            "UnsupportedValue",
            "has an invalid or unknown field, and so denies traffic that matches no route",
        ),
    };
    status::accepted(verdict, reason, message.to_owned())
}
