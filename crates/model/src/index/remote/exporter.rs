// SPDX-License-Identifier: Apache-2.0
//! Derives what a cluster exports from its own objects. Only the state of a [`Reducer`](super::Reducer) uses this.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use kinds::{Kind, Object};
use proto::workload as wire;
use spiffe::SpiffeId;

use super::entries::entry_of;
use super::exports::{Endpoint, ExportedService, Sharing, Topology, Update};
use super::mesh_pods::MeshPod;
use super::object::RemoteObject;
use super::stored;
use super::waypoints::OwnWaypoint;
use crate::index::derived::Derived;
use crate::index::engine::{Derivation, Table, Value, Work};
use crate::index::state::{Component, State};
use crate::index::workloads::pod::pod_workload;
use crate::index::workloads::slice::slice_workloads;
use crate::index::workloads::workload_entry::entry_workload;
use crate::input::gateway_api::network_gateway::GatewayRole;
use crate::input::istio::mesh_config::service_scope::ServiceScope;
use crate::input::istio::service_entry::ServiceEntry;
use crate::input::kubernetes::pod::{self, Health, Pod};
use crate::input::kubernetes::service::ServicePort;
use crate::object::{Labels, NamespacedName};
use crate::output::xds::{ports, workload};
use crate::wellknown;

/// What decides the exports apart from the area `workloads`, and their changes.
#[derive(Debug, Default)]
pub(crate) struct Exporter {
    scope: Value<ServiceScope>,
    /// The labels of the shared Services.
    labels: Table<NamespacedName, Labels>,
    manifests: Table<NamespacedName, Arc<str>>,
    /// The hosts of the global ServiceEntries, by shared name.
    hosts: Table<NamespacedName, BTreeSet<Arc<str>>>,
    /// The pods that have a Linkerd sidecar.
    sidecars: Table<NamespacedName, ()>,
    /// The service account of each pod that runs an ingress gateway.
    ingress_pods: Table<NamespacedName, Arc<str>>,
    /// The changes that have not been taken yet.
    update: Update,
}

impl Component for Exporter {}

impl Exporter {
    pub(crate) fn scope(&self) -> &ServiceScope {
        self.scope.get()
    }

    pub(crate) fn set_scope(&mut self, scope: ServiceScope, work: &mut Work) {
        self.scope.set(scope, work);
    }

    pub(crate) fn service_names(&self) -> impl Iterator<Item = &NamespacedName> {
        self.labels.keys()
    }

    /// Exports an object, or stops to. Its other fields must be in the area `workloads`.
    pub(crate) fn set(
        &mut self,
        kind: Kind,
        name: &NamespacedName,
        object: Option<&Object>,
        work: &mut Work,
    ) {
        if kind == Kind::Service {
            self.labels
                .set(name, object.map(|object| object.labels().clone()), work);
            let manifest = match object {
                Some(Object::Service(service)) => Some(stored::manifest(service)),
                _ => None,
            };
            self.manifests.set(name, manifest, work);
        } else if kind == Kind::Pod {
            let has_sidecar =
                matches!(object, Some(Object::Pod(pod)) if kinds::linkerd::sidecar(pod).is_some());
            self.sidecars.set(name, has_sidecar.then_some(()), work);

            let account = match object {
                Some(Object::Pod(pod)) if pod::runs_gateway(pod) => {
                    Some(pod::parse(pod).value.service_account)
                }
                _ => None,
            };
            self.ingress_pods.set(name, account, work);
        }

        // An object that was never exported needs no removal.
        match kind {
            _ if object.is_none() => {}
            Kind::Service => work.ensure(ServiceExport(name.clone())),
            Kind::Pod | Kind::WorkloadEntry | Kind::EndpointSlice => {
                work.ensure(EndpointExport(kind, name.clone()))
            }
            _ => {}
        }
    }

    /// Exports a global ServiceEntry under its shared name, or stops to. Its Service must be in the area `workloads`.
    pub(crate) fn set_entry(
        &mut self,
        name: &NamespacedName,
        entry: Option<(&kinds::ServiceEntry, &ServiceEntry)>,
        work: &mut Work,
    ) {
        let hosts = entry.map(|(_, parsed)| parsed.hosts.iter().cloned().collect());
        self.hosts.set(name, hosts, work);
        self.manifests.set(
            name,
            entry.map(|(object, _)| stored::entry_manifest(object)),
            work,
        );
        if entry.is_some() {
            work.ensure(ServiceExport(name.clone()));
        }
    }

    pub(crate) fn set_mesh_pod(&mut self, object: Arc<RemoteObject>, pod: Option<MeshPod>) {
        self.update.mesh_pods.insert(object, pod);
    }

    pub(crate) fn take_update(&mut self) -> Update {
        mem::take(&mut self.update)
    }
}

/// How the cluster shares a Service with these labels.
pub(crate) fn sharing_with_labels(state: &State, namespace: &str, labels: &Labels) -> Sharing {
    Sharing::new(
        state.remote.exporter.scope(),
        &state.workloads.namespaces.labels(namespace),
        labels,
    )
}

/// How the cluster shares one of its stored Services.
pub(crate) fn exported_sharing(state: &State, name: &NamespacedName) -> Sharing {
    let labels = state.remote.exporter.labels.get(name);
    labels
        .map(|labels| sharing_with_labels(state, &name.namespace, labels))
        .unwrap_or_default()
}

/// The cluster's network, and its east-west and ingress gateways.
pub(crate) fn local_topology(state: &State) -> Topology {
    let gateways = state.workloads.gateways.of_network(state.network());
    let own = gateways.filter(|(_, gateway)| gateway.role == GatewayRole::EastWest);
    Topology {
        network: state.network().to_owned(),
        gateways: own
            .map(|(name, gateway)| (name.clone(), gateway.clone()))
            .collect(),
        ingresses: ingress_identities(state),
        entries_unreadable: false,
    }
}

/// Those of Istio's gateways are known only from their Gateways.
fn ingress_identities(state: &State) -> BTreeSet<String> {
    let gateways = &state.workloads.gateways;
    let deployed = gateways
        .of_class(wellknown::GATEWAY_CLASS)
        .filter_map(|name| Some((name, &*gateways.get(name)?.service_account)));
    let running = state
        .remote
        .exporter
        .ingress_pods
        .iter()
        .map(|(name, account)| (name, &**account));

    let identities = deployed.chain(running).filter_map(|(name, account)| {
        SpiffeId::new(&state.mesh().trust_domain, &name.namespace, account).ok()
    });
    identities.map(|identity| identity.to_string()).collect()
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct ServiceExport(NamespacedName);

impl Derivation for ServiceExport {
    type Stored = Option<ExportedService>;

    fn derive(&self, state: &State) -> Option<Derived<Self::Stored>> {
        let name = &self.0;
        let model = state.workloads.services.get(name)?;
        let waypoint = OwnWaypoint::of(state, name, model);
        let mut waypoint_pods = BTreeSet::new();
        for gateway in &waypoint.gateways {
            // Any pod of the namespace can have the Gateway's label.
            let account = state
                .workloads
                .gateways
                .get(gateway)
                .map(|gateway| &*gateway.service_account);
            let pods = state.workloads.pods.of_gateway(gateway).into_iter();
            let ready = pods.filter(|(_, pod)| {
                pod.health == Health::Ready && Some(&*pod.service_account) == account
            });
            waypoint_pods.extend(ready.map(|(name, _)| workload::pod_uid(state.mesh(), name)));
        }

        Some(Derived::from_stored(Some(ExportedService {
            sharing: exported_sharing(state, name),
            model: model.clone(),
            hosts: state
                .remote
                .exporter
                .hosts
                .get(name)
                .cloned()
                .unwrap_or_default(),
            manifest: state.remote.exporter.manifests.get(name)?.clone(),
            waypoints: waypoint.identities,
            waypoint_pods,
            waypoint_for_ingress: waypoint.for_ingress,
        })))
    }

    fn store(&self, service: Self::Stored, state: &mut State, _: &mut Work) {
        state
            .remote
            .exporter
            .update
            .services
            .insert(self.0.clone(), service);
    }
}

/// The endpoints that a Pod, a WorkloadEntry or an EndpointSlice defines.
#[derive(Debug, PartialEq, Eq, Hash)]
struct EndpointExport(Kind, NamespacedName);

impl Derivation for EndpointExport {
    type Stored = Vec<Endpoint>;

    fn derive(&self, state: &State) -> Option<Derived<Self::Stored>> {
        let Self(kind, name) = self;
        let (workloads, labels, of_entries) = match kind {
            Kind::Pod => {
                let pod = state.workloads.pods.get(name)?;
                let workload = pod_workload(state, name, pod);
                let labels = (!pod.awaits_addresses).then_some(&*pod.labels);
                let of_entries = labels.map(|labels| {
                    entry_memberships(state, name, labels, |own| ports::entry_at_pod(own, pod))
                });
                (
                    Vec::from_iter(workload),
                    pod.labels.clone(),
                    of_entries.unwrap_or_default(),
                )
            }
            Kind::WorkloadEntry => {
                let entry = state.workloads.workload_entries.get(name)?;
                let endpoint = &entry.endpoint;
                (
                    vec![entry_workload(state, name, entry)],
                    Arc::new(endpoint.labels.clone()),
                    entry_memberships(state, name, &endpoint.labels, |own| {
                        ports::entry_at_endpoint(own, endpoint)
                    }),
                )
            }
            _ => {
                let slice = state.workloads.slices.objects().get(name)?;
                (
                    slice_workloads(state, name, slice),
                    Arc::default(),
                    Vec::new(),
                )
            }
        };
        let has_sidecar = *kind == Kind::Pod && state.remote.exporter.sidecars.contains_key(name);
        let is_waypoint =
            *kind == Kind::Pod && state.workloads.pods.get(name).is_some_and(Pod::is_waypoint);

        let mut endpoints = Vec::new();
        for mut workload in workloads {
            let memberships = mem::take(&mut workload.services).into_iter();
            let services = memberships.filter_map(|(key, ports)| {
                Some((state.mesh().parse_hostname(key.split_once('/')?.1)?, ports))
            });
            let services = services.filter(|(name, _)| entry_of(name).is_none());
            let services = Vec::from_iter(services.chain(of_entries.iter().cloned()));
            // A workload on a third network is exported by the cluster that runs it.
            if services.is_empty() || workload.network != state.network() {
                continue;
            }

            let workload = wire::Workload {
                // A ztunnel on a node of the same name would take the pod for one of its own.
                node: String::new(),
                pod_uid: String::new(),
                authorization_policies: Vec::new(),
                network_gateway: None,
                ..workload
            };
            endpoints.push(Endpoint {
                workload,
                services,
                labels: labels.clone(),
                has_sidecar,
                is_waypoint,
            });
        }
        endpoints.shrink_to_fit();
        Some(Derived::from_stored(endpoints))
    }

    fn store(&self, endpoints: Self::Stored, state: &mut State, _: &mut Work) {
        let Self(kind, name) = self;
        state
            .remote
            .exporter
            .update
            .endpoints
            .insert((*kind, name.clone()), endpoints);
    }
}

/// The global ServiceEntries that select a workload. They find its ports in another way than Services do.
fn entry_memberships(
    state: &State,
    workload: &NamespacedName,
    labels: &Labels,
    resolve: impl Fn(&[ServicePort]) -> Vec<wire::Port>,
) -> Vec<(NamespacedName, wire::PortList)> {
    let selecting = state
        .workloads
        .services
        .selecting(&workload.namespace, labels);
    let entries = selecting.filter(|(name, _)| entry_of(name).is_some());
    let memberships = entries.map(|(name, entry)| {
        (
            name.clone(),
            wire::PortList {
                ports: resolve(&entry.ports),
            },
        )
    });
    memberships.collect()
}
