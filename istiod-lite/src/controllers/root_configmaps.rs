// SPDX-License-Identifier: Apache-2.0
//! Distributes the mesh's root certificates to every namespace, as the ConfigMap `istio-ca-root-cert` that pods mount
//! to trust the control plane. The leader restores edited or deleted ones. While an istiod is live, only missing
//! ConfigMaps are written.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ca::ReloadableCa;
use cluster::{Batch, Client, Event, Kind, Object, Source, WatchSpec};
use model::index::Index;
use model::wellknown::FIELD_MANAGER;
use ops::shutdown::DrainSignal;
use parking_lot::RwLock;
use serde_json::json;

use crate::controllers::istiod_detector::IstiodDetector;
use crate::controllers::leader::Leadership;

pub(crate) const NAME: &str = "istio-ca-root-cert";
pub(crate) const KEY: &str = "root-cert.pem";
/// Marks the ConfigMap as mesh configuration for Istio's own tools.
const LABEL: (&str, &str) = ("istio.io/config", "true");
/// Namespaces that run no mesh workloads.
const IGNORED_NAMESPACES: [&str; 3] = ["kube-public", "kube-node-lease", "local-path-storage"];
/// How often to check for new roots and retry failed writes.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);

/// The watches that [`run`] needs.
pub(crate) fn watches() -> [WatchSpec; 2] {
    [
        WatchSpec::metadata(Kind::Namespace),
        WatchSpec::all(Kind::ConfigMap).with_fields(format!("metadata.name={NAME}")),
    ]
}

/// Reconciles the ConfigMap in every namespace until the drain. `source` yields the events of [`watches`].
pub(crate) async fn run(
    mut source: Source,
    client: Client,
    ca: Arc<ReloadableCa>,
    (leadership, istiod): (Leadership, IstiodDetector),
    index: Arc<RwLock<Index>>,
    drain: DrainSignal,
) {
    let mut distribution = Distribution::default();
    distribution.apply_batch(source.next().await);
    let mut failing = BTreeSet::new();
    loop {
        let roots = ca.active().root_bundle_pem().to_owned();
        for namespace in distribution.outdated(&roots) {
            if !leadership.is_held() {
                break;
            }
            let owned_by_istiod =
                distribution.roots.contains_key(&namespace) && istiod.presence().is_live();
            if owned_by_istiod || !index.read().discovers(&namespace) {
                continue;
            }
            match write(&client, &namespace, &roots).await {
                Ok(()) => {
                    failing.remove(&namespace);
                    distribution.record_write(namespace, &roots);
                }
                Err(error) => {
                    metrics::counter!("culvert_root_configmap_write_failures_total").increment(1);
                    // Log only the first of consecutive failures.
                    if failing.insert(namespace.clone()) {
                        tracing::warn!(namespace, %error, "failed to write the root certificates to ConfigMap {NAME}");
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

async fn write(client: &Client, namespace: &str, roots: &str) -> Result<(), cluster::RequestError> {
    let path = format!("/api/v1/namespaces/{namespace}/configmaps/{NAME}");
    let object = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": NAME, "namespace": namespace, "labels": {LABEL.0: LABEL.1}},
        "data": {KEY: roots},
    });
    client.apply(&path, FIELD_MANAGER, &object).await.map(drop)
}

/// The namespaces, and the roots that each currently has. No I/O.
#[derive(Debug, Default)]
struct Distribution {
    namespaces: BTreeSet<String>,
    /// By namespace, the roots in its ConfigMap, if that has the right label.
    roots: BTreeMap<String, String>,
}

impl Distribution {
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
                self.roots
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
        let roots = config.data.as_ref().and_then(|data| data.get(KEY));
        match roots.filter(|_| labelled) {
            Some(roots) => self
                .roots
                .insert(object.namespace().to_owned(), roots.clone()),
            None => self.roots.remove(object.namespace()),
        };
    }

    /// Records our own write before its watch event arrives.
    fn record_write(&mut self, namespace: String, roots: &str) {
        self.roots.insert(namespace, roots.to_owned());
    }

    /// The namespaces that do not have these roots.
    fn outdated(&self, roots: &str) -> Vec<String> {
        let is_outdated =
            |name: &&String| self.roots.get(*name).is_none_or(|current| current != roots);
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
            "metadata": {"name": NAME, "namespace": namespace, "labels": {LABEL.0: label}},
            "data": {KEY: roots},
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
        let mut distribution = Distribution::default();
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
        let deleted = ObjectKey::namespaced(Kind::ConfigMap, "shop", NAME);
        check(&mut distribution, vec![Event::Deleted(deleted)], &["shop"]);
        let deleted = ObjectKey::cluster_scoped(Kind::Namespace, "shop");
        check(&mut distribution, vec![Event::Deleted(deleted)], &[]);
    }
}
