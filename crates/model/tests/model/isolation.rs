// SPDX-License-Identifier: Apache-2.0
//! What the objects of one namespace can do to another, and what a refused object leaves open.

mod addresses;
mod budgets;
mod bypass;
mod clusters;
mod consent;
mod guards;
mod hosts;
mod jwks;
mod linkerd;
mod listeners;
mod outside_hosts;
mod routes;
mod shared_gateway;
mod takeovers;
mod tenant;
mod tls_origination;

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use kinds::parse::{self, Format, ParsedItem, SecurityImpact};
use kinds::{Documents, Event, Kind, ObjectKey};
use mesh::{AddressBatch, PolicyBatch, Store, Update};
use model::consent::Consent;
use model::index::{Changes, Index, Startup};
use model::installation::Installation;
use model::output::xds::{ResourceKey, ResourceType};
use model::{Mesh, VipRanges};
use serde_json::Value;

use crate::translate::with_key_pair;

/// Lets every namespace's ServiceEntries redirect the calls of all others.
const PUBLIC_ENTRIES: &str = "
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: istio, namespace: istio-system}, data: {mesh: 'serviceEntryVisibility: {defaultVisibility: PUBLIC}'}}
";

/// An index with the resources that it has published.
struct Cluster {
    index: Index,
    resources: BTreeMap<ResourceKey, Bytes>,
}

/// The objects of a YAML text, with the placeholders of the golden tests filled in.
fn manifests(text: &str) -> Vec<Value> {
    let documents = Documents::parse(Path::new("test.yaml"), with_key_pair(text).as_bytes());
    documents
        .objects
        .into_iter()
        .map(|document| document.value)
        .collect()
}

fn index_with(change: impl FnOnce(&mut Consent)) -> Index {
    index_of(|installation| change(&mut installation.consent))
}

fn index_of(change: impl FnOnce(&mut Installation)) -> Index {
    index_allocating(None, change)
}

fn index_allocating(
    auto_allocate: Option<VipRanges>,
    change: impl FnOnce(&mut Installation),
) -> Index {
    let mut installation = Installation::new("istio-system".into(), &[]);
    change(&mut installation);
    let mesh = Mesh {
        cluster_id: "Kubernetes".into(),
        cluster_domain: "cluster.local".into(),
        trust_domain: Default::default(),
        root_namespace: "istio-system".into(),
        auto_allocate,
        dry_run_at_ztunnels: true,
    };
    Index::new(mesh).with_startup(Startup {
        installation,
        config: Default::default(),
        multi_root: false,
    })
}

fn events(manifests: &[Value]) -> Vec<Event> {
    manifests
        .iter()
        .flat_map(|manifest| source_events(&manifest.to_string(), Format::Json))
        .collect()
}

/// As from a source: an object that cannot be read becomes its placeholder.
fn source_events(text: &str, format: Format) -> Vec<Event> {
    let objects = parse::parse(text, format)
        .into_iter()
        .filter_map(|item| match item {
            ParsedItem::Object { object, .. } => Some(object),
            ParsedItem::Finding(finding) => match finding.impact {
                SecurityImpact::Policy(placeholder) => Some(placeholder.unpack()),
                SecurityImpact::None | SecurityImpact::Unknown => None,
            },
        });
    objects.map(Event::Applied).collect()
}

impl Cluster {
    fn new(index: Index, manifests: &[Value]) -> Self {
        let mut cluster = Self {
            index,
            resources: BTreeMap::new(),
        };
        cluster.apply(manifests);
        cluster
    }

    /// With the default settings.
    fn of(text: &str) -> Self {
        Self::new(index_with(|_| {}), &manifests(text))
    }

    fn with_public_entries(text: &str) -> Self {
        Self::of(&format!("{text}{PUBLIC_ENTRIES}"))
    }

    fn apply(&mut self, manifests: &[Value]) {
        self.apply_events(events(manifests));
    }

    fn delete(&mut self, kind: Kind, name: &str) {
        self.apply_events(vec![Event::Deleted(key(kind, name))]);
    }

    fn apply_events(&mut self, events: Vec<Event>) {
        let changes = self.index.apply(events);
        self.record(changes);
    }

    fn record(&mut self, changes: Changes) {
        for change in changes.resources {
            match change.content.body().cloned() {
                Some(body) => self.resources.insert(change.key, body),
                None => self.resources.remove(&change.key),
            };
        }
    }

    fn decoded<M: prost::Message + Default>(&self, kind: ResourceType) -> Vec<M> {
        let resources = self.resources.iter().filter(|(key, _)| key.kind == kind);
        resources
            .map(|(_, body)| M::decode(&**body).expect("decodes"))
            .collect()
    }

    fn names(&self, kind: ResourceType) -> Vec<&str> {
        self.resources
            .keys()
            .filter(|key| key.kind == kind)
            .map(|key| &*key.name)
            .collect()
    }

    /// What a proxy makes of the addresses.
    fn store(&self) -> Store {
        let updates = |kind| {
            let of_kind = self
                .resources
                .iter()
                .filter(move |(key, _)| key.kind == kind);
            of_kind.map(|(key, body)| Update {
                name: &key.name,
                body,
            })
        };
        let mut store = Store::new(None);
        store.apply_addresses(AddressBatch::decode(updates(ResourceType::Address), Vec::new()).0);
        let policies = updates(ResourceType::Authorization);
        store.apply_policies(PolicyBatch::decode(policies, Vec::new()).0);
        store
    }

    fn bytes(&self) -> usize {
        self.resources.values().map(Bytes::len).sum()
    }

    /// The findings of one object, as one text.
    fn findings(&self, kind: Kind, name: &str) -> String {
        let problems = self
            .index
            .findings()
            .remove(&key(kind, name))
            .unwrap_or_default();
        problems
            .iter()
            .map(|problem| format!("{problem}\n"))
            .collect()
    }
}

/// `name` is `NAMESPACE/NAME`.
fn key(kind: Kind, name: &str) -> ObjectKey {
    let (namespace, name) = name.split_once('/').expect("a namespace");
    ObjectKey::namespaced(kind, namespace, name)
}
