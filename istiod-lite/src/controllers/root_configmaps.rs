// SPDX-License-Identifier: Apache-2.0
//! Distributes the mesh's root certificates and revocation lists to every namespace, as the ConfigMaps
//! `istio-ca-root-cert` and `istio-ca-crl` that pods mount. The leader restores edited or deleted ones. While an istiod
//! is live, only missing ConfigMaps are written.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::{Batch, Client, Event, Kind, Object, Source, WatchSpec};
use model::index::Index;
use model::wellknown::FIELD_MANAGER;
use ops::shutdown::DrainSignal;
use parking_lot::RwLock;
use serde_json::json;

use crate::certificates::MeshCa;
use crate::controllers::istiod_detector::IstiodDetector;
use crate::controllers::leader::Leadership;

/// A ConfigMap with one key, which every namespace gets.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Distributed {
    pub name: &'static str,
    pub key: &'static str,
    /// The key's value. `None` while it is unknown.
    content: fn(&MeshCa) -> Option<Arc<str>>,
}

pub(crate) const ROOTS: Distributed = Distributed {
    name: "istio-ca-root-cert",
    key: "root-cert.pem",
    content: |ca| ca.roots().map(Arc::from),
};

pub(crate) const REVOCATION_LISTS: Distributed = Distributed {
    name: "istio-ca-crl",
    key: ca::revocation::CRL_FILE,
    content: |ca| ca.own()?.ca.revocations().pem(),
};

/// Marks the ConfigMap as mesh configuration for Istio's own tools.
const LABEL: (&str, &str) = ("istio.io/config", "true");
/// Namespaces that run no mesh workloads.
const IGNORED_NAMESPACES: [&str; 3] = ["kube-public", "kube-node-lease", "local-path-storage"];
/// How often to check for new content and retry failed writes.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);

/// The watches that [`run`] needs.
pub(crate) fn watches(map: Distributed) -> [WatchSpec; 2] {
    [
        WatchSpec::metadata(Kind::Namespace),
        WatchSpec::all(Kind::ConfigMap).with_fields(format!("metadata.name={}", map.name)),
    ]
}

/// Reconciles the ConfigMap in every namespace until the drain. `source` yields the events of [`watches`].
pub(crate) async fn run(
    map: Distributed,
    mut source: Source,
    client: Client,
    ca: MeshCa,
    (leadership, istiod): (Leadership, IstiodDetector),
    index: Arc<RwLock<Index>>,
    drain: DrainSignal,
) {
    let mut distribution = Distribution::new(map);
    distribution.apply_batch(source.next().await);
    let mut failing = BTreeSet::new();
    loop {
        let content = (map.content)(&ca);
        let outdated = content.iter().flat_map(|content| {
            let namespaces = distribution.outdated(content).into_iter();
            namespaces.map(move |namespace| (namespace, content))
        });
        for (namespace, content) in outdated.collect::<Vec<_>>() {
            if !leadership.is_held() {
                break;
            }
            let owned_by_istiod =
                distribution.contents.contains_key(&namespace) && istiod.presence().is_live();
            if owned_by_istiod || !index.read().discovers(&namespace) {
                continue;
            }
            match write(&client, map, &namespace, content).await {
                Ok(()) => {
                    failing.remove(&namespace);
                    distribution.record_write(namespace, content);
                }
                Err(error) => {
                    metrics::counter!("culvert_root_configmap_write_failures_total").increment(1);
                    // Log only the first of consecutive failures.
                    if failing.insert(namespace.clone()) {
                        tracing::warn!(namespace, %error, "failed to write {} to ConfigMap {}", map.key, map.name);
                    }
                }
            }
        }
        tokio::select! {
            batch = source.next() => distribution.apply_batch(batch),
            () = tokio::time::sleep(RECONCILE_INTERVAL) => {}
            () = drain.requested() => return,
        }
    }
}

async fn write(
    client: &Client,
    map: Distributed,
    namespace: &str,
    content: &str,
) -> Result<(), cluster::RequestError> {
    let path = format!("/api/v1/namespaces/{namespace}/configmaps/{}", map.name);
    let object = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": map.name, "namespace": namespace, "labels": {LABEL.0: LABEL.1}},
        "data": {map.key: content},
    });
    client.apply(&path, FIELD_MANAGER, &object).await.map(drop)
}

/// The namespaces, and the content that each currently has. No I/O.
#[derive(Debug)]
struct Distribution {
    map: Distributed,
    namespaces: BTreeSet<String>,
    /// By namespace, the content of its ConfigMap, if that has the right label.
    contents: BTreeMap<String, String>,
}

impl Distribution {
    fn new(map: Distributed) -> Self {
        Self {
            map,
            namespaces: BTreeSet::new(),
            contents: BTreeMap::new(),
        }
    }

    fn apply_batch(&mut self, batch: Batch) {
        batch.events.into_iter().for_each(|event| self.apply(event));
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Applied(Object::Namespace(namespace)) => {
                let name = namespace.metadata.name.clone().unwrap_or_default();
                // Nothing can be created in a terminating namespace.
                if namespace.metadata.deletion_timestamp.is_some() {
                    self.namespaces.remove(&name);
                } else if !IGNORED_NAMESPACES.contains(&name.as_str()) {
                    self.namespaces.insert(name);
                }
            }
            Event::Applied(object) => self.apply_config_map(&object),
            Event::Deleted(key) if key.kind == Kind::Namespace => {
                self.namespaces.remove(&key.name);
            }
            Event::Deleted(key) => {
                self.contents
                    .remove(key.namespace.as_deref().unwrap_or_default());
            }
        }
    }

    fn apply_config_map(&mut self, object: &Object) {
        let Object::ConfigMap(config) = object else {
            return;
        };
        let labelled = object
            .labels()
            .get(LABEL.0)
            .is_some_and(|value| value == LABEL.1);
        let content = config.data.as_ref().and_then(|data| data.get(self.map.key));
        match content.filter(|_| labelled) {
            Some(content) => self
                .contents
                .insert(object.namespace().to_owned(), content.clone()),
            None => self.contents.remove(object.namespace()),
        };
    }

    /// Records our own write before its watch event arrives.
    fn record_write(&mut self, namespace: String, content: &str) {
        self.contents.insert(namespace, content.to_owned());
    }

    /// The namespaces that do not have this content. No ConfigMap is created for empty content, but an existing one is
    /// emptied: a proxy keeps its revocation lists if the file disappears.
    fn outdated(&self, content: &str) -> Vec<String> {
        let is_outdated =
            |name: &&String| self.contents.get(*name).map_or("", String::as_str) != content;
        self.namespaces
            .iter()
            .filter(is_outdated)
            .cloned()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use cluster::kinds::Resource as _;
    use cluster::{ObjectKey, kinds};

    use super::*;

    fn namespace(name: &str) -> Event {
        let namespace = json!({"metadata": {"name": name}});
        let namespace: kinds::Namespace = serde_json::from_value(namespace).expect("a namespace");
        Event::Applied(namespace.into_object())
    }

    fn config(namespace: &str, label: &str, roots: &str) -> Event {
        let config = json!({
            "metadata": {"name": ROOTS.name, "namespace": namespace, "labels": {LABEL.0: label}},
            "data": {ROOTS.key: roots},
        });
        let config: kinds::ConfigMap = serde_json::from_value(config).expect("a ConfigMap");
        Event::Applied(config.into_object())
    }

    #[track_caller]
    fn check(distribution: &mut Distribution, events: Vec<Event>, expected: &[&str]) {
        events
            .into_iter()
            .for_each(|event| distribution.apply(event));
        assert_eq!(distribution.outdated("r2"), expected);
    }

    #[test]
    fn a_namespace_without_the_current_roots_is_outdated() {
        let mut distribution = Distribution::new(ROOTS);
        check(
            &mut distribution,
            vec![namespace("shop"), namespace("kube-public")],
            &["shop"],
        );
        check(
            &mut distribution,
            vec![config("shop", "true", "r1")],
            &["shop"],
        );
        distribution.record_write("shop".to_owned(), "r2");
        check(&mut distribution, vec![config("shop", "true", "r2")], &[]);
        check(
            &mut distribution,
            vec![config("shop", "false", "r2")],
            &["shop"],
        );
        check(&mut distribution, vec![config("shop", "true", "r2")], &[]);
        let deleted = ObjectKey::namespaced(Kind::ConfigMap, "shop", ROOTS.name);
        check(&mut distribution, vec![Event::Deleted(deleted)], &["shop"]);
        let deleted = ObjectKey::cluster_scoped(Kind::Namespace, "shop");
        check(&mut distribution, vec![Event::Deleted(deleted)], &[]);
    }

    #[test]
    fn empty_content_creates_no_config_map_but_empties_an_existing_one() {
        let mut distribution = Distribution::new(REVOCATION_LISTS);
        distribution.apply(namespace("bank"));
        distribution.apply(namespace("shop"));
        distribution.record_write("shop".to_owned(), "list");
        assert_eq!(distribution.outdated(""), ["shop"]);
    }
}
