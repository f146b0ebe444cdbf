// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the translation of manifests to xDS resources. ztunnel and the waypoint must accept every result, and
//! deleting all objects must remove all resources.

use std::collections::BTreeMap;

use cluster::Event;
use mesh::{AddressBatch, PolicyBatch, Store, Update};
use model::Mesh;
use model::index::Index;
use model::output::xds::{Content, ResourceChange, ResourceKey, ResourceType};
use prost::Message as _;

pub(crate) fn run(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    let objects: BTreeMap<_, _> = cluster::fuzzing::manifests(text, false)
        .into_iter()
        .map(|object| (object.key(), object))
        .collect();
    let mut index = new_index();
    let applied = objects.values().cloned().map(Event::Applied);
    let resources = index.apply(applied).resources;
    accept(&resources);
    // Applying the objects one at a time gives the same result.
    let mut stepwise = new_index();
    let mut last = BTreeMap::new();
    for object in objects.values().rev() {
        let changes = stepwise.apply([Event::Applied(object.clone())]).resources;
        last.extend(
            changes
                .into_iter()
                .map(|change| (key(&change), change.content)),
        );
    }
    last.retain(|_, content| *content != Content::Absent);
    let resources: BTreeMap<_, _> = resources
        .into_iter()
        .map(|change| (key(&change), change.content))
        .collect();
    assert_eq!(resources, last);
    let mut remaining = resources;
    for change in index
        .apply(objects.into_keys().map(Event::Deleted))
        .resources
    {
        assert!(change.content == Content::Absent, "{change:?}");
        remaining.remove(&key(&change));
    }
    assert!(remaining.is_empty(), "{remaining:?}");
}

pub(crate) fn new_index() -> Index {
    Index::new(Mesh {
        cluster_id: "Kubernetes".into(),
        cluster_domain: "cluster.local".into(),
        trust_domain: Default::default(),
        root_namespace: "istio-system".into(),
        auto_allocate: Some(Default::default()),
        dry_run_at_ztunnels: true,
    })
}

fn key(change: &ResourceChange) -> ResourceKey {
    change.key.clone()
}

pub(crate) fn accept(resources: &[ResourceChange]) {
    let updates = |updates: ResourceType| {
        resources
            .iter()
            .filter(move |change| change.key.kind == updates)
            .map(|change| Update {
                name: &change.key.name,
                body: change.content.body().expect("no resource is removed"),
            })
    };
    let (addresses, rejected) = AddressBatch::decode(updates(ResourceType::Address), Vec::new());
    assert!(rejected.is_empty(), "{rejected:?}");
    let (policies, rejected) =
        PolicyBatch::decode(updates(ResourceType::Authorization), Vec::new());
    assert!(rejected.is_empty(), "{rejected:?}");
    for Update { name, body } in updates(ResourceType::Waypoint) {
        let message = proto::waypoint::Waypoint::decode(body).expect("it was encoded just now");
        let compiled = l7_rules::settings::Settings::compile(&message);
        assert!(compiled.is_ok(), "{name}: {compiled:?}");
    }
    for Update { name, body } in updates(ResourceType::WaypointService) {
        let message = proto::waypoint::Service::decode(body).expect("it was encoded just now");
        let compiled = l7_rules::route::Service::compile(&message);
        assert!(compiled.is_ok(), "{name}: {compiled:?}");
    }
    let mut store = Store::new(Some("node-a"));
    store.apply_policies(policies);
    store.apply_addresses(addresses);
}
