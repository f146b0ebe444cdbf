// SPDX-License-Identifier: Apache-2.0
//! The store of parsed cluster objects, with its secondary indexes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use kinds::{Kind, Object, ObjectKey};

use super::addresses::AddressClaims;
use super::gateway_api::IngressStore;
use super::hosts::Claimants;
use super::istio::gateway::IstioIngress;
use super::istio::wasm_plugin::PluginStore;
use super::label_index::{LabelIndex, SelectorIndex};
use super::linkerd::policy::PolicyStore;
use super::linkerd::routes::OutboundStore;
use crate::input::gateway_api::backend_tls::BackendTls;
use crate::input::gateway_api::gateway::{Class, Gateway};
use crate::input::istio::authorization_policy::Policy;
use crate::input::istio::authorization_policy::cidr_groups::CidrGroups;
use crate::input::istio::destination_rule::DestinationRule;
use crate::input::istio::mesh_config::MeshConfig;
use crate::input::istio::mesh_config::defaults::MeshDefaults;
use crate::input::istio::peer_authentication::PeerAuthentication;
use crate::input::istio::request_authentication::{Authentication, JwksSource};
use crate::input::istio::selector::WorkloadScope;
use crate::input::istio::service_entry::ServiceEntry;
use crate::input::istio::target_refs::TargetKey;
use crate::input::istio::telemetry::Telemetry;
use crate::input::istio::workload_entry::WorkloadEntry;
use crate::input::kubernetes::namespace::{Locality, Namespace};
use crate::input::kubernetes::network_policy::NetworkPolicy;
use crate::input::kubernetes::pod::Pod;
use crate::input::kubernetes::service::Service;
use crate::input::kubernetes::slice::Slice;
use crate::input::route::{Host, ParentKey, Route, RouteId};
use crate::object::{Labels, NamespacedName, selects};
use crate::status;

/// All parsed objects of the cluster.
#[derive(Debug, Default)]
pub(super) struct Store {
    pub(super) namespaces: BTreeMap<Arc<str>, NamespaceObjects>,
    pub(super) nodes: HashMap<String, Locality>,
    pub(super) classes: HashMap<String, Class>,
    pub(super) pods_by_node: HashMap<Arc<str>, BTreeSet<NamespacedName>>,
    pub(super) gateways_by_class: HashMap<String, BTreeSet<NamespacedName>>,
    /// Network gateways by network.
    pub(super) gateways_by_network: HashMap<String, BTreeSet<NamespacedName>>,
    /// How many PeerAuthentications there are.
    pub(super) peer_authentications: usize,
    pub(super) status_targets: BTreeMap<ObjectKey, StatusTarget>,
    pub(super) mesh_config: MeshConfig,
    pub(super) mesh_defaults: MeshDefaults,
    /// ServiceEntries by each of their hosts.
    pub(super) hosts: HashMap<Arc<str>, Claimants>,
    /// AuthorizationPolicies by target.
    pub(super) policies_by_target: HashMap<TargetKey, BTreeSet<NamespacedName>>,
    pub(super) cidr_groups: CidrGroups,
    /// The original objects of the AuthorizationPolicies that refer to CIDR groups.
    pub(super) policies_with_groups: BTreeMap<NamespacedName, Arc<kinds::AuthorizationPolicy>>,
    /// RequestAuthentications by target.
    pub(super) authentications_by_target: HashMap<TargetKey, BTreeSet<NamespacedName>>,
    /// The fetched JWKS of each source, or the fetch error.
    pub(super) jwks: BTreeMap<JwksSource, Result<String, String>>,
    /// BackendTLSPolicies by name, and by target.
    pub(super) tls_policies: BTreeMap<NamespacedName, BackendTls>,
    pub(super) tls_policies_by_target: HashMap<ParentKey, BTreeSet<NamespacedName>>,
    /// The CA bundle of each ConfigMap, or its error.
    pub(super) bundles: BTreeMap<NamespacedName, Result<String, String>>,
    /// All Telemetry resources.
    pub(super) telemetries: BTreeMap<NamespacedName, Telemetry>,
    /// Routes by parent service.
    pub(super) routes_by_parent: HashMap<ParentKey, BTreeSet<RouteId>>,
    /// Routes by backend Service.
    pub(super) routes_by_service: HashMap<NamespacedName, BTreeSet<RouteId>>,
    pub(super) routes_by_backend_host: HashMap<Arc<str>, BTreeSet<RouteId>>,
    /// The target of each ExternalName Service, by its own host name.
    pub(super) aliases: HashMap<Arc<str>, Arc<str>>,
    /// VirtualServices by their `spec.hosts`, which may be wildcards.
    pub(super) virtual_services_by_host: HashMap<Host, BTreeSet<RouteId>>,
    /// The original objects of VirtualServices that delegate or may be delegates.
    pub(super) delegation_sources: HashMap<NamespacedName, Arc<kinds::VirtualService>>,
    /// The VirtualServices that delegate to each delegate.
    pub(super) delegated_by: HashMap<NamespacedName, BTreeSet<NamespacedName>>,
    /// DestinationRules by host, which may be a wildcard.
    pub(super) rules_by_host: HashMap<Host, BTreeSet<NamespacedName>>,
    pub(super) istio_ingress: IstioIngress,
    pub(super) plugins: PluginStore,
    pub(super) linkerd_outbound: OutboundStore,
    pub(super) linkerd_policies: PolicyStore,
    /// NetworkPolicies that restrict ingress. No resource depends on them.
    pub(super) network_policies: BTreeMap<NamespacedName, NetworkPolicy>,
    /// The claims on each IP address.
    pub(super) addresses: AddressClaims,
    pub(super) ingress: IngressStore,
}

/// A namespace and its objects. Objects may arrive before the Namespace itself.
#[derive(Debug, Default)]
pub(super) struct NamespaceObjects {
    pub(super) namespace: Namespace,
    pub(super) pods: BTreeMap<Arc<str>, Pod>,
    pub(super) pods_by_labels: LabelIndex,
    pub(super) services: BTreeMap<Arc<str>, Service>,
    pub(super) services_by_selector: SelectorIndex,
    pub(super) slices: BTreeMap<Arc<str>, Slice>,
    pub(super) slices_by_service: HashMap<String, BTreeSet<Arc<str>>>,
    pub(super) slices_by_pod: HashMap<String, BTreeSet<Arc<str>>>,
    pub(super) policies: BTreeMap<Arc<str>, Policy>,
    pub(super) policies_by_selector: SelectorIndex,
    pub(super) authentications: BTreeMap<Arc<str>, Authentication>,
    pub(super) peer_auths: BTreeMap<Arc<str>, PeerAuthentication>,
    pub(super) peer_auths_by_selector: SelectorIndex,
    pub(super) gateways: BTreeMap<Arc<str>, Gateway>,
    pub(super) entries: BTreeMap<Arc<str>, ServiceEntry>,
    pub(super) entries_by_labels: LabelIndex,
    pub(super) entries_by_selector: SelectorIndex,
    pub(super) workload_entries: BTreeMap<Arc<str>, WorkloadEntry>,
    pub(super) workload_entries_by_labels: LabelIndex,
    pub(super) routes: BTreeMap<(Kind, Arc<str>), Route>,
    pub(super) rules: BTreeMap<Arc<str>, DestinationRule>,
}

/// An object that conditions are written to.
#[derive(Debug, Clone, PartialEq)]
pub struct StatusTarget {
    pub uid: String,
    /// The generation of its spec.
    pub generation: Option<i64>,
    /// Its current conditions, from all writers.
    pub conditions: Vec<kinds::Condition>,
    /// The host addresses in its current status.
    pub addresses: Vec<kinds::ServiceEntryAddress>,
    /// Its current status entries from all controllers: a route's parents, or a policy's ancestors.
    pub parents: Vec<serde_json::Value>,
    /// Its resource version, if other controllers may write to the same list. Otherwise empty.
    pub resource_version: String,
    /// Whether it belongs to another control plane revision, so that it must have none of our conditions.
    pub(crate) other_revision: bool,
    /// The condition that lists its unknown fields. Security kinds list them in their own conditions.
    pub(crate) unknown_fields: Option<status::Condition>,
    /// The `status.targetRef` that the CRD of an HTTPLocalRateLimitPolicy requires.
    pub(crate) target_ref: Option<Box<serde_json::Value>>,
}

/// The current status of an object, from all writers.
#[derive(Debug, Default)]
pub(super) struct ObservedStatus {
    conditions: Vec<kinds::Condition>,
    addresses: Vec<kinds::ServiceEntryAddress>,
    parents: Vec<serde_json::Value>,
}

impl StatusTarget {
    pub(super) fn new(object: &Object, observed: ObservedStatus) -> Self {
        let metadata = object.metadata();
        let version = metadata.resource_version.clone();
        let mut conditions = observed.conditions.iter();
        let is_shared =
            object.kind().controller_status_list().is_some() || !conditions.all(status::is_owned);
        let version = version.filter(|_| is_shared);
        Self {
            uid: object.uid().to_owned(),
            generation: metadata.generation,
            conditions: observed.conditions,
            addresses: observed.addresses,
            parents: observed.parents,
            resource_version: version.unwrap_or_default(),
            other_revision: false,
            unknown_fields: status::unknown_fields(object),
            target_ref: match object {
                Object::HTTPLocalRateLimitPolicy(o) => Some(Box::new(serde_json::json!({
                    "group": kinds::linkerd::POLICY_GROUP,
                    "kind": o.spec.target_ref.kind,
                    "name": o.spec.target_ref.name,
                }))),
                _ => None,
            },
        }
    }

    /// Creates the target for an object of another control plane revision.
    pub(super) fn for_other_revision(object: &Object, observed: ObservedStatus) -> Self {
        Self {
            other_revision: true,
            unknown_fields: None,
            ..Self::new(object, observed)
        }
    }
}

impl ObservedStatus {
    /// Extracts an object's status, if conditions are written to its kind.
    pub(super) fn from_object(object: &Object) -> Option<Self> {
        let conditions = |status: Option<&kinds::PolicyStatus>| Self {
            conditions: status.map_or_else(Vec::new, |status| status.conditions.clone()),
            ..Self::default()
        };
        let ancestors = |status: Option<&kinds::BackendTLSPolicyStatus>| Self {
            parents: status.map_or_else(Vec::new, |status| status.ancestors.clone()),
            ..Self::default()
        };
        let parents = |status: Option<&kinds::RouteStatus>| Self {
            parents: status.map_or_else(Vec::new, |status| status.parents.clone()),
            ..Self::default()
        };
        Some(match object {
            Object::Service(o) => Self {
                conditions: o
                    .status
                    .as_ref()
                    .and_then(|status| status.conditions.clone())
                    .unwrap_or_default(),
                ..Self::default()
            },
            Object::ServiceEntry(o) => {
                let status = o.status.clone().unwrap_or_default();
                Self {
                    conditions: status.conditions,
                    addresses: status.addresses,
                    parents: Vec::new(),
                }
            }
            Object::WorkloadEntry(o) => Self {
                conditions: o.status.clone().unwrap_or_default().conditions,
                ..Self::default()
            },
            Object::AuthorizationPolicy(o) => conditions(o.status.as_ref()),
            Object::PeerAuthentication(o) => conditions(o.status.as_ref()),
            Object::RequestAuthentication(o) => conditions(o.status.as_ref()),
            Object::Telemetry(o) => conditions(o.status.as_ref()),
            Object::VirtualService(o) => conditions(o.status.as_ref()),
            Object::DestinationRule(o) => conditions(o.status.as_ref()),
            Object::IstioGateway(o) => conditions(o.status.as_ref()),
            Object::WasmPlugin(o) => conditions(o.status.as_ref()),
            Object::TrafficExtension(o) => conditions(o.status.as_ref()),
            Object::EgressNetwork(o) => conditions(o.status.as_ref()),
            Object::HTTPLocalRateLimitPolicy(o) => conditions(o.status.as_ref()),
            Object::BackendTLSPolicy(o) => ancestors(o.status.as_ref()),
            Object::HTTPRoute(o) => parents(o.status.as_ref()),
            Object::LinkerdHTTPRoute(o) => parents(o.status.as_ref()),
            Object::GRPCRoute(o) => parents(o.status.as_ref()),
            Object::TLSRoute(o) => parents(o.status.as_ref()),
            Object::TCPRoute(o) => parents(o.status.as_ref()),
            _ => return None,
        })
    }
}

impl Store {
    /// The objects of a namespace, if it has any state.
    pub(super) fn objects_in(&self, namespace: &str) -> Option<&NamespaceObjects> {
        self.namespaces.get(namespace)
    }

    pub(super) fn objects_mut(&mut self, namespace: &Arc<str>) -> &mut NamespaceObjects {
        self.namespaces.entry(namespace.clone()).or_default()
    }

    /// A Gateway, with its class.
    pub(super) fn gateway(&self, name: &NamespacedName) -> Option<(&Gateway, Option<&Class>)> {
        let gateway = self.objects_in(&name.namespace)?.gateways.get(&name.name)?;
        Some((gateway, self.classes.get(&gateway.class)))
    }
}

/// Inserts the value, or removes the key if there is none. Returns the previous value.
pub(super) fn replace<K: Ord + Clone, V>(
    map: &mut BTreeMap<K, V>,
    key: &K,
    value: Option<V>,
) -> Option<V> {
    match value {
        Some(value) => map.insert(key.clone(), value),
        None => map.remove(key),
    }
}

impl NamespaceObjects {
    /// The services of this namespace that a pod backs: those that select it, and those whose slices reference it by
    /// name and UID.
    pub(super) fn services_of<'a>(
        &'a self,
        name: &str,
        pod: &'a Pod,
    ) -> BTreeMap<&'a Arc<str>, &'a Service> {
        let selecting = self.services_selecting(&pod.labels);
        let referencing = self
            .slices_referencing(name, pod)
            .filter_map(|slice| self.services.get_key_value(slice.service.as_str()));
        selecting.chain(referencing).collect()
    }

    /// The slices of this namespace that reference this pod by name and UID.
    pub(super) fn slices_referencing<'a>(
        &'a self,
        name: &str,
        pod: &Pod,
    ) -> impl Iterator<Item = &'a Slice> {
        let slices = self.slices_by_pod.get(name).into_iter().flatten();
        let slices = slices.filter_map(|slice| self.slices.get(slice));
        slices.filter(move |slice| {
            let mut pods = slice.pods.iter();
            pods.any(|pod_ref| pod_ref.name == name && pod_ref.uid == pod.uid)
        })
    }

    /// The services of this namespace that select a workload with these labels.
    pub(super) fn services_selecting<'a>(
        &'a self,
        labels: &'a Labels,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Service)> {
        self.services_by_selector
            .candidates(labels)
            .filter_map(|name| self.services.get_key_value(name))
            .filter(|(_, service)| selects(&service.selector, labels))
    }

    /// The ServiceEntries of this namespace that select a workload with these labels.
    pub(super) fn entries_selecting<'a>(
        &'a self,
        labels: &'a Labels,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a ServiceEntry)> {
        self.entries_by_selector
            .candidates(labels)
            .filter_map(|name| self.entries.get_key_value(name))
            .filter(|(_, entry)| selects(&entry.selector, labels))
    }

    /// The policies of this namespace that select a workload with these labels and are sent to ztunnels.
    pub(super) fn policies_selecting<'a>(
        &'a self,
        labels: &'a Labels,
    ) -> impl Iterator<Item = &'a Arc<str>> {
        self.policies_by_selector.candidates(labels).filter(|name| {
            self.policies.get(*name).is_some_and(|policy| {
                policy.authorization.is_some()
                    && matches!(&policy.scope, WorkloadScope::Selected(selector) if selects(selector, labels))
            })
        })
    }

    /// The oldest PeerAuthentication that selects a workload with these labels.
    pub(super) fn workload_peer_auth<'a>(
        &'a self,
        labels: &'a Labels,
    ) -> Option<(&'a Arc<str>, &'a PeerAuthentication)> {
        self.peer_auths_by_selector
            .candidates(labels)
            .filter_map(|name| self.peer_auths.get_key_value(name))
            .filter(|(_, peer)| matches!(&peer.scope, WorkloadScope::Selected(selector) if selects(selector, labels)))
            .min_by_key(|(name, peer)| (peer.created, *name))
    }

    /// The oldest namespace-wide PeerAuthentication.
    pub(super) fn namespace_peer_auth(&self) -> Option<&PeerAuthentication> {
        self.peer_auths
            .iter()
            .filter(|(_, peer)| peer.scope == WorkloadScope::All)
            .min_by_key(|(name, peer)| (peer.created, *name))
            .map(|(_, peer)| peer)
    }

    /// The pods that a non-empty selector matches.
    pub(super) fn selected_pods<'a>(
        &'a self,
        selector: &'a Labels,
    ) -> impl Iterator<Item = &'a Arc<str>> {
        self.pods_by_labels.candidates(selector).filter(|name| {
            self.pods
                .get(*name)
                .is_some_and(|pod| selects(selector, &pod.labels))
        })
    }

    /// The WorkloadEntries that a non-empty selector matches.
    pub(super) fn selected_workload_entries<'a>(
        &'a self,
        selector: &'a Labels,
    ) -> impl Iterator<Item = &'a Arc<str>> {
        self.workload_entries_by_labels
            .candidates(selector)
            .filter(|name| {
                self.workload_entries
                    .get(*name)
                    .is_some_and(|entry| selects(selector, &entry.endpoint.labels))
            })
    }

    /// The ServiceEntries that a non-empty selector matches. A match applies to their inline endpoints.
    pub(super) fn selected_entries<'a>(
        &'a self,
        selector: &'a Labels,
    ) -> impl Iterator<Item = &'a Arc<str>> {
        self.entries_by_labels.candidates(selector).filter(|name| {
            self.entries
                .get(*name)
                .is_some_and(|entry| selects(selector, &entry.labels))
        })
    }

    /// Whether the namespace has no objects and no settings left.
    pub(super) fn is_empty(&self) -> bool {
        self.namespace == Namespace::default()
            && self.pods.is_empty()
            && self.services.is_empty()
            && self.slices.is_empty()
            && self.policies.is_empty()
            && self.authentications.is_empty()
            && self.peer_auths.is_empty()
            && self.gateways.is_empty()
            && self.entries.is_empty()
            && self.workload_entries.is_empty()
            && self.routes.is_empty()
            && self.rules.is_empty()
    }
}
