// SPDX-License-Identifier: Apache-2.0
//! Polls, by name, the ConfigMaps with the CA bundles that policies reference.
//!
//! A watch would stream every ConfigMap of the cluster and need permission to list them all; a `get` of the referenced
//! ones needs less traffic and fewer permissions. They are few, and change rarely.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::{Client, kinds};
use http::Request;
use model::NamespacedName;
use model::input::gateway_api::backend_tls;
use ops::shutdown::DrainSignal;
use tokio::sync::{mpsc, watch};

/// A ConfigMap's certificates, or why it has none. `None` if the ConfigMap does not exist.
pub(crate) type CaBundle = Option<Result<String, String>>;

/// Sends the content of each wanted ConfigMap whenever it changes. A failed request keeps the previous content. Polls
/// every `poll_interval`, and at once when the wanted set changes.
pub(crate) async fn run(
    mut wanted: watch::Receiver<BTreeSet<NamespacedName>>,
    updates: mpsc::Sender<(NamespacedName, CaBundle)>,
    client: Client,
    poll_interval: Duration,
    drain: DrainSignal,
) {
    let mut cache: BTreeMap<NamespacedName, CaBundle> = BTreeMap::new();
    loop {
        let names = wanted.borrow_and_update().clone();
        let unused = cache.extract_if(.., |name, _| !names.contains(name));
        for name in unused.map(|(name, _)| name).collect::<Vec<_>>() {
            if updates.send((name, None)).await.is_err() {
                return;
            }
        }
        for name in names {
            let bundle = match fetch(&client, &name).await {
                Ok(bundle) => bundle,
                Err(error) => {
                    tracing::warn!(configmap = %name, %error, "failed to read the CA bundle");
                    continue;
                }
            };
            if cache.get(&name) == Some(&bundle) {
                continue;
            }
            cache.insert(name.clone(), bundle.clone());
            if updates.send((name, bundle)).await.is_err() {
                return;
            }
        }
        tokio::select! {
            changed = wanted.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(poll_interval), if !cache.is_empty() || !wanted.borrow().is_empty() => {}
            () = drain.requested() => return,
        }
    }
}

async fn fetch(client: &Client, name: &NamespacedName) -> Result<CaBundle, cluster::RequestError> {
    let NamespacedName { namespace, name } = name;
    // `resourceVersion=0` allows a read from the API server's cache. A name that is invalid in a path names no object.
    let path = format!("/api/v1/namespaces/{namespace}/configmaps/{name}?resourceVersion=0");
    let Ok(request) = Request::get(path).body(Vec::new()) else {
        return Ok(None);
    };
    match client.call(request).await {
        Ok(object) => Ok(Some(
            match serde_json::from_value::<kinds::ConfigMap>(object) {
                Ok(map) => backend_tls::certificates(&map),
                Err(error) => Err(format!("failed to parse it: {error}")),
            },
        )),
        Err(error) if error.code() == Some(404) => Ok(None),
        Err(error) => Err(error),
    }
}
