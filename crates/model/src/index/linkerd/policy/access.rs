// SPDX-License-Identifier: Apache-2.0
//! What each kind of proxy would enforce on a port of a workload, and the ways to that port. The migration report compares
//! them. A pod need not run, and may have a sidecar or not.

use std::collections::{BTreeMap, BTreeSet};

use kinds::linkerd::annotations::SKIP_INBOUND_PORTS;
use kinds::linkerd::{INBOUND_PORT, PortSet};
use kinds::{Kind, ObjectKey};
use linkerd_policy::{Inbound, Reference, Route, Rules, Source, Workload};
use proto::security::Authorization;

use super::waypoints::{Membership, entry_memberships, pod_memberships};
use super::{PodPolicies, admit_waypoint, entry_policies, pod_policies, policy_resources};
use crate::index::routes::hops::{WaypointHop, waypoint_hops};
use crate::index::state::State;
use crate::index::workloads::binding::{bind_workload, waypoint_of};
use crate::input::linkerd::external_workload::entry_name;
use crate::input::linkerd::workload::ADMIN_PORTS;
use crate::input::waypoint::WaypointChoice;
use crate::object::{Labels, NamespacedName};
use crate::output::xds::linkerd_policy::Translator;

/// The policies of one port. Without a translated policy, every caller is admitted.
#[derive(Debug)]
pub struct PortAccess {
    /// What a sidecar gets.
    pub at_sidecar: Inbound,
    /// What ztunnel gets.
    pub at_ztunnel: Option<Authorization>,
    /// What a waypoint checks for each route.
    pub at_waypoint: BTreeMap<Reference, Authorization>,
    /// Whether ztunnel sends callers without an identity to a waypoint.
    pub sends_plaintext_to_waypoint: bool,
    /// The service account of the waypoint for calls to the workload's own address.
    pub waypoint: Option<NamespacedName>,
    /// The Services with a virtual address that lead to the port, each with the service account of its waypoint.
    pub services: BTreeMap<NamespacedName, Option<NamespacedName>>,
}

/// Answers for the Pods and ExternalWorkloads of one index.
pub struct Access<'s> {
    state: &'s State,
    hops: Vec<WaypointHop<'s>>,
}

/// A Pod or an ExternalWorkload.
struct Destination<'s> {
    workload: &'s Workload,
    labels: &'s Labels,
    services: Vec<Membership<'s>>,
    policies: PodPolicies,
    skipped: PortSet,
}

impl<'s> Access<'s> {
    pub(crate) fn new(state: &'s State) -> Self {
        let hops = waypoint_hops(state);
        Self { state, hops }
    }

    /// The application's ports that a Server, a Service or a probe names, unless they are skipped.
    pub fn ports(&self, key: &ObjectKey) -> BTreeSet<u16> {
        let name = stored_name(key);
        let Some(destination) = self.destination(key, &name) else {
            return BTreeSet::new();
        };

        let policies = destination.policies.policies.iter();
        let of_servers = policies.filter(|policy| matches!(policy.source, Source::Server(_)));
        let of_servers = of_servers.flat_map(|policy| policy.ports.ranges());
        let of_services = destination.services.iter().flat_map(|one| &one.ports);
        (of_servers.map(|range| *range.start()))
            .chain(of_services.filter_map(|port| u16::try_from(port.target_port).ok()))
            .chain(destination.workload.probe_ports())
            .filter(|port| *port != INBOUND_PORT && !ADMIN_PORTS.contains(port))
            .filter(|port| !destination.skipped.contains(*port))
            .collect()
    }

    /// `None` if the workload is unknown.
    pub fn port(&self, key: &ObjectKey, port: u16) -> Option<PortAccess> {
        let (state, name) = (self.state, stored_name(key));
        let destination = self.destination(key, &name)?;
        let resources = policy_resources(state, &name.namespace)?;
        let defaults = state.linkerd.policies.defaults(&name.namespace);

        let own = bind_workload(state, &WaypointChoice::parse(destination.labels), &name);
        let mut access = PortAccess {
            at_sidecar: resources.inbound(destination.workload, defaults, port),
            at_ztunnel: None,
            at_waypoint: BTreeMap::new(),
            sends_plaintext_to_waypoint: false,
            waypoint: own.gateways().next().map(|waypoint| self.account(waypoint)),
            services: self.services(&destination, port),
        };
        let mut policies = destination.policies.policies.iter();
        let Some(policy) = policies.find(|policy| policy.ports.contains(port)) else {
            return Some(access);
        };

        let translator = Translator {
            mesh: state.mesh(),
            settings: state.linkerd()?,
        };
        let (inbound, ports) = (resources.policy(&policy.source), &policy.ports);
        let waypoints = policy.waypoints.iter();
        let waypoints = Vec::from_iter(waypoints.filter_map(|one| admit_waypoint(state, one)));
        access.at_ztunnel = Some(translator.authorization(&name, ports, &inbound, &waypoints));
        access.sends_plaintext_to_waypoint =
            inbound.has_route_rules() && inbound.admits_plaintext() && !waypoints.is_empty();

        // Routes do not apply to an opaque port.
        let all_traffic = [Route {
            reference: Reference::default_named("default"),
            hostnames: Vec::new(),
            rules: Rules::Http(Vec::new()),
            authorizations: Vec::new(),
        }];
        let routes = if inbound.has_route_rules() {
            inbound.routes()
        } else {
            &all_traffic
        };
        for route in routes {
            let callers = translator.route_callers(&name, ports, &inbound, route);
            access.at_waypoint.insert(route.reference.clone(), callers);
        }
        access.at_sidecar.authorizations.extend(waypoints);
        Some(access)
    }

    fn destination<'a>(
        &'a self,
        key: &ObjectKey,
        name: &'a NamespacedName,
    ) -> Option<Destination<'a>> {
        let (state, store) = (self.state, &self.state.linkerd.policies);
        if key.kind == Kind::ExternalWorkload {
            let entry = state.workloads.workload_entries.get(name)?;
            let skipped = entry.external.as_ref()?.annotations.get(SKIP_INBOUND_PORTS);
            return Some(Destination {
                workload: super::external_workload_of(state, name)?,
                labels: &entry.endpoint.labels,
                services: entry_memberships(state, name, entry),
                policies: entry_policies(state, name, entry),
                skipped: PortSet::parse(skipped.unwrap_or_default(), &|_| None).0,
            });
        }

        let pod = state.workloads.pods.get(name)?;
        let namespace = state.workloads.namespaces.get(&name.namespace);
        let skipped = pod
            .linkerd_annotations()
            .inherited(&namespace.linkerd, SKIP_INBOUND_PORTS);
        Some(Destination {
            workload: store.pods.get(name)?,
            labels: &pod.labels,
            services: pod_memberships(state, name, pod),
            policies: pod_policies(state, name, pod),
            skipped: PortSet::parse(skipped.unwrap_or_default(), &|name| pod.port(name)).0,
        })
    }

    /// The workload's own Services, and those whose routes make a waypoint send to one of them.
    fn services(
        &self,
        destination: &Destination<'_>,
        port: u16,
    ) -> BTreeMap<NamespacedName, Option<NamespacedName>> {
        let mut found = BTreeMap::new();
        for Membership {
            name,
            service,
            ports,
        } in &destination.services
        {
            for own in ports
                .iter()
                .filter(|own| own.target_port == u32::from(port))
            {
                if !service.is_headless {
                    let waypoint = waypoint_of(self.state, name, service);
                    found.insert((*name).clone(), waypoint.map(|one| self.account(&one)));
                }

                let hops = self.hops.iter().filter(|hop| {
                    hop.backend == **name
                        && hop
                            .port
                            .is_none_or(|port| u32::from(port) == own.service_port)
                });
                found.extend(
                    hops.map(|hop| (hop.parent.clone(), Some(self.account(&hop.waypoint)))),
                );
            }
        }
        found
    }

    fn account(&self, waypoint: &NamespacedName) -> NamespacedName {
        match self.state.workloads.pods.gateway_accounts(waypoint).first() {
            Some((namespace, account)) => NamespacedName::new(*namespace, *account),
            None => waypoint.clone(),
        }
    }
}

fn stored_name(key: &ObjectKey) -> NamespacedName {
    let name = NamespacedName::new(
        key.namespace.as_deref().unwrap_or_default(),
        key.name.as_str(),
    );
    match key.kind {
        Kind::ExternalWorkload => entry_name(&name),
        _ => name,
    }
}
