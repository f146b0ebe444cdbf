// SPDX-License-Identifier: Apache-2.0
//! Polls, by name, the CA ConfigMaps and the Secrets that policies, listeners and plugins reference.
//!
//! A watch, even for one name, would need a permission that also reveals all other objects of the kind. With `get` alone
//! they cannot be enumerated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::kinds::linkerd::ISSUER_SECRET;
use cluster::{Client, Event, Kind, Object, ObjectKey, RequestError, WatchSpec, kinds};
use futures_util::{StreamExt as _, stream};
use model::NamespacedName;
use model::index::{Changes, Index};
use model::input::gateway_api::backend_tls;
use ops::shutdown::DrainSignal;
use serde_json::Value;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::api_reads::get;

/// The longest time between two reads of an object, unless [`TIME_PER_OBJECT`] requires more.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Limits polling to 100 requests per second.
const TIME_PER_OBJECT: Duration = Duration::from_millis(10);
const CONCURRENT_READS: usize = 8;
/// The Secrets of the root namespace that hold the CA's key. No proxy may have them.
const CA_SECRETS: [&str; 2] = ["cacerts", "istio-ca-secret"];

/// The content of an object. `None` if it does not exist or is no longer referenced.
pub(crate) struct Update {
    pub(crate) object: ObjectKey,
    content: Option<Value>,
}

impl Update {
    pub(crate) fn apply(self, index: &mut Index) -> Changes {
        let Self { object, content } = self;
        if object.kind == Kind::Secret {
            let secret = content.and_then(|json| serde_json::from_value(json).ok());
            return index.apply([match secret {
                Some(secret) => Event::Applied(Object::Secret(std::sync::Arc::new(secret))),
                None => Event::Deleted(object),
            }]);
        }
        let bundle = content.map(
            |json| match serde_json::from_value::<kinds::ConfigMap>(json) {
                Ok(map) => backend_tls::certificates(&map),
                Err(error) => Err(format!("failed to parse it: {error}")),
            },
        );
        let name = NamespacedName::new(object.namespace.unwrap_or_default(), object.name);
        index.set_bundle(&name, bundle)
    }
}

/// The objects that the index references. `ca_namespace` has the CA's Secrets.
pub(crate) fn wanted(index: &Index, ca_namespace: &str) -> BTreeSet<ObjectKey> {
    let key =
        |kind, name: NamespacedName| ObjectKey::namespaced(kind, &*name.namespace, &*name.name);
    let is_ca = |name: &NamespacedName| {
        let in_linkerd = index
            .linkerd()
            .is_some_and(|linkerd| *name.namespace == linkerd.namespace);
        (*name.namespace == *ca_namespace && CA_SECRETS.contains(&&*name.name))
            || (in_linkerd && *name.name == *ISSUER_SECRET)
    };
    let secrets = index
        .referenced_secrets()
        .into_iter()
        .filter(|name| !is_ca(name));
    let bundles = index.referenced_bundles().into_iter();
    let bundles = bundles.map(|name| key(Kind::ConfigMap, name));
    bundles
        .chain(secrets.map(|name| key(Kind::Secret, name)))
        .collect()
}

/// Sends the content of each wanted object whenever it changes. A failed request keeps the previous content. An object
/// is read at once when it is first wanted.
pub(crate) async fn run(
    mut wanted: watch::Receiver<BTreeSet<ObjectKey>>,
    updates: mpsc::Sender<Update>,
    client: Client,
    poll_interval: Duration,
    drain: DrainSignal,
) {
    // The resource version that was last sent, which is null for a missing object.
    let mut versions: BTreeMap<ObjectKey, Value> = BTreeMap::new();
    let mut failing = BTreeSet::new();
    let mut next_poll = Instant::now();
    loop {
        let mut objects = wanted.borrow_and_update().clone();
        failing.retain(|object| objects.contains(object));
        let unused: Vec<_> = versions
            .extract_if(.., |object, _| !objects.contains(object))
            .collect();
        for (object, _) in unused {
            if updates
                .send(Update {
                    object,
                    content: None,
                })
                .await
                .is_err()
            {
                return;
            }
        }
        let count = u32::try_from(objects.len()).unwrap_or(u32::MAX);
        if Instant::now() >= next_poll {
            next_poll = Instant::now()
                + poll_interval
                    .min(POLL_INTERVAL)
                    .max(TIME_PER_OBJECT * count);
        } else {
            objects.retain(|object| !versions.contains_key(object));
        }
        let reads = stream::iter(objects).map(|object| read(client.clone(), object));
        let mut reads = reads.buffer_unordered(CONCURRENT_READS);
        while let Some((object, result)) = reads.next().await {
            let content = match result {
                Ok(content) => content,
                Err(error) => {
                    if failing.insert(object.clone()) {
                        tracing::warn!(%object, %error, "failed to read a referenced object");
                    }
                    continue;
                }
            };
            failing.remove(&object);
            let version = content
                .as_ref()
                .map(|json| json["metadata"]["resourceVersion"].clone());
            let version = version.unwrap_or_default();
            if versions.insert(object.clone(), version.clone()) != Some(version)
                && updates.send(Update { object, content }).await.is_err()
            {
                return;
            }
        }
        tokio::select! {
            changed = wanted.changed() => if changed.is_err() { return },
            () = tokio::time::sleep_until(next_poll), if count > 0 => {}
            () = drain.requested() => return,
        }
    }
}

async fn read(
    client: Client,
    object: ObjectKey,
) -> (ObjectKey, Result<Option<Value>, RequestError>) {
    // An invalid name names no object, and could change the meaning of the path.
    let is_invalid = |name: &String| cluster::check_subdomain(name).is_err();
    if object.namespace.iter().any(is_invalid) || is_invalid(&object.name) {
        return (object, Ok(None));
    }
    // `resourceVersion=0` allows a read from the API server's cache.
    let path = WatchSpec::all(object.kind).path_of(&object) + "?resourceVersion=0";
    let result = get(&client, &path).await;
    (object, result)
}
