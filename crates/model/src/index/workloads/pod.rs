// SPDX-License-Identifier: Apache-2.0
//! Pods, and the Workload that is derived from each.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use kinds::Kind;
use proto::workload as wire;

use super::binding::{bind_workload, check_waypoint_label, instance_of};
use super::network_policy::PolicyAttributes;
use super::networks::with_network_gateway;
use super::service_entry::entries_selecting;
use super::size::{self, Admission};
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{AddressIndex, Derivation, LabelIndex, Table, Work};
use crate::index::findings::Findings;
use crate::index::intern::Interner;
use crate::index::linkerd;
use crate::index::linkerd::workload::linkerd_of_pod;
use crate::index::policy::authorization::policy_names;
use crate::index::policy::bypass::required_waypoints;
use crate::index::policy::guards::guard_names;
use crate::index::policy::peer_authentication::mode_source;
use crate::index::remote::derive::add_shared_names;
use crate::index::state::{Change, Component, State};
use crate::input::gateway_api::names::label_value;
use crate::input::kubernetes::pod::{self, Pod, PodNetwork, PodPhase};
use crate::input::kubernetes::service::Service;
use crate::input::waypoint::WaypointChoice;
use crate::input::waypoint::binding::Binding;
use crate::object::{Labels, NamespacedName};
use crate::output::xds::{bypass, ports, workload};
use crate::wellknown;

/// The pods in all phases, and their indexes.
#[derive(Debug, Default)]
pub(crate) struct Pods {
    objects: Table<NamespacedName, Pod>,
    labels: LabelIndex,
    by_address: AddressIndex<NamespacedName>,
    /// Pairs of a node and a pod. No derivation reads them.
    by_node: BTreeSet<(Arc<str>, NamespacedName)>,
    interner: Interner,
}

impl Pods {
    pub(crate) fn get(&self, name: &NamespacedName) -> Option<&Pod> {
        self.objects.get(name)
    }

    pub(crate) fn objects(&self) -> &Table<NamespacedName, Pod> {
        &self.objects
    }

    pub(crate) fn labels(&self) -> &LabelIndex {
        &self.labels
    }

    /// The active pods by the addresses that are their own.
    pub(crate) fn by_address(&self) -> &AddressIndex<NamespacedName> {
        &self.by_address
    }

    /// The pods of a namespace that a selector matches. An empty selector matches none.
    pub(crate) fn selected(
        &self,
        namespace: &str,
        selector: &Labels,
    ) -> Vec<(&NamespacedName, &Pod)> {
        let names = self.labels.selected(namespace, selector);
        names
            .filter_map(|(name, _)| self.objects.get_key_value(name))
            .collect()
    }

    /// The pods that have the label of a Gateway.
    pub(crate) fn of_gateway(&self, gateway: &NamespacedName) -> Vec<(&NamespacedName, &Pod)> {
        let label = (
            wellknown::GATEWAY_NAME.to_owned(),
            label_value(&gateway.name),
        );
        self.selected(&gateway.namespace, &Labels::from([label]))
    }

    /// The service accounts of a Gateway's active pods, each with its namespace.
    pub(crate) fn gateway_accounts(&self, gateway: &NamespacedName) -> Vec<(&str, &str)> {
        let active = self
            .of_gateway(gateway)
            .into_iter()
            .filter(|(_, pod)| pod.phase == PodPhase::Active);
        active
            .map(|(name, pod)| (&*name.namespace, &*pod.service_account))
            .collect()
    }

    /// The pods of one namespace on a node. Not for derivations.
    pub(crate) fn on_node(&self, node: &str, namespace: &str) -> impl Iterator<Item = &Pod> {
        let first = (Arc::from(node), NamespacedName::new(namespace, ""));
        let pairs = self.by_node.range(first..);
        let pairs = pairs
            .take_while(move |(other, name)| **other == *node && *name.namespace == *namespace);
        pairs.filter_map(|(_, name)| self.get(name))
    }
}

impl Component for Pods {
    const KINDS: &[Kind] = &[Kind::Pod];

    fn apply(&mut self, change: &mut Change<'_>) {
        let name = change.name;
        let after = change.object::<kinds::Pod>().map(|object| {
            let mut pod = change.accept(pod::parse(object));
            if change.settings.linkerd().is_some() {
                pod.read_linkerd(object);
            }
            self.interner.intern_pod(pod)
        });
        let before = self.objects.get(name);
        if before == after.as_ref() {
            return;
        }

        if let Some(before) = before {
            self.by_node.remove(&(before.node.clone(), name.clone()));
        }
        if let Some(after) = &after {
            self.by_node.insert((after.node.clone(), name.clone()));
        }
        self.by_address.replace(
            name,
            own_addresses(before),
            own_addresses(after.as_ref()),
            change.work,
        );
        self.labels.set(
            name,
            after.as_ref().map(|pod| pod.labels.clone()),
            change.work,
        );
        self.objects.set(name, after, change.work);
        change.work.ensure(PodResource(name.clone()));
    }

    fn check(&self, state: &State, findings: &mut Findings) {
        for (name, pod) in self.objects.iter() {
            let choice = WaypointChoice::parse(&pod.labels);
            let is_gateway = pod.labels.contains_key(wellknown::GATEWAY_NAME);
            if choice != WaypointChoice::Unset && pod.phase == PodPhase::Active && !is_gateway {
                check_waypoint_label(state, &name.key(Kind::Pod), &choice, findings);
            }
            super::exclusions::check(state, name, pod, findings);
            super::egress::check_pod(state, name, pod, findings);
            super::opt_in_labels::check(|| name.key(Kind::Pod), &pod.labels, findings);
            if let Some(obstacle) = pod.udp_obstacle
                && pod.phase == PodPhase::Active
            {
                super::opt_in_labels::report_obstacle(name.key(Kind::Pod), obstacle, findings);
            }
        }
    }
}

fn own_addresses(pod: Option<&Pod>) -> &[IpAddr] {
    match pod {
        Some(pod) if pod.phase == PodPhase::Active && pod.network == PodNetwork::Own => {
            &pod.addresses
        }
        _ => &[],
    }
}

/// The Address resource of a pod.
#[derive(Debug, PartialEq, Eq, Hash)]
struct PodResource(NamespacedName);

/// The generated policies that a workload refers to. Each exists while any workload does.
#[derive(Debug, Default)]
pub(crate) struct SharedPolicies {
    /// If set, the pod accepts traffic only from these waypoints.
    pub(super) required_waypoints: Option<Arc<[NamespacedName]>>,
    pub(super) linkerd: linkerd::policy::PodPolicies,
}

impl Derivation for PodResource {
    type Stored = SharedPolicies;

    fn derive(&self, state: &State) -> Option<Derived<SharedPolicies>> {
        let pod = state.workloads.pods.get(&self.0)?;
        let mut derived = Derived::default();
        if !has_workload(pod) {
            return Some(derived);
        }

        let object = || self.0.key(Kind::Pod);
        let attributes = PolicyAttributes::of(state, &self.0, pod);
        let bytes = expanded_bytes(state, &self.0, pod) + attributes.charged_bytes();
        let admission = Admission::charge(state, &mut derived.charges, object, None, bytes);
        let (mut message, stored) = build_workload(state, &self.0, pod, admission);
        // Other clusters do not get these.
        message.network_policy = attributes.into_message(admission);
        message.peer_authentication = mode_source(state, &self.0.namespace, &pod.labels);
        message.udp_tunnel = pod.captures_udp;
        message.draining = pod.is_draining;
        message.exclusions = super::exclusions::in_effect(state, &self.0, pod);
        message.egress = super::egress::in_effect(state, &self.0, pod);
        message.service_ranges = super::service_ranges::of_pod(state, pod);
        derived.resources = vec![Resource::workload(message)];
        derived.stored = stored;
        if admission == Admission::Refused {
            derived.resources.push(size::denial(state, &object()));
        }
        Some(derived)
    }

    fn store(&self, stored: SharedPolicies, state: &mut State, work: &mut Work) {
        state
            .policy
            .required_waypoints
            .set(Kind::Pod, &self.0, stored.required_waypoints, work);
        state
            .linkerd
            .policies
            .set_pod_policies(&self.0, stored.linkerd, work);
    }
}

/// False if the pod has terminated, or is without an address and will not be captured.
fn has_workload(pod: &Pod) -> bool {
    pod.phase != PodPhase::Terminated && (pod.awaits_addresses || !pod.addresses.is_empty())
}

/// An estimate of the services and policies in a pod's Workload.
fn expanded_bytes(state: &State, name: &NamespacedName, pod: &Pod) -> usize {
    let slices = state.workloads.slices.referencing(name, pod).into_iter();
    let slice_ports: usize = slices.map(|slice| slice.ports.len()).sum();
    size::selected_bytes(state, &name.namespace, &pod.labels)
        + slice_ports * size::PORT_BYTES
        + linkerd::policy::count_pod_policies(state, name) * 2 * size::NAME_BYTES
}

/// The Workload of a pod, if it has one.
pub(crate) fn pod_workload(
    state: &State,
    name: &NamespacedName,
    pod: &Pod,
) -> Option<wire::Workload> {
    has_workload(pod).then(|| {
        let admission = Admission::of(state, &name.key(Kind::Pod));
        build_workload(state, name, pod, admission).0
    })
}

fn build_workload(
    state: &State,
    name: &NamespacedName,
    pod: &Pod,
    admission: Admission,
) -> (wire::Workload, SharedPolicies) {
    // A waypoint's own pods never go through a waypoint.
    let own_gateway = instance_of(state, &pod.labels, name);
    let waypoint = match own_gateway {
        Some(_) => Binding::Unbound,
        None => bind_workload(state, &WaypointChoice::parse(&pod.labels), name),
    };

    let proxy_role = match own_gateway {
        _ if pod.runs_gateway => wire::ProxyRole::GatewayProxy,
        Some(own) if own.gateway.class == wellknown::WAYPOINT_CLASS && pod.is_waypoint() => {
            wire::ProxyRole::WaypointProxy
        }
        Some(_) => wire::ProxyRole::GatewayProxy,
        None => wire::ProxyRole::NoProxy,
    };
    let mut shared = SharedPolicies::default();
    let mut memberships = BTreeMap::new();
    let mut udp_services = BTreeMap::new();
    let mut policies;
    if admission == Admission::Refused {
        policies = vec![size::denial_name(&name.key(Kind::Pod)).to_string()];
    } else {
        let services = services_of_pod(state, name, pod);
        if own_gateway.is_none() {
            let services = services.iter().map(|backed| (backed.name, backed.service));
            shared.required_waypoints =
                required_waypoints(state, name, &pod.labels, pod.bypass, services);
        }
        shared.linkerd = linkerd::policy::pod_policies(state, name, pod);

        policies = policy_names(state, &name.namespace, &pod.labels);
        if let Some(waypoints) = &shared.required_waypoints {
            policies.push(bypass::name(state.root_namespace(), waypoints).to_string());
        }
        policies.extend(shared.linkerd.names(&name.namespace));
        if proxy_role == wire::ProxyRole::NoProxy {
            policies.extend(guard_names(
                state,
                services.iter().map(|backed| backed.name),
            ));
        }

        // A pod without an address can only be a client. A Service and a ServiceEntry of one namespace never own the
        // same host, so the keys are unique.
        if !pod.awaits_addresses {
            for backed in services {
                let key = workload::service_key(state.mesh(), backed.name);
                udp_services.extend(
                    ports::other_udp_ports(backed.udp_ports, &backed.ports)
                        .map(|list| (key.clone(), list)),
                );
                memberships.insert(key, backed.ports);
            }
            for (key, host_ports) in entries_selecting(state, &name.namespace, &pod.labels) {
                memberships.insert(key, ports::entry_at_pod(&host_ports, pod));
            }
        }
    }

    let input = workload::PodInput {
        name,
        pod,
        network: state.network(),
        locality: state.workloads.nodes.get(&pod.node),
        services: memberships.into_iter().collect(),
        policies,
        waypoint,
        application_tunnel: own_gateway.and_then(|gateway| gateway.application_tunnel()),
    };
    let mut message = with_network_gateway(state, workload::pod(state.mesh(), input));
    message.udp_services = udp_services;
    message.set_proxy_role(proxy_role);
    message.linkerd = linkerd_of_pod(state, name, pod);

    if state.is_multi_cluster() {
        let manager = pod.labels.get(wellknown::GATEWAY_MANAGED);
        message.east_west_gateway =
            manager.is_some_and(|manager| manager == wellknown::EAST_WEST_MANAGED);
        if message.east_west_gateway {
            message.remote_ingresses = state.remote.clusters.ingresses();
        }
    }
    if state.is_multi_cluster() && admission == Admission::Admitted {
        for slice in state.workloads.slices.referencing(name, pod) {
            let service = NamespacedName::new(name.namespace.clone(), slice.service.as_str());
            add_shared_names(state, &service, &mut message);
        }
    }
    (message, shared)
}

/// A Service that a pod is an endpoint of.
pub(crate) struct BackedService<'a> {
    pub(crate) name: &'a NamespacedName,
    pub(crate) service: &'a Service,
    /// Its ports at that pod.
    pub(crate) ports: Vec<wire::Port>,
    udp_ports: Vec<wire::Port>,
}

/// The Services that select a pod, and those whose slices refer to it by name and UID. Sorted by name.
pub(crate) fn services_of_pod<'s>(
    state: &'s State,
    name: &NamespacedName,
    pod: &Pod,
) -> Vec<BackedService<'s>> {
    let services = &state.workloads.services;
    let slices = state.workloads.slices.referencing(name, pod);

    let mut backed = BTreeMap::from_iter(services.selecting(&name.namespace, &pod.labels));
    for slice in &slices {
        let service = NamespacedName::new(name.namespace.clone(), slice.service.as_str());
        backed.extend(services.objects().get_key_value(&service));
    }

    let with_ports = |(name, service): (&'s NamespacedName, &'s Service)| {
        let own = || slices.iter().filter(|slice| *slice.service == *name.name);
        if service.selector.is_empty() {
            BackedService {
                name,
                service,
                ports: own()
                    .flat_map(|slice| ports::slice_of_service(service, slice))
                    .collect(),
                udp_ports: own()
                    .flat_map(|slice| ports::udp_of_slice(service, slice))
                    .collect(),
            }
        } else {
            BackedService {
                name,
                service,
                ports: ports::service_at_pod(service, pod),
                udp_ports: ports::udp_at_pod(service, pod),
            }
        }
    };
    backed.into_iter().map(with_ports).collect()
}
