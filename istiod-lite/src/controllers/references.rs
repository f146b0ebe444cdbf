// SPDX-License-Identifier: Apache-2.0
//! Polls, by name, the CA ConfigMaps and the Secrets that policies, listeners and plugins reference.
//!
//! A watch, even for one name, needs a permission that also reveals all other objects of the kind. With `get` alone
//! they cannot be enumerated. So [`watches`] are optional.
//!
//! ```text
//!  index ─► wanted: by namespace, within its limit ─► schedule (pure) ─► read ─► contents (pure) ─► index
//! ```

mod contents;
mod schedule;
mod watches;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::kinds::linkerd::ISSUER_SECRET;
use cluster::{Client, Kind, ObjectKey, RequestError, WatchSpec};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use model::NamespacedName;
use model::index::Index;
use model::wellknown::CA_SECRETS;
use ops::shutdown::DrainSignal;
use serde_json::Value;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use self::contents::Contents;
pub(crate) use self::contents::Updates;
use self::schedule::{PollSchedule, ReadResult};
use self::watches::Watches;
use crate::api_reads::get;
use crate::held_bytes::HeldBytes;
use crate::inputs::UnknownInputs;

/// How many objects are read for one namespace. Those that come later by kind and name are refused.
const MAX_OBJECTS_PER_NAMESPACE: usize = 2048;

/// Objects by the namespace that answers for the reference.
type ByNamespace = BTreeMap<Arc<str>, BTreeSet<ObjectKey>>;

/// The objects that the index references.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Wanted {
    admitted: ByNamespace,
    /// The objects that are over the limit of each namespace that references them, with one of those.
    refused: BTreeMap<ObjectKey, Arc<str>>,
    /// The objects that the index waits for. They are sent even if unchanged, because the poller may not have seen
    /// that one was dropped before it was wanted again.
    pub(crate) unread: BTreeSet<ObjectKey>,
}

impl Wanted {
    /// `ca_namespace` has the CA's Secrets.
    pub(crate) fn from_index(index: &Index, ca_namespace: &str) -> Self {
        let key = |kind, name: &NamespacedName| {
            ObjectKey::namespaced(kind, &*name.namespace, &*name.name)
        };
        let is_ca = |name: &NamespacedName| {
            let in_linkerd = index
                .linkerd()
                .is_some_and(|linkerd| *name.namespace == linkerd.namespace);
            (*name.namespace == *ca_namespace && CA_SECRETS.contains(&&*name.name))
                || (in_linkerd && *name.name == *ISSUER_SECRET)
        };

        let mut referenced = ByNamespace::new();
        for (namespace, secrets) in index.secret_references() {
            let secrets = secrets.iter().filter(|name| !is_ca(name));
            let keys = secrets.map(|name| key(Kind::Secret, name));
            referenced.insert(namespace, keys.collect());
        }
        for name in index.referenced_bundles() {
            let objects = referenced.entry(Arc::clone(&name.namespace)).or_default();
            objects.insert(key(Kind::ConfigMap, &name));
        }
        Self::within_limits(referenced)
    }

    fn within_limits(mut admitted: ByNamespace) -> Self {
        let mut refused = BTreeMap::new();
        for (namespace, objects) in &mut admitted {
            if let Some(first) = objects.iter().nth(MAX_OBJECTS_PER_NAMESPACE).cloned() {
                let rest = objects.split_off(&first).into_iter();
                refused.extend(rest.map(|object| (object, Arc::clone(namespace))));
            }
        }

        for object in admitted.values().flatten() {
            refused.remove(object);
        }
        Self {
            admitted,
            refused,
            unread: BTreeSet::new(),
        }
    }

    /// The objects that are read, each with every namespace that answers for it.
    pub(crate) fn by_namespace(&self) -> impl Iterator<Item = (&str, &ObjectKey)> {
        self.admitted.iter().flat_map(|(namespace, objects)| {
            objects.iter().map(move |object| (&**namespace, object))
        })
    }

    /// The objects that are read.
    pub(crate) fn objects(&self) -> BTreeSet<&ObjectKey> {
        self.admitted.values().flatten().collect()
    }
}

#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) poll_interval: Duration,
    pub(crate) watches_secrets: bool,
    pub(crate) held_bytes: Arc<HeldBytes>,
}

/// Sends the content of each wanted object whenever it changes. A failed request keeps the previous content. An object
/// is read at once when it is first wanted.
pub(crate) async fn run(
    mut wanted: watch::Receiver<Wanted>,
    updates: mpsc::Sender<Updates>,
    client: Client,
    settings: Settings,
    unknown: Arc<UnknownInputs>,
    drain: DrainSignal,
) {
    let mut schedule = PollSchedule::new(settings.poll_interval);
    let mut watches = Watches::new(client.clone());
    let mut contents = Contents::new(unknown, settings.held_bytes);
    let mut reads = FuturesUnordered::new();
    let mut next_round = None;
    wanted.mark_changed();
    loop {
        let due = schedule.take_ready().into_iter();
        reads.extend(due.map(|object| {
            let freshness = if schedule.is_watched(&object) {
                Freshness::Latest
            } else {
                Freshness::Cached
            };
            read(client.clone(), object, freshness)
        }));

        tokio::select! {
            changed = wanted.changed() => {
                if changed.is_err() {
                    return;
                }
                let wanted = wanted.borrow_and_update().clone();
                contents.set_wanted(&wanted);
                if settings.watches_secrets {
                    watches.set_wanted(&wanted.objects());
                }
                schedule.set_wanted(wanted.admitted, Instant::now());
                next_round = schedule.start_rounds(Instant::now());
            }
            () = tokio::time::sleep_until(next_round.unwrap_or_else(Instant::now)), if next_round.is_some() => {
                next_round = schedule.start_rounds(Instant::now());
            }
            Some((object, result)) = reads.next() => {
                let outcome = match &result {
                    Ok(json) => ReadResult::Version(json.as_ref().map(|json| json["metadata"]["resourceVersion"].to_string())),
                    Err(_) => ReadResult::Failed,
                };
                schedule.finish(&object, outcome, Instant::now());
                contents.record(object, result);
            }
            Some((object, notice)) = watches.next() => schedule.notify(&object, notice),
            // While the controller is busy, changes collect into one batch.
            permit = updates.reserve(), if contents.has_updates() => match permit {
                Ok(permit) => permit.send(contents.take_updates()),
                Err(_) => return,
            },
            () = drain.requested() => return,
        }
    }
}

enum Freshness {
    /// From the API server's cache.
    Cached,
    /// The cache of one API server may be behind the watch of another, and the next read is minutes away.
    Latest,
}

/// An invalid name names no object, and could change the meaning of a path.
fn has_valid_name(object: &ObjectKey) -> bool {
    object
        .namespace
        .iter()
        .chain([&object.name])
        .all(|name| cluster::check_subdomain(name).is_ok())
}

async fn read(
    client: Client,
    object: ObjectKey,
    freshness: Freshness,
) -> (ObjectKey, Result<Option<Value>, RequestError>) {
    if !has_valid_name(&object) {
        return (object, Ok(None));
    }
    let path = WatchSpec::all(object.kind).path_of(&object)
        + match freshness {
            Freshness::Cached => "?resourceVersion=0",
            Freshness::Latest => "",
        };
    let result = get(&client, &path).await;
    (object, result)
}

#[cfg(test)]
mod tests;
