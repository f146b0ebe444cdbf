// SPDX-License-Identifier: Apache-2.0
//! The xDS cache: resources are serialized once and shared by all clients.
//!
//! The index publishes changes, and each client reads the delta since the generation that it last saw. There is no
//! per-client state here: each resource records the generation of its last change, and the last [`MAX_TOMBSTONES`]
//! removals are kept as tombstones. A client that has missed more must reconnect with the versions that it has.

pub(crate) mod lookup;
pub(crate) mod pages;
mod unknown_clusters;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use model::NamespacedName;
use model::output::xds::{Content, ResourceChange, ResourceKey, ResourceType, ResourceVersion};
use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::watch;

use self::lookup::AddressIndex;
use self::pages::PagedMap;
pub(crate) use self::unknown_clusters::UnknownClusters;

/// How many removals are kept per table.
const MAX_TOMBSTONES: usize = 65_536;
/// How many waypoints without resources keep their tombstones.
const MAX_IDLE_WAYPOINTS: usize = 1024;

/// The current state of a resource.
#[derive(Clone)]
pub struct CachedResource {
    /// Its version.
    pub version: ResourceVersion,
    pub(super) body: Bytes,
    changed_at: u64,
}

/// Omits the body, which may hold a private key.
impl std::fmt::Debug for CachedResource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "CachedResource({})", self.version)
    }
}

impl CachedResource {
    pub(super) fn new(body: Bytes, changed_at: u64) -> Self {
        Self {
            version: ResourceVersion::from_body(&body),
            body,
            changed_at,
        }
    }

    /// The serialized resource.
    pub fn body(&self) -> &[u8] {
        &self.body
    }
}

/// All resources of one type.
#[derive(Debug, Default)]
pub struct ResourceTable {
    live: PagedMap<CachedResource>,
    by_generation: BTreeSet<(u64, Arc<str>)>,
    tombstones: BTreeSet<(u64, Arc<str>)>,
    removed_at: PagedMap<u64>,
    /// The resources that are unknown and not in `live`. A client that has one keeps it.
    unknown: BTreeSet<Arc<str>>,
    unknown_clusters: UnknownClusters,
    /// Tombstones up to this generation may have been evicted.
    horizon: u64,
}

/// The changes since a generation.
#[derive(Debug, Default)]
pub struct TableDelta<'a> {
    /// New or changed.
    pub updated: Vec<(&'a Arc<str>, &'a CachedResource)>,
    /// Removed.
    pub removed: Vec<&'a Arc<str>>,
}

/// Tombstones that a client has not seen have been evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooFarBehind;

impl ResourceTable {
    /// The resource of this name.
    pub fn get(&self, name: &str) -> Option<(&Arc<str>, &CachedResource)> {
        self.live.get(name)
    }

    /// Whether a client should keep its copy of a resource that is not here.
    pub(super) fn is_unknown(&self, name: &str) -> bool {
        self.unknown.contains(name) || self.unknown_clusters.has_workload(name)
    }

    /// The resources that are unknown, and that only clients may have.
    pub(super) fn unknown(&self) -> &BTreeSet<Arc<str>> {
        &self.unknown
    }

    /// All resources, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&Arc<str>, &CachedResource)> {
        self.live.iter()
    }

    /// The number of resources.
    pub fn len(&self) -> usize {
        self.live.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The resources, to select from.
    pub(super) fn resources(&self) -> &PagedMap<CachedResource> {
        &self.live
    }

    /// The names that have a tombstone, to select from.
    pub(super) fn removed(&self) -> &PagedMap<u64> {
        &self.removed_at
    }

    /// The changes after this generation.
    ///
    /// # Errors
    /// Tombstones after it may have been evicted.
    pub fn since(&self, generation: u64) -> Result<TableDelta<'_>, TooFarBehind> {
        if generation < self.horizon {
            return Err(TooFarBehind);
        }
        let after = (generation.saturating_add(1), Arc::from(""));
        let updated = self
            .by_generation
            .range(after.clone()..)
            .filter_map(|(_, name)| self.live.get(name))
            .collect();
        let removed = self
            .tombstones
            .range(after..)
            .map(|(_, name)| name)
            .collect();
        Ok(TableDelta { updated, removed })
    }

    /// An unknown resource keeps its last content, so that new clients get it too.
    fn apply(&mut self, generation: u64, name: Arc<str>, content: Content) {
        let entry = match content {
            Content::Present(body) => Some(CachedResource::new(body, generation)),
            Content::Absent => None,
            Content::Unknown => {
                if self.live.get(&name).is_none() {
                    self.unknown.insert(name);
                }
                return;
            }
        };

        let was_unknown = self.unknown.remove(&name);
        let is_update = entry.is_some();
        let before = match entry {
            Some(entry) => self.live.insert(name.clone(), entry),
            None => self.live.remove(&name),
        };
        if let Some(before) = &before {
            self.by_generation
                .remove(&(before.changed_at, name.clone()));
        }
        if is_update {
            if let Some(removed_at) = self.removed_at.remove(&name) {
                self.tombstones.remove(&(removed_at, name.clone()));
            }
            self.by_generation.insert((generation, name));
        } else if before.is_some() || was_unknown {
            if let Some(earlier) = self.removed_at.insert(name.clone(), generation) {
                self.tombstones.remove(&(earlier, name.clone()));
            }
            self.tombstones.insert((generation, name));
            while self.tombstones.len() > MAX_TOMBSTONES {
                let Some((removed_at, name)) = self.tombstones.pop_first() else {
                    break;
                };
                self.removed_at.remove(&name);
                self.horizon = removed_at;
            }
        }
    }
}

/// The tables of one type.
#[derive(Debug, Default)]
struct TypeTables {
    /// For a per-gateway type, the table of each waypoint or ingress gateway.
    tables: BTreeMap<NamespacedName, ResourceTable>,
    /// What all other clients receive. For a per-gateway type it is empty, and its horizon is the generation at which a
    /// table was last evicted.
    shared: ResourceTable,
}

impl TypeTables {
    fn apply(&mut self, generation: u64, ResourceChange { key, content }: ResourceChange) {
        let ResourceKey {
            kind,
            waypoint,
            name,
        } = key;
        let waypoint = match (kind.is_per_gateway(), waypoint) {
            (false, _) => return self.shared.apply(generation, name, content),
            (true, Some(waypoint)) => waypoint,
            // A per-gateway resource without a gateway has no recipient.
            (true, None) => return,
        };

        let horizon = self.shared.horizon;
        let table = self
            .tables
            .entry(waypoint)
            .or_insert_with(|| ResourceTable {
                horizon,
                ..ResourceTable::default()
            });
        table.apply(generation, name, content);
        let is_idle = |table: &ResourceTable| table.is_empty() && table.unknown.is_empty();
        if !is_idle(table) {
            return;
        }
        let idle = self.tables.iter().filter(|(_, table)| is_idle(table));
        if idle.clone().count() > MAX_IDLE_WAYPOINTS {
            let oldest = idle.min_by_key(|(_, table)| {
                table.tombstones.last().map(|(removed_at, _)| *removed_at)
            });
            if let Some(waypoint) = oldest.map(|(waypoint, _)| waypoint.clone()) {
                self.tables.remove(&waypoint);
                self.shared.horizon = generation;
            }
        }
    }
}

/// All tables at one generation.
#[derive(Debug, Default)]
pub struct ResourceTables {
    generation: u64,
    types: [TypeTables; ResourceType::ALL.len()],
    /// The plugins for the proxies that get their modules from the control plane.
    served_plugins: TypeTables,
    /// Built when the first on-demand client connects, and maintained from then on.
    lookup: Option<AddressIndex>,
}

impl ResourceTables {
    /// The number of publications; 0 until the initial sync.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The on-demand index of workloads and services. `None` before [`XdsCache::enable_lookup`].
    pub fn lookup(&self) -> Option<&AddressIndex> {
        self.lookup.as_ref()
    }

    /// The resources of a type that all clients receive.
    pub fn table(&self, kind: ResourceType) -> &ResourceTable {
        &self.types[kind as usize].shared
    }

    /// The resources of a type that an instance of this waypoint receives.
    pub fn for_waypoint(&self, kind: ResourceType, waypoint: &NamespacedName) -> &ResourceTable {
        let own = self.types[kind as usize].tables.get(waypoint);
        own.unwrap_or_else(|| self.table(kind))
    }

    /// The plugins of an instance of this waypoint that gets its modules from the control plane.
    pub fn served_plugins(&self, waypoint: &NamespacedName) -> &ResourceTable {
        let plugins = &self.served_plugins;
        plugins.tables.get(waypoint).unwrap_or(&plugins.shared)
    }

    /// Each waypoint that has or had resources of a type, with its table.
    pub fn waypoints(
        &self,
        kind: ResourceType,
    ) -> impl Iterator<Item = (&NamespacedName, &ResourceTable)> {
        self.types[kind as usize].tables.iter()
    }
}

/// The published resources, with change notification.
#[derive(Debug)]
pub struct XdsCache {
    tables: RwLock<ResourceTables>,
    generation: watch::Sender<u64>,
}

impl Default for XdsCache {
    fn default() -> Self {
        Self {
            tables: RwLock::default(),
            generation: watch::Sender::new(0),
        }
    }
}

impl XdsCache {
    /// Publishes changes atomically. The first call, even without changes, marks the initial sync as complete, so that
    /// clients can be served.
    pub fn publish(&self, changes: Vec<ResourceChange>) {
        self.publish_with_served(changes, Vec::new());
    }

    /// Publishes a resource that does not come from the index, and so does not complete the initial sync.
    pub(crate) fn publish_apart(&self, change: ResourceChange) {
        let mut tables = self.tables.write();
        if tables.generation == 0 {
            tables.types[change.key.kind as usize].apply(0, change);
        } else {
            drop(tables);
            self.publish(vec![change]);
        }
    }

    /// Also changes [`ResourceTables::served_plugins`].
    pub fn publish_with_served(&self, changes: Vec<ResourceChange>, served: Vec<ResourceChange>) {
        let generation = {
            let mut tables = self.tables.write();
            if changes.is_empty() && served.is_empty() && tables.generation > 0 {
                return;
            }
            tables.generation += 1;
            let generation = tables.generation;
            for change in changes {
                let ResourceKey { kind, name, .. } = &change.key;
                if *kind == ResourceType::Address
                    && let Some(lookup) = &mut tables.lookup
                {
                    match &change.content {
                        Content::Present(body) => lookup.insert(name, body),
                        Content::Unknown => {}
                        Content::Absent => lookup.remove(name),
                    }
                }
                tables.types[*kind as usize].apply(generation, change);
            }
            for change in served {
                tables.served_plugins.apply(generation, change);
            }
            generation
        };
        self.generation.send_replace(generation);
    }

    /// Makes reconnecting clients keep the workloads of these remote clusters. Call it before the first publication.
    pub(crate) fn set_unknown_clusters(&self, clusters: UnknownClusters) {
        let mut tables = self.tables.write();
        tables.types[ResourceType::Address as usize]
            .shared
            .unknown_clusters = clusters;
    }

    /// Ends [`Self::set_unknown_clusters`] for the clusters that are no longer `unknown`. Only a client knows which
    /// workloads it has kept, so all must then reconnect.
    pub(crate) fn retain_unknown_clusters(&self, unknown: &UnknownClusters) {
        let addresses = ResourceType::Address;
        let before = self.read().table(addresses).unknown_clusters.clone();
        let after = before.intersection(unknown);
        if after == before {
            return;
        }

        let generation = {
            let mut tables = self.tables.write();
            tables.generation += 1;
            let generation = tables.generation;
            let table = &mut tables.types[addresses as usize].shared;
            table.unknown_clusters = after;
            table.horizon = generation;
            generation
        };
        self.generation.send_replace(generation);
    }

    /// Locks the resources for reading, which blocks publishing.
    pub fn read(&self) -> RwLockReadGuard<'_, ResourceTables> {
        self.tables.read()
    }

    /// Builds the on-demand index if it does not exist, and maintains it from now on.
    pub fn enable_lookup(&self) {
        if self.tables.read().lookup.is_some() {
            return;
        }
        let mut tables = self.tables.write();
        if tables.lookup.is_none() {
            let mut lookup = AddressIndex::default();
            for (name, entry) in tables.table(ResourceType::Address).iter() {
                lookup.insert(name, entry.body());
            }
            tables.lookup = Some(lookup);
        }
    }

    /// Watches the generation, starting with the current one.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.generation.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(name: &str, body: Option<&'static str>) -> ResourceChange {
        let body = body.map(|text| Bytes::from_static(text.as_bytes()));
        ResourceChange {
            key: ResourceKey::new(ResourceType::Address, None, name),
            content: body.map_or(Content::Absent, Content::Present),
        }
    }

    fn for_waypoint(waypoint: &str, name: &str, body: Option<&'static str>) -> ResourceChange {
        let waypoint = NamespacedName::new("x", waypoint);
        ResourceChange {
            key: ResourceKey::new(ResourceType::WaypointService, Some(waypoint), name),
            ..change(name, body)
        }
    }

    #[test]
    fn a_waypoints_resources_are_only_in_its_own_table() {
        let cache = XdsCache::default();
        cache.publish(vec![
            for_waypoint("a", "s", Some("1")),
            for_waypoint("b", "t", Some("1")),
        ]);
        cache.publish(vec![for_waypoint("a", "s", None)]);
        let tables = cache.read();
        let counts = |waypoint: &str| {
            let waypoint = NamespacedName::new("x", waypoint);
            let table = tables.for_waypoint(ResourceType::WaypointService, &waypoint);
            let delta = table.since(1).expect("within the horizon");
            (table.len(), delta.removed.len())
        };
        assert_eq!(counts("a"), (0, 1));
        assert_eq!(counts("b"), (1, 0));
        assert_eq!(counts("c"), (0, 0));
        assert!(tables.table(ResourceType::WaypointService).is_empty());
    }

    #[test]
    fn idle_waypoint_tables_are_evicted_and_their_clients_must_resync() {
        let cache = XdsCache::default();
        let named = |n: usize| format!("w{n}");
        for n in 0..=MAX_IDLE_WAYPOINTS {
            cache.publish(vec![for_waypoint(&named(n), "s", Some("1"))]);
            cache.publish(vec![for_waypoint(&named(n), "s", None)]);
        }
        let tables = cache.read();
        let kind = ResourceType::WaypointService;
        assert_eq!(tables.waypoints(kind).count(), MAX_IDLE_WAYPOINTS);
        let since = |n: usize| {
            let table = tables.for_waypoint(kind, &NamespacedName::new("x", named(n)));
            table.since(1).err()
        };
        assert_eq!(since(0), Some(TooFarBehind));
        assert_eq!(since(1), None);
    }

    fn names(cache: &XdsCache, since: u64) -> (Vec<String>, Vec<String>) {
        let tables = cache.read();
        let delta = tables
            .table(ResourceType::Address)
            .since(since)
            .expect("within the horizon");
        (
            delta
                .updated
                .iter()
                .map(|(name, _)| name.to_string())
                .collect(),
            delta.removed.iter().map(|name| name.to_string()).collect(),
        )
    }

    #[test]
    fn a_delta_has_each_name_once_however_often_it_changed() {
        let cache = XdsCache::default();
        cache.publish(vec![change("a", Some("1")), change("b", Some("1"))]);
        cache.publish(vec![change("a", Some("2"))]);
        cache.publish(vec![change("a", Some("3")), change("b", None)]);
        assert_eq!(names(&cache, 1), (vec!["a".into()], vec!["b".into()]));
        assert_eq!(names(&cache, 3), (vec![], vec![]));
    }

    #[test]
    fn re_adding_a_resource_clears_its_tombstone() {
        let cache = XdsCache::default();
        cache.publish(vec![change("a", Some("1"))]);
        cache.publish(vec![change("a", None)]);
        cache.publish(vec![change("a", Some("1"))]);
        assert_eq!(names(&cache, 1), (vec!["a".into()], vec![]));
    }

    #[test]
    fn a_client_that_missed_evicted_tombstones_is_too_far_behind() {
        let cache = XdsCache::default();
        let all = |body: Option<&'static str>| {
            (0..MAX_TOMBSTONES + 1)
                .map(|i| change(&i.to_string(), body))
                .collect::<Vec<_>>()
        };
        cache.publish(all(Some("1")));
        cache.publish(all(None));
        let tables = cache.read();
        let table = tables.table(ResourceType::Address);
        assert_eq!(table.since(1).err(), Some(TooFarBehind));
        assert!(table.since(2).is_ok());
    }

    #[test]
    fn the_first_publication_counts_even_if_it_is_empty() {
        let cache = XdsCache::default();
        cache.publish(vec![]);
        cache.publish(vec![]);
        assert_eq!(cache.read().generation(), 1);
    }

    #[test]
    fn a_version_is_the_hash_of_the_bytes_in_lowercase_hex_without_padding() {
        assert_eq!(
            ResourceVersion::from_body(b"").to_string(),
            "ef46db3751d8e999"
        );
    }
}
