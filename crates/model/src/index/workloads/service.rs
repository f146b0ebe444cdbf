// SPDX-License-Identifier: Apache-2.0
//! Services, their Address resource and condition, and the ExternalName Services that are other names for a host.

use std::collections::BTreeSet;
use std::iter;
use std::net::IpAddr;

use kinds::{Kind, ObjectKey};

use super::binding::bind_service;
use super::networks::{add_sans, remote_identities};
use super::udp_endpoints::TunnelledEndpoints;
use super::workload_entry::has_workload;
use crate::finding::Code;
use crate::index::budget::Charges;
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{AddressIndex, Derivation, SelectorIndex, Table, Work};
use crate::index::findings::{Findings, add_finding, unmatched_selector};
use crate::index::linkerd::workload::with_opaque_ports;
use crate::index::policy::guards::ServiceGuard;
use crate::index::remote::derive::add_remote_members;
use crate::index::routes::clusters::cluster_resources;
use crate::index::routes::destination_rule::required_tls::ServedHost;
use crate::index::routes::waypoint::{WaypointService, waypoint_resources};
use crate::index::state::{Change, Component, State};
use crate::input::istio::mesh_config::Visibility;
use crate::input::kubernetes::pod::Pod;
use crate::input::kubernetes::service as input;
use crate::input::kubernetes::service::{Service, TargetPort};
use crate::input::route::{Host, ParentKey};
use crate::input::waypoint::binding::DestinationKind;
use crate::input::waypoint::status::waypoint_bound;
use crate::mesh::octets;
use crate::object::{Labels, NamespacedName, Problem};
use crate::output::xds::{service, workload};
use crate::wellknown;

/// This also ends a cycle.
const MAX_ALIAS_CHAIN: usize = 8;

/// The Services of this cluster, and those that are generated for other clusters.
#[derive(Debug, Default)]
pub(crate) struct Services {
    objects: Table<NamespacedName, Service>,
    selectors: SelectorIndex,
    by_address: AddressIndex<NamespacedName>,
    /// The target of each ExternalName Service, by its own host name.
    aliases: Table<Host, Host>,
    /// The entries of `objects` that stand for the Services of other clusters.
    generated: BTreeSet<NamespacedName>,
}

impl Services {
    pub(crate) fn get(&self, name: &NamespacedName) -> Option<&Service> {
        self.objects.get(name)
    }

    pub(crate) fn objects(&self) -> &Table<NamespacedName, Service> {
        &self.objects
    }

    pub(crate) fn selectors(&self) -> &SelectorIndex {
        &self.selectors
    }

    /// Whether a host is the name of an ExternalName Service.
    pub(crate) fn is_alias(&self, host: &str) -> bool {
        self.aliases.get(host).is_some()
    }

    pub(crate) fn by_address(&self) -> &AddressIndex<NamespacedName> {
        &self.by_address
    }

    /// The Services of a namespace that select a workload with these labels.
    pub(crate) fn selecting<'s>(
        &'s self,
        namespace: &str,
        labels: &Labels,
    ) -> impl Iterator<Item = (&'s NamespacedName, &'s Service)> + use<'s> {
        let names = self.selectors.selecting(namespace, labels).into_iter();
        names.filter_map(|name| self.objects.get_key_value(name))
    }

    /// The chain of ExternalName targets of a host, in resolution order.
    pub(crate) fn alias_targets<'s>(
        &'s self,
        host: &str,
    ) -> impl Iterator<Item = &'s Host> + use<'s> {
        let chain = iter::successors(self.aliases.get(host), |host| self.aliases.get(*host));
        chain.take(MAX_ALIAS_CHAIN)
    }

    /// Sets or removes the Service for a shared name. It never removes a Service of this cluster.
    pub(crate) fn set_generated(
        &mut self,
        name: &NamespacedName,
        after: Option<Service>,
        work: &mut Work,
    ) {
        if after.is_some() {
            self.generated.insert(name.clone());
        } else if !self.generated.remove(name) {
            return;
        }
        self.set(name, after, work);
    }

    fn set(&mut self, name: &NamespacedName, after: Option<Service>, work: &mut Work) {
        let old_vips = self
            .objects
            .get(name)
            .map_or(&[][..], |service| &service.vips);
        let new_vips = after.as_ref().map_or(&[][..], |service| &service.vips);
        self.by_address.replace(name, old_vips, new_vips, work);
        self.selectors
            .set(name, after.as_ref().map(|service| &service.selector), work);
        self.objects.set(name, after, work);
        work.ensure(ServiceResources(name.clone()));
        work.ensure(ServiceGuard(name.clone()));
    }
}

impl Component for Services {
    const KINDS: &[Kind] = &[Kind::Service];

    fn apply(&mut self, change: &mut Change<'_>) {
        let name = change.name;
        let object = change.object::<kinds::Service>();

        let spec = object.and_then(|object| object.spec.as_ref());
        let alias = spec.filter(|spec| spec.type_.as_deref() == Some("ExternalName"));
        let target = alias.and_then(|spec| spec.external_name.as_deref());
        let target =
            target.map(|target| Host::from(target.trim_end_matches('.').to_ascii_lowercase()));
        let host = change.settings.mesh.hostname(&name.namespace, &name.name);
        self.aliases.set(&host.into(), target, change.work);

        let after = object.and_then(|object| {
            let mut service = change.accept(input::parse(object)?);
            if change.settings.linkerd().is_some() {
                service.read_linkerd(object);
            }
            Some(service)
        });
        // The derivation of a generated Service removes it, if its name is now taken.
        if after.is_some() || !self.generated.contains(name) {
            self.generated.remove(name);
            self.set(name, after, change.work);
        }
    }

    fn check(&self, state: &State, findings: &mut Findings) {
        for (name, service) in self.objects.iter() {
            let is_in_mesh = state.workloads.namespaces.is_ambient(&name.namespace);
            if !is_in_mesh || service.selector.is_empty() || self.generated.contains(name) {
                continue;
            }

            // The state of a Gateway's Service is reported on the Gateway.
            let is_unmatched = !service.selector.contains_key(wellknown::GATEWAY_NAME)
                && !has_workload(state, &name.namespace, &service.selector)
                && !state.remote.shared.has_remote_members(name);
            if is_unmatched {
                let problem = unmatched_selector("spec.selector", &service.selector);
                add_finding(
                    findings,
                    Code::NoMatchingWorkload,
                    name.key(Kind::Service),
                    problem,
                );
            }
            for problem in missing_target_ports(state, name, service) {
                add_finding(
                    findings,
                    Code::UnknownPort,
                    name.key(Kind::Service),
                    problem,
                );
            }
        }
    }
}

/// The resources and the condition of a Service.
#[derive(Debug, PartialEq, Eq, Hash)]
struct ServiceResources(NamespacedName);

/// Proxies need it only for UDP and for NetworkPolicy.
fn balancer(state: &State, service: &Service) -> Option<proto::workload::service::Balancer> {
    let is_needed = state.settings.startup.installation.enforces_network_policy
        || !service.udp_ports.is_empty();
    let addresses = &service.balancer_addresses;
    let tcp = service
        .ports
        .iter()
        .filter(|port| port.waypoint_protocol.is_some());
    (is_needed && !addresses.is_empty()).then(|| proto::workload::service::Balancer {
        addresses: addresses.iter().map(|ip| octets(*ip).to_vec()).collect(),
        tcp_ports: tcp.map(|port| port.port.into()).collect(),
        udp_ports: service
            .udp_ports
            .iter()
            .map(|port| port.port.into())
            .collect(),
    })
}

impl Derivation for ServiceResources {
    type Stored = ();

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.key(Kind::Service))
    }

    fn derive(&self, state: &State) -> Option<Derived> {
        let name = &self.0;
        let model = state.workloads.services.get(name)?;
        let namespace = state.workloads.namespaces.get(&name.namespace);
        let binding = bind_service(state, &model.waypoint, name, Visibility::Public);

        let input = service::ServiceInput {
            name,
            namespace,
            network: state.network(),
            waypoint: &binding,
        };
        let mut message = service::kubernetes(state.mesh(), model, input);
        add_sans(
            &mut message,
            remote_identities(state, &name.namespace, &model.selector),
        );
        message.balancer = balancer(state, model);
        let parent = ParentKey::Service(name.clone());
        let served = ServedHost {
            parent: &parent,
            binding: &binding,
            namespace: &name.namespace,
            host: &message.hostname,
            ports: &model.ports,
        };
        message.required_tls = served.required_tls(state);
        let tunnelled = TunnelledEndpoints::of(state, name, model);
        message.withdrawn_addresses = tunnelled
            .withdrawn
            .iter()
            .map(|ip| octets(*ip).to_vec())
            .collect();
        let split_horizon = add_remote_members(state, name, model, &mut message);

        let ports = with_opaque_ports(state, &name.namespace, model);
        let at_waypoints = WaypointService {
            parent: &parent,
            created: 0,
            hosts: &[&message.hostname],
            ports: &ports,
            binding: &binding,
        };
        let mut charges = Charges::default();
        let mut resources = waypoint_resources(state, &at_waypoints, &mut charges);
        resources.extend(cluster_resources(state, &at_waypoints, &mut charges));
        resources.push(Resource::service(
            &workload::service_key(state.mesh(), name),
            message,
        ));
        resources.extend(split_horizon.into_iter().map(Resource::workload));

        // A generated Service has no status.
        let bound = waypoint_bound(
            &binding,
            model.ingress.or(namespace.ingress),
            DestinationKind::Service,
        );
        let bound = bound.filter(|_| !state.remote.shared.is_generated(name));
        Some(Derived {
            resources,
            charges,
            problems: shared_cluster_ips(state, name, &model.vips),
            ..Derived::from_conditions(bound.into_iter().chain(tunnelled.condition()))
        })
    }
}

/// Cluster IPs that another Service has too, which only a manifest directory can cause.
fn shared_cluster_ips(state: &State, name: &NamespacedName, vips: &[IpAddr]) -> Vec<Problem> {
    let problem = |ip: &IpAddr| {
        let other = state
            .workloads
            .services
            .by_address
            .get(*ip)
            .iter()
            .find(|other| *other != name)?;
        Some(Problem::new(
            "spec.clusterIPs",
            format!("{ip} is also an address of Service {other}"),
        ))
    };
    vips.iter().filter_map(problem).collect()
}

/// A pod need not declare the ports that it listens on, so a number is reported only if the pods declare some and the
/// Service targets none of them.
fn missing_target_ports(state: &State, name: &NamespacedName, service: &Service) -> Vec<Problem> {
    let pods = state
        .workloads
        .pods
        .selected(&name.namespace, &service.selector);
    let Some((_, example)) = pods.first() else {
        return Vec::new();
    };

    let mut problems = Vec::new();
    for port in service
        .ports
        .iter()
        .filter(|port| port.waypoint_protocol.is_some())
    {
        let reason = match &port.target {
            TargetPort::Named(target) if pods.iter().all(|(_, pod)| pod.port(target).is_none()) => {
                format!("no selected pod has a port named {target:?}")
            }

            TargetPort::Number(target)
                if pods
                    .iter()
                    .all(|(_, pod)| declares_only_others(pod, service)) =>
            {
                let declared: Vec<_> = example
                    .ports
                    .iter()
                    .map(|(_, port)| port.to_string())
                    .collect();
                format!(
                    "no selected pod declares port {target}, only {}",
                    declared.join(", ")
                )
            }
            _ => continue,
        };

        problems.push(Problem::new(
            "spec.ports",
            format!("targetPort of port {}: {reason}", port.port),
        ));
    }
    problems
}

fn declares_only_others(pod: &Pod, service: &Service) -> bool {
    let is_declared = |target: &TargetPort| match target {
        TargetPort::Number(target) => pod.ports.iter().any(|(_, port)| port == target),
        TargetPort::Named(name) => pod.port(name).is_some(),
    };
    !pod.ports.is_empty() && !service.ports.iter().any(|port| is_declared(&port.target))
}
