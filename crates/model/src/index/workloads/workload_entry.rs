// SPDX-License-Identifier: Apache-2.0
//! WorkloadEntries, and Linkerd's ExternalWorkloads in the same form: their Workloads and conditions.

use std::sync::Arc;

use kinds::{Kind, ObjectKey};
use proto::workload as wire;

use super::addresses::address_conflict;
use super::binding::{bind_workload, instance_of};
use super::hosts::has_private_waypoint;
use super::networks::{missing_gateway, with_network_gateway};
use super::pod::SharedPolicies;
use super::service_entry::{ByAge, entries_selecting};
use super::size::{self, Admission};
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{AddressIndex, Derivation, LabelIndex, Table, Work};
use crate::index::linkerd::policy::{count_pod_policies, entry_policies};
use crate::index::linkerd::workload::complete_external;
use crate::index::policy::authorization::policy_names;
use crate::index::policy::bypass::required_waypoints;
use crate::index::policy::guards::guard_names;
use crate::index::state::{Change, Component, State};
use crate::input::istio::workload_entry::{self, MachineStatus, WorkloadEntry};
use crate::input::kubernetes::pod::Tunnel;
use crate::input::linkerd::external_workload;
use crate::input::waypoint::WaypointChoice;
use crate::input::waypoint::binding::{Binding, DestinationKind};
use crate::input::waypoint::status::waypoint_bound;
use crate::object::{Labels, NamespacedName, Problem};
use crate::output::xds::workload::{EndpointInput, EndpointSource};
use crate::output::xds::{bypass, ports, workload};
use crate::status::{self, Condition, Verdict};

/// The WorkloadEntries and ExternalWorkloads.
#[derive(Debug, Default)]
pub(crate) struct WorkloadEntries {
    objects: Table<NamespacedName, WorkloadEntry>,
    labels: LabelIndex,
    by_address: AddressIndex<ByAge>,
}

impl WorkloadEntries {
    pub(crate) fn get(&self, name: &NamespacedName) -> Option<&WorkloadEntry> {
        self.objects.get(name)
    }

    pub(crate) fn objects(&self) -> &Table<NamespacedName, WorkloadEntry> {
        &self.objects
    }

    pub(crate) fn labels(&self) -> &LabelIndex {
        &self.labels
    }

    pub(crate) fn by_address(&self) -> &AddressIndex<ByAge> {
        &self.by_address
    }

    /// The entries of a namespace that a selector matches. An empty selector matches none.
    pub(crate) fn selected<'s>(
        &'s self,
        namespace: &'s str,
        selector: &'s Labels,
    ) -> impl Iterator<Item = (&'s NamespacedName, &'s WorkloadEntry)> {
        let names = self.labels.selected(namespace, selector);
        names.filter_map(|(name, _)| self.objects.get_key_value(name))
    }
}

impl Component for WorkloadEntries {
    const KINDS: &[Kind] = &[Kind::WorkloadEntry, Kind::ExternalWorkload];

    fn apply(&mut self, change: &mut Change<'_>) {
        let (name, after) = if change.kind == Kind::ExternalWorkload {
            let object = change
                .object::<kinds::linkerd::ExternalWorkload>()
                .zip(change.settings.linkerd());
            let entry = object.and_then(|(object, settings)| {
                external_workload::parse(object, settings, &mut change.problems)
            });
            (external_workload::entry_name(change.name), entry)
        } else {
            (
                change.name.clone(),
                change.parse(workload_entry::parse).flatten(),
            )
        };
        let before = self.objects.get(&name);
        if before == after.as_ref() {
            return;
        }
        let work = &mut *change.work;

        if let Some(before) = before {
            self.by_address.replace(
                &(before.created, name.clone()),
                before.endpoint.ip().as_slice(),
                &[],
                work,
            );
        }

        if let Some(after) = &after {
            self.by_address.replace(
                &(after.created, name.clone()),
                &[],
                after.endpoint.ip().as_slice(),
                work,
            );
        }
        self.labels.set(
            &name,
            after
                .as_ref()
                .map(|entry| Arc::new(entry.endpoint.labels.clone())),
            work,
        );
        self.objects.set(&name, after, work);
        work.ensure(WorkloadEntryResource(name));
    }
}

/// Whether a selector matches any pod or WorkloadEntry of a namespace.
pub(crate) fn has_workload(state: &State, namespace: &str, selector: &Labels) -> bool {
    let indexes = [
        state.workloads.pods.labels(),
        state.workloads.workload_entries.labels(),
    ];
    indexes
        .iter()
        .any(|labels| labels.selected(namespace, selector).next().is_some())
}

/// The Address resource and the conditions of a WorkloadEntry.
#[derive(Debug, PartialEq, Eq, Hash)]
struct WorkloadEntryResource(NamespacedName);

impl Derivation for WorkloadEntryResource {
    type Stored = SharedPolicies;

    fn object(&self) -> Option<ObjectKey> {
        Some(object_key(&self.0))
    }

    fn derive(&self, state: &State) -> Option<Derived<Self::Stored>> {
        let name = &self.0;
        let entry = state.workloads.workload_entries.get(name)?;
        let mut derived = Derived::default();

        let object = || object_key(name);
        let mut bytes = size::selected_bytes(state, &name.namespace, &entry.endpoint.labels);
        if entry.external.is_some() {
            bytes += count_pod_policies(state, name) * 2 * size::NAME_BYTES;
        }
        let admission =
            Admission::charge(state, &mut derived.charges, object, entry.created, bytes);
        let message = build_workload(state, name, entry, admission);
        derived.resources = vec![Resource::workload(message)];
        if admission == Admission::Refused {
            derived.resources.push(size::denial(state, &object()));
        } else {
            derived.stored = SharedPolicies {
                required_waypoints: waypoints_required_by(state, name, entry),
                linkerd: entry_policies(state, name, entry),
            };
        }

        let waypoint = bind_entry(state, name, entry);
        let conflict = address_conflict(state, name, &entry.endpoint);
        derived
            .conditions
            .extend(waypoint_bound(&waypoint, None, DestinationKind::Workload));
        derived
            .conditions
            .extend(status::address_conflict(conflict.as_slice()));

        let health = entry.machine.as_deref().map(machine_health);
        derived.conditions.extend(health);

        let address_field = if entry.external.is_some() {
            "spec.workloadIPs"
        } else {
            "spec.address"
        };
        derived
            .problems
            .extend(missing_gateway(state, "spec.network", &entry.endpoint));
        derived
            .problems
            .extend(conflict.map(|reason| Problem::new(address_field, reason)));
        Some(derived)
    }

    fn store(&self, stored: SharedPolicies, state: &mut State, work: &mut Work) {
        state.policy.required_waypoints.set(
            Kind::WorkloadEntry,
            &self.0,
            stored.required_waypoints,
            work,
        );

        // A WorkloadEntry may have the name of a pod, which is the key of that pod's policies.
        if object_key(&self.0).kind == Kind::ExternalWorkload {
            let policies = &mut state.linkerd.policies;
            policies.set_pod_policies(&self.0, stored.linkerd, work);
        }
    }
}

fn waypoints_required_by(
    state: &State,
    name: &NamespacedName,
    entry: &WorkloadEntry,
) -> Option<Arc<[NamespacedName]>> {
    let labels = &entry.endpoint.labels;
    if entry.tunnel == Tunnel::None || instance_of(state, labels, name).is_some() {
        return None;
    }
    let services = Vec::from_iter(state.workloads.services.selecting(&name.namespace, labels));
    required_waypoints(state, name, labels, entry.bypass, services.into_iter())
}

fn machine_health(machine: &MachineStatus) -> Condition {
    let (verdict, reason) = match (&*machine.unhealthy, &*machine.replica) {
        ("", _) => (Verdict::True, "Healthy"),
        (_, "") => (Verdict::False, "Disconnected"),
        _ => (Verdict::False, "NotReady"),
    };
    Condition {
        kind: status::MACHINE_HEALTHY,
        verdict,
        reason,
        message: machine.unhealthy.clone(),
    }
}

/// The WorkloadEntry or ExternalWorkload that an entry stands for.
fn object_key(name: &NamespacedName) -> ObjectKey {
    let (kind, own_name) = external_workload::origin(&name.name);
    ObjectKey::namespaced(kind, &*name.namespace, own_name)
}

/// An instance of a waypoint never goes through a waypoint.
fn bind_entry(state: &State, name: &NamespacedName, entry: &WorkloadEntry) -> Binding {
    let labels = &entry.endpoint.labels;
    match instance_of(state, labels, name) {
        Some(_) => Binding::Unbound,
        None => bind_workload(state, &WaypointChoice::parse(labels), name),
    }
}

/// The Workload of a WorkloadEntry.
pub(crate) fn entry_workload(
    state: &State,
    name: &NamespacedName,
    entry: &WorkloadEntry,
) -> wire::Workload {
    build_workload(state, name, entry, Admission::of(state, &object_key(name)))
}

fn build_workload(
    state: &State,
    name: &NamespacedName,
    entry: &WorkloadEntry,
    admission: Admission,
) -> wire::Workload {
    let endpoint = &entry.endpoint;
    let labels = &endpoint.labels;

    let is_gateway = instance_of(state, labels, name).is_some();
    let mut services = Vec::new();
    let policies = match admission {
        Admission::Refused => vec![size::denial_name(&object_key(name)).to_string()],
        Admission::Admitted => {
            for (name, service) in state.workloads.services.selecting(&name.namespace, labels) {
                let key = workload::service_key(state.mesh(), name);
                services.push((key, ports::service_at_endpoint(service, endpoint)));
            }
            for (key, host_ports) in entries_selecting(state, &name.namespace, labels) {
                services.push((key, ports::entry_at_endpoint(&host_ports, endpoint)));
            }

            let mut policies = policy_names(state, &name.namespace, labels);
            if let Some(waypoints) = waypoints_required_by(state, name, entry) {
                policies.push(bypass::name(state.root_namespace(), &waypoints).to_string());
            }
            policies.extend(entry_policies(state, name, entry).names(&name.namespace));
            if !is_gateway {
                let backed = state.workloads.services.selecting(&name.namespace, labels);
                policies.extend(guard_names(state, backed.map(|(name, _)| name)));
            }
            policies
        }
    };

    let input = EndpointInput {
        source: EndpointSource::WorkloadEntry(name),
        endpoint,
        labels,
        workload_name: &entry.workload_name,
        tunnel: entry.tunnel,
        network: state.network(),
        services,
        policies,
        waypoint: bind_entry(state, name, entry),
        application_tunnel: instance_of(state, labels, name)
            .and_then(|gateway| gateway.application_tunnel()),
    };
    let mut message = with_network_gateway(state, workload::endpoint(state.mesh(), input));
    message.private_waypoint = has_private_waypoint(state, &message);
    if is_gateway {
        message.set_proxy_role(wire::ProxyRole::GatewayProxy);
    }
    if let Some(external) = &entry.external {
        complete_external(state, external, &mut message);
    }

    if entry
        .machine
        .as_ref()
        .is_some_and(|machine| !machine.unhealthy.is_empty())
    {
        message.set_status(wire::WorkloadStatus::Unhealthy);
    }

    // It stays an endpoint of its services, but no proxy finds it by an address that another object owns.
    if address_conflict(state, name, endpoint).is_some() {
        message.set_network_mode(wire::NetworkMode::HostNetwork);
    }
    message
}
