// SPDX-License-Identifier: Apache-2.0
//! Incrementally translates cluster events into xDS resource changes and status conditions. Does no I/O.
//!
//! ```text
//!  event ─► apply: update the store, mark dirty keys ─► derive each key once ─► diff ─► changes
//! ```
//!
//! A [`DirtyKey`] identifies something that resources are derived from: a pod, a service, a slice, a policy. Applying
//! an event marks the keys that depend on it (by selector, by node, by referenced Gateway). Derivation depends only on
//! the store, so the result equals a full rebuild, which a property test checks. A resource with unchanged content is
//! not reported.

mod addresses;
mod apply;
mod binding;
mod bypass;
mod changes;
mod derive;
mod discovery;
mod dry_run;
mod findings;
mod gateway_api;
mod hosts;
mod intern;
mod istio;
mod kubernetes;
mod label_index;
pub mod linkerd;
mod links;
mod networks;
mod rejections;
pub mod remote;
mod route;
pub mod status;
mod store;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use kinds::{Event, Kind, ObjectKey, ServiceEntryAddress};

use self::changes::ChangeCollector;
use self::discovery::DiscoveryFilter;
pub use self::findings::{AffectedTraffic, Findings};
use self::gateway_api::routes::Use;
use self::intern::Interner;
use self::istio::service_entry::allocate::Allocator;
pub use self::istio::wasm_plugin::load_state::{LoadReport, LoadReports, LoadState};
pub use self::linkerd::routes::{Outbound, OutboundRoute};
use self::links::{link, unlink};
use self::remote::{MultiCluster, RemoteObject};
use self::route::siblings::SiblingCache;
pub use self::store::StatusTarget;
use self::store::Store;
use crate::input::istio::mesh_config::MeshConfig;
use crate::input::istio::request_authentication::JwksSource;
use crate::input::istio::wasm_plugin::PluginId;
use crate::input::linkerd::external_workload;
use crate::input::route::status::ParentStatus;
use crate::input::route::{ParentKey, RouteId};
use crate::installation::Installation;
use crate::mesh::Mesh;
use crate::object::{NamespacedName, Problem};
use crate::output::xds::linkerd_policy::PortPolicy;
use crate::output::xds::{ResourceChange, ResourceKey, ResourceType, ResourceVersion};
use crate::status::Condition;

/// The unit of incremental recomputation: one source of resources or conditions.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum DirtyKey {
    Pod(NamespacedName),
    Slice(NamespacedName),
    Service(NamespacedName),
    /// A ServiceEntry's hosts and inline endpoints.
    Entry(NamespacedName),
    WorkloadEntry(NamespacedName),
    /// The address ranges, routes and status of one of Linkerd's EgressNetworks.
    EgressNetwork(NamespacedName),
    /// The status of an HTTPLocalRateLimitPolicy.
    RateLimit(NamespacedName),
    /// The endpoints that an object of a remote cluster defines, or the addresses of its Service.
    Remote(Arc<RemoteObject>),
    /// The network gateways of a network.
    Network(Arc<str>),
    Policy(NamespacedName),
    /// The configuration for the waypoint instances of a Gateway.
    Waypoint(NamespacedName),
    /// The listeners and certificates of an ingress gateway.
    Ingress(NamespacedName),
    /// The status of a route, and its resources for ingress gateways. Its rules for waypoints are derived with its parent
    /// services.
    Route(RouteId),
    /// The status of an Istio Gateway.
    IstioGateway(NamespacedName),
    /// The status of a DestinationRule.
    DestinationRule(NamespacedName),
    /// The status of a WasmPlugin or TrafficExtension, and its resource for each proxy that it applies to.
    Plugin(PluginId),
    /// The status of a BackendTLSPolicy.
    TlsPolicy(NamespacedName),
    /// The status of a Telemetry.
    Telemetry(NamespacedName),
    /// The status of a RequestAuthentication.
    Authentication(NamespacedName),
    /// The ztunnel access log configuration of a namespace.
    ConnectionLogs(Arc<str>),
    PeerAuthentication(NamespacedName),
    /// The shared policy that denies all plaintext. Exists while any PeerAuthentication does.
    StaticStrict,
    /// A policy that is derived from Linkerd's resources. Exists while a pod references it, so it sorts after pods.
    LinkerdPolicy(NamespacedName),
    /// The policy that denies traffic that bypasses these waypoints. Exists while a pod requires it. Must sort last,
    /// because deriving pods marks it dirty.
    RequireWaypoint(Arc<[NamespacedName]>),
}

/// The result of deriving one key.
#[derive(Debug, Default)]
struct Derived {
    resources: Vec<(ResourceType, String, Bytes)>,
    /// Resources that are sent to one waypoint only.
    waypoint_resources: Vec<(ResourceType, NamespacedName, String, Bytes)>,
    /// The object's status conditions.
    conditions: Vec<Condition>,
    /// A route's status for each parent.
    parents: Vec<ParentStatus>,
    /// The listeners and backends that a route uses at ingress gateways.
    uses: BTreeSet<Use>,
    /// Problems that depend on other objects.
    problems: Vec<Problem>,
    /// The Gateways that the derivation looked up, including missing ones.
    gateways: Vec<NamespacedName>,
    /// If set, the pod accepts traffic only from these waypoints.
    required_waypoints: Option<Arc<[NamespacedName]>>,
    /// The Linkerd policies that the pod references.
    port_policies: Vec<PortPolicy>,
}

/// The changes caused by a batch of events.
#[derive(Debug, Default)]
pub struct Changes {
    /// Changed resources, each at most once.
    pub resources: Vec<ResourceChange>,
    /// Objects whose conditions may have to be written.
    pub conditions: BTreeSet<ObjectKey>,
    /// The Gateways whose [`Index::gateway_report`] has changed.
    pub gateways: BTreeSet<NamespacedName>,
}

impl Changes {
    /// Merges in later changes. For the same resource, the later change wins.
    pub fn merge(mut self, later: Self) -> Self {
        let keys: BTreeSet<_> = later.resources.iter().map(|change| &change.key).collect();
        self.resources.retain(|change| !keys.contains(&change.key));
        drop(keys);
        self.resources.extend(later.resources);
        self.conditions.extend(later.conditions);
        self.gateways.extend(later.gateways);
        self
    }
}

/// Settings that are fixed when the control plane starts.
#[derive(Debug, Clone)]
pub struct Startup {
    /// Locates the mesh configuration.
    pub installation: Installation,
    /// The mesh configuration at startup.
    pub config: MeshConfig,
    /// Whether its `caCertificates` are trusted.
    pub multi_root: bool,
}

/// The control plane's view of the cluster, and the state derived from it.
#[derive(Debug)]
pub struct Index {
    mesh: Mesh,
    startup: Startup,
    /// The last valid form of each ConfigMap that may hold the mesh configuration.
    mesh_configs: BTreeMap<String, MeshConfig>,
    discovery: Option<DiscoveryFilter>,
    /// The revisions that this control plane handles. Empty means all.
    revisions: Vec<String>,
    store: Store,
    multi: MultiCluster,
    interner: Interner,
    dirty: BTreeSet<DirtyKey>,
    /// Services whose routes, and hosts whose entries, are all dirty. They are expanded once for each batch of events.
    dirty_parents: BTreeSet<ParentKey>,
    dirty_hosts: BTreeSet<Arc<str>>,
    /// The gateways whose listeners must be resolved again, before any key is derived.
    dirty_gateways: BTreeSet<NamespacedName>,
    /// Why a proxy rejected (NACKed) a key's resource.
    rejections: BTreeMap<DirtyKey, String>,
    /// Policies that the connected ztunnels evaluate differently, with an explanation.
    caller_dependent: BTreeMap<NamespacedName, String>,
    resources: HashMap<DirtyKey, Vec<(ResourceKey, ResourceVersion)>>,
    /// The keys that depend on each Gateway, and the reverse mapping.
    gateway_dependents: HashMap<NamespacedName, BTreeSet<DirtyKey>>,
    gateway_dependencies: HashMap<DirtyKey, Vec<NamespacedName>>,
    /// The waypoints that each pod requires, and a reference count for each set of waypoints.
    required_waypoints: HashMap<DirtyKey, Arc<[NamespacedName]>>,
    required_waypoint_refs: HashMap<Arc<[NamespacedName]>, usize>,
    conditions: BTreeMap<ObjectKey, Vec<Condition>>,
    parents: BTreeMap<ObjectKey, Vec<ParentStatus>>,
    /// Problems within each object, and its conflicts with other objects.
    problems: BTreeMap<ObjectKey, Vec<Problem>>,
    conflicts: BTreeMap<ObjectKey, Vec<Problem>>,
    /// The lint results of each object.
    lints: BTreeMap<ObjectKey, Vec<Problem>>,
    /// Allocates VIPs to ServiceEntry hosts, if auto-allocation is enabled.
    allocator: Option<Allocator>,
    unallocated: BTreeSet<NamespacedName>,
    allocations: BTreeMap<ObjectKey, Vec<ServiceEntryAddress>>,
    allocation_failures: BTreeMap<ObjectKey, Vec<Problem>>,
    /// Waypoint Gateways that get no Deployment from this control plane.
    unmanaged: Vec<(ObjectKey, Problem)>,
}

impl Index {
    /// Creates an empty index.
    pub fn new(mesh: Mesh) -> Self {
        Self {
            allocator: mesh.auto_allocate.map(Allocator::new),
            startup: Startup {
                installation: Installation::new(mesh.root_namespace.clone(), &[]),
                config: MeshConfig::default(),
                multi_root: false,
            },
            mesh_configs: BTreeMap::new(),
            discovery: None,
            mesh,
            revisions: Vec::new(),
            store: Store::default(),
            multi: MultiCluster::default(),
            interner: Interner::default(),
            dirty: BTreeSet::new(),
            dirty_parents: BTreeSet::new(),
            dirty_hosts: BTreeSet::new(),
            dirty_gateways: BTreeSet::new(),
            rejections: BTreeMap::new(),
            caller_dependent: BTreeMap::new(),
            resources: HashMap::new(),
            gateway_dependents: HashMap::new(),
            gateway_dependencies: HashMap::new(),
            required_waypoints: HashMap::new(),
            required_waypoint_refs: HashMap::new(),
            conditions: BTreeMap::new(),
            parents: BTreeMap::new(),
            problems: BTreeMap::new(),
            conflicts: BTreeMap::new(),
            lints: BTreeMap::new(),
            unallocated: BTreeSet::new(),
            allocations: BTreeMap::new(),
            allocation_failures: BTreeMap::new(),
            unmanaged: Vec::new(),
        }
    }

    /// Sets the revisions to handle. An Istio object whose `istio.io/rev` label names another revision is ignored.
    /// Objects without the label are always handled.
    #[must_use]
    pub fn with_revisions(self, revisions: Vec<String>) -> Self {
        Self { revisions, ..self }
    }

    /// Applies the root namespace and the discovery selectors of the mesh configuration read at startup.
    #[must_use]
    pub fn with_startup(mut self, startup: Startup) -> Self {
        if let Some(root) = &startup.config.settings.root_namespace {
            self.mesh.root_namespace.clone_from(root);
        }
        let selectors = &startup.config.discovery_selectors;
        let always =
            [&startup.installation.namespace, &self.mesh.root_namespace].map(String::clone);
        self.discovery =
            (!selectors.is_empty()).then(|| DiscoveryFilter::new(selectors.clone(), always));
        // These selectors apply until a fully valid configuration arrives.
        self.store
            .mesh_config
            .discovery_selectors
            .clone_from(selectors);
        Self { startup, ..self }
    }

    /// Whether the mesh's discovery selectors include a namespace.
    pub fn discovers(&self, namespace: &str) -> bool {
        self.discovery
            .as_ref()
            .is_none_or(|discovery| discovery.selects(namespace))
    }

    /// The roots that proxies trust in addition to the CA's, as PEM.
    pub fn extra_roots(&self) -> &str {
        match self.startup.multi_root {
            true => &self.store.mesh_config.settings.extra_roots,
            false => "",
        }
    }

    /// Applies a batch of events and returns the resulting changes.
    pub fn apply(&mut self, events: impl IntoIterator<Item = Event>) -> Changes {
        let mut changes = Changes::default();
        for event in events {
            let Some(discovery) = &mut self.discovery else {
                changes.conditions.extend(self.apply_event(event));
                continue;
            };
            for event in discovery.filter(event) {
                changes.conditions.extend(self.apply_event(event));
            }
        }
        if let Some(discovery) = &mut self.discovery {
            for event in discovery.set_selectors(&self.store.mesh_config.discovery_selectors) {
                changes.conditions.extend(self.apply_event(event));
            }
        }
        self.derive_all(changes)
    }

    /// Applies the result of a JWKS fetch.
    pub fn set_jwks(&mut self, source: JwksSource, jwks: Result<String, String>) -> Changes {
        self.apply_jwks(source, jwks);
        self.derive_all(Changes::default())
    }

    /// Applies the CA bundle of a ConfigMap, or its error. `None` means that the ConfigMap does not exist.
    pub fn set_bundle(
        &mut self,
        name: &NamespacedName,
        bundle: Option<Result<String, String>>,
    ) -> Changes {
        self.apply_bundle(name, bundle);
        self.derive_all(Changes::default())
    }

    /// Replaces the Gateways that are listed among the problems because they are not managed here. Status entries for
    /// them are left alone, so all objects that have such entries are returned as changed.
    pub fn set_unmanaged(&mut self, gateways: Vec<(ObjectKey, Problem)>) -> Changes {
        self.unmanaged = gateways;
        Changes {
            conditions: self.parents.keys().cloned().collect(),
            ..Changes::default()
        }
    }

    fn derive_all(&mut self, mut changes: Changes) -> Changes {
        changes.conditions.extend(self.allocate());
        self.merge_services();
        self.dirty.extend(self.store.addresses.take_affected());
        self.mark_published();
        self.resolve_dirty_gateways();
        self.mark_host_conditions();
        self.expand_dirty_hosts();
        self.expand_dirty_parents();
        self.mark_cross_namespace_parents();
        self.mark_published();
        let mut collector = ChangeCollector::default();
        let mut siblings = SiblingCache::default();
        while let Some(key) = self.dirty.pop_first() {
            let mut derived = self.derive(&key, &mut siblings);
            self.report_rejection(&key, &mut derived);
            self.track_gateways(&key, derived.gateways);
            self.track_required_waypoints(&key, derived.required_waypoints);
            if let DirtyKey::Pod(name) = &key {
                self.track_port_policies(name, derived.port_policies);
            }
            if let DirtyKey::Route(id) = &key {
                self.track_uses(id, derived.uses);
            }
            if let Some(object) = key.object() {
                replace_values(&mut self.conflicts, &object, derived.problems);
                if replace_values(&mut self.conditions, &object, derived.conditions)
                    | replace_values(&mut self.parents, &object, derived.parents)
                {
                    changes.conditions.insert(object);
                }
            }
            let shared = derived.resources.into_iter();
            let shared =
                shared.map(|(kind, name, body)| (ResourceKey::new(kind, None, name), body));
            let per_waypoint = derived.waypoint_resources.into_iter();
            let per_waypoint = per_waypoint.map(|(kind, waypoint, name, body)| {
                (ResourceKey::new(kind, Some(waypoint), name), body)
            });
            self.diff(key, shared.chain(per_waypoint), &mut collector);
        }
        changes.resources = collector.finish();
        changes.gateways = self.update_reports();
        changes
    }

    /// Allocates VIPs to changed ServiceEntries. Returns the entries whose status must be updated.
    fn allocate(&mut self) -> Vec<ObjectKey> {
        let mut changed = Vec::new();
        let Some(allocator) = &mut self.allocator else {
            return changed;
        };
        for name in mem::take(&mut self.unallocated) {
            let ns = self.store.namespaces.get(&name.namespace);
            let entry = ns.and_then(|ns| ns.entries.get(&name.name));
            let object = name.key(Kind::ServiceEntry);
            let Some(entry) = entry else {
                allocator.remove_pending(&name);
                self.allocations.remove(&object);
                self.allocation_failures.remove(&object);
                continue;
            };
            let allocated = allocator.allocate(&name, entry);
            let exhausted = allocated.exhausted.iter().map(|(host, range)| {
                Problem::new(
                    "status.addresses",
                    format!("{range} has no address left for {host}"),
                )
            });
            replace_values(&mut self.allocation_failures, &object, exhausted.collect());
            let addresses = allocated
                .addresses
                .iter()
                .map(|(host, ip)| ServiceEntryAddress {
                    value: ip.to_string(),
                    host: host.to_string(),
                });
            let addresses: Vec<_> = addresses.collect();
            if self.allocations.get(&object) != Some(&addresses) {
                self.allocations.insert(object.clone(), addresses);
                changed.push(object);
            }
        }
        changed
    }

    /// Records how a key's resources differ from its previous derivation.
    fn diff(
        &mut self,
        key: DirtyKey,
        derived: impl Iterator<Item = (ResourceKey, Bytes)>,
        collector: &mut ChangeCollector,
    ) {
        let before = self.resources.remove(&key).unwrap_or_default();
        let mut before: BTreeMap<ResourceKey, ResourceVersion> = before.into_iter().collect();
        let mut after = Vec::with_capacity(derived.size_hint().0);
        for (resource_key, body) in derived {
            let version = ResourceVersion::from_body(&body);
            let existing = before.remove_entry(&resource_key);
            // Reuse the existing key, whose name is shared with the xDS cache.
            let (resource_key, before) = match existing {
                Some((existing, version)) => (existing, Some(version)),
                None => (resource_key, None),
            };
            if before != Some(version) {
                collector.update(resource_key.clone(), body);
            }
            after.push((resource_key, version));
        }
        for (resource_key, version) in before {
            collector.remove(resource_key, version);
        }
        if !after.is_empty() {
            self.resources.insert(key, after);
        }
    }

    fn track_gateways(&mut self, key: &DirtyKey, after: Vec<NamespacedName>) {
        let before = self.gateway_dependencies.remove(key).unwrap_or_default();
        for gateway in before.iter().filter(|gateway| !after.contains(gateway)) {
            unlink(&mut self.gateway_dependents, gateway, key);
        }
        for gateway in after.iter().filter(|gateway| !before.contains(gateway)) {
            link(&mut self.gateway_dependents, gateway, key);
        }
        if !after.is_empty() {
            self.gateway_dependencies.insert(key.clone(), after);
        }
    }

    /// Updates the waypoints that a pod requires. Marks their policy dirty when its reference count becomes 1 or 0.
    fn track_required_waypoints(&mut self, key: &DirtyKey, after: Option<Arc<[NamespacedName]>>) {
        if self.required_waypoints.get(key) == after.as_ref() {
            return;
        }
        let before = match &after {
            Some(waypoints) => self
                .required_waypoints
                .insert(key.clone(), waypoints.clone()),
            None => self.required_waypoints.remove(key),
        };
        if let Some(waypoints) = after {
            let count = self
                .required_waypoint_refs
                .entry(waypoints.clone())
                .or_default();
            *count += 1;
            if *count == 1 {
                self.dirty.insert(DirtyKey::RequireWaypoint(waypoints));
            }
        }
        if let Some(waypoints) = before
            && let Some(count) = self.required_waypoint_refs.get_mut(&waypoints)
        {
            *count -= 1;
            if *count == 0 {
                self.required_waypoint_refs.remove(&waypoints);
                self.dirty.insert(DirtyKey::RequireWaypoint(waypoints));
            }
        }
    }

    /// The desired status conditions of an object.
    pub fn conditions(&self, object: &ObjectKey) -> Vec<Condition> {
        let derived = self.conditions.get(object).into_iter().flatten();
        let unknown = self
            .status_target(object)
            .and_then(|target| target.unknown_fields.as_ref());
        derived.chain(unknown).cloned().collect()
    }

    /// The desired status of a route, for each parent.
    pub fn parents(&self, object: &ObjectKey) -> &[ParentStatus] {
        self.parents.get(object).map_or(&[], Vec::as_slice)
    }

    /// The auto-allocated VIPs of a ServiceEntry's hosts. `None` if this control plane does not allocate them.
    pub fn allocation(&self, object: &ObjectKey) -> Option<&[ServiceEntryAddress]> {
        self.allocations.get(object).map(Vec::as_slice)
    }

    /// The UID and current status of an object, if its kind gets conditions.
    pub fn status_target(&self, object: &ObjectKey) -> Option<&StatusTarget> {
        self.store.status_targets.get(object)
    }

    /// All invalid or unsupported fields. [`Self::findings`] returns a superset.
    pub fn problems(&self) -> impl Iterator<Item = (&ObjectKey, &Problem)> {
        [&self.problems, &self.conflicts, &self.allocation_failures]
            .into_iter()
            .flatten()
            .flat_map(|(object, problems)| problems.iter().map(move |problem| (object, problem)))
            .chain(
                self.unmanaged
                    .iter()
                    .map(|(object, problem)| (object, problem)),
            )
    }
}

impl DirtyKey {
    /// The object that this key's conditions are written to.
    fn object(&self) -> Option<ObjectKey> {
        let (kind, name) = match self {
            Self::Service(name) => (Kind::Service, name),
            Self::Entry(name) => (Kind::ServiceEntry, name),
            Self::WorkloadEntry(name) => {
                let (kind, own_name) = external_workload::origin(&name.name);
                return Some(ObjectKey::namespaced(kind, &*name.namespace, own_name));
            }
            Self::RateLimit(name) => (Kind::HTTPLocalRateLimitPolicy, name),
            Self::EgressNetwork(name) => (Kind::EgressNetwork, name),
            Self::Policy(name) => (Kind::AuthorizationPolicy, name),
            Self::PeerAuthentication(name) => (Kind::PeerAuthentication, name),
            Self::Route(id) => (id.kind, &id.name),
            Self::DestinationRule(name) => (Kind::DestinationRule, name),
            Self::IstioGateway(name) => (Kind::IstioGateway, name),
            Self::Plugin(id) => (id.kind, &id.name),
            Self::Telemetry(name) => (Kind::Telemetry, name),
            Self::TlsPolicy(name) => (Kind::BackendTLSPolicy, name),
            Self::Authentication(name) => (Kind::RequestAuthentication, name),
            Self::Pod(_)
            | Self::Slice(_)
            | Self::Remote(_)
            | Self::Network(_)
            | Self::Waypoint(_)
            | Self::Ingress(_)
            | Self::ConnectionLogs(_)
            | Self::StaticStrict
            | Self::LinkerdPolicy(_)
            | Self::RequireWaypoint(_) => return None,
        };
        Some(name.key(kind))
    }
}

/// Replaces an object's values in `map`, removing the entry if there are none. Returns whether they changed.
fn replace_values<T: PartialEq>(
    map: &mut BTreeMap<ObjectKey, Vec<T>>,
    object: &ObjectKey,
    after: Vec<T>,
) -> bool {
    if after.is_empty() {
        return map.remove(object).is_some();
    }
    match map.get_mut(object) {
        Some(before) if *before == after => false,
        Some(before) => {
            *before = after;
            true
        }
        None => {
            map.insert(object.clone(), after);
            true
        }
    }
}
