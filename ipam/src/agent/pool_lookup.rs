// SPDX-License-Identifier: Apache-2.0

//! The inputs of pool selection in the mode `multi-pool`: the pod, its namespace and the pools.
//!
//! A pool is chosen once, and a watch can lag behind the kubelet. So each selection reads the three from the API server.
//! The watches serve only when it does not respond. In both cases the pod must have the UID of the CNI call.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use ipam_core::resource::{CiliumPodIPPool, Namespace, Pod, unknown_fields};
use ipam_core::selection::{PoolChoice, Pools, split_owner};
use ipam_core::{Family, PerFamily};
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tracing::warn;

use super::recovery::watch_pods;
use super::state::State;
use crate::api::{Api, Key, NAMESPACES, POD_IP_POOLS, PODS, Store, WatchSpec};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// On the mirror of a static pod: the UID that the kubelet uses.
pub(super) const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// A pool whose selectors are removed if one has an unknown field: with a misspelt one, it would select every pod.
#[derive(Deserialize)]
#[serde(try_from = "Value")]
struct CheckedPool(CiliumPodIPPool);

impl TryFrom<Value> for CheckedPool {
    type Error = serde_json::Error;

    fn try_from(object: Value) -> serde_json::Result<Self> {
        let mut pool = CiliumPodIPPool::deserialize(&object)?;
        if unknown_fields(&object, &pool)
            .iter()
            .any(|path| path.contains("Selector"))
        {
            (pool.spec.pod_selector, pool.spec.namespace_selector) = (None, None);
        }
        Ok(Self(pool))
    }
}

#[derive(Default)]
struct Cache {
    pods: BTreeMap<Key, Pod>,
    namespaces: BTreeMap<Key, Namespace>,
    /// `None` until they are listed.
    pools: Option<Pools>,
}

#[derive(Default)]
struct Inputs {
    pod: Option<Pod>,
    namespace: Option<Namespace>,
    pools: Pools,
}

/// Selects pools. Clones share the watches.
#[derive(Clone)]
pub(super) struct PoolLookup {
    api: Api,
    state: Arc<State>,
    cache: Arc<Mutex<Cache>>,
}

impl PoolLookup {
    pub(super) fn start(api: Api, state: Arc<State>) -> Self {
        let lookup = Self {
            api,
            state,
            cache: Arc::default(),
        };
        ops::task::spawn("pool selection", lookup.clone().watch());
        lookup
    }

    async fn watch(self) {
        let mut pods = watch_pods(&self.api, &self.state.settings.node_name);
        let mut namespaces = self.api.watch(WatchSpec::metadata(&NAMESPACES));
        let mut pools = self.api.watch::<CheckedPool>(WatchSpec::all(&POD_IP_POOLS));
        loop {
            tokio::select! {
                keys = pods.changed() => {
                    keys.iter().filter(|key| pods.get(key).is_none()).for_each(|key| self.end_demand(key));
                    copy(&pods, keys, &mut self.cache.lock().pods);
                }
                keys = namespaces.changed() => copy(&namespaces, keys, &mut self.cache.lock().namespaces),
                _ = pools.changed() => {
                    let mut all = Pools::default();
                    pools.objects().values().for_each(|pool| all.insert(pool.0.clone()));
                    self.cache.lock().pools = Some(all);
                    self.state.notify();
                }
            }
        }
    }

    /// A deleted pod no longer waits for an address.
    fn end_demand(&self, pod: &Key) {
        if self
            .state
            .change(|allocator, _| allocator.forget_waiting(&pod.to_string()))
        {
            self.state.notify();
        }
    }

    /// The choice of a pool by name; `None` until the pools are listed.
    pub(super) fn choice(&self, pool: &str) -> Option<PoolChoice> {
        self.cache
            .lock()
            .pools
            .as_ref()
            .map(|pools| pools.choice(pool))
    }

    /// The pool of each of `families`. An empty `pod_uid` matches any pod.
    pub(super) async fn select(
        &self,
        owner: &str,
        pod_uid: &str,
        families: &[Family],
    ) -> anyhow::Result<PerFamily<Option<PoolChoice>>> {
        let default_pool = &self.state.settings.default_pool;
        let inputs = match split_owner(owner).map(|(namespace, name)| Key::new(namespace, name)) {
            None => Inputs {
                pools: self.cache.lock().pools.clone().unwrap_or_default(),
                ..Inputs::default()
            },
            Some(key) => {
                let read = tokio::time::timeout(LOOKUP_TIMEOUT, self.read(&key)).await;
                read.unwrap_or_else(|elapsed| Err(elapsed.into())).or_else(|error| {
                    warn!(pod = owner, %error, "failed to read the inputs of pool selection, using the last known ones");
                    self.cached(&key).ok_or_else(|| {
                        anyhow!("ipam-metadata-manager has not synced all pod IP pools yet, and the API server cannot be read: {error}")
                    })
                })?
            }
        };
        if let Some(Pod { metadata, .. }) = &inputs.pod {
            ensure!(
                ["", &metadata.uid].contains(&pod_uid)
                    || metadata.annotation(MIRROR_ANNOTATION) == Some(pod_uid),
                "resource Pod {owner:?} not found: the known pod of that name has UID {}, not {pod_uid}",
                metadata.uid
            );
        }
        let mut choices = PerFamily::default();
        for &family in families {
            choices[family] = Some(inputs.pools.select(
                owner,
                family,
                inputs.pod.as_ref(),
                inputs.namespace.as_ref(),
                default_pool,
            )?);
        }
        Ok(choices)
    }

    async fn read(&self, pod: &Key) -> anyhow::Result<Inputs> {
        let namespace = Key::cluster(&pod.namespace);
        let (pod, namespace, listed) = tokio::try_join!(
            self.api.get(&PODS, pod),
            self.api.get(&NAMESPACES, &namespace),
            self.api.list(&POD_IP_POOLS, "")
        )?;
        let mut pools = Pools::default();
        for object in listed {
            let last_valid = || {
                self.cache
                    .lock()
                    .pools
                    .as_ref()?
                    .get(object["metadata"]["name"].as_str()?)
                    .cloned()
            };
            if let Some(pool) = CheckedPool::deserialize(&object)
                .ok()
                .map(|pool| pool.0)
                .or_else(last_valid)
            {
                pools.insert(pool);
            }
        }
        Ok(Inputs {
            pod: parse(pod)?,
            namespace: parse(namespace)?,
            pools,
        })
    }

    fn cached(&self, pod: &Key) -> Option<Inputs> {
        let cache = self.cache.lock();
        Some(Inputs {
            pod: cache.pods.get(pod).cloned(),
            namespace: cache.namespaces.get(&Key::cluster(&pod.namespace)).cloned(),
            pools: cache.pools.clone()?,
        })
    }
}

fn parse<T: DeserializeOwned>(object: Option<Value>) -> serde_json::Result<Option<T>> {
    object.map(serde_json::from_value).transpose()
}

fn copy<T: Clone + DeserializeOwned>(
    store: &Store<T>,
    keys: impl IntoIterator<Item = Key>,
    cache: &mut BTreeMap<Key, T>,
) {
    for key in keys {
        match store.get(&key) {
            Some(object) => cache.insert(key, object.clone()),
            None => cache.remove(&key),
        };
    }
}
