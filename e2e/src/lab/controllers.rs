// SPDX-License-Identifier: Apache-2.0
//! Kubernetes' controllers and scheduler, for a lab without an API server.
//!
//! ```text
//!  manifest directory ─► snapshot ─► reconcile (pure) ─► changed objects, statuses, problems
//! ```
//! A pass holds the directory lock, so it sees a command's changes atomically. Objects that a controller creates have
//! an owner annotation; only those are deleted with their owner.

mod addresses;
mod gateways;
mod manifest_dir;
mod namespaces;
mod scheduler;
mod snapshot;
#[cfg(test)]
mod tests;
mod workloads;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result};
use cluster::{Batch, Directory, Event, Kind, Object, ObjectKey, StatusPatch, StatusWriter};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use self::manifest_dir::ManifestDir;
use self::snapshot::{Key, NO_OWNER, Snapshot, owner, uid};
use crate::lab::progress;
use crate::manifests::{self, assigned};
use crate::state::{StateDir, write_json};
use crate::topology::Cluster;

/// How often to poll for changes that the source does not report: StatefulSets, DaemonSets and the root certificates.
const SCAN_INTERVAL: Duration = Duration::from_millis(250);
/// The kinds whose status is written here.
const KINDS_WITH_STATUS: [Kind; 4] = [
    Kind::Deployment,
    Kind::Gateway,
    Kind::GatewayClass,
    Kind::ListenerSet,
];

/// Runs all controllers once, in dependency order.
fn reconcile(
    snapshot: &mut Snapshot,
    deleted_namespaces: &[String],
    cluster: Cluster,
    roots: &str,
) {
    snapshot.delete_where(|key, _| deleted_namespaces.contains(&key.namespace));
    // A Gateway owns a Deployment, which owns pods.
    for _level in 0..2 {
        let uids = snapshot.objects.values().map(uid).chain([NO_OWNER]);
        let uids: BTreeSet<String> = uids.map(str::to_owned).collect();
        snapshot.delete_where(|_, object| owner(object).is_some_and(|uid| !uids.contains(uid)));
    }
    namespaces::reconcile(snapshot);
    addresses::reconcile(snapshot);
    workloads::reconcile(snapshot);
    scheduler::reconcile(snapshot);
    namespaces::publish_roots(snapshot, roots);
    gateways::reconcile(snapshot, cluster);
}

/// Runs the controllers of the cluster that `state` selects. Returns after the first pass.
pub(super) async fn start(state: StateDir) -> Result<JoinHandle<()>> {
    let mut source = Directory::open(state.manifests()).context("cannot watch the manifests")?;
    let mut controllers = Controllers {
        dir: ManifestDir::new(state.manifests()),
        writer: StatusWriter::new(state.manifests(), "controllers")?,
        state,
        observed: BTreeMap::new(),
        statuses: BTreeMap::new(),
        namespaces: BTreeSet::new(),
        roots: String::new(),
        problems: Vec::new(),
        dirty: true,
    };
    controllers.observe(source.next().await);
    controllers.run()?;
    Ok(tokio::task::spawn_local(async move {
        let mut last_error = None;
        loop {
            if let Ok(batch) = tokio::time::timeout(SCAN_INTERVAL, source.next()).await {
                controllers.observe(batch);
            }
            // On a busy machine a pass takes seconds. On this thread it would make the kubelets' readiness probes time out.
            let pass = tokio::task::spawn_blocking(move || (controllers.run(), controllers));
            let result;
            (result, controllers) = match pass.await {
                Ok(finished) => finished,
                Err(error) => return progress(format!("controllers: {error}")),
            };
            let error = result.err().map(|error| format!("{error:#}"));
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                progress(format!("controllers: {error}"));
            }
            last_error = error;
        }
    }))
}

struct Controllers {
    state: StateDir,
    dir: ManifestDir,
    writer: StatusWriter,
    /// The uid and status of each pod and Service.
    observed: BTreeMap<ObjectKey, (String, Value)>,
    /// The statuses that were written here, by uid.
    statuses: BTreeMap<String, Value>,
    /// The Namespaces after the last pass.
    namespaces: BTreeSet<String>,
    roots: String,
    problems: Vec<String>,
    /// An input changed, or the last pass could not write everything.
    dirty: bool,
}

impl Controllers {
    fn observe(&mut self, batch: Batch) {
        for event in batch.events {
            let (object, status) = match &event {
                Event::Applied(object @ Object::Pod(pod)) => (object, json!(pod.status)),
                Event::Applied(object @ Object::Service(service)) => {
                    (object, json!(service.status))
                }
                Event::Applied(_) => continue,
                Event::Deleted(key) => {
                    self.observed.remove(key);
                    continue;
                }
            };
            self.observed
                .insert(object.key(), (object.uid().to_owned(), status));
            self.dirty = true;
        }
    }

    fn run(&mut self) -> Result<()> {
        let _lock = assigned::lock(&self.state.manifests())?;
        if let Ok(roots) = std::fs::read_to_string(self.state.root_certificates()) {
            self.dirty |= roots != self.roots;
            self.roots = roots;
        }
        self.dirty |= self.dir.scan()?;
        if !self.dirty {
            return Ok(());
        }
        let before = self.dir.objects();
        let observed = self.observed.values().cloned();
        let mut snapshot = Snapshot {
            objects: before.clone(),
            statuses: observed.chain(self.statuses.clone()).collect(),
            problems: Vec::new(),
            now: manifests::now(),
            seed: rand::random(),
        };
        let is_gone = |name: &&String| !before.contains_key(&Key::new("Namespace", "", name));
        let deleted: Vec<String> = self.namespaces.iter().filter(is_gone).cloned().collect();
        reconcile(&mut snapshot, &deleted, self.state.cluster(), &self.roots);

        let failures = self.store(&before, &snapshot);
        self.namespaces = self
            .dir
            .objects()
            .into_keys()
            .filter(|key| key.kind == "Namespace")
            .map(|key| key.name)
            .collect();
        self.store_statuses(&snapshot)?;
        // One controller's output is another's input, so run again after any change.
        self.dirty = !failures.is_empty() || snapshot.objects != before;
        let problems = [snapshot.problems, failures].concat();
        if problems != self.problems {
            let name = self.state.cluster().file("controllers.json");
            write_json(&self.state.root().join(name), &problems)?;
            self.problems = problems;
        }
        Ok(())
    }

    /// Writes the changed objects, pods last. Returns the write errors.
    fn store(&mut self, before: &BTreeMap<Key, Value>, after: &Snapshot) -> Vec<String> {
        let keys: BTreeSet<&Key> = before.keys().chain(after.objects.keys()).collect();
        let (pods, others): (Vec<&Key>, Vec<&Key>) = keys.iter().partition(|key| key.kind == "Pod");
        let mut failures = Vec::new();
        for key in others.into_iter().chain(pods) {
            let written = match after.objects.get(key) {
                object if object == before.get(key) => continue,
                Some(object) => self.dir.write(key, object),
                None => self.dir.remove(key),
            };
            failures.extend(written.err().map(|error| format!("{key}: {error:#}")));
        }
        failures.extend(self.dir.scan().err().map(|error| format!("{error:#}")));
        failures
    }

    fn store_statuses(&mut self, snapshot: &Snapshot) -> Result<()> {
        let (mut statuses, mut keys) = (BTreeMap::new(), BTreeSet::new());
        for kind in KINDS_WITH_STATUS {
            for (key, object) in snapshot.all(kind.as_str()) {
                let Some(status @ Value::Object(fields)) = snapshot.statuses.get(uid(object))
                else {
                    continue;
                };
                let key = ObjectKey {
                    kind,
                    namespace: Some(key.namespace.clone()).filter(|name| !name.is_empty()),
                    name: key.name.clone(),
                };
                if self.statuses.get(uid(object)) != Some(status) {
                    let patch = StatusPatch {
                        status: fields.clone(),
                        ..StatusPatch::default()
                    };
                    self.writer.write(&key, uid(object), &patch)?;
                }
                statuses.insert(uid(object).to_owned(), status.clone());
                keys.insert(key);
            }
        }
        if self.statuses.keys().any(|uid| !statuses.contains_key(uid)) {
            self.writer.retain(|key| keys.contains(key))?;
        }
        self.statuses = statuses;
        Ok(())
    }
}
