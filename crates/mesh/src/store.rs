// SPDX-License-Identifier: Apache-2.0
//! The indexed in-memory store of workloads, services and policies.
//!
//! Lookups depend only on the latest update for each resource, never on the order in which different resources arrived.
//! [`Store::is_withdrawn`] is the exception.

mod addresses;
mod policies;
mod services;
mod sorted;
mod withdrawn;
mod workloads;

use std::net::IpAddr;
use std::sync::Arc;

use foldhash::HashMap;
use spiffe::SpiffeId;

use crate::address::{GatewayDestination, NamespacedHostname};
use crate::authorize::PolicySet;
use crate::batch::{AddressBatch, PolicyBatch};
use crate::intern::Interner;
use crate::network_policies::NetworkPolicies;
use crate::policy::{CallerNeed, Guard, Policy};
use crate::service::Service;
use crate::workload::Workload;
use policies::PolicyIndex;
use services::ServiceIndex;
use withdrawn::WithdrawnAddresses;
use workloads::{LocalScope, WorkloadIndex};

/// A proxy's view of the mesh.
#[derive(Debug, Default)]
pub struct Store {
    workloads: WorkloadIndex,
    services: ServiceIndex,
    policies: PolicyIndex,
    network_policies: NetworkPolicies,
    /// How many workloads have the attributes that those match.
    labelled_pods: usize,
    identities: HashMap<SpiffeId, IdentityCounts>,
    withdrawn: WithdrawnAddresses,
    interner: Interner,
    generation: u64,
}

/// How many local workloads have an identity.
#[derive(Debug, Clone, Copy, Default)]
struct IdentityCounts {
    local: usize,
    /// Those in need of a certificate.
    need_cert: usize,
}

/// The workload or service that an address or hostname resolves to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressOwner {
    Workload(Arc<Workload>),
    Service(Arc<Service>),
}

/// [`AddressOwner`], borrowed.
enum AddressOwnerRef<'a> {
    Workload(&'a Arc<Workload>),
    Service(&'a Arc<Service>),
}

/// What an update changed. Resources that were resent unchanged are not included.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Changes {
    /// Uids of workloads that were added, changed or removed.
    pub workloads: Vec<Arc<str>>,
    /// Services that were added, changed or removed; not those whose endpoints changed.
    pub services: Vec<NamespacedHostname>,
    /// Whether any policy was added, changed or removed, or a label that NetworkPolicies may match.
    pub policies_changed: bool,
    /// Identities that now need a certificate on this node. Empty if the node name is not set.
    pub identities_added: Vec<SpiffeId>,
    /// Identities that are no longer used by any workload on this node.
    pub identities_removed: Vec<SpiffeId>,
}

impl Changes {
    /// Whether nothing changed.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Accumulates changes while an update is applied.
#[derive(Default)]
struct PendingChanges {
    workloads: Vec<Arc<str>>,
    services: Vec<NamespacedHostname>,
    policies_changed: bool,
    /// The counts of each affected identity before the update.
    identities: HashMap<SpiffeId, IdentityCounts>,
}

impl Store {
    /// Creates an empty store. Workloads on `node` are local; with `None`, all workloads are.
    pub fn new(node: Option<&str>) -> Self {
        let local = node.map_or(LocalScope::All, |node| LocalScope::Node(node.into()));
        Self {
            workloads: WorkloadIndex::new(local),
            ..Self::default()
        }
    }

    /// Counts the updates that changed something.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    // Updates.

    /// Applies a batch of workloads and services: first the upserts, then the removals.
    pub fn apply_addresses(&mut self, batch: AddressBatch) -> Changes {
        let mut pending = PendingChanges::default();
        for workload in batch.workloads {
            self.put_workload(workload, &mut pending);
        }
        for service in batch.services {
            self.put_service(service, &mut pending);
        }
        for name in batch.removed {
            self.remove_by_name(&name, &mut pending);
        }
        self.finish(pending)
    }

    /// Applies a batch of policies.
    pub fn apply_policies(&mut self, batch: PolicyBatch) -> Changes {
        let mut pending = PendingChanges::default();
        for (key, policy) in batch.policies {
            pending.policies_changed |= self.policies.insert(key, policy);
        }
        for (key, policy) in batch.network_policies {
            pending.policies_changed |= self.network_policies.insert(key, policy);
        }
        for key in batch.removed {
            pending.policies_changed |=
                self.policies.remove(&key) || self.network_policies.remove(&key);
        }
        self.finish(pending)
    }

    /// Adds a workload, or replaces the one with its uid.
    pub fn upsert_workload(&mut self, workload: Workload) -> Changes {
        let mut pending = PendingChanges::default();
        self.put_workload(workload, &mut pending);
        self.finish(pending)
    }

    /// Adds a service, or replaces the one with its key.
    pub fn upsert_service(&mut self, service: Service) -> Changes {
        let mut pending = PendingChanges::default();
        self.put_service(service, &mut pending);
        self.finish(pending)
    }

    /// Removes a workload by its uid, or else a service by `namespace/hostname`.
    pub fn remove(&mut self, name: &str) -> Changes {
        let mut pending = PendingChanges::default();
        self.remove_by_name(name, &mut pending);
        self.finish(pending)
    }

    /// Adds or replaces a policy under the key by which workloads reference it.
    pub fn upsert_policy(&mut self, key: impl Into<Arc<str>>, policy: Policy) -> Changes {
        self.apply_policies(PolicyBatch {
            policies: vec![(key.into(), policy)],
            ..PolicyBatch::default()
        })
    }

    /// Removes all services, and the workloads for which `keep` is false, and frees their memory. Policies are kept.
    pub fn retain_workloads(&mut self, keep: impl Fn(&Workload) -> bool) {
        let mut kept = Self {
            workloads: self.workloads.empty_clone(),
            policies: std::mem::take(&mut self.policies),
            network_policies: std::mem::take(&mut self.network_policies),
            generation: self.generation + 1,
            ..Self::default()
        };
        for workload in self.workloads.iter().filter(|workload| keep(workload)) {
            kept.upsert_workload(Workload::clone(workload));
        }
        *self = kept;
    }

    // Lookups.

    /// A workload by its uid.
    pub fn workload(&self, uid: &str) -> Option<&Arc<Workload>> {
        self.workloads.get(uid)
    }

    /// The workload with this IP address. Never returns a host-network workload.
    pub fn workload_by_ip(&self, network: &str, address: IpAddr) -> Option<&Arc<Workload>> {
        self.workloads.by_address(network, address, |_| true)
    }

    /// Like [`Self::workload_by_ip`], but without the endpoints of ServiceEntries that the client does not see.
    pub fn visible_workload(
        &self,
        network: &str,
        address: IpAddr,
        client_namespace: Option<&str>,
    ) -> Option<&Arc<Workload>> {
        self.workloads.by_address(network, address, |workload| {
            if !workload.is_entry_endpoint() || workload.services.is_empty() {
                return true;
            }
            workload.services.iter().any(|membership| {
                let key = &membership.service;
                self.service(&key.namespace, &key.hostname)
                    .is_none_or(|service| service.is_visible_to(client_namespace))
            })
        })
    }

    /// Whether a pod has this address. A node's address is known by the pods in its network.
    pub fn is_pod_or_node(&self, network: &str, address: IpAddr) -> bool {
        let pod = self
            .workloads
            .by_address(network, address, Workload::is_pod);
        pod.is_some() || self.sharing_address(network, address).any(|it| it.is_pod())
    }

    /// The workloads that have this address without owning it: the pods in a node's network, and declared endpoints.
    pub(crate) fn sharing_address(
        &self,
        network: &str,
        address: IpAddr,
    ) -> impl Iterator<Item = &Arc<Workload>> {
        self.workloads.sharing_address(network, address)
    }

    /// Whether the address is still listed, but belonged to a pod that took UDP in tunnels and is gone.
    pub fn is_withdrawn(&self, address: IpAddr) -> bool {
        self.withdrawn.contains(address)
    }

    /// All such addresses.
    pub fn withdrawn(&self) -> impl Iterator<Item = IpAddr> {
        self.withdrawn.iter()
    }

    /// A workload by its own host name.
    pub fn workload_by_hostname(&self, namespace: &str, hostname: &str) -> Option<&Arc<Workload>> {
        self.workloads.by_hostname(namespace, hostname)
    }

    /// The local workloads with this namespace, service account and pod name, ordered by UID. There is more than one
    /// only if several clusters use the same node and pod names.
    pub fn local_workloads(
        &self,
        namespace: &str,
        service_account: &str,
        name: &str,
    ) -> impl Iterator<Item = &Arc<Workload>> {
        self.workloads.local(namespace, service_account, name)
    }

    /// The UIDs of this node's pods that have this identity. Istio's istiod sends none.
    pub fn local_pod_uids(&self, identity: &SpiffeId) -> impl Iterator<Item = &crate::PodUid> {
        let own = self
            .workloads
            .all_local()
            .filter(move |workload| workload.identity == *identity);
        own.filter_map(|workload| workload.pod_uid.as_deref())
    }

    /// Whether a workload runs on this node.
    pub fn is_local(&self, workload: &Workload) -> bool {
        self.workloads.is_local(workload)
    }

    /// The service of a namespace with exactly this host name.
    pub fn service(&self, namespace: &str, hostname: &str) -> Option<&Arc<Service>> {
        self.services.get(namespace, hostname)
    }

    /// Resolves a VIP with the precedence of [`Self::find`]. Without a client namespace, all services are visible.
    pub fn service_by_vip(
        &self,
        network: &str,
        address: IpAddr,
        client_namespace: Option<&str>,
    ) -> Option<&Arc<Service>> {
        match self.owner(network, address, client_namespace)? {
            AddressOwnerRef::Service(service) => Some(service),
            AddressOwnerRef::Workload(_) => None,
        }
    }

    /// The Service whose load balancer has this address, unless something of the mesh has it too.
    pub fn service_by_balancer(
        &self,
        network: &str,
        protocol: network_policy::Protocol,
        address: std::net::SocketAddr,
    ) -> Option<&Arc<Service>> {
        let service = self.services.by_balancer(protocol, address)?;
        self.kubernetes_owner(network, address.ip())
            .is_none()
            .then_some(service)
    }

    /// Resolves a hostname to a service, for a client in the given namespace.
    pub fn service_by_host(
        &self,
        hostname: &str,
        client_namespace: Option<&str>,
    ) -> Option<&Arc<Service>> {
        self.services.by_host(hostname, client_namespace)
    }

    /// All services with this hostname regardless of visibility, ordered by namespace.
    pub fn services_by_host(&self, hostname: &str) -> impl Iterator<Item = &Arc<Service>> {
        self.services.all_by_host(hostname)
    }

    /// Resolves an address to a workload or service. Every destination lookup uses this precedence:
    ///
    /// 1. a pod, or another workload whose address is not user-declared;
    /// 2. a Kubernetes Service;
    /// 3. a ServiceEntry with exactly this address;
    /// 4. a WorkloadEntry or ServiceEntry endpoint that uses HBONE or has a waypoint;
    /// 5. a ServiceEntry whose CIDR contains the address;
    /// 6. any other WorkloadEntry or ServiceEntry endpoint.
    pub fn find(
        &self,
        network: &str,
        address: IpAddr,
        client_namespace: Option<&str>,
    ) -> Option<AddressOwner> {
        Some(match self.owner(network, address, client_namespace)? {
            AddressOwnerRef::Workload(workload) => AddressOwner::Workload(workload.clone()),
            AddressOwnerRef::Service(service) => AddressOwner::Service(service.clone()),
        })
    }

    fn owner(
        &self,
        network: &str,
        address: IpAddr,
        client: Option<&str>,
    ) -> Option<AddressOwnerRef<'_>> {
        let workload = self.visible_workload(network, address, client);
        let workload_if = |predicate: fn(&Workload) -> bool| {
            workload
                .filter(|workload| predicate(workload))
                .map(AddressOwnerRef::Workload)
        };
        let exact = || self.services.by_address(network, address, client);
        let range = || self.services.by_range(network, address, client);
        workload_if(|workload| !workload.is_declared())
            .or_else(|| exact().map(AddressOwnerRef::Service))
            .or_else(|| workload_if(Workload::is_protected))
            .or_else(|| range().map(AddressOwnerRef::Service))
            .or_else(|| workload.map(AddressOwnerRef::Workload))
    }

    /// The mesh pod or Kubernetes Service that owns an address. A user-declared endpoint with that address is reached
    /// in the same way as its owner, never in plaintext.
    pub fn kubernetes_owner(&self, network: &str, address: IpAddr) -> Option<AddressOwner> {
        self.find(network, address, None)
            .filter(|owner| match owner {
                AddressOwner::Workload(workload) => {
                    !workload.is_declared() && workload.is_protected()
                }
                AddressOwner::Service(service) => service.is_kubernetes(),
            })
    }

    /// Resolves a waypoint or gateway reference. A hostname is looked up as a service first, then as a workload.
    pub fn gateway(
        &self,
        reference: &GatewayDestination,
        client_namespace: Option<&str>,
    ) -> Option<AddressOwner> {
        match reference {
            GatewayDestination::Address(address) => {
                self.find(&address.network, address.address, client_namespace)
            }
            GatewayDestination::Hostname(host) => {
                let service = self.service(&host.namespace, &host.hostname);
                service.cloned().map(AddressOwner::Service).or_else(|| {
                    let workload = self.workload_by_hostname(&host.namespace, &host.hostname);
                    workload.cloned().map(AddressOwner::Workload)
                })
            }
        }
    }

    /// All workloads that back a service, ready or not, ordered by uid.
    pub fn endpoints(&self, service: &Service) -> &[Arc<Workload>] {
        self.services
            .endpoints(&service.namespace, &service.hostname)
    }

    /// Whether the control plane asks proxies to enforce NetworkPolicies.
    pub fn enforces_network_policy(&self) -> bool {
        self.labelled_pods > 0
    }

    pub fn network_policies(&self) -> &NetworkPolicies {
        &self.network_policies
    }

    /// An address, as NetworkPolicies see it.
    pub fn policy_endpoint(&self, network: &str, ip: IpAddr) -> network_policy::Endpoint {
        let ip = ip.to_canonical();
        match self.workload_by_ip(network, ip) {
            Some(workload) => workload.policy_endpoint(ip),
            None => network_policy::Endpoint::unknown(ip),
        }
    }

    /// A policy by its key.
    pub fn policy(&self, key: &str) -> Option<&Arc<Policy>> {
        self.policies.get(key)
    }

    /// The policies that apply to connections to a workload, and the referenced keys that are missing.
    pub fn policies_for(&self, workload: &Workload) -> PolicySet {
        self.policies.for_workload(workload)
    }

    /// Only the policies that the workload references itself. No others apply to a waypoint.
    pub fn policies_referenced_by(&self, workload: &Workload) -> PolicySet {
        self.policies.add_referenced(workload, PolicySet::default())
    }

    /// Whether any policy has rules that a waypoint enforces for each request.
    pub fn has_request_rules(&self) -> bool {
        self.policies.has_request_rules()
    }

    /// What the policies that select a workload need to know of the callers behind `waypoint`.
    pub fn caller_need(&self, workload: &Workload, waypoint: &SpiffeId) -> CallerNeed {
        self.policies.caller_need(workload, waypoint)
    }

    /// The guards of a workload, with their keys.
    pub fn guards<'s>(
        &'s self,
        workload: &'s Workload,
    ) -> impl Iterator<Item = (&'s Arc<str>, &'s Guard)> {
        self.policies.guards(workload)
    }

    /// All workloads, in no order.
    pub fn workloads(&self) -> impl Iterator<Item = &Arc<Workload>> {
        self.workloads.iter()
    }

    pub fn workload_count(&self) -> usize {
        self.workloads.len()
    }

    /// All services with their endpoints, in no order.
    pub fn services(&self) -> impl Iterator<Item = (&Arc<Service>, &[Arc<Workload>])> {
        self.services.iter()
    }

    pub fn service_count(&self) -> usize {
        self.services.iter().count()
    }

    /// Endpoints whose service has not been received, in no order.
    pub fn staged(&self) -> impl Iterator<Item = (NamespacedHostname, &[Arc<Workload>])> {
        self.services.staged()
    }

    /// All policies with their keys, in no order.
    pub fn policies(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<Policy>)> {
        self.policies.iter()
    }

    // Applying updates.

    fn put_workload(&mut self, mut workload: Workload, pending: &mut PendingChanges) {
        let is_local = self.workloads.is_local(&workload);
        if !is_local {
            // The UID is needed only for local pods. Dropping it saves memory with 50,000 remote pods.
            workload.pod_uid = None;
        }
        if let Some(existing) = self.workloads.get(&workload.uid) {
            if **existing == workload {
                return;
            }
            pending.policies_changed |= existing.network_policy != workload.network_policy;
            self.take_workload(&workload.uid, pending);
        }
        self.interner.intern_workload(&mut workload);
        if is_local {
            let counts = self.identity_mut(&workload.identity, pending);
            counts.local += 1;
            counts.need_cert += usize::from(workload.needs_certificate());
        }
        let workload = Arc::new(workload);
        self.labelled_pods += usize::from(workload.network_policy.is_some());
        self.workloads.insert(&workload);
        self.services.attach(&workload);
        self.withdrawn.workload_added(&workload);
        pending.workloads.push(workload.uid.clone());
    }

    fn take_workload(&mut self, uid: &str, pending: &mut PendingChanges) -> bool {
        let Some(workload) = self.workloads.remove(uid) else {
            return false;
        };
        self.labelled_pods -= usize::from(workload.network_policy.is_some());
        self.services.detach(&workload);
        self.withdrawn.workload_removed(&workload);
        if self.workloads.is_local(&workload) {
            let counts = self.identity_mut(&workload.identity, pending);
            counts.local -= 1;
            counts.need_cert -= usize::from(workload.needs_certificate());
        }
        pending.workloads.push(workload.uid.clone());
        true
    }

    fn put_service(&mut self, mut service: Service, pending: &mut PendingChanges) {
        let existing = self.services.get(&service.namespace, &service.hostname);
        if existing.is_some_and(|existing| **existing == service) {
            return;
        }
        if let Some(existing) = existing {
            self.withdrawn.service_removed(existing);
        }
        self.withdrawn.service_added(&service);

        self.interner.intern(&mut service.namespace);
        self.interner.intern(&mut service.hostname);
        for vip in &mut service.vips {
            self.interner.intern(&mut vip.network);
        }
        let service = Arc::new(service);
        pending.services.push(service.key());
        self.services.insert(&service);
    }

    fn remove_by_name(&mut self, name: &str, pending: &mut PendingChanges) {
        if self.take_workload(name, pending) {
            return;
        }
        // A UID may contain slashes too. A name with more than one is an unknown workload, never a service.
        if let Some((namespace, hostname)) = name.split_once('/')
            && !hostname.contains('/')
            && let Some(service) = self.services.remove(namespace, hostname)
        {
            self.withdrawn.service_removed(&service);
            pending.services.push(service.key());
        }
    }

    fn identity_mut(
        &mut self,
        identity: &SpiffeId,
        pending: &mut PendingChanges,
    ) -> &mut IdentityCounts {
        let counts = self.identities.entry(identity.clone()).or_default();
        pending
            .identities
            .entry(identity.clone())
            .or_insert(*counts);
        counts
    }

    fn finish(&mut self, pending: PendingChanges) -> Changes {
        self.withdrawn.prune(&self.workloads);

        let mut changes = Changes {
            workloads: sorted_distinct(pending.workloads),
            services: sorted_distinct(pending.services),
            policies_changed: pending.policies_changed,
            ..Changes::default()
        };
        for (identity, before) in pending.identities {
            let after = self.identities.get(&identity).copied().unwrap_or_default();
            if after.local == 0 {
                self.identities.remove(&identity);
            }
            if before.local > 0 && after.local == 0 {
                changes.identities_removed.push(identity);
            } else if before.need_cert == 0 && after.need_cert > 0 && self.workloads.has_node_name()
            {
                changes.identities_added.push(identity);
            }
        }
        changes.identities_added.sort();
        changes.identities_removed.sort();
        if !changes.is_empty() {
            self.generation += 1;
        }
        changes
    }
}

fn sorted_distinct<T: Ord>(mut values: Vec<T>) -> Vec<T> {
    values.sort_unstable();
    values.dedup();
    values
}

#[cfg(test)]
pub(crate) mod tests;
